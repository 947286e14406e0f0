//! Validation of a PodSpec, in Pods and templates, in upstream's order.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::{Cause, names};

use crate::part::Part;
use crate::security::{self, Users};
use crate::volume::{self, Volumes};
use crate::{container, placement, pod_os, pod_resources};

pub(crate) const EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];

const MAX_HOSTNAME: usize = 64;

/// Init, regular and ephemeral containers.
pub(crate) fn all_containers<'v>(spec: &Part<'v>) -> impl Iterator<Item = Part<'v>> + use<'v> {
    let lists = ["initContainers", "containers", "ephemeralContainers"].map(|name| spec.get(name));
    lists.into_iter().flat_map(|list| list.items())
}

pub(crate) fn validate(spec: &Part<'_>, out: &mut Vec<Cause>) {
    super::networking::validate_host_aliases_and_dns(spec, out);
    let volumes = volume::validate_volumes(&spec.get("volumes"), out);
    validate_containers(spec, &volumes, out);
    pod_resources::validate(spec, out);
    validate_host_network(spec, out);

    spec.get("restartPolicy").one_of(&["Always", "OnFailure", "Never"], out);
    let policies = ["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"];
    spec.get("dnsPolicy").one_of(&policies, out);
    spec.get("nodeSelector").labels(out);

    security::validate_pod(spec, out);
    validate_affinity(&spec.get("affinity"), out);
    placement::validate(spec, out);
    placement::validate_claims(spec, out);

    // Overhead is validated as a container's limits.
    let overhead = knarr_json_core::json!({"limits": spec.get("overhead").value});
    container::validate_resources(
        &Part::root(&overhead).shown_at(spec.get("overhead").path()),
        out,
    );

    security::validate_host_users(spec, out);
    words_of(spec, out);
    spec.get("tolerations").items().for_each(|item| validate_toleration(&item, out));
    spec.get("priorityClassName").validate_unless_empty(names::dns1123_subdomain, out);
    spec.get("runtimeClassName").validate_if_set(names::dns1123_subdomain, out);
    if spec.get("preemptionPolicy").is_set() {
        spec.get("preemptionPolicy").one_of(&["PreemptLowerPriority", "Never"], out);
    }

    validate_hostname_override(spec, out);
    pod_os::validate(spec, out);
    validate_env_file_volumes(spec, out);
}

fn validate_hostname_override(spec: &Part<'_>, out: &mut Vec<Cause>) {
    let name = spec.get("hostnameOverride");
    for other in ["setHostnameAsFQDN", "hostNetwork"] {
        if name.is_set() && spec.value[other] == true {
            name.forbidden(&format!("may not be specified when {other} is true"), out);
        }
    }
    name.at_most(MAX_HOSTNAME, out);
    name.validate_if_set(names::dns1123_subdomain, out);
}

/// Variables are read only from files in emptyDir volumes.
fn validate_env_file_volumes(spec: &Part<'_>, out: &mut Vec<Cause>) {
    let variables = all_containers(spec).flat_map(|container| container.get("env").items());
    let from_files = variables.filter(|one| one.value["valueFrom"]["fileKeyRef"].is_object());
    for name in from_files.map(|one| one.get("valueFrom").get("fileKeyRef").get("volumeName")) {
        match spec.get("volumes").items().find(|volume| volume.value["name"] == *name.value) {
            None => name.not_found(out),
            Some(volume) if volume.get("emptyDir").is_set() => {}
            Some(_) => name.invalid("referenced volume must be of type emptyDir", out),
        }
    }
}

fn words_of(spec: &Part<'_>, out: &mut Vec<Cause>) {
    spec.get("serviceAccountName").validate_unless_empty(names::dns1123_subdomain, out);
    spec.get("nodeName").validate_unless_empty(names::dns1123_subdomain, out);
    if spec.get("activeDeadlineSeconds").is_set() {
        spec.get("activeDeadlineSeconds").within(1, i64::from(i32::MAX), out);
    }
    spec.get("hostname").validate_unless_empty(names::dns1123_label, out);
    spec.get("subdomain").validate_unless_empty(names::dns1123_label, out);
}

