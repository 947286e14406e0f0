//! Validation of updates to a Pod's spec: upstream's `ValidatePodUpdate`.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::Cause;
use knarr_apiserver_context_core::object::text;
use knarr_json_core::Value;

use crate::part::Part;

const MAY_CHANGE: &str = "pod updates may not change fields other than \
`spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,\
`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` \
(allow it to be set to 1 if it was previously negative)";
const ONLY_ADDITIONS: &str = "only additions are allowed (no mutations or deletions)";
const CONTAINERS: [&str; 2] = ["containers", "initContainers"];
const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

fn list<'v>(object: &'v Value, name: &str) -> &'v [Value] {
    object[name].as_array().map_or(&[], Vec::as_slice)
}

pub(crate) fn validate(spec: &Part<'_>, live: &Value, out: &mut Vec<Cause>) {
    for name in CONTAINERS {
        if list(spec.value, name).len() != list(live, name).len() {
            let detail = "pod updates may not add or remove containers";
            return spec.get(name).forbidden(detail, out);
        }
        for image in spec.get(name).items().map(|container| container.get("image")) {
            if image.text().trim() != image.text() {
                image.invalid("must not have leading or trailing whitespace", out);
            }
        }
    }

    if !validate_deadline(&spec.get("activeDeadlineSeconds"), &live["activeDeadlineSeconds"], out) {
        return;
    }
    validate_tolerations(&spec.get("tolerations"), live, out);
    validate_scheduling_gates(&spec.get("schedulingGates"), live, out);

    let is_gated = !list(live, "schedulingGates").is_empty();
    if is_gated {
        validate_node_selector(&spec.get("nodeSelector"), live, out);
        validate_node_affinity(&spec.get("affinity").get("nodeAffinity"), live, out);
    }

    if immutable_fields(spec.value, is_gated) != immutable_fields(live, is_gated) {
        spec.forbidden(MAY_CHANGE, out);
    }
}

/// `activeDeadlineSeconds` may only decrease. Returns whether to validate the rest.
fn validate_deadline(new: &Part<'_>, live: &Value, out: &mut Vec<Cause>) -> bool {
    match (new.int(), live.as_i64()) {
        (Some(new_seconds), Some(old)) if old < new_seconds => {
            new.invalid("must be less than or equal to previous value", out);
            return false;
        }
        (None, Some(_)) => new.invalid("must not update from a positive integer to nil value", out),
        _ => {}
    }
    true
}

fn validate_tolerations(new: &Part<'_>, live: &Value, out: &mut Vec<Cause>) {
    let bare = |toleration: &Value| {
        let mut bare = toleration.clone();
        bare.as_object_mut().map(|fields| fields.remove("tolerationSeconds"));
        bare
    };
    let kept: Vec<Value> = new.items().map(|toleration| bare(toleration.value)).collect();
    if list(live, "tolerations").iter().any(|old| !kept.contains(&bare(old))) {
        let why = "existing toleration can not be modified except its tolerationSeconds";
        new.forbidden(why, out);
    }
}

fn validate_scheduling_gates(new: &Part<'_>, live: &Value, out: &mut Vec<Cause>) {
    let old: BTreeSet<&str> =
        list(live, "schedulingGates").iter().map(|gate| text(gate, "/name")).collect();
    for name in new.items().map(|gate| gate.get("name")) {
        if !old.contains(name.text()) {
            let why = format!(
                "only deletion is allowed, but found new scheduling gate '{}'",
                name.text()
            );
            name.forbidden(&why, out);
        }
    }
}

/// A gated Pod's node selector may only gain entries.
fn validate_node_selector(new: &Part<'_>, live: &Value, out: &mut Vec<Cause>) {
    let mut old = live["nodeSelector"].as_object().into_iter().flatten();
    if old.any(|(key, value)| new.key(key).value != value) {
        let why = "only additions to spec.nodeSelector are allowed (no mutations or deletions)";
        new.invalid(why, out);
    }
}

fn validate_node_affinity(new: &Part<'_>, live: &Value, out: &mut Vec<Cause>) {
    let old = list(&live["affinity"]["nodeAffinity"][REQUIRED], "nodeSelectorTerms");
    let terms = new.get(REQUIRED).get("nodeSelectorTerms");
    if !old.is_empty() && old.len() != terms.items().count() {
        let detail = "no additions/deletions to non-empty NodeSelectorTerms list are allowed";
        return terms.invalid(detail, out);
    }

    for (new, old) in terms.items().zip(old) {
        if !only_narrows_term(new.value, old) {
            new.invalid(ONLY_ADDITIONS, out);
        }
    }
}

fn only_narrows_term(new: &Value, old: &Value) -> bool {
    const FIELDS: [&str; 2] = ["matchExpressions", "matchFields"];

    // An empty term matches no node, so adding to it would widen it.
    let is_empty = |term: &Value| FIELDS.iter().all(|field| list(term, field).is_empty());
    if is_empty(old) {
        return is_empty(new);
    }
    FIELDS.iter().all(|field| list(new, field).starts_with(list(old, field)))
}

/// The spec without the mutable fields, which are validated separately.
fn immutable_fields(spec: &Value, is_gated: bool) -> Value {
    let mut spec = spec.clone();
    for name in CONTAINERS {
        for container in spec.get_mut(name).and_then(Value::as_array_mut).into_iter().flatten() {
            container.as_object_mut().map(|container| container.remove("image"));
        }
    }

    let mut mutable_fields: Vec<String> =
        ["activeDeadlineSeconds", "tolerations", "schedulingGates"].map(String::from).to_vec();
    if is_gated {
        mutable_fields.push("nodeSelector".into());
        if let Some(affinity) = spec.get_mut("affinity").and_then(Value::as_object_mut) {
            affinity.remove("nodeAffinity");
            if affinity.is_empty() {
                mutable_fields.push("affinity".into());
            }
        }
    }

    for field in mutable_fields {
        spec.as_object_mut().map(|spec| spec.remove(&field));
    }
    spec
}
