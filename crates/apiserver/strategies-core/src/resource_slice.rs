//! Preparation and validation of ResourceSlices, in which DRA drivers publish devices.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::{Cause, Features, names};
use knarr_apiserver_context_core::Attributes;
use knarr_apiserver_context_core::metadata::seconds;
use knarr_apiserver_context_core::object::{set as put, text};
use knarr_json_core::Value;

use crate::capacity_request_policy;
use crate::device_claim::{
    name_of, validate_driver_name, validate_list, validate_pool_name, validate_qualified_name,
    validate_set, validate_taint,
};
use crate::part::Part;

const MAX_DEVICES: usize = 128;
/// The maximum number of devices in a slice that uses taints or counters.
const MAX_ADVANCED_DEVICES: usize = 64;
const MAX_COUNTER_SETS: usize = 8;
const MAX_COUNTERS: usize = 32;
const MAX_CONSUMPTIONS: usize = 2;
const MAX_ENTRIES: usize = 32;
const MAX_ATTRIBUTE_VALUES: usize = 48;
const MAX_ATTRIBUTE: usize = 64;
const MAX_TAINTS: usize = 16;
const MAX_CONDITIONS: usize = 4;
const SELECTIONS: [&str; 4] = ["nodeName", "nodeSelector", "allNodes", "perDeviceNodeSelection"];

pub(crate) fn validate_slice(attributes: &Attributes<'_>, tree: &Value, out: &mut Vec<Cause>) {
    let spec = Part::root(tree).get("spec");
    let pool = spec.get("pool");
    validate_driver_name(&spec.get("driver"), out);
    validate_pool_name(&pool.get("name"), out);

    let count = pool.get("resourceSliceCount");
    let generation = pool.get("generation");
    let number = count.int().unwrap_or_default();
    if number <= 0 {
        count.invalid_as(&number.into(), "must be greater than zero", out);
    }
    if generation.int().is_some_and(|number| number < 0) {
        generation.invalid("must be greater than or equal to zero", out);
    }

    if let Some(live) = attributes.old.map(|live| &live["spec"]) {
        pool.get("name").immutable(&live["pool"]["name"], out);
        spec.get("driver").immutable(&live["driver"], out);
        spec.get("nodeName").immutable(&live["nodeName"], out);
    }

    validate_slice_nodes(&spec, out);
    validate_devices_and_counters(&spec, attributes.features, out);
}

fn validate_devices_and_counters(spec: &Part<'_>, features: Features, out: &mut Vec<Cause>) {
    let counters = spec.get("sharedCounters");
    let devices = spec.get("devices");
    if counters.is_set() && devices.is_set() {
        let detail = "only one of `sharedCounters` or `devices` is allowed";
        spec.invalid_as(&"".into(), detail, out);
    }

    let is_advanced = devices.items().any(|device| {
        !device.get("taints").is_empty() || !device.get("consumesCounters").is_empty()
    });
    let max = if is_advanced { MAX_ADVANCED_DEVICES } else { MAX_DEVICES };
    let is_per_device = spec.get("perDeviceNodeSelection").value == &Value::Bool(true);
    validate_set(&devices, max, name_of, out, &mut |entry, out| {
        validate_device(entry, is_per_device, features, out)
    });

    validate_set(&counters, MAX_COUNTER_SETS, name_of, out, &mut |set, out| {
        set.get("name").require_valid(names::dns1123_label, out);
        validate_amounts(&set.get("counters"), out);
    });
}

/// Sets `timeAdded` of device taints.
pub(crate) fn prepare(tree: &mut Value, live: Option<&Value>, now: Timestamp) {
    let old_devices = Part::root(live.unwrap_or(&Value::Null)).get("spec").get("devices");
    let devices = tree["spec"].get_mut("devices").and_then(Value::as_array_mut);

    for device in devices.into_iter().flatten() {
        let name = device["name"].clone();
        let taints = device.get_mut("taints").and_then(Value::as_array_mut).into_iter().flatten();
        for taint in taints.filter(|taint| taint["timeAdded"].is_null()) {
            // An unchanged taint keeps its time, so that applying it again writes nothing.
            let time = stored_taint_time(&old_devices, &name, taint);
            put(taint, &["timeAdded"], time.unwrap_or_else(|| seconds(now).into()));
        }
    }
}

fn stored_taint_time(old_devices: &Part<'_>, device_name: &Value, taint: &Value) -> Option<Value> {
    for device in old_devices.items().filter(|device| device.value["name"] == *device_name) {
        for old in device.get("taints").items() {
            if ["key", "value", "effect"].iter().all(|field| old.value[field] == taint[field]) {
                return old.value.get("timeAdded").cloned();
            }
        }
    }
    None
}

