//! Validation of StorageVersionMigrations: the spec is immutable, and an outcome is final.

use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::json::items;
use knarr_api_core::{Cause, names};
use knarr_json_core::Value;

use crate::part::Part;
use crate::status::validate_conditions;

/// The final conditions, each with its name in upstream's messages.
const OUTCOMES: [(&str, &str); 2] = [("Succeeded", "Success"), ("Failed", "Failed")];

pub(crate) fn validate(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let spec = Part::root(tree).get("spec");
    let target = spec.get("resource");

    let resource = target.get("resource");
    if resource.is_empty() {
        resource.required("resource is required to be set", out);
    }
    resource.validate_unless_empty(names::dns1035_label, out);
    target.get("group").validate_unless_empty(names::dns1123_subdomain, out);

    if let Some(live) = live {
        spec.immutable(&live["spec"], out);
    }
}

pub(crate) fn validate_status(status: &Part<'_>, live: &Value, out: &mut Vec<Cause>) {
    let old = &live["status"];
    validate_resource_version(&status.get("resourceVersion"), &old["resourceVersion"], out);

    let conditions = status.get("conditions");
    validate_conditions(&conditions, out);

    if OUTCOMES.into_iter().all(|(outcome, _)| is_true(status.value, outcome)) {
        let detail = "Both success and failed conditions cannot be true at the same time";
        conditions.invalid(detail, out);
    }
    for (outcome, name) in OUTCOMES {
        if is_true(old, outcome) && !is_true(status.value, outcome) {
            let detail = format!("{name} condition cannot be set to false once it is true");
            conditions.invalid(&detail, out);
        }
    }
}

/// The revision is a positive integer without leading zeros, and is set only once.
fn validate_resource_version(field: &Part<'_>, old: &Value, out: &mut Vec<Cause>) {
    let version = field.text();
    if version.starts_with('0') || !version.bytes().all(|byte| byte.is_ascii_digit()) {
        field.invalid(&format!("resource version is not well formed: {version}"), out);
    }

    if old.as_str().is_some_and(|old| old != version) {
        field.invalid_as(&version.into(), "field is immutable", out);
    }
}

fn is_true(status: &Value, condition_type: &str) -> bool {
    items(status, "/conditions").any(|it| it["type"] == condition_type && it["status"] == "True")
}
