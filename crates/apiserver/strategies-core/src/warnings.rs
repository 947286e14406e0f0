//! API warnings for valid but probably unintended values, with upstream's texts. Warnings for
//! individual deprecated fields are in `data/deprecated.txt`.

use alloc::borrow::ToOwned;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::names;
use knarr_api_core::quantity::Quantity;
use knarr_apiserver_context_core::workloads::pod_template;
use knarr_apiserver_context_core::{Attributes, Operation};
use knarr_json_core::Value;

use crate::part::Part;

const NODE_LABELS: &[(&str, &str)] = &[
    ("beta.kubernetes.io/arch", r#"deprecated since v1.14; use "kubernetes.io/arch" instead"#),
    ("beta.kubernetes.io/os", r#"deprecated since v1.14; use "kubernetes.io/os" instead"#),
    (
        "failure-domain.beta.kubernetes.io/region",
        r#"deprecated since v1.17; use "topology.kubernetes.io/region" instead"#,
    ),
    (
        "failure-domain.beta.kubernetes.io/zone",
        r#"deprecated since v1.17; use "topology.kubernetes.io/zone" instead"#,
    ),
    (
        "beta.kubernetes.io/instance-type",
        r#"deprecated since v1.17; use "node.kubernetes.io/instance-type" instead"#,
    ),
    ("app.kubernetes.io/created-by", "deprecated since v1.9"),
    (
        "scheduler.alpha.kubernetes.io/preferAvoidPods",
        "deprecated since v1.22; use Taints and Tolerations instead",
    ),
    ("node-role.kubernetes.io/master", r#"use "node-role.kubernetes.io/control-plane" instead"#),
];

/// Deprecated annotations, by resource.
const ANNOTATIONS: &[(&str, &str, &str)] = &[
    (
        "pods",
        "scheduler.alpha.kubernetes.io/critical-pod",
        r#"non-functional in v1.16+; use the "priorityClassName" field instead"#,
    ),
    (
        "pods",
        "security.alpha.kubernetes.io/sysctls",
        r#"non-functional in v1.11+; use the "sysctls" field instead"#,
    ),
    (
        "pods",
        "security.alpha.kubernetes.io/unsafe-sysctls",
        r#"non-functional in v1.11+; use the "sysctls" field instead"#,
    ),
    (
        "persistentvolumes",
        "volume.beta.kubernetes.io/storage-class",
        r#"deprecated since v1.8; use "storageClassName" attribute instead"#,
    ),
    (
        "persistentvolumes",
        "volume.beta.kubernetes.io/mount-options",
        r#"deprecated since v1.31; use "mountOptions" attribute instead"#,
    ),
    (
        "persistentvolumeclaims",
        "volume.beta.kubernetes.io/storage-class",
        r#"deprecated since v1.8; use "storageClassName" attribute instead"#,
    ),
    (
        "serviceaccounts",
        "kubernetes.io/enforce-mountable-secrets",
        "deprecated in v1.32+; prefer separate namespaces to isolate access to mounted secrets",
    ),
];

/// The limit on warnings; those about pairs could grow quadratically.
const ENOUGH: usize = 50;

/// Resources whose names become part of Pod names.
const NAMES_OF_PODS: &[(&str, &str)] = &[
    ("pods", "the Pod's hostname"),
    ("deployments", "Pod names and hostnames"),
    ("replicasets", "Pod names and hostnames"),
    ("statefulsets", "Pod names and hostnames"),
    ("daemonsets", "Pod names and hostnames"),
    ("replicationcontrollers", "Pod names and hostnames"),
    ("jobs", "Pod names and hostnames"),
    ("cronjobs", "Pod names and hostnames"),
];

/// Adds the warnings for a create or update.
pub fn warn(attributes: &Attributes<'_>, object: &Value) {
    let is_new = attributes.operation == Operation::Create;
    if !(is_new || attributes.operation == Operation::Update) || !attributes.subresource.is_empty()
    {
        return;
    }

    let mut out = Vec::new();
    let root = Part::root(object);
    let resource = attributes.resource.resource;
    if is_new {
        warn_of_name(resource, &root, &mut out);
    }

    match (resource, pod_template(attributes, object)) {
        ("pods", _) if is_new => warn_of_pod(&root, &mut out),
        // Template warnings are given on create and on any change of the spec.
        (_, Some((template_path, template)))
            if attributes.old.is_none_or(|old| old["spec"] != object["spec"]) =>
        {
            if let ("jobs" | "cronjobs", Some(path)) =
                (resource, template_path.strip_suffix(".template"))
            {
                warn_of_indexes(&root, path, &mut out);
            }
            let template = Part::root(template).shown_at(template_path.to_owned());
            warn_of_pod(&template, &mut out);
            warn_of_grace(&template.get("spec"), &mut out);
        }
        ("services", _) => warn_of_service(&root, &mut out),
        ("ingresses", _) if is_new => warn_of_ingress(&root, &mut out),
        ("persistentvolumeclaims", _) => {
            warn_of_fractions(&root.get("spec").get("resources"), &mut out)
        }
        _ => {}
    }

    if resource == "cronjobs" && !is_new && root.get("spec").get("schedule").text().contains("TZ") {
        out.push(
            "cannot use TZ or CRON_TZ in spec.spec.schedule, use timeZone instead, see \
             https://kubernetes.io/docs/concepts/workloads/controllers/cron-jobs/ for more details"
                .to_owned(),
        );
    }
    if resource != "pods" {
        warn_of_annotations(resource, &root, &mut out);
    }

    out.into_iter().for_each(|text| attributes.warn(text));
}

fn warn_of_name(resource: &str, object: &Part<'_>, out: &mut Vec<String>) {
    let used = NAMES_OF_PODS.iter().find(|(of, _)| *of == resource);
    let name = object.get("metadata").get("name");
    if let (Some((_, used)), Err(why)) = (used, names::dns1123_label(name.text())) {
        out.push(format!(
            "metadata.name: this is used in {used}, which can result in surprising behavior; a DNS \
             label is recommended: [{}]",
            why.replace('\n', " ")
        ));
    }
}

/// Warns if `completedIndexes` of an Indexed Job could outgrow its status.
fn warn_of_indexes(object: &Part<'_>, path: &str, out: &mut Vec<String>) {
    let spec = path.split('.').fold(object.clone(), |part, field| part.get(field));
    let above = |field: &str, most: i64| spec.get(field).int().is_some_and(|count| count > most);
    let indexed = spec.get("completionMode").text() == "Indexed";
    if indexed && above("completions", 100_000) && above("parallelism", 10_000) {
        out.push(format!(
            "{path}: In Indexed Jobs with a number of completions higher than 10^5 and a \
             parallelism higher than 10^4, Kubernetes might not be able to track completedIndexes \
             when a big number of indexes fail"
        ));
    }
}

fn warn_of_annotations(resource: &str, object: &Part<'_>, out: &mut Vec<String>) {
    let there = object.get("metadata").get("annotations");
    for (_, key, text) in ANNOTATIONS.iter().filter(|(of, ..)| *of == resource) {
        let annotation = there.key(key);
        if annotation.is_set() {
            out.push(format!("{}: {text}", annotation.path()));
        }
    }
}

fn node_label(key: &str) -> Option<&'static str> {
    NODE_LABELS.iter().find(|(label, _)| *label == key).map(|(_, text)| *text)
}

/// Warnings for a Pod or a Pod template.
fn warn_of_pod(pod: &Part<'_>, out: &mut Vec<String>) {
    let spec = pod.get("spec");
    for (key, value) in spec.get("nodeSelector").entries() {
        out.extend(node_label(key).map(|text| format!("{}: {text}", value.path())));
    }
    warn_of_node_affinity(&spec.get("affinity").get("nodeAffinity"), out);

    for constraint in spec.get("topologySpreadConstraints").items() {
        let key = constraint.get("topologyKey");
        let text = node_label(key.text());
        out.extend(text.map(|text| format!("{}: {} is {text}", key.path(), key.text())));
        warn_of_no_selector(&constraint, out);
    }

    warn_of_annotations("pods", pod, out);
    warn_of_overlapping_paths(&spec.get("volumes"), out);
    warn_of_repeated(&spec.get("hostAliases"), "ip", out);
    warn_of_repeated(&spec.get("imagePullSecrets"), "name", out);
    for secret in
        spec.get("imagePullSecrets").items().filter(|secret| secret.get("name").is_empty())
    {
        out.push(format!("{}: invalid empty name \"\"", secret.get("name").path()));
    }

    let lists = ["initContainers", "containers"];
    let containers: Vec<Part<'_>> = lists.iter().flat_map(|list| spec.get(list).items()).collect();
    for container in &containers {
        warn_of_fractions(&container.get("resources"), out);
        warn_of_hidden_variables(&container.get("env"), out);
    }

    warn_of_ports(&containers, out);
    warn_of_pod_affinity(&spec.get("affinity"), out);
}

/// Warns of a negative grace period in a template. In a Pod it has already been changed to 1.
fn warn_of_grace(spec: &Part<'_>, out: &mut Vec<String>) {
    let grace = spec.get("terminationGracePeriodSeconds");
    if grace.int().is_some_and(|seconds| seconds < 0) {
        let why = "must be >= 0; negative values are invalid and will be treated as 1";
        out.push(format!("{}: {why}", grace.path()));
    }
}

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

fn warn_of_node_affinity(affinity: &Part<'_>, out: &mut Vec<String>) {
    let terms = affinity.get(REQUIRED).get("nodeSelectorTerms").items();
    let terms = terms.chain(affinity.get(PREFERRED).items().map(|term| term.get("preference")));
    for key in terms.flat_map(|term| term.get("matchExpressions").items()).map(|it| it.get("key")) {
        let text = node_label(key.text());
        out.extend(text.map(|text| format!("{}: {} is {text}", key.path(), key.text())));
    }
}

fn warn_of_pod_affinity(affinity: &Part<'_>, out: &mut Vec<String>) {
    for kind in ["podAffinity", "podAntiAffinity"].map(|kind| affinity.get(kind)) {
        kind.get(REQUIRED).items().for_each(|term| warn_of_no_selector(&term, out));
        let preferred = kind.get(PREFERRED).items();
        preferred.for_each(|term| warn_of_no_selector(&term.get("podAffinityTerm"), out));
    }
}

fn warn_of_no_selector(of: &Part<'_>, out: &mut Vec<String>) {
    let selector = of.get("labelSelector");
    if !selector.is_set() {
        out.push(format!("{}: a null labelSelector results in matching no pod", selector.path()));
    }
}

/// Warns of duplicate keys in a list.
fn warn_of_repeated(list: &Part<'_>, key: &str, out: &mut Vec<String>) {
    let mut seen = BTreeSet::new();
    for item in list.items().map(|item| item.get(key)) {
        if !seen.insert(item.text()) {
            out.push(format!("{}: duplicate {key} {:?}", item.path(), item.text()));
        }
    }
}

/// Warns of fractional byte values.
fn warn_of_fractions(resources: &Part<'_>, out: &mut Vec<String>) {
    for name in ["memory", "ephemeral-storage", "storage"] {
        for amount in ["limits", "requests"].map(|list| resources.get(list).key(name)) {
            let quantity = amount.text().parse::<Quantity>();
            if quantity.is_ok_and(|quantity| quantity.milli_value() % 1000 != 0) {
                let why = "is invalid, must be an integer";
                let path = amount.path();
                let text = amount.text();
                out.push(format!("{path}: fractional byte value {text:?} {why}"));
            }
        }
    }
}

/// Warns of a repeated variable, unless it refers to its earlier value.
fn warn_of_hidden_variables(variables: &Part<'_>, out: &mut Vec<String>) {
    let mut seen = BTreeSet::new();
    for variable in variables.items() {
        let name = variable.get("name").text();
        let value = variable.get("value").text();
        let self_reference = format!("$({name})");
        let extends_previous = value != self_reference
            && value.contains(&self_reference)
            && !variable.get("valueFrom").is_set();

        if !seen.insert(name) && !extends_previous {
            out.push(format!(
                "{}: hides previous definition of {name:?}, which may be dropped when using apply",
                variable.path()
            ));
        }
    }
}

fn warn_of_ports(containers: &[Part<'_>], out: &mut Vec<String>) {
    let container_ports: Vec<Part<'_>> =
        containers.iter().flat_map(|container| container.get("ports").items()).collect();

    let mut by_port: BTreeMap<(Option<i64>, &str), Vec<&Part<'_>>> = BTreeMap::new();
    for port in &container_ports {
        let key = (port.get("containerPort").int(), port.get("protocol").text());
        let others = by_port.entry(key).or_default();

        for other in others.iter() {
            if out.len() > ENOUGH {
                return;
            }
            let Some(problem) = host_port_conflict(port, other) else { continue };
            out.push(format!("{}: {problem} port definition with {}", port.path(), other.path()));
        }
        others.push(port);
    }

    let mut by_name: BTreeMap<&str, String> = BTreeMap::new();
    for port in container_ports.iter().filter(|port| !port.get("name").is_empty()) {
        let name = port.get("name").text();
        let path = port.path();
        match by_name.get(name) {
            Some(first) => out.push(format!(
                "{path}: duplicate port name {name:?} with {first}, services and probes that \
                 select ports by name will use {first}"
            )),
            None => drop(by_name.insert(name, path)),
        }
    }
}

/// How two definitions of the same container port and protocol conflict.
fn host_port_conflict(port: &Part<'_>, other: &Part<'_>) -> Option<&'static str> {
    let number = port.get("hostPort").int().unwrap_or_default();
    let other_number = other.get("hostPort").int().unwrap_or_default();
    let ip = port.get("hostIP").text();
    let other_ip = other.get("hostIP").text();

    if number == other_number && ip == other_ip {
        Some("duplicate")
    } else if number == 0 || other_number == 0 {
        Some("overlapping")
    } else if number == other_number && (ip.is_empty() || other_ip.is_empty()) {
        Some("dangerously ambiguous")
    } else {
        None
    }
}

/// A path in a volume, and its source.
type VolumePath = (String, String);

fn warn_of_overlapping_paths(volumes: &Part<'_>, out: &mut Vec<String>) {
    for volume in volumes.items() {
        let name = volume.get("name").text();
        let describe = |source: &Part<'_>, key: &str, kind: &str| {
            format!("{kind} {:?}", source.get(key).text())
        };

        // Only the paths of a projected volume name their source.
        let map = volume.get("configMap");
        let secret = volume.get("secret");
        report(name, &describe(&map, "name", "ConfigMap"), paths(&map, ""), out);
        report(name, &describe(&secret, "secretName", "Secret"), paths(&secret, ""), out);
        report(name, "DownwardAPI", paths(&volume.get("downwardAPI"), ""), out);

        let mut projected = Vec::new();
        for source in volume.get("projected").get("sources").items() {
            let map = source.get("configMap");
            let secret = source.get("secret");
            projected.extend(paths(&map, &describe(&map, "name", "ConfigMap")));
            projected.extend(paths(&secret, &describe(&secret, "name", "Secret")));
            projected.extend(paths(&source.get("downwardAPI"), "DownwardAPI"));

            let token = source.get("serviceAccountToken").get("path");
            if token.is_set() {
                projected.push((token.text().into(), "ServiceAccountToken".into()));
            }
            projected.extend(certificate_paths(&source));
        }
        report(name, "Projected", projected, out);
    }
}

fn certificate_paths(source: &Part<'_>) -> [VolumePath; 4] {
    let bundle = source.get("clusterTrustBundle");
    let certificate = source.get("podCertificate");
    let name = bundle.get(if bundle.get("name").is_set() { "name" } else { "signerName" }).text();
    [
        (bundle.get("path"), &*format!("ClusterTrustBundle {name:?}")),
        (certificate.get("certificateChainPath"), "PodCertificate chain"),
        (certificate.get("keyPath"), "PodCertificate key"),
        (certificate.get("credentialBundlePath"), "PodCertificate credential bundle"),
    ]
    .map(|(path, from)| (path.text().trim_end_matches('/').to_owned(), from.to_owned()))
}

fn paths(source: &Part<'_>, from: &str) -> Vec<VolumePath> {
    let paths = source.get("items").items().map(|item| item.get("path").text());
    paths.map(|path| (path.trim_end_matches('/').to_owned(), from.to_owned())).collect()
}

fn report(volume: &str, kind: &str, paths: Vec<VolumePath>, out: &mut Vec<String>) {
    let shown = |(path, from): &VolumePath| match &**from {
        "" => format!("{path:?}"),
        from => format!("{path:?} ({from})"),
    };

    // Paths get a trailing slash, so that a directory's contents sort directly after it.
    let mut earlier: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    for (index, path) in paths.iter().enumerate().filter(|(_, path)| !path.0.is_empty()) {
        let directory = format!("{}/", path.0);
        let others = overlapping_indexes(&earlier, &directory);

        for other in others {
            if out.len() > ENOUGH {
                return;
            }
            let both = format!("{} with {}", shown(path), shown(&paths[other]));
            out.push(format!("volume {volume:?} ({kind}): overlapping paths: {both}"));
        }
        earlier.entry(directory).or_default().push(index);
    }
}

/// The indexes of the earlier paths that equal, contain or lie within `directory`.
fn overlapping_indexes(earlier: &BTreeMap<String, Vec<usize>>, directory: &str) -> BTreeSet<usize> {
    let ancestors =
        directory.match_indices('/').filter_map(|(end, _)| earlier.get(&directory[..=end]));
    let descendants = earlier
        .range(directory.to_owned()..)
        .take_while(|(path, _)| path.starts_with(directory))
        .filter(|(path, _)| path.as_str() != directory)
        .map(|(_, indexes)| indexes);

    ancestors.chain(descendants).flatten().take(ENOUGH).copied().collect()
}

fn warn_of_service(service: &Part<'_>, out: &mut Vec<String>) {
    let spec = service.get("spec");
    let annotations = service.get("metadata").get("annotations");
    if annotations.key("service.kubernetes.io/topology-aware-hints").is_set() {
        out.push(
            "annotation service.kubernetes.io/topology-aware-hints is deprecated, please use \
             service.kubernetes.io/topology-mode instead"
                .to_string(),
        );
    }

    warn_of_ignored_service_fields(&spec, out);

    if spec.get("trafficDistribution").text() == "PreferClose" {
        let warning =
            "spec.trafficDistribution: \"PreferClose\" is deprecated; use \"PreferSameZone\"";
        out.push(warning.to_string());
    }
}

fn warn_of_ignored_service_fields(spec: &Part<'_>, out: &mut Vec<String>) {
    let kind = spec.get("type").text();
    let is_headless = kind == "ClusterIP" && spec.get("clusterIP").text() == "None";
    let has_external_ips = !spec.get("externalIPs").is_empty();

    let affinity = spec.get("sessionAffinity").text();
    let ignored = [
        (!spec.get("loadBalancerIP").is_empty(), "loadBalancerIP"),
        (has_external_ips, "externalIPs"),
        (!["", "None"].contains(&affinity), "SessionAffinity"),
    ];
    for (_, field) in ignored.iter().filter(|(is_set, _)| is_headless && *is_set) {
        out.push(format!("spec.{field} is ignored for headless services"));
    }

    let is_external_name = kind == "ExternalName";
    if has_external_ips && !is_headless {
        out.push(match is_external_name {
            true => "spec.externalIPs is ignored when spec.type is \"ExternalName\"".to_string(),
            false => "spec.externalIPs is deprecated and may no longer be implemented in some \
                      clusters"
                .to_string(),
        });
    }
    if !is_external_name && !spec.get("externalName").is_empty() {
        let warning = "spec.externalName is ignored when spec.type is not \"ExternalName\"";
        out.push(warning.to_string());
    }
}

fn warn_of_ingress(ingress: &Part<'_>, out: &mut Vec<String>) {
    let annotation = "kubernetes.io/ingress.class";
    let is_annotated = ingress.get("metadata").get("annotations").key(annotation).is_set();
    if is_annotated && !ingress.get("spec").get("ingressClassName").is_set() {
        out.push(format!(
            "annotation {annotation:?} is deprecated, please use 'spec.ingressClassName' instead"
        ));
    }
}
