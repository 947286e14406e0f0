//! Status conditions: a list with one entry per type.

use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::{Value, json};
use knarr_reconcile_core::Ctx;

use crate::api;
use crate::fields::stamp;

pub(crate) fn find<'a>(conditions: &'a [Value], kind: &str) -> Option<&'a Value> {
    conditions.iter().find(|condition| api::Condition(condition).type_() == kind)
}

pub(crate) fn remove(conditions: &mut Vec<Value>, kind: &str) {
    conditions.retain(|condition| api::Condition(condition).type_() != kind);
}

/// A condition whose last transition is now.
pub(crate) fn new(ctx: &Ctx<'_>, kind: &str, status: &str, reason: &str, message: &str) -> Value {
    let now = stamp(ctx);
    json!({"type": kind, "status": status, "lastUpdateTime": now, "lastTransitionTime": now,
        "reason": reason, "message": message})
}

/// Sets a condition and moves it to the end, unless its status and reason are unchanged. Keeps
/// `lastTransitionTime` if the status is unchanged.
pub(crate) fn set(conditions: &mut Vec<Value>, mut condition: Value) {
    let kind = String::from(condition["type"].as_str().unwrap_or_default());
    if let Some(old) = find(conditions, &kind)
        && old["status"] == condition["status"]
    {
        if old["reason"] == condition["reason"] {
            return;
        }
        condition["lastTransitionTime"] = old["lastTransitionTime"].clone();
    }

    remove(conditions, &kind);
    conditions.push(condition);
}