pub(crate) fn warn(attributes: &Attributes<'_>, tree: &Value) {
    let driver = text(tree, "/spec/driver");
    if driver.contains(|c: char| c.is_uppercase()) {
        attributes.warn(format!(
            "spec.driver: driver names should be lowercase; {driver:?} contains uppercase \
             characters"
        ));
    }
}

/// The node selection fields that a slice or device sets, as upstream prints them.
fn selections(
    part: &Part<'_>,
    fields: &[&str],
    empty_name_detail: &str,
    out: &mut Vec<Cause>,
) -> Vec<String> {
    let mut used = Vec::new();
    for field in fields {
        let value = part.get(field);
        match value.value {
            Value::Null => continue,
            Value::Bool(false) => {
                value.invalid("must be either unset or set to true", out);
                continue;
            }
            Value::String(name) if name.is_empty() => {
                value.invalid(empty_name_detail, out);
                continue;
            }
            Value::String(_) => value.validate_with(names::dns1123_subdomain, out),
            Value::Object(_) => validate_node_selector(&value, out),
            _ => {}
        }
        used.push(format!("`{field}`"));
    }
    used
}

fn validate_slice_nodes(spec: &Part<'_>, out: &mut Vec<Cause>) {
    let empty = "must be either unset or set to a non-empty string";
    let used = selections(spec, &SELECTIONS, empty, out);
    let detail = "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` \
                  is required";
    match &used[..] {
        [] => spec.required(detail, out),
        [_] => {}
        used => {
            let detail = format!("{detail}, but multiple fields are set");
            spec.invalid_as(&format!("{{{}}}", used.join(", ")).into(), &detail, out);
        }
    }

    let terms = spec.get("nodeSelector").get("nodeSelectorTerms");
    if spec.get("nodeSelector").is_set() && terms.items().count() != 1 {
        terms.invalid("must have exactly one node selector term", out);
    }
}

/// Validates a core/v1 NodeSelector.
pub(crate) fn validate_node_selector(selector: &Part<'_>, out: &mut Vec<Cause>) {
    let terms = selector.get("nodeSelectorTerms");
    if terms.is_empty() {
        terms.required("must have at least one node selector term", out);
    }
    for term in terms.items() {
        term.get("matchExpressions").items().for_each(|one| validate_node_labels(&one, out));
        term.get("matchFields").items().for_each(|one| validate_node_field(&one, out));
    }
}

