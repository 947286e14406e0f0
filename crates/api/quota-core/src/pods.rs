//! Quota usage of non-terminal Pods: count, requests and limits.

use alloc::borrow::ToOwned;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::resources::{
    Requirement, ResourceList, add, has_pod_level, resized_pod_total, resource_list,
};
use knarr_json_core::{Value, json};

use crate::{one, selects, text};

pub(crate) const REQUESTS: &str = "requests.";
const LIMITS: &str = "limits.";
const HUGE_PAGES: &str = "hugepages-";
/// The prefix of a DeviceClass's implicit extended resource.
pub(crate) const DEVICE_CLASS: &str = "deviceclass.resource.kubernetes.io/";
const COMPUTE: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];
/// If a quota limits one of these resources, every container must specify it.
const REQUIRED: [&str; 6] =
    ["cpu", "memory", "requests.cpu", "requests.memory", "limits.cpu", "limits.memory"];

pub(crate) fn counts(name: &str) -> bool {
    let request = name.strip_prefix(REQUESTS);
    let bare = request.or(name.strip_prefix(LIMITS)).unwrap_or(name);
    let huge = |name: &str| name.starts_with(HUGE_PAGES);
    name == "pods"
        || COMPUTE.contains(&bare)
        || huge(name)
        || request.is_some_and(|name| huge(name) || is_extended(name))
}

pub(crate) fn is_extended(name: &str) -> bool {
    name.starts_with(DEVICE_CLASS) || name.contains('/') && !name.contains("kubernetes.io/")
}

/// The fields that decide the scopes and the usage of a Pod that is neither resized nor deleted.
/// They are equal among replicas.
pub fn counted_pod_fields(pod: &Value) -> Value {
    let pick = |object: &Value, names: &[&str]| -> Value {
        names.iter().filter_map(|name| Some((*name, object.get(name)?.clone()))).collect()
    };
    let names = ["activeDeadlineSeconds", "affinity", "overhead", "priorityClassName", "resources"];
    let mut spec = pick(&pod["spec"], &names);
    for list in ["containers", "initContainers"] {
        let containers = pod["spec"][list].as_array().into_iter().flatten();
        spec[list] = containers.map(|one| pick(one, &["resources", "restartPolicy"])).collect();
    }
    json!({"spec": spec, "status": pick(&pod["status"], &["phase", "qosClass"])})
}

pub(crate) fn usage(pod: &Value, now: Timestamp) -> ResourceList {
    if has_ended(pod, now) {
        return ResourceList::new();
    }
    let overhead = resource_list(&pod["spec"]["overhead"]);
    let mut requests = resized_pod_total(pod, Requirement::Requests);
    add(&mut requests, &overhead);
    let mut limits = resized_pod_total(pod, Requirement::Limits);
    let limited = overhead.into_iter().filter(|(name, _)| limits.contains_key(name)).collect();
    add(&mut limits, &limited);
    let mut usage = counted(&requests, &limits);
    usage.insert("pods".to_owned(), one());
    usage
}

/// Requests and limits under their quota names.
fn counted(requests: &ResourceList, limits: &ResourceList) -> ResourceList {
    let mut usage = ResourceList::new();
    for (name, amount) in requests {
        if COMPUTE.contains(&name.as_str()) || name.starts_with(HUGE_PAGES) {
            usage.insert(name.clone(), amount.clone());
            usage.insert(format!("{REQUESTS}{name}"), amount.clone());
        } else if is_extended(name) {
            usage.insert(format!("{REQUESTS}{name}"), amount.clone());
        }
    }
    let limits = limits.iter().filter(|(name, _)| COMPUTE.contains(&name.as_str()));
    usage.extend(limits.map(|(name, amount)| (format!("{LIMITS}{name}"), amount.clone())));
    usage
}

/// Whether a Pod is terminal or past its deletion grace period. A Pod stuck on its node does not
/// count against its owner.
fn has_ended(pod: &Value, now: Timestamp) -> bool {
    let deletion = text(pod, "/metadata/deletionTimestamp").parse::<Timestamp>().ok();
    let grace = pod.pointer("/metadata/deletionGracePeriodSeconds").and_then(Value::as_i64);
    let overdue = deletion.zip(grace).is_some_and(|(deletion, grace)| {
        deletion.saturating_add(SignedDuration::from_secs(grace)).is_ok_and(|end| now > end)
    });
    overdue || matches!(text(pod, "/status/phase"), "Succeeded" | "Failed")
}

