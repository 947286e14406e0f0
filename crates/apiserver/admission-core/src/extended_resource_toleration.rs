//! The ExtendedResourceToleration admission plugin: a Pod that requests an extended resource
//! tolerates the taint named after that resource.

use alloc::collections::BTreeSet;

use knarr_api_core::Status;
use knarr_apiserver_context_core::object::set;
use knarr_apiserver_context_core::references::containers;
use knarr_apiserver_context_core::{Attributes, Context, Operation};
use knarr_json_core::{Value, json};
use knarr_strategies_core::is_extended;

pub(crate) fn admit(
    _: &Context,
    attributes: &Attributes<'_>,
    pod: &mut Value,
) -> Result<(), Status> {
    let is_write = matches!(attributes.operation, Operation::Create | Operation::Update);
    if !is_write || attributes.target() != ("", "pods", "") {
        return Ok(());
    }

    let requests = |container: &Value| container["resources"]["requests"].as_object().cloned();
    let names = containers(pod).filter_map(requests).flatten().map(|(name, _)| name);
    let names: BTreeSet<_> = names.filter(|name| is_extended(name)).collect();

    let mut tolerations = pod["spec"]["tolerations"].as_array().cloned().unwrap_or_default();
    let count_before = tolerations.len();
    for name in names {
        let toleration = json!({"key": name, "operator": "Exists", "effect": "NoSchedule"});
        if !tolerations.contains(&toleration) {
            tolerations.push(toleration);
        }
    }

    if tolerations.len() > count_before {
        set(pod, &["spec", "tolerations"], tolerations.into());
    }
    Ok(())
}
