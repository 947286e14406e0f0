//! A driver's capabilities, which its node publishes so that no other component has to query it.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::{Value, json};
use serde::{Deserialize, Serialize};

use crate::text;

/// A CSINode annotation with each driver's capabilities, as a JSON object.
pub const CAPABILITIES: &str = "csi.knarr.io/capabilities";

/// A driver's capabilities, by their CSI names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DriverCapabilities {
    /// `PluginCapability.Service`
    pub plugin: Vec<String>,
    /// `ControllerServiceCapability.RPC`; `None`: its Controller service is not served there.
    pub controller: Option<Vec<String>>,
    /// `NodeServiceCapability.RPC`, as far as others have to know.
    pub node: Vec<String>,
}

fn has(list: &[String], name: &str) -> bool {
    list.iter().any(|entry| entry == name)
}

impl DriverCapabilities {
    /// Whether its Controller service runs in another process, as with most vendors' DaemonSets.
    pub fn has_controller_elsewhere(&self) -> bool {
        self.controller.is_none() && has(&self.plugin, "CONTROLLER_SERVICE")
    }

    /// Whether its volumes have topology constraints.
    pub fn has_topology(&self) -> bool {
        has(&self.plugin, "VOLUME_ACCESSIBILITY_CONSTRAINTS")
    }

    /// Whether its controller has a capability.
    pub fn controller_can(&self, name: &str) -> bool {
        self.controller.as_deref().is_some_and(|capabilities| has(capabilities, name))
    }

    /// Fails if the controller lacks a capability.
    ///
    /// # Errors
    /// If the capability is missing, with upstream's message.
    pub fn require(&self, name: &str, feature: &str) -> Result<(), String> {
        let missing = || {
            format!(
                "CSI driver does not support {feature}: controller {name} capability is not \
                 reported"
            )
        };
        if self.controller_can(name) { Ok(()) } else { Err(missing()) }
    }

    /// Whether it supports node-side expansion.
    pub fn expands_on_nodes(&self) -> bool {
        has(&self.node, "EXPAND_VOLUME")
    }
}

/// The capabilities of a node's drivers, by driver name.
pub fn capabilities(csi_node: &Value) -> BTreeMap<String, DriverCapabilities> {
    let annotation = text(&csi_node["metadata"]["annotations"][CAPABILITIES]);
    serde_json::from_str(&annotation).unwrap_or_default()
}

/// The annotation with a driver's capabilities set, or removed if `update` is `None`. Returns
/// `None` if it is unchanged.
pub fn with_capabilities(
    csi_node: &Value,
    driver: &str,
    update: Option<&DriverCapabilities>,
) -> Option<Value> {
    let before = capabilities(csi_node);
    let mut after = before.clone();
    match update {
        Some(update) => drop(after.insert(driver.into(), update.clone())),
        None => drop(after.remove(driver)),
    }

    let text = || if after.is_empty() { Value::Null } else { format!("{}", json!(after)).into() };
    (after != before).then(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn driver_capabilities_round_trip_through_the_csi_node() {
        let names = |names: &[&str]| names.iter().map(|name| (*name).into()).collect();
        let reported = DriverCapabilities {
            plugin: names(&["CONTROLLER_SERVICE"]),
            controller: Some(names(&["CREATE_DELETE_VOLUME"])),
            node: Vec::new(),
        };

        let mut node = json!({"metadata": {}});
        assert_eq!(with_capabilities(&node, "d", None), None);
        let annotation = with_capabilities(&node, "d", Some(&reported)).expect("it is new");
        node["metadata"]["annotations"] = json!({CAPABILITIES: annotation});
        assert_eq!(with_capabilities(&node, "d", Some(&reported)), None);

        let read = &capabilities(&node)["d"];
        assert!(!read.has_controller_elsewhere() && read.controller_can("CREATE_DELETE_VOLUME"));
        assert!(!read.has_topology() && !read.expands_on_nodes());
        assert_eq!(with_capabilities(&node, "d", None), Some(Value::Null));

        let elsewhere = DriverCapabilities { controller: None, ..reported };
        assert!(elsewhere.has_controller_elsewhere());
        assert!(!DriverCapabilities::default().has_controller_elsewhere(), "it has none at all");
    }
}