fn validate_containers(spec: &Part<'_>, volumes: &Volumes<'_>, out: &mut Vec<Cause>) {
    let mut seen_names = BTreeSet::new();
    let users = Users::of(spec);

    let list = spec.get("containers");
    list.require(out);
    for part in list.items() {
        container::validate_common(&part, volumes, users, out);
        validate_unique(&part, &mut seen_names, out);
        container::validate_lifecycle_and_probes(&part, out);
        validate_sleeps(&part, spec, out);
        container::validate_restart_policy(&part, out);
    }
    container::validate_host_ports(list.items(), out);

    for part in spec.get("initContainers").items() {
        container::validate_common(&part, volumes, users, out);
        validate_unique(&part, &mut seen_names, out);
        container::validate_host_ports(core::iter::once(part.clone()), out);
        match part.get("restartPolicy").text() {
            "Always" => container::validate_lifecycle_and_probes(&part, out),
            _ => container::forbid_hooks_and_probes(&part, out),
        }
        container::validate_restart_policy(&part, out);
    }

    let target_names = seen_names.clone();
    for part in spec.get("ephemeralContainers").items() {
        container::validate_common(&part, volumes, users, out);
        validate_unique(&part, &mut seen_names, out);
        let target = part.get("targetContainerName");
        if !target.is_empty() && !target_names.contains(target.text()) {
            target.not_found(out);
        }
        container::validate_ephemeral(&part, out);
    }

    let policy = spec.get("restartPolicy").text();
    for part in ["initContainers", "containers"].into_iter().flat_map(|list| spec.get(list).items())
    {
        container::validate_resize_policy(&part, policy, out);
    }
}

/// A sleep hook may not exceed the grace period.
fn validate_sleeps(container: &Part<'_>, spec: &Part<'_>, out: &mut Vec<Cause>) {
    let grace = spec.get("terminationGracePeriodSeconds").int().unwrap_or_default();
    for hook in ["postStart", "preStop"].map(|name| container.get("lifecycle").get(name)) {
        let sleep = hook.get("sleep");
        let seconds = sleep.get("seconds");
        if sleep.is_set() && !(0..=grace).contains(&seconds.int().unwrap_or_default()) {
            let why = format!(
                "must be non-negative and less than terminationGracePeriodSeconds ({grace})"
            );
            seconds.shown_at(sleep.path()).invalid(&why, out);
        }
    }
}

fn validate_unique<'v>(part: &Part<'v>, taken: &mut BTreeSet<&'v str>, out: &mut Vec<Cause>) {
    let name = part.get("name");
    if !taken.insert(name.text()) {
        name.duplicate(&name.text().into(), out);
    }
}

/// With `hostNetwork`, each `hostPort` must equal its `containerPort`.
fn validate_host_network(spec: &Part<'_>, out: &mut Vec<Cause>) {
    if spec.get("hostNetwork").value != true {
        return;
    }
    for container in spec.get("containers").items() {
        for port in container.get("ports").items() {
            let host = port.get("hostPort");
            if host.int().is_some() && host.int() != port.get("containerPort").int() {
                host.invalid("must match `containerPort` when `hostNetwork` is true", out);
            }
        }
    }
}

fn validate_affinity(part: &Part<'_>, out: &mut Vec<Cause>) {
    const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
    const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

    let node = part.get("nodeAffinity");
    if node.get(REQUIRED).is_set() {
        validate_node_selector(&node.get(REQUIRED), out);
    }
    for term in node.get(PREFERRED).items() {
        validate_weight(&term, out);
        validate_node_term(&term.get("preference"), out);
    }

    for pods in ["podAffinity", "podAntiAffinity"].map(|name| part.get(name)) {
        pods.get(REQUIRED).items().for_each(|term| validate_pod_term(&term, out));
        for term in pods.get(PREFERRED).items() {
            validate_weight(&term, out);
            validate_pod_term(&term.get("podAffinityTerm"), out);
        }
    }
}

