//! Preparation and validation of DeviceTaintRules, which taint the devices that they select.

use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::{Cause, names};
use knarr_apiserver_context_core::metadata::seconds;
use knarr_apiserver_context_core::object::set;
use knarr_json_core::Value;

use crate::device_claim::{validate_driver_name, validate_pool_name, validate_taint};
use crate::part::Part;
use crate::status::validate_conditions;

const MAX_CONDITIONS: usize = 8;

/// Sets the taint's `timeAdded`, from which tolerations count.
pub(crate) fn prepare(tree: &mut Value, live: Option<&Value>, now: Timestamp) {
    let taint = &tree["spec"]["taint"];
    let old = &live.unwrap_or(&Value::Null)["spec"]["taint"];
    let is_same = |field: &str| taint[field] == old[field];

    // A new effect restarts the time, unless the update sets one.
    let is_outdated = is_same("timeAdded") && !is_same("effect");
    if !taint["timeAdded"].is_null() && !is_outdated {
        return;
    }

    // An unchanged taint keeps its time, so that applying it again writes nothing.
    let is_unchanged = is_same("key") && is_same("value") && is_same("effect");
    let time: Value = match old.get("timeAdded") {
        Some(time) if is_unchanged => time.clone(),
        _ => seconds(now).into(),
    };
    set(tree, &["spec", "taint", "timeAdded"], time);
}

pub(crate) fn validate(tree: &Value, out: &mut Vec<Cause>) {
    let spec = Part::root(tree).get("spec");
    let selector = spec.get("deviceSelector");

    let driver = selector.get("driver");
    if driver.is_set() {
        validate_driver_name(&driver, out);
    }
    let pool = selector.get("pool");
    if pool.is_set() {
        validate_pool_name(&pool, out);
    }
    selector.get("device").validate_if_set(names::dns1123_label, out);

    validate_taint(&spec.get("taint"), out);
}

pub(crate) fn validate_status(status: &Part<'_>, _: &Value, out: &mut Vec<Cause>) {
    let conditions = status.get("conditions");
    validate_conditions(&conditions, out);

    let count = conditions.items().count();
    if count > MAX_CONDITIONS {
        conditions.too_many(count, MAX_CONDITIONS, out);
    }
}
