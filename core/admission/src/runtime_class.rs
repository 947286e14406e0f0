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
    let why = match class["overhead"].is_object() {
        true if amounts(overhead) != amounts(&class["overhead"]["podFixed"]) => DIFFERS,
        false if !overhead.is_null() => UNFOUNDED,
        _ => return Ok(()),
    };
    Err(attributes.forbidden(pod, why))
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
        let own = &pod["spec"]["nodeSelector"][key];
        if !own.is_null() && own != value {
            let value = text(value, "");
            let own = text(own, "");
            let why = format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {value}; \
                 pod.spec.nodeSelector[{key}] = {own}"
            );
            return Err(attributes.forbidden(pod, &why));
        }
        set(pod, &["spec", "nodeSelector", key], value.clone());
    }
    let own = items(&pod["spec"], "tolerations");
    let all: Vec<Value> = own.chain(items(scheduling, "tolerations")).cloned().collect();
    if !all.is_empty() {
        set(pod, &["spec", "tolerations"], merged(&all).into());
    }
    Ok(())
}

/// Removes tolerations that a broader toleration makes redundant.
fn merged(all: &[Value]) -> Vec<Value> {
    let mut merged: Vec<Value> = Vec::new();
    for (at, one) in all.iter().enumerate() {
        let before = merged.iter().any(|other| includes(other, one));
        let after = all[at + 1..].iter().any(|other| other != one && includes(other, one));
        if !before && !after {
            merged.push(one.to_owned());
        }
    }
    merged
}

/// Whether `wide` tolerates every taint that `one` tolerates.
fn includes(wide: &Value, one: &Value) -> bool {
    let word = |toleration: &Value, field: &str| {
        toleration.get(field).and_then(Value::as_str).unwrap_or_default().to_owned()
    };
    let exists = word(wide, "operator") == "Exists";
    let [key, effect] = ["key", "effect"].map(|field| (word(wide, field), word(one, field)));
    if wide == one {
        return true;
    }
    if key.0 != key.1 && !(key.0.is_empty() && exists)
        || effect.0 != effect.1 && !effect.0.is_empty()
    {
        return false;
    }
    let seconds = |toleration: &Value| toleration["tolerationSeconds"].as_i64();
    let lasts = effect.0 != "NoExecute"
        || seconds(wide).is_none_or(|wide| seconds(one).is_some_and(|one| one <= wide));
    let same = word(one, "operator") == "Equal" && word(wide, "value") == word(one, "value");
    lasts && (exists || same)
}
