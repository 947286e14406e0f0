//! The Pod strategy: initial phase and QoS class, grace period, and update validation.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::resources::has_pod_level;
use knarr_api_core::{Cause, Feature, Features, names, pod_level_defaults};
use knarr_apiserver_context_core::Attributes;
use knarr_apiserver_context_core::metadata::seconds;
use knarr_apiserver_context_core::object::{copy, text};
use knarr_json_core::{Value, json};
use knarr_pod_api_core::placement::apply_match_label_keys;

use crate::part::Part;
use crate::{pod_resize, pod_spec, pod_update, volume};

/// Sets a Pod's server-owned fields.
pub(crate) fn prepare(attributes: &Attributes<'_>, pod: &mut Value, now: Timestamp) {
    let features = attributes.features;
    match (attributes.old, attributes.subresource) {
        (None, _) => begin(pod, features, now),
        (Some(live), "status") => preserve_reported(pod, live),
        (Some(live), "") => preserve_pod_level_resources(pod, live, features),
        (Some(live), "resize") => {
            preserve_pod_level_resources(pod, live, features);
            default_pod_level_resources(pod, features);
        }
        _ => {}
    }
}

/// Keeps `spec.resources` if an update omits it, as a client that predates the field does.
fn preserve_pod_level_resources(pod: &mut Value, live: &Value, features: Features) {
    let is_dropped = pod["spec"]["resources"].is_null() && live["spec"]["resources"].is_object();
    if is_dropped && features.has(Feature::PodLevelResourcesFixDefaulting) {
        copy(&live["spec"], &mut pod["spec"], "resources");
    }
}

/// Defaults `spec.resources` after admission. Without the gate, the schema has done it before.
fn default_pod_level_resources(pod: &mut Value, features: Features) {
    if !features.has(Feature::PodLevelResourcesFixDefaulting) {
        return;
    }

    if has_fixed_qos_rules(pod) {
        pod_level_defaults::add_requests_for_limits(&mut pod["spec"]);
    } else {
        pod_level_defaults::add_requests_and_limits(&mut pod["spec"]);
    }
}

/// Whether the Pod's defaults and QoS class ignore the `PodLevelResourcesFix` gates. A mirror Pod
/// can be created again while its static Pod runs, and the kubelet takes the cgroup from its class.
fn has_fixed_qos_rules(pod: &Value) -> bool {
    !pod["metadata"]["annotations"][MIRROR].is_null()
}

/// Keeps the owners, and the QoS class and observed generations if a status update omits them
/// (upstream's `preserveOldObservedGeneration`).
fn preserve_reported(pod: &mut Value, live: &Value) {
    copy(&live["metadata"], &mut pod["metadata"], "ownerReferences");
    let old = &live["status"];
    for field in ["qosClass", "observedGeneration"] {
        if pod["status"][field].is_null() {
            copy(old, &mut pod["status"], field);
        }
    }

    let mut old_conditions: Vec<&Value> =
        old["conditions"].as_array().into_iter().flatten().collect();
    let conditions = pod["status"].get_mut("conditions").and_then(Value::as_array_mut);
    for condition in conditions.into_iter().flatten() {
        // A condition type may occur more than once.
        let index = old_conditions.iter().position(|other| other["type"] == condition["type"]);
        let Some(other) = index.map(|index| old_conditions.remove(index)) else { continue };
        if condition["observedGeneration"].is_null() {
            copy(other, condition, "observedGeneration");
        }
    }
}

/// Initializes a new Pod: phase Pending, QoS class, and selectors from `matchLabelKeys`.
fn begin(pod: &mut Value, features: Features, now: Timestamp) {
    apply_match_label_keys(pod);
    default_pod_level_resources(pod, features);

    let class = qos_class(pod, features);
    pod["status"] = json!({"phase": "Pending", "qosClass": class});
    if pod["spec"]["schedulingGates"].as_array().is_some_and(|gates| !gates.is_empty()) {
        pod["status"]["conditions"] = json!([{"type": "PodScheduled", "status": "False",
            "reason": "SchedulingGated", "lastTransitionTime": seconds(now),
            "message": "Scheduling is blocked due to non-empty scheduling gates"}]);
    }
}

