//! The defaults of a Pod's `spec.resources`, which follow from its containers' resources.

use alloc::string::ToString;

use knarr_json_core::{Map, Value, json};

use crate::quantity::Quantity;
use crate::resources::Requirement::{self, Limits, Requests};
use crate::resources::{containers_total, pod_level};

/// The defaults without `PodLevelResourcesFixDefaulting`: only a Pod with limits gets requests.
pub fn add_requests_for_limits(spec: &mut Value) {
    if has_any(spec, Requests) || has_any(spec, Limits) {
        add_huge_page_limits(spec);
    }
    if has_any(spec, Limits) {
        add_requests(spec);
    }
}

/// The defaults with `PodLevelResourcesFixDefaulting` (upstream's `DefaultPodLevelResources`).
pub fn add_requests_and_limits(spec: &mut Value) {
    if has_any(spec, Requests) || has_any(spec, Limits) {
        add_huge_page_limits(spec);
        add_requests(spec);
        add_limits(spec);
    }
}

/// Huge pages without a request are limited to the containers' sum.
fn add_huge_page_limits(spec: &mut Value) {
    let requests = pod_level(spec, Requests);
    for (name, sum) in containers_total(spec, Limits) {
        if name.starts_with("hugepages-") && !requests.contains_key(&name) {
            add_missing(spec, Limits, &name, &sum);
        }
    }
}

/// CPU and memory requests are the containers' sum. Other missing requests are the Pod's limits.
fn add_requests(spec: &mut Value) {
    for (name, sum) in containers_total(spec, Requests) {
        if matches!(name.as_str(), "cpu" | "memory") {
            add_missing(spec, Requests, &name, &sum);
        }
    }

    for (name, limit) in pod_level(spec, Limits) {
        add_missing(spec, Requests, &name, &limit);
    }
}

/// A resource that every container limits is limited to their sum, or to a larger request.
fn add_limits(spec: &mut Value) {
    let requests = pod_level(spec, Requests);
    for (name, sum) in containers_total(spec, Limits) {
        if let Some(request) = requests.get(&name)
            && is_limited_everywhere(spec, &name)
        {
            let limit = if *request > sum { request } else { &sum };
            add_missing(spec, Limits, &name, limit);
        }
    }
}

fn is_limited_everywhere(spec: &Value, name: &str) -> bool {
    let lists = ["containers", "initContainers", "ephemeralContainers"].into_iter();
    let mut containers = lists.filter_map(|list| spec[list].as_array()).flatten();
    containers.all(|container| container["resources"]["limits"].get(name).is_some())
}

fn has_any(spec: &Value, requirement: Requirement) -> bool {
    spec["resources"][requirement.field()].as_object().map_or(0, Map::len) > 0
}

fn add_missing(spec: &mut Value, requirement: Requirement, name: &str, amount: &Quantity) {
    let Some(Value::Object(resources)) = spec.get_mut("resources") else { return };
    if let Value::Object(list) = resources.entry(requirement.field()).or_insert(json!({})) {
        list.entry(name).or_insert(amount.to_string().into());
    }
}
