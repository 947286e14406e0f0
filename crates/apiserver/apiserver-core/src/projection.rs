//! Projected watches: `knarr.io/projection=network` reduces Nodes to the fields that node
//! networking reads, and omits the events that change none of them.
//!
//! Every node watches all Nodes, so without this each status update would be sent to every node.
//! It is a query parameter because other API servers ignore those that they do not know, and send
//! whole Nodes. Fields may be added to a projection, but never removed: older agents read them.

use alloc::format;

use bytes::Bytes;
use knarr_api_core::Status;
use knarr_apiserver_context_core::object::tree;
use knarr_apiserver_context_core::request::{Request, RequestInfo};
use knarr_json_core::{Map, Value, json};
use knarr_mvcc_core::{Event, KeyValue};

use crate::read::Rendering;

const PARAMETER: &str = "knarr.io/projection";
const NETWORK: &str = "network";
/// The prefix of the annotations that are kept.
const ANNOTATIONS: &str = "network.knarr.io/";
/// The fields that are kept whole. They include all that a selector can name.
const FIELDS: [(&str, &[&str]); 3] = [
    ("metadata", &["name", "uid", "labels", "deletionTimestamp"]),
    ("spec", &["podCIDR", "podCIDRs", "unschedulable"]),
    ("status", &["addresses", "daemonEndpoints"]),
];

/// Whether a request names a projection. [`check`] has refused invalid ones.
pub(crate) fn is_requested(info: &RequestInfo) -> bool {
    info.query.has(PARAMETER)
}

/// Rejects an unsupported projection. Proxied requests are exempt: their query is the backend's.
pub(crate) fn check(request: &Request, info: &RequestInfo) -> Result<(), Status> {
    if !is_requested(info) || info.kind.is_none() || info.subresource == "proxy" {
        return Ok(());
    }

    let problem = if let Some(value) = info.query.all(PARAMETER).find(|value| *value != NETWORK) {
        format!("unsupported value {value:?}: the only supported value is {NETWORK:?}")
    } else if (info.verb, &*info.group, &*info.resource) != ("watch", "", "nodes") {
        format!("supported only to watch nodes, not to {} {}", info.verb, info.resource)
    } else if Rendering::of(&request.accept) != Rendering::Object {
        "not supported with Table or PartialObjectMetadata".into()
    } else {
        return Ok(());
    };
    Err(Status::bad_request(format!("{PARAMETER}: {problem}")))
}

/// The projection of a stored Node, in canonical form. An unreadable object is returned unchanged.
pub fn project_node(stored: &Bytes) -> Bytes {
    let Ok(node) = tree(stored) else { return stored.clone() };
    let mut projected = json!({});
    for (section, names) in FIELDS {
        projected[section] = entries(&node[section], |name| names.contains(&name)).into();
    }

    let annotations = entries(&node["metadata"]["annotations"], |key| key.starts_with(ANNOTATIONS));
    if !annotations.is_empty() {
        projected["metadata"]["annotations"] = annotations.into();
    }

    let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
    if let Some(ready) = conditions.find(|condition| condition["type"] == "Ready") {
        projected["status"]["conditions"] = json!([{"type": "Ready", "status": ready["status"]}]);
    }

    if let Some(version) =
        node["status"]["nodeInfo"]["kubeletVersion"].as_str().filter(|it| !it.is_empty())
    {
        projected["status"]["nodeInfo"] = json!({"kubeletVersion": version});
    }

    Bytes::copy_from_slice(&knarr_schema_core::encode("Node", "v1", &projected))
}

/// An event with projected objects; `None` if their projections are equal. `project` is
/// [`project_node`], or a cache of it.
pub fn project_event(mut event: Event, project: impl Fn(&KeyValue) -> Bytes) -> Option<Event> {
    event.old.iter_mut().chain(&mut event.new).for_each(|kv| kv.value = project(kv));
    let [old, new] = [&event.old, &event.new].map(|kv| kv.as_ref().map(|kv| &kv.value));
    (old != new).then_some(event)
}

fn entries(object: &Value, is_kept: impl Fn(&str) -> bool) -> Map {
    let kept = object.as_object().into_iter().flatten().filter(|(key, _)| is_kept(key));
    kept.map(|(key, value)| (key.clone(), value.clone())).collect()
}