/// Whether the Pod has an active deadline (the `Terminating` scope).
pub(crate) fn is_terminating(pod: &Value) -> bool {
    pod["spec"]["activeDeadlineSeconds"].as_i64().is_some_and(|seconds| seconds >= 0)
}

pub(crate) fn in_scope(scope: &Value, pod: &Value) -> bool {
    let best_effort = pod["status"]["qosClass"] == "BestEffort";
    match text(scope, "/scopeName") {
        "Terminating" => is_terminating(pod),
        "NotTerminating" => !is_terminating(pod),
        "BestEffort" => best_effort,
        "NotBestEffort" => !best_effort,
        "PriorityClass" => {
            let class = Some(text(pod, "/spec/priorityClassName")).filter(|name| !name.is_empty());
            if scope["operator"] == "Exists" { class.is_some() } else { selects(scope, class) }
        }
        "CrossNamespacePodAffinity" => reaches_other_namespaces(pod),
        _ => false,
    }
}

fn reaches_other_namespaces(pod: &Value) -> bool {
    let affinity = &pod["spec"]["affinity"];
    let lists = ["podAffinity", "podAntiAffinity"].into_iter().flat_map(|kind| {
        let lists = [
            "requiredDuringSchedulingIgnoredDuringExecution",
            "preferredDuringSchedulingIgnoredDuringExecution",
        ];
        lists.map(|list| &affinity[kind][list])
    });
    let terms = lists.filter_map(Value::as_array).flatten();
    let terms = terms.map(|term| term.get("podAffinityTerm").unwrap_or(term));
    let named = |term: &Value| term["namespaces"].as_array().is_some_and(|list| !list.is_empty());
    terms.into_iter().any(|term| named(term) || term["namespaceSelector"].is_object())
}

/// The containers that do not specify a limited resource.
pub(crate) fn missing(limited: &[&String], pod: &Value) -> Option<String> {
    let spec = &pod["spec"];
    if has_pod_level(spec) {
        return None;
    }

    let mut missing: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    let containers =
        ["containers", "initContainers"].into_iter().filter_map(|l| spec[l].as_array());
    for container in containers.flatten() {
        let resources = &container["resources"];
        let specified =
            counted(&resource_list(&resources["requests"]), &resource_list(&resources["limits"]));
        let required = limited.iter().map(|name| name.as_str()).filter(|n| REQUIRED.contains(n));
        for name in required.filter(|name| !specified.contains_key(*name)) {
            missing.entry(name).or_default().insert(text(container, "/name"));
        }
    }

    let parts = missing.iter().map(|(resource, containers)| {
        let containers: Vec<&str> = containers.iter().copied().collect();
        format!("{resource} for: {}", containers.join(","))
    });
    let parts: Vec<String> = parts.collect();
    (!parts.is_empty()).then(|| format!("must specify {}", parts.join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counted_pod_fields_preserve_usage_and_scopes() {
        let cpu = |cpu: &str| json!({"requests": {"cpu": cpu}, "limits": {"cpu": cpu}});
        let term = json!([{"namespaces": ["other"]}]);
        let pod = json!({"status": {"phase": "Running", "qosClass": "BestEffort"}, "spec": {
            "activeDeadlineSeconds": 5, "priorityClassName": "high", "overhead": {"cpu": "1"},
            "affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": term}},
            "resources": {"requests": {"memory": "1Gi"}},
            "containers": [{"name": "a", "resources": cpu("2")}],
            "initContainers": [{"name": "b", "resources": cpu("4"), "restartPolicy": "Always"}]}});

        let counted = counted_pod_fields(&pod);
        let used = usage(&counted, Timestamp::UNIX_EPOCH);
        assert_eq!(used, usage(&pod, Timestamp::UNIX_EPOCH));
        assert_eq!(crate::shown(&used)["requests.cpu"], "7");
        for scope in ["Terminating", "BestEffort", "PriorityClass", "CrossNamespacePodAffinity"] {
            assert!(in_scope(&json!({"scopeName": scope, "operator": "Exists"}), &counted));
        }
    }
}
