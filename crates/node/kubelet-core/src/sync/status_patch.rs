//! Turns a Pod's status into a strategic merge patch.

use knarr_json_core::{Value, json};
use knarr_typed_core::Pod;

use super::status::{OWN_CONDITIONS, is_own_condition};

/// The `status` of a patch that replaces the Pod's addresses and the kubelet's conditions. It omits
/// other conditions, because their owners may have changed them since the Pod was read.
#[must_use]
pub fn status_patch(status: &Value) -> Value {
    let mut patch = status.clone();
    if let Some(conditions) = status["conditions"].as_array() {
        let is_own = |it: &&Value| {
            is_own_condition(it["type"].as_str().unwrap_or_default(), it["reason"].as_str())
        };
        // A merged condition would keep its previous reason and message.
        let deletions = OWN_CONDITIONS.iter().map(|kind| json!({"$patch": "delete", "type": kind}));
        patch["conditions"] = deletions.chain(conditions.iter().filter(is_own).cloned()).collect();
    }

    for list in ["podIPs", "hostIPs"] {
        if let Some(addresses) = status[list].as_array() {
            patch[list] = addresses.iter().cloned().chain([json!({"$patch": "replace"})]).collect();
        }
    }
    patch
}

/// Whether a Pod has the conditions of `status`. Another writer may have replaced them.
#[must_use]
pub fn has_conditions(pod: &Pod, status: &Value) -> bool {
    let stored = || pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    status["conditions"].as_array().into_iter().flatten().all(|wanted| {
        stored().any(|it| wanted["type"] == *it.type_ && wanted["status"] == *it.status)
    })
}
