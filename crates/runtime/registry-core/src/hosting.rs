//! The ConfigMap in which development tools look for a local registry (KEP-1755).

use alloc::format;
use alloc::string::String;

use knarr_json_core::{Value, json};

/// The ConfigMap's namespace.
pub const NAMESPACE: &str = "kube-public";
/// The ConfigMap's name.
pub const NAME: &str = "local-registry-hosting";
const KEY: &str = "localRegistryHosting.v1";

/// A write to the ConfigMap. Its value is the request's body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Creates it.
    Create(Value),
    /// Replaces it.
    Update(Value),
    /// Deletes it.
    Delete(Value),
    /// None, although the registry runs: the ConfigMap is the user's.
    Foreign,
}

/// The comment marks the data as knarr's. A label would survive a user's `kubectl apply`.
fn data(port: u16) -> Value {
    let text: String = format!("# Written by knarr up --registry.\nhost: localhost:{port}\n");
    json!({KEY: text})
}

fn is_own(config_map: &Value) -> bool {
    let text = config_map["data"][KEY].as_str().unwrap_or_default();
    let port = text.trim_end().rsplit(':').next().and_then(|port| port.parse().ok());
    port.is_some_and(|port| config_map["data"] == data(port))
}

/// The change that makes the ConfigMap announce `port`, or no registry.
pub fn plan(existing: Option<Value>, port: Option<u16>) -> Option<Change> {
    let wanted_data = port.map(data);
    let Some(mut existing) = existing else {
        let data = wanted_data?;
        return Some(Change::Create(json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": NAME},
            "data": data,
        })));
    };
    if !is_own(&existing) {
        return wanted_data.is_some().then_some(Change::Foreign);
    }

    let Some(data) = wanted_data else {
        let version = &existing["metadata"]["resourceVersion"];
        return Some(Change::Delete(json!({"preconditions": {"resourceVersion": version}})));
    };
    if existing["data"] == data {
        return None;
    }

    existing["data"] = data;
    Some(Change::Update(existing))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_config_map_follows_the_flag_and_an_edited_one_stays() {
        assert_eq!(plan(None, None), None);
        let Some(Change::Create(mut object)) = plan(None, Some(5001)) else { panic!() };
        assert_eq!(plan(Some(object.clone()), Some(5001)), None);
        assert!(matches!(plan(Some(object.clone()), Some(5002)), Some(Change::Update(_))));
        assert!(matches!(plan(Some(object.clone()), None), Some(Change::Delete(_))));
        object["data"][KEY] = "host: localhost:5001\n".into();
        assert_eq!(plan(Some(object.clone()), Some(5001)), Some(Change::Foreign));
        assert_eq!(plan(Some(object), None), None);
    }
}
