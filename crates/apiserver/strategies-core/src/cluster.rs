//! Validation of Nodes.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::{Cause, names};
use knarr_json_core::Value;

use crate::formats;
use crate::part::Part;
use crate::pod_spec::EFFECTS;

const MAX_FEATURE_NAME: usize = 253;
const FEATURE_RULE: &str = "must start with an UpperCamelCase segment, with subsequent segments \
separated by '/' (e.g., MyFeature or MyFeature/mySubFeature), and contain only alphanumeric \
characters and slashes";

pub(crate) fn validate_node(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    super::networking::validate_pod_cidrs(&Part::root(tree).get("spec"), live, out);
    match live {
        Some(live) => validate_identity_update(&Part::root(tree).get("spec"), &live["spec"], out),
        None => validate_reported_status(&Part::root(tree).get("status"), out),
    }

    let mut seen = BTreeSet::new();
    // Upstream reports taints under `metadata`, formatted as its internal structs.
    let taints = Part::root(tree).get("spec").get("taints").shown_at("metadata.taints".into());
    for taint in taints.items() {
        let [key, value, effect] = ["key", "value", "effect"].map(|name| taint.get(name));
        key.validate_with(names::qualified_name, out);
        value.validate_unless_empty(names::label_value, out);
        effect.one_of(&EFFECTS, out);

        if !seen.insert((effect.text(), key.text())) {
            let shown = [("Key", &key), ("Value", &value), ("Effect", &effect)]
                .map(|(name, part)| format!("{name:?}:{:?}", part.text()));
            taint.duplicate_struct(&format!("{{{},\"TimeAdded\":null}}", shown.join(",")), out);
            if let Some(cause) = out.last_mut() {
                cause.message += ": taints must be unique by key and effect pair";
            }
        }
    }
}

fn validate_identity_update(spec: &Part<'_>, live: &Value, out: &mut Vec<Cause>) {
    let provider = spec.get("providerID");
    let external = spec.get("externalID");
    if !live["providerID"].is_null() && *provider.value != live["providerID"] {
        let why = "node updates may not change providerID except from \"\" to valid";
        provider.forbidden(why, out);
    }
    if *external.value != live["externalID"] {
        external.forbidden("may not be updated", out);
    }
}

pub(crate) fn validate_node_status(status: &Part<'_>, _: &Value, out: &mut Vec<Cause>) {
    validate_reported_status(status, out);
    let mut seen = BTreeSet::new();
    for address in status.get("addresses").items() {
        let shown = address.go_struct(&[("Type", "type"), ("Address", "address")]);
        if !seen.insert(shown.clone()) {
            address.duplicate_struct(&shown, out);
        }
    }
}

/// Validates the parts of a Node's status that are also checked on create.
fn validate_reported_status(status: &Part<'_>, out: &mut Vec<Cause>) {
    for list in ["capacity", "allocatable"].map(|name| status.get(name)) {
        for (name, amount) in list.entries() {
            let Some(number) = formats::quantity(amount.value) else { continue };
            if number.signum() < 0 {
                list.get(name).invalid("must be greater than or equal to 0", out);
            }
            if (name == "pods" || formats::is_extended(name)) && number.milli_value() % 1000 != 0 {
                list.get(name).invalid("must be an integer", out);
            }
        }
    }

    let mut previous = None;
    for feature in status.get("declaredFeatures").items() {
        let name = feature.text();
        match previous.replace(name) {
            Some(previous) if previous == name => feature.duplicate(feature.value, out),
            Some(previous) if previous > name => {
                feature.invalid("list must be sorted alphabetically", out);
            }
            _ => {}
        }
        feature.validate_with(feature_name, out);
    }
}

fn feature_name(name: &str) -> names::Verdict {
    let is_segment = |segment: &str| {
        segment.starts_with(|c: char| c.is_ascii_alphabetic())
            && segment.bytes().all(|b| b.is_ascii_alphanumeric())
    };
    let invalid = |detail: &str| Err(format!("invalid feature name {name:?}: {detail}"));

    if name.len() > MAX_FEATURE_NAME {
        return invalid("must be no more than 253 characters");
    }
    if !name.starts_with(|c: char| c.is_ascii_uppercase()) || !name.split('/').all(is_segment) {
        return invalid(FEATURE_RULE);
    }
    Ok(())
}
