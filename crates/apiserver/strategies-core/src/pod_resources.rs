//! Validation of Pod-level resources (`spec.resources`): upstream's `validatePodResources`.

use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::Cause;
use knarr_api_core::resources::{
    Requirement, ResourceList, containers_total, is_pod_level, pod_level,
};
use knarr_json_core::Value;

use crate::part::Part;
use crate::{container, formats};

/// The supported Pod-level resources, as upstream lists them.
const SUPPORTED: [&str; 3] = ["cpu", "hugepages-", "memory"];

pub(crate) fn validate(spec: &Part<'_>, out: &mut Vec<Cause>) {
    let part = spec.get("resources");
    if !part.is_set() {
        return;
    }
    if spec.get("os").get("name").text() == "windows" {
        return part.forbidden("may not be set for a windows pod", out);
    }
    if part.get("claims").is_set() {
        part.get("claims").forbidden("claims may not be set for Resources at pod-level", out);
    }
    container::validate_requirements(&part, validate_resource_name, out);
    validate_containers_fit(&part, spec.value, out);
}

fn validate_resource_name(at: &Part<'_>, name: &str, out: &mut Vec<Cause>) {
    let before = out.len();
    formats::validate_standard_resource_name(at, name, out);
    if out.len() == before && !is_pod_level(name) {
        out.push(Cause::not_supported(&*at.path(), &name.into(), &SUPPORTED));
    }
}

/// Requires the containers' resources to fit within the Pod-level ones.
fn validate_containers_fit(part: &Part<'_>, spec: &Value, out: &mut Vec<Cause>) {
    validate_container_totals(part, spec, Requirement::Requests, out);
    validate_container_totals(part, spec, Requirement::Limits, out);

    let limits: ResourceList = pod_level(spec, Requirement::Limits);
    for (i, container) in spec["containers"].as_array().into_iter().flatten().enumerate() {
        let container_limits = Part::root(container).get("resources").get("limits");
        for (name, limit) in container_limits.entries() {
            let Some(pod_amount) = limits.get(name) else { continue };
            if formats::quantity(limit.value).is_some_and(|limit| limit > *pod_amount) {
                let path = format!("{}.containers[{i}][{name}].limits", part.path());
                let detail = format!("must be less than or equal to pod limits of {pod_amount}");
                limit.shown_at(path).invalid(&detail, out);
            }
        }
    }
}

/// Compares the containers' sums with the Pod-level amounts. Of the limits, only huge pages count.
fn validate_container_totals(
    part: &Part<'_>,
    spec: &Value,
    requirement: Requirement,
    out: &mut Vec<Cause>,
) {
    let field = requirement.field();
    let list = part.get(field);

    for (name, sum) in &containers_total(spec, requirement) {
        if matches!(requirement, Requirement::Limits) && !name.starts_with("hugepages-") {
            continue;
        }
        if pod_level(spec, requirement).get(name).is_some_and(|pod_amount| sum > pod_amount) {
            let detail =
                format!("must be greater than or equal to aggregate container {field} of {sum}");
            list.key(name).invalid(&detail, out);
        }
    }
}