/// Validates a required NodeSelector. Unlike in a preference, its values must be valid label
/// values.
pub(crate) fn validate_node_selector(selector: &Part<'_>, out: &mut Vec<Cause>) {
    let terms = selector.get("nodeSelectorTerms");
    if terms.is_empty() {
        terms.required("must have at least one node selector term", out);
    }
    for term in terms.items() {
        validate_node_term(&term, out);
        let values = term.get("matchExpressions").items().flat_map(|r| r.get("values").items());
        values.for_each(|value| value.validate_with(names::label_value, out));
    }
}

fn validate_weight(term: &Part<'_>, out: &mut Vec<Cause>) {
    let weight = term.get("weight");
    if !(1..=100).contains(&weight.int().unwrap_or_default()) {
        let shown = weight.int().unwrap_or_default().into();
        weight.invalid_as(&shown, "must be in the range 1-100", out);
    }
}

fn validate_node_term(term: &Part<'_>, out: &mut Vec<Cause>) {
    for rule in term.get("matchExpressions").items() {
        let values = rule.get("values");
        rule.selector_values(out);
        match rule.get("operator").text() {
            "Gt" | "Lt" if values.items().count() != 1 => {
                let detail = "must be specified single value when `operator` is 'Lt' or 'Gt'";
                values.required(detail, out);
            }
            "In" | "NotIn" | "Exists" | "DoesNotExist" | "Gt" | "Lt" => {}
            _ => rule.get("operator").invalid("not a valid selector operator", out),
        }
        rule.get("key").validate_with(names::qualified_name, out);
    }

    for rule in term.get("matchFields").items() {
        let key = rule.get("key");
        let values = rule.get("values");
        match rule.get("operator").text() {
            "In" | "NotIn" if values.items().count() != 1 => {
                let detail = "must be only one value when `operator` is 'In' or 'NotIn' for node \
                              field selector";
                values.required(detail, out);
            }
            "In" | "NotIn" => {}
            _ => rule.get("operator").invalid("not a valid selector operator", out),
        }

        match key.text() {
            "metadata.name" => {
                values.items().for_each(|name| name.validate_with(names::dns1123_subdomain, out));
            }
            _ => key.invalid("not a valid field selector key", out),
        }
    }
}

fn validate_pod_term(term: &Part<'_>, out: &mut Vec<Cause>) {
    term.get("labelSelector").label_selector(out);
    term.get("namespaceSelector").label_selector(out);

    for name in term.get("namespaces").items() {
        if let Err(detail) = names::dns1123_label(name.text()) {
            term.get("namespace").invalid_as(name.value, &detail, out);
        }
    }
    placement::validate_label_keys(term, out);

    let key = term.get("topologyKey");
    if key.is_empty() {
        key.required("can not be empty", out);
    }
    key.validate_with(names::qualified_name, out);
}

pub(crate) fn validate_toleration(part: &Part<'_>, out: &mut Vec<Cause>) {
    let [key, operator, value, effect] =
        ["key", "operator", "value", "effect"].map(|name| part.get(name));
    key.validate_unless_empty(names::qualified_name, out);
    if key.is_empty() && operator.text() != "Exists" {
        operator.invalid_as(
            &operator.text().into(),
            "operator must be Exists when `key` is empty, which means \"match all values and all \
             keys\"",
            out,
        );
    }

    if part.get("tolerationSeconds").is_set() && effect.text() != "NoExecute" {
        let detail = "effect must be 'NoExecute' when `tolerationSeconds` is set";
        effect.invalid_as(&effect.text().into(), detail, out);
    }

    match operator.text() {
        "Equal" | "" => {
            if let Err(detail) = names::label_value(value.text()) {
                operator.invalid_as(value.value, &detail, out);
            }
        }
        "Exists" if !value.is_empty() => {
            let detail = "value must be empty when `operator` is 'Exists'";
            operator.invalid_as(value.value, detail, out);
        }
        "Exists" => {}
        "Lt" | "Gt" => operator.not_supported(&["Equal", "Exists", "Lt", "Gt"], out),
        _ => operator.not_supported(&["Equal", "Exists"], out),
    }

    if !effect.is_empty() && !EFFECTS.contains(&effect.text()) {
        effect.not_supported(&EFFECTS, out);
    }
}
