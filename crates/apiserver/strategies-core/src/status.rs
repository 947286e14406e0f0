//! Status updates of the kinds whose rules are short. Each validation takes the new status and the
//! live object.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::{Cause, names};
use knarr_apiserver_context_core::Attributes;
use knarr_apiserver_context_core::object::copy;
use knarr_json_core::Value;
use knarr_jsonpath_core::JsonPath;

use crate::networking;
use crate::part::Part;

const CONDITION_STATUSES: [&str; 3] = ["False", "True", "Unknown"];
const REASON_RULE: &str = "a condition reason must start with alphabetic character, optionally \
followed by a string of alphanumeric characters or '_,:', and must end with an alphanumeric \
character or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName',  or 'ReasonA,ReasonB',  or \
'ReasonA:ReasonB', regex used for validation is '[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?')";
const MAX_REASON: usize = 1024;
const MAX_MESSAGE: usize = 32 * 1024;
const MAX_ATTACHMENT_METADATA: usize = 256 * 1024;

/// Undoes a status update's changes to the metadata (upstream's `ResetObjectMetaForStatus`).
pub(crate) fn reset_metadata(attributes: &Attributes<'_>, tree: &mut Value) {
    if let (Some(live), "status") = (attributes.old, attributes.subresource) {
        for key in ["labels", "annotations", "finalizers", "ownerReferences"] {
            copy(&live["metadata"], &mut tree["metadata"], key);
        }
    }
}

/// Validates the status of Deployments, ReplicaSets and ReplicationControllers.
pub(crate) fn validate_replicas(status: &Part<'_>, live: &Value, out: &mut Vec<Cause>) {
    validate_replica_counts(status, "readyReplicas", out);
    validate_collisions(status, live, out);
}

pub(crate) fn validate_stateful_set(status: &Part<'_>, live: &Value, out: &mut Vec<Cause>) {
    validate_replica_counts(status, "status.readyReplicas", out);
    validate_collisions(status, live, out);
}

pub(crate) fn validate_daemon_set(status: &Part<'_>, live: &Value, out: &mut Vec<Cause>) {
    validate_counts(status, live, out);
    validate_collisions(status, live, out);
}

/// Rejects negative numbers at the top level of a status.
pub(crate) fn validate_counts(status: &Part<'_>, _: &Value, out: &mut Vec<Cause>) {
    status.entries().for_each(|(name, _)| status.get(name).nonnegative(out));
}

/// `ready` is the name of `readyReplicas` in upstream's message.
fn validate_replica_counts(status: &Part<'_>, ready: &str, out: &mut Vec<Cause>) {
    validate_counts(status, &Value::Null, out);

    let count = |name: &str| status.get(name).int().unwrap_or_default();
    let mut at_most = |name: &str, limit: &str, shown: &str| {
        if status.get(name).is_set() && count(name) > count(limit) {
            status.get(name).invalid(&format!("cannot be greater than {shown}"), out);
        }
    };

    for name in [
        "fullyLabeledReplicas",
        "updatedReplicas",
        "readyReplicas",
        "currentReplicas",
        "availableReplicas",
    ] {
        at_most(name, "replicas", "status.replicas");
    }
    at_most("availableReplicas", "readyReplicas", ready);
}

fn validate_collisions(status: &Part<'_>, live: &Value, out: &mut Vec<Cause>) {
    let count = status.get("collisionCount");
    if count.int() < live["status"]["collisionCount"].as_i64() {
        count.invalid_as(&count.int().unwrap_or_default().into(), "cannot be decremented", out);
    }
}

pub(crate) fn validate_autoscaler(status: &Part<'_>, _: &Value, out: &mut Vec<Cause>) {
    ["currentReplicas", "desiredReplicas"]
        .iter()
        .for_each(|name| status.get(name).nonnegative(out));
}

pub(crate) fn validate_disruption_budget(status: &Part<'_>, _: &Value, out: &mut Vec<Cause>) {
    validate_conditions(&status.get("conditions"), out);
    for name in ["disruptionsAllowed", "currentHealthy", "desiredHealthy", "expectedPods"] {
        status.get(name).nonnegative(out);
    }
}

pub(crate) fn validate_namespace(status: &Part<'_>, live: &Value, out: &mut Vec<Cause>) {
    let (wanted, why) = match live["metadata"]["deletionTimestamp"] {
        Value::Null => ("Active", "may only be 'Active' if `deletionTimestamp` is empty"),
        _ => ("Terminating", "may only be 'Terminating' if `deletionTimestamp` is not empty"),
    };
    if status.get("phase").text() != wanted {
        status.get("Phase").invalid_as(status.get("phase").value, why, out);
    }
}

