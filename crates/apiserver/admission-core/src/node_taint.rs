//! The TaintNodesByCondition admission plugin: taints a new node until it is ready.

use knarr_api_core::Status;
use knarr_apiserver_context_core::object::set;
use knarr_apiserver_context_core::{Attributes, Context, Operation};
use knarr_json_core::{Value, json};

pub(crate) fn admit(
    _: &Context,
    attributes: &Attributes<'_>,
    node: &mut Value,
) -> Result<(), Status> {
    if (attributes.operation, attributes.target()) != (Operation::Create, ("", "nodes", "")) {
        return Ok(());
    }

    let taint = json!({"key": "node.kubernetes.io/not-ready", "effect": "NoSchedule"});
    let mut taints = node["spec"]["taints"].as_array().cloned().unwrap_or_default();
    if !taints.iter().any(|t| t["key"] == taint["key"] && t["effect"] == taint["effect"]) {
        taints.push(taint);
    }
    set(node, &["spec", "taints"], taints.into());
    Ok(())
}
