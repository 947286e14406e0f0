//! Volume modification by VolumeAttributesClass, and the claim's status, as in external-resizer.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;

use knarr_api_core::ObjectKey;
use knarr_json_core::{Value, json};

use crate::expansion::conditions_except;
use crate::provision::{MODIFY_SECRET, secret_of};
use crate::{CallError, text};

const MODIFYING: &str = "ModifyingVolume";
const ERROR: &str = "ModifyVolumeError";

/// A claim that requests another VolumeAttributesClass, and its PersistentVolume.
#[derive(Clone, Copy)]
pub struct Modify<'a> {
    /// The claim.
    pub claim: &'a Value,
    /// Its volume.
    pub volume: &'a Value,
}

impl Modify<'_> {
    fn has_failed(&self) -> bool {
        let mut conditions = self.claim["status"]["conditions"].as_array().into_iter().flatten();
        conditions.any(|condition| condition["type"] == ERROR && condition["status"] == "True")
    }

    /// The class to apply; `None` if it is applied. A modification that may be in progress is
    /// finished first.
    pub fn class(&self) -> Option<String> {
        let status = &self.claim["status"];
        let begun = &status["modifyVolumeStatus"];
        let wanted = text(&self.claim["spec"]["volumeAttributesClassName"]);
        let is_at_it = begun["status"] == "InProgress";
        if is_at_it && (wanted.is_empty() || !self.has_failed()) {
            return Some(text(&begun["targetVolumeAttributesClassName"]));
        }
        let has = text(&status["currentVolumeAttributesClassName"]);
        (!wanted.is_empty() && (wanted != has || !begun.is_null())).then_some(wanted)
    }

    fn with(&self, state: Value, conditions: &[Value]) -> Value {
        let mut claim = self.claim.clone();
        let mut merged = conditions_except(self.claim, &[MODIFYING, ERROR]);
        merged.extend(conditions.iter().cloned());
        claim["status"]["conditions"] = merged.into();
        claim["status"]["modifyVolumeStatus"] = state;
        claim
    }

    /// The claim update for a class that does not exist; `None` if already recorded.
    pub fn pending(&self, class: &str) -> Option<Value> {
        let state = json!({"targetVolumeAttributesClassName": class, "status": "Pending"});
        let is_told = self.claim["status"]["modifyVolumeStatus"] == state;
        (!is_told).then(|| self.with(state, &[]))
    }

    /// The claim update that marks a modification as in progress; `None` if already recorded.
    pub fn begun(&self, class: &str, now: &str) -> Option<Value> {
        let state = json!({"targetVolumeAttributesClassName": class, "status": "InProgress"});
        let is_told = self.claim["status"]["modifyVolumeStatus"] == state && !self.has_failed();
        let message = format!("Modifying volume to {class:?} is in progress.");
        (!is_told).then(|| self.with(state, &[condition(MODIFYING, &message, now)]))
    }

    /// The Secret with which the volume is modified.
    pub fn secret(&self) -> Option<ObjectKey> {
        secret_of(self.volume, MODIFY_SECRET)
    }

    /// The ControllerModifyVolume request. It may hold secrets: never log it.
    pub fn request(&self, class: &Value, secrets: &BTreeMap<String, String>) -> Value {
        let parameters = &class["parameters"];
        json!({
            "volume_id": self.volume["spec"]["csi"]["volumeHandle"],
            "mutable_parameters":
                if parameters.is_object() { parameters.clone() } else { json!({}) },
            "secrets": secrets,
        })
    }

    /// The claim update after a successful modification.
    pub fn finished(&self, class: &str) -> Value {
        let mut claim = self.with(Value::Null, &[]);
        claim["status"]["currentVolumeAttributesClassName"] = class.into();
        claim
    }

    /// The claim update after the driver returned an error.
    pub fn failed(&self, class: &str, error: &CallError, now: &str) -> Value {
        let state = if error.is_invalid() { "Infeasible" } else { "InProgress" };
        let state = json!({"targetVolumeAttributesClassName": class, "status": state});
        let message = format!("Modifying volume to {class:?} failed. Waiting for retry.");
        let mut why = condition(ERROR, &error.message, now);
        why["reason"] = error.name().into();
        self.with(state, &[condition(MODIFYING, &message, now), why])
    }
}

fn condition(kind: &str, message: &str, now: &str) -> Value {
    json!({"type": kind, "status": "True", "message": message, "lastProbeTime": now,
        "lastTransitionTime": now})
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(wanted: &str, has: &str, begun: Value, conditions: Value) -> Value {
        json!({"spec": {"volumeAttributesClassName": wanted}, "status": {"conditions": conditions,
            "currentVolumeAttributesClassName": has, "modifyVolumeStatus": begun}})
    }

    #[test]
    fn in_progress_attributes_class_precedes_a_newly_requested_one() {
        let begun = || json!({"targetVolumeAttributesClassName": "b", "status": "InProgress"});
        let failed = || json!([{"type": ERROR, "status": "True"}]);

        for (wanted, begun, conditions, class) in [
            ("a", Value::Null, json!([]), None),
            ("c", Value::Null, json!([]), Some("c")),
            ("c", begun(), json!([]), Some("b")),
            ("c", begun(), failed(), Some("c")),
            ("a", begun(), failed(), Some("a")),
            ("", begun(), failed(), Some("b")),
            ("", Value::Null, json!([]), None),
        ] {
            let pvc = claim(wanted, "a", begun, conditions);
            let found = Modify { claim: &pvc, volume: &Value::Null }.class();
            assert_eq!(found.as_deref(), class, "{pvc}");
        }
    }

    #[test]
    fn modify_volume_progress_is_recorded_in_claim_status() {
        let pvc = claim("b", "a", Value::Null, json!([{"type": "Odd"}]));
        let begun = Modify { claim: &pvc, volume: &Value::Null }.begun("b", "now").expect("new");
        let modify = Modify { claim: &begun, volume: &Value::Null };
        assert_eq!(modify.begun("b", "later"), None);

        let error = CallError { code: 3, message: "no such speed".into() };
        let failed = modify.failed("b", &error, "now");
        assert_eq!(failed["status"]["modifyVolumeStatus"]["status"], "Infeasible");
        assert_eq!(failed["status"]["conditions"][2]["reason"], "InvalidArgument");

        let finished = modify.finished("b");
        assert_eq!(finished["status"]["conditions"], json!([{"type": "Odd"}]));
        assert_eq!(finished["status"]["currentVolumeAttributesClassName"], "b");
    }
}