fn validate_node_labels(requirement: &Part<'_>, out: &mut Vec<Cause>) {
    let operator = requirement.get("operator");
    let values = requirement.get("values");
    match operator.text() {
        "In" | "NotIn" if values.is_empty() => {
            values.required("must be specified when `operator` is 'In' or 'NotIn'", out);
        }
        "Exists" | "DoesNotExist" if !values.is_empty() => {
            let detail = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
            values.forbidden(detail, out);
        }
        "Gt" | "Lt" if values.items().count() != 1 => {
            let detail = "must be specified single value when `operator` is 'Lt' or 'Gt'";
            values.required(detail, out);
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" | "Gt" | "Lt" => {}
        _ => operator.invalid("not a valid selector operator", out),
    }

    requirement.get("key").validate_with(names::qualified_name, out);
    values.items().for_each(|value| value.validate_with(names::label_value, out));
}

fn validate_node_field(requirement: &Part<'_>, out: &mut Vec<Cause>) {
    let operator = requirement.get("operator");
    let values = requirement.get("values");
    match operator.text() {
        "In" | "NotIn" if values.items().count() != 1 => values.required(
            "must be only one value when `operator` is 'In' or 'NotIn' for node field selector",
            out,
        ),
        "In" | "NotIn" => {}
        _ => operator.invalid("not a valid selector operator", out),
    }

    match requirement.get("key").text() {
        "metadata.name" => {
            values.items().for_each(|value| value.validate_with(names::dns1123_subdomain, out));
        }
        _ => requirement.get("key").invalid("not a valid field selector key", out),
    }
}

fn validate_device(
    device: &Part<'_>,
    is_per_device: bool,
    features: Features,
    out: &mut Vec<Cause>,
) {
    device.get("name").validate_with(names::dns1123_label, out);

    let attributes = device.get("attributes");
    let capacity = device.get("capacity");
    let attribute_count = attributes.entries().count();
    let entry_count = attribute_count + capacity.entries().count();
    for (count, max, what) in [
        (entry_count, MAX_ENTRIES, "attributes and capacities"),
        (attribute_count, MAX_ATTRIBUTE_VALUES, "attribute values"),
    ] {
        if count > max {
            let detail = format!("the total number of {what} must not exceed {max}");
            device.invalid_as(&count.into(), &detail, out);
        }
    }

    for (name, value) in attributes.entries() {
        validate_qualified_name(&attributes, name, out);
        validate_attribute(&value, out);
    }

    validate_capacities(device, features, out);

    validate_list(&device.get("taints"), MAX_TAINTS, out, &mut validate_taint);
    let set_name = |part: &Part<'_>| part.get("counterSet").text().into();
    let consumed = device.get("consumesCounters");
    validate_set(&consumed, MAX_CONSUMPTIONS, set_name, out, &mut |consumption, out| {
        consumption.get("counterSet").require_valid(names::dns1123_label, out);
        validate_amounts(&consumption.get("counters"), out);
    });

    validate_device_nodes(device, is_per_device, out);
    validate_binding_conditions(device, out);
}

fn validate_capacities(device: &Part<'_>, features: Features, out: &mut Vec<Cause>) {
    let capacity = device.get("capacity");
    let is_shared = device.get("allowMultipleAllocations").value == &Value::Bool(true);
    for (name, amount) in capacity.entries() {
        validate_qualified_name(&capacity, name, out);
        let policy = amount.get("requestPolicy");
        if policy.is_set() && is_shared {
            capacity_request_policy::validate(&amount.get("value"), &policy, features, out);
        } else if policy.is_set() {
            policy.forbidden("allowMultipleAllocations must be true", out);
        }
    }
}

fn validate_device_nodes(device: &Part<'_>, is_per_device: bool, out: &mut Vec<Cause>) {
    let fields = &SELECTIONS[..3];
    if !is_per_device {
        if fields.iter().any(|field| device.get(field).is_set()) {
            let detail = "`nodeName`, `nodeSelector` and `allNodes` can only be set if \
                          `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
            device.invalid_as(&Value::Null, detail, out);
        }
        return;
    }

    let detail = "exactly one of `nodeName`, `nodeSelector`, or `allNodes` is required when \
                  `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
    match &selections(device, fields, "must not be empty", out)[..] {
        [] => device.required(detail, out),
        [_] => {}
        used => device.invalid_as(&format!("{{{}}}", used.join(", ")).into(), detail, out),
    }
}

/// Validates the counters of a counter set.
fn validate_amounts(counters: &Part<'_>, out: &mut Vec<Cause>) {
    let count = counters.entries().count();
    match count {
        0 => counters.required("", out),
        1..=MAX_COUNTERS => {
            for (name, _) in counters.entries() {
                if let Err(why) = names::dns1123_label(name) {
                    counters.invalid_as(&name.into(), &why, out);
                }
            }
        }
        _ => counters.too_many(count, MAX_COUNTERS, out),
    }
}

fn validate_attribute(attribute: &Part<'_>, out: &mut Vec<Cause>) {
    let [text, version] = ["string", "version"].map(|field| attribute.get(field));
    if text.text().len() > MAX_ATTRIBUTE {
        text.too_long(MAX_ATTRIBUTE, out);
    }
    if version.is_set() {
        if knarr_cel_core::Semver::parse(version.text()).is_err() {
            version.invalid("must be a string compatible with semver.org spec 2.0.0", out);
        }
        if version.text().len() > MAX_ATTRIBUTE {
            version.too_long(MAX_ATTRIBUTE, out);
        }
    }

    let detail = "exactly one value must be specified";
    match attribute.entries().count() {
        0 => attribute.invalid_as(&"".into(), detail, out),
        1 => {}
        _ => attribute.invalid(detail, out),
    }
}

/// Validates `bindingConditions` and `bindingFailureConditions`.
pub(crate) fn validate_binding_conditions(device: &Part<'_>, out: &mut Vec<Cause>) {
    let [conditions, failures] =
        ["bindingConditions", "bindingFailureConditions"].map(|field| device.get(field));
    for part in [&conditions, &failures] {
        validate_list(part, MAX_CONDITIONS, out, &mut |it, out| {
            it.validate_with(names::qualified_name, out)
        });
    }

    for (part, is_failure) in [(&conditions, false), (&failures, true)] {
        let items: Vec<Part<'_>> = part.items().collect();
        for (index, item) in items.iter().enumerate() {
            if items[..index].iter().any(|other| other.value == item.value) {
                item.duplicate(item.value, out);
            }
            if is_failure && conditions.items().any(|other| other.value == item.value) {
                let detail = "bindingFailureConditions must not overlap with bindingConditions";
                item.invalid(detail, out);
            }
        }
    }

    if conditions.is_empty() && !failures.is_empty() {
        conditions.invalid("bindingConditions are required to use bindingFailureConditions", out);
    }
    if failures.is_empty() && !conditions.is_empty() {
        failures.invalid("bindingFailureConditions are required to use bindingConditions", out);
    }
}