/// A Pod's grace period in seconds; 0 if it is unscheduled or terminal.
pub(crate) fn grace_period(pod: &Value, requested: Option<i64>) -> i64 {
    let is_terminal = matches!(text(pod, "/status/phase"), "Succeeded" | "Failed");
    if text(pod, "/spec/nodeName").is_empty() || is_terminal {
        return 0;
    }

    let from_spec = pod.pointer("/spec/terminationGracePeriodSeconds").and_then(Value::as_i64);
    let seconds = requested.or(from_spec).unwrap_or(30);
    // A negative period becomes 1, so that the kubelet still sees the deletion.
    if seconds < 0 { 1 } else { seconds }
}

/// Guaranteed, Burstable or BestEffort, by the requests and limits of all containers, or those of
/// the Pod as a whole if it has some. The class is recorded at creation, and never changes.
pub(crate) fn qos_class(pod: &Value, features: Features) -> &'static str {
    let spec = &pod["spec"];
    let ignores_empty =
        features.has(Feature::PodLevelResourcesFixKubeletQosClass) && !has_fixed_qos_rules(pod);
    let is_pod_level =
        if ignores_empty { has_pod_level(spec) } else { spec["resources"].is_object() };

    let lists = ["containers", "initContainers"];
    let containers = lists.iter().flat_map(|list| spec[list].as_array().into_iter().flatten());
    let owners: Vec<&Value> = if is_pod_level { [spec].into() } else { containers.collect() };

    if owners.iter().all(|owner| is_best_effort(&owner["resources"])) {
        "BestEffort"
    } else if owners.iter().all(|owner| is_guaranteed(&owner["resources"])) {
        "Guaranteed"
    } else {
        "Burstable"
    }
}

fn is_best_effort(resources: &Value) -> bool {
    amounts(&resources["requests"]).is_empty() && amounts(&resources["limits"]).is_empty()
}

fn is_guaranteed(resources: &Value) -> bool {
    let requests = amounts(&resources["requests"]);
    let limits = amounts(&resources["limits"]);
    ["cpu", "memory"].iter().all(|resource| {
        let limit = limits.get(resource);
        limit.is_some() && requests.get(resource) == limit
    })
}

/// The cpu and memory amounts that are not zero.
fn amounts(list: &Value) -> BTreeMap<&str, &str> {
    let list = list.as_object().into_iter().flatten();
    list.filter_map(|(key, value)| Some((key.as_str(), value.as_str()?)))
        .filter(|(key, value)| matches!(*key, "cpu" | "memory") && *value != "0")
        .collect()
}

/// Marks the mirror Pod of a static Pod.
pub(crate) const MIRROR: &str = "kubernetes.io/config.mirror";

pub(crate) fn validate(attributes: &Attributes<'_>, pod: &Value, out: &mut Vec<Cause>) {
    let root = Part::root(pod);
    let spec = root.get("spec");

    // As upstream, status and binding updates skip spec validation, except for `nodeName`.
    if let (Some(live), "binding" | "status") = (attributes.old, attributes.subresource) {
        spec.get("nodeName").validate_unless_empty(names::dns1123_subdomain, out);
        return validate_mirror(&root.get("metadata").get("annotations"), live, out);
    }

    validate_annotations(&root.get("metadata").get("annotations"), &spec, out);
    pod_spec::validate(&spec, out);

    // Only templates may have whitespace around an image.
    for list in ["containers", "initContainers", "ephemeralContainers"] {
        for image in spec.get(list).items().map(|container| container.get("image")) {
            if image.text() != image.text().trim() {
                image.invalid("must not have leading or trailing whitespace", out);
            }
        }
    }
    volume::require_image_references(&spec, out);

    if let Some(live) = attributes.old {
        validate_mirror(&root.get("metadata").get("annotations"), live, out);
        if live["spec"] == pod["spec"] && !is_refused_resize(attributes, live) {
            // An unchanged spec is not validated again.
            return;
        }
    }

    match (attributes.old, attributes.subresource) {
        (None, _) => validate_create(&spec, out),
        (Some(live), "ephemeralcontainers") => validate_ephemeral_containers(&spec, live, out),
        (Some(live), "resize") => pod_resize::validate(pod, live, attributes.features, out),
        (Some(live), _) => pod_update::validate(&spec, &live["spec"], out),
    }
}

