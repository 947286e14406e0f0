//! The RuntimeClass admission plugin: checks that a Pod's class exists, and applies its overhead
//! and scheduling constraints.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::quantity::Quantity;
use knarr_api_core::{GroupResource, ObjectKey, Status};
use knarr_apiserver_context_core::object::{set, text};
use knarr_apiserver_context_core::references::items;
use knarr_apiserver_context_core::{Attributes, Context, Operation};
use knarr_json_core::Value;

const DIFFERS: &str = "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead";
const UNFOUNDED: &str =
    "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead";

/// The RuntimeClass of a new Pod; `Null` if it names none.
fn class(ctx: &Context, attributes: &Attributes<'_>, pod: &Value) -> Result<Value, Status> {
    let Some(name) = pod["spec"]["runtimeClassName"].as_str() else { return Ok(Value::Null) };
    let classes = GroupResource { group: "node.k8s.io", resource: "runtimeclasses" };
    let kind = ctx.catalog().preferred(classes).ok_or_else(Status::no_such_path)?;
    ctx.snapshot.tree(kind, &ObjectKey::new("", name)).ok_or_else(|| {
        attributes.forbidden(pod, &format!("pod rejected: RuntimeClass {name:?} not found"))
    })
}

fn is_new_pod(attributes: &Attributes<'_>) -> bool {
    (attributes.operation, attributes.target()) == (Operation::Create, ("", "pods", ""))
}

pub(crate) fn admit(
    ctx: &Context,
    attributes: &Attributes<'_>,
    pod: &mut Value,
) -> Result<(), Status> {
    if !is_new_pod(attributes) {
        return Ok(());
    }

    let class = class(ctx, attributes, pod)?;
    if class["overhead"].is_object() {
        let defined = &class["overhead"]["podFixed"];
        let given = &pod["spec"]["overhead"];
        if !amounts(given).is_empty() && amounts(given) != amounts(defined) {
            return Err(attributes.forbidden(pod, DIFFERS));
        }
        if defined.is_object() {
            set(pod, &["spec", "overhead"], defined.clone());
        }
    }

    if class["scheduling"].is_object() {
        schedule(attributes, pod, &class["scheduling"])?;
    }
    Ok(())
}

pub(crate) fn validate(
    ctx: &Context,
    attributes: &Attributes<'_>,
    pod: &Value,
) -> Result<(), Status> {
    if !is_new_pod(attributes) {
        return Ok(());
    }

    let class = class(ctx, attributes, pod)?;
    let overhead = &pod["spec"]["overhead"];
    let message = match class["overhead"].is_object() {
        true if amounts(overhead) != amounts(&class["overhead"]["podFixed"]) => DIFFERS,
        false if !overhead.is_null() => UNFOUNDED,
        _ => return Ok(()),
    };
    Err(attributes.forbidden(pod, message))
}

fn amounts(list: &Value) -> BTreeMap<&str, Option<Quantity>> {
    let list = list.as_object().into_iter().flatten();
    list.map(|(name, amount)| (name.as_str(), amount.as_str().and_then(|a| a.parse().ok())))
        .collect()
}

/// Merges a RuntimeClass's node selector and tolerations into the Pod.
fn schedule(
    attributes: &Attributes<'_>,
    pod: &mut Value,
    scheduling: &Value,
) -> Result<(), Status> {
    for (key, value) in scheduling["nodeSelector"].as_object().into_iter().flatten() {
        let pod_value = &pod["spec"]["nodeSelector"][key];
        if !pod_value.is_null() && pod_value != value {
            let value = text(value, "");
            let pod_value = text(pod_value, "");
            let message = format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {value}; \
                 pod.spec.nodeSelector[{key}] = {pod_value}"
            );
            return Err(attributes.forbidden(pod, &message));
        }
        set(pod, &["spec", "nodeSelector", key], value.clone());
    }

    let pod_tolerations = items(&pod["spec"], "tolerations");
    let tolerations: Vec<Value> =
        pod_tolerations.chain(items(scheduling, "tolerations")).cloned().collect();
    if !tolerations.is_empty() {
        set(pod, &["spec", "tolerations"], merged(&tolerations).into());
    }
    Ok(())
}

/// Removes tolerations that a broader toleration makes redundant.
fn merged(tolerations: &[Value]) -> Vec<Value> {
    let mut merged: Vec<Value> = Vec::new();
    for (index, toleration) in tolerations.iter().enumerate() {
        let is_covered_earlier = merged.iter().any(|other| includes(other, toleration));
        let is_covered_later = tolerations[index + 1..]
            .iter()
            .any(|other| other != toleration && includes(other, toleration));
        if !is_covered_earlier && !is_covered_later {
            merged.push(toleration.to_owned());
        }
    }
    merged
}

/// Whether `wide` tolerates every taint that `narrow` tolerates.
fn includes(wide: &Value, narrow: &Value) -> bool {
    if wide == narrow {
        return true;
    }

    let is_same = |field: &str| text(wide, field) == text(narrow, field);
    let is_exists = text(wide, "/operator") == "Exists";
    let covers_key = is_same("/key") || text(wide, "/key").is_empty() && is_exists;
    let covers_effect = is_same("/effect") || text(wide, "/effect").is_empty();
    let covers_value = is_exists || text(narrow, "/operator") == "Equal" && is_same("/value");

    let seconds = |toleration: &Value| toleration["tolerationSeconds"].as_i64();
    let lasts_as_long = text(wide, "/effect") != "NoExecute"
        || seconds(wide).is_none_or(|max| seconds(narrow).is_some_and(|it| it <= max));

    covers_key && covers_effect && covers_value && lasts_as_long
}