pub(crate) fn validate_service(status: &Part<'_>, live: &Value, out: &mut Vec<Cause>) {
    let list = status.get("loadBalancer").get("ingress");
    if live["spec"]["type"] != "LoadBalancer" && !list.is_empty() {
        return list.forbidden("may only be used when `spec.type` is 'LoadBalancer'", out);
    }
    validate_ingress(status, live, out);
    for entry in list.items() {
        let mode = entry.get("ipMode");
        match entry.get("ip").is_empty() && mode.is_set() {
            true => mode.forbidden("may not be specified when `ip` is not set", out),
            false => mode.if_given_one_of(&["Proxy", "VIP"], out),
        }
    }
}

pub(crate) fn validate_ingress(status: &Part<'_>, _: &Value, out: &mut Vec<Cause>) {
    for entry in status.get("loadBalancer").get("ingress").items() {
        if !entry.get("ip").is_empty() {
            networking::validate_address(&entry.get("ip"), out);
        }
        entry.get("hostname").validate_unless_empty(names::dns1123_subdomain, out);
        networking::validate_no_address(&entry.get("hostname"), out);
    }
}

/// Validates the status of FlowSchemas and PriorityLevelConfigurations.
pub(crate) fn validate_flow_control(status: &Part<'_>, _: &Value, out: &mut Vec<Cause>) {
    let mut seen = BTreeSet::new();
    for kind in status.get("conditions").items().map(|condition| condition.get("type")) {
        if !seen.insert(kind.text()) {
            kind.duplicate(&kind.text().into(), out);
        }
        kind.require(out);
    }
}

pub(crate) fn validate_api_service(status: &Part<'_>, _: &Value, out: &mut Vec<Cause>) {
    for condition in status.get("conditions").items() {
        condition.get("status").if_given_one_of(&["True", "False", "Unknown"], out);
    }
}

pub(crate) fn validate_admission_policy(status: &Part<'_>, _: &Value, out: &mut Vec<Cause>) {
    for warning in status.get("typeChecking").get("expressionWarnings").items() {
        warning.get("warning").require(out);
        let field = warning.get("fieldRef");
        let path = field.text().trim();
        if path.is_empty() {
            field.required("", out);
        } else if let Err(why) = JsonPath::parse(&format!("{{{path}}}")) {
            field.invalid_as(&path.into(), &format!("invalid JSONPath: {why}"), out);
        }
    }
    validate_conditions(&status.get("conditions"), out);
}

/// Validates a VolumeAttachment's status. Error messages have no length limit, because they come
/// unchanged from CSI drivers.
pub(crate) fn validate_attachment(status: &Part<'_>, _: &Value, out: &mut Vec<Cause>) {
    let metadata = status.get("attachmentMetadata");
    let size: usize = metadata.entries().map(|(key, value)| key.len() + value.text().len()).sum();
    if size > MAX_ATTACHMENT_METADATA {
        metadata.too_long(MAX_ATTACHMENT_METADATA, out);
    }
    for error in ["attachError", "detachError"] {
        status.get(error).get("errorCode").within(0, i32::MAX.into(), out);
    }
}

/// Validates a list of `metav1.Condition`.
pub(crate) fn validate_conditions(list: &Part<'_>, out: &mut Vec<Cause>) {
    let mut seen = BTreeSet::new();
    for condition in list.items() {
        let [kind, generation, reason, message] =
            ["type", "observedGeneration", "reason", "message"].map(|name| condition.get(name));
        if !seen.insert(kind.text()) {
            kind.duplicate(kind.value, out);
        }
        kind.validate_with(names::qualified_name, out);

        condition.get("status").if_given_one_of(&CONDITION_STATUSES, out);
        if generation.int().is_some_and(|number| number < 0) {
            generation.invalid("must be greater than or equal to zero", out);
        }
        condition.get("lastTransitionTime").require(out);

        if reason.require(out) && !is_reason(reason.text()) {
            reason.invalid(REASON_RULE, out);
        }
        reason.at_most(MAX_REASON, out);
        message.at_most(MAX_MESSAGE, out);
    }
}

fn is_reason(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic())
        && !text.ends_with([',', ':'])
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "_,:".contains(c))
}