/// Validates the well-known annotations of a Pod or template.
pub(crate) fn validate_annotations(annotations: &Part<'_>, spec: &Part<'_>, out: &mut Vec<Cause>) {
    if annotations.key(MIRROR).is_set() && spec.get("nodeName").is_empty() {
        annotations
            .key(MIRROR)
            .invalid("must set spec.nodeName if mirror pod annotation is set", out);
    }

    let cost = annotations.key("controller.kubernetes.io/pod-deletion-cost");
    let is_plain = cost.text() == "0" || !cost.text().starts_with(['0', '+']);
    if cost.is_set() && !(is_plain && cost.text().parse::<i32>().is_ok()) {
        cost.invalid("must be a 32bit integer", out);
    }
}

/// Whether this is a resize of a Pod that cannot be resized, which is refused even if nothing
/// changes.
fn is_refused_resize(attributes: &Attributes<'_>, live: &Value) -> bool {
    attributes.subresource == "resize" && pod_resize::unresizable(live).is_some()
}

/// The mirror annotation is immutable.
fn validate_mirror(annotations: &Part<'_>, live: &Value, out: &mut Vec<Cause>) {
    let new = annotations.key(MIRROR);
    let old = &live["metadata"]["annotations"][MIRROR];
    match old {
        old if new.value == old => {}
        Value::Null => new.forbidden("may not add mirror pod annotation", out),
        _ => new.forbidden("may not remove or update mirror pod annotation", out),
    }
}

/// Forbids what a Pod may not have at creation.
fn validate_create(spec: &Part<'_>, out: &mut Vec<Cause>) {
    let inits = spec.get("initContainers").items();
    for init in inits.filter(|init| init.get("restartPolicy").text() != "Always") {
        for policy in init.get("resizePolicy").items().map(|it| it.get("restartPolicy")) {
            if policy.text() == "RestartContainer" {
                let detail = "must not be set to 'RestartContainer' for non-sidecar initContainers";
                policy.invalid(detail, out);
            }
        }
    }

    if !spec.get("ephemeralContainers").is_empty() {
        spec.get("ephemeralContainers").forbidden("cannot be set on create", out);
    }
    if !spec.get("nodeName").is_empty() && !spec.get("schedulingGates").is_empty() {
        let detail = "cannot be set until all schedulingGates have been cleared";
        spec.get("nodeName").forbidden(detail, out);
    }
}

/// Ephemeral containers may be added, but not changed or removed.
fn validate_ephemeral_containers(spec: &Part<'_>, live: &Value, out: &mut Vec<Cause>) {
    if !live["metadata"]["annotations"][MIRROR].is_null() {
        let detail = "static pods do not support ephemeral containers";
        *out = [Cause::forbidden("", detail)].into();
        return;
    }

    let list = spec.get("ephemeralContainers");
    for old in live["spec"]["ephemeralContainers"].as_array().into_iter().flatten() {
        let name = text(old, "/name");
        let change = match list.items().find(|new| new.get("name").text() == name) {
            Some(new) if new.value == old => continue,
            Some(_) => "changed",
            None => "removed",
        };
        let detail = format!("existing ephemeral containers {name:?} may not be {change}");
        list.forbidden(&detail, out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn qos_class_follows_requests_and_limits() {
        let qos_class = |pod: &Value| super::qos_class(pod, Features::default());
        let pod = |resources: Value| json!({"spec": {"containers": [{"resources": resources}]}});
        let both = json!({"cpu": "1", "memory": "1Gi"});
        assert_eq!(qos_class(&pod(json!({}))), "BestEffort");
        // Defaulting has already filled in missing requests.
        assert_eq!(qos_class(&pod(json!({"requests": both, "limits": both}))), "Guaranteed");
        assert_eq!(qos_class(&pod(json!({"requests": both}))), "Burstable");
        let less = json!({"requests": {"cpu": "0", "memory": "1Gi"}, "limits": both});
        assert_eq!(qos_class(&pod(less)), "Burstable");
        let mut whole = pod(json!({}));
        whole["spec"]["resources"] = json!({"requests": both, "limits": both});
        assert_eq!(qos_class(&whole), "Guaranteed");
    }
}
