//! Admission warnings for unsupported Ingress annotations, reserved ports and k3s's CoreDNS
//! configuration. The objects are still stored; the data plane enforces the restrictions.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{GroupResource, ObjectKey};
use knarr_ingress_annotations_core::{Review, class, is_served, missing_class};
use knarr_network_api_core::reserved_ports::{NAME, NAMESPACE, ReservedPorts};
use serde_json::Value;

use super::{Attributes, Operation, find, pod_template};
use crate::bootstrap::{AddOn, Scope};
use crate::call::World;
use crate::references::items;

const NETWORKING: &str = "networking.k8s.io";

pub(super) fn warn(world: &World, attributes: &Attributes<'_>, object: &Value) {
    if !matches!(attributes.operation, Operation::Create | Operation::Update) {
        return;
    }
    let warnings = match (attributes.target(), pod_template(attributes, object)) {
        ((NETWORKING, "ingresses", ""), _) => ingress(world, object),
        (("", "services", ""), _) => service(world, object),
        (("", "configmaps", ""), _) => coredns_custom(world, attributes),
        (("", "pods", ""), _) => host_ports(world, &object["spec"]),
        (_, Some((_, template))) => host_ports(world, &template["spec"]),
        _ => return,
    };
    warnings.into_iter().for_each(|text| attributes.warn(text));
}

/// The ports that the cluster itself needs, apart from those that only Nodes report.
pub(crate) fn reserved_ports(world: &World) -> ReservedPorts {
    ReservedPorts::of_service(&find(world, "services", NAMESPACE, NAME).unwrap_or_default())
}

fn ingress(world: &World, ingress: &Value) -> Vec<String> {
    let review = Review::of(ingress);
    let refusal = review.refusal().map(|why| format!("the Ingress is not served: {why}"));
    let warnings: Vec<String> = refusal.into_iter().chain(review.warning()).collect();
    let name = class(ingress);
    let classes = GroupResource { group: NETWORKING, resource: "ingressclasses" };
    let kind = world.catalog().preferred(classes);
    match kind.and_then(|kind| world.snapshot.tree(kind, &ObjectKey::new("", name))) {
        Some(class) if is_served(&class) => warnings,
        None if !warnings.is_empty() || !review.applied.is_empty() => {
            [format!("knarr does not serve the Ingress: {}", missing_class(name))].into()
        }
        _ => Vec::new(),
    }
}

fn service(world: &World, service: &Value) -> Vec<String> {
    // Some controllers read their annotations from the backend Service too.
    let annotations = service["metadata"]["annotations"].as_object().into_iter().flatten();
    let annotations = annotations.map(|(key, value)| (&**key, value.as_str().unwrap_or_default()));
    let restricts = |annotation: &(&str, &str)| Review::new([*annotation]).may_restrict;
    let ignored = |(key, _)| format!("knarr's gateway does not enforce {key} on a Service");
    let mut warnings: Vec<String> = annotations.filter(restricts).map(ignored).collect();
    if !service["spec"]["externalIPs"][0].is_null() {
        warnings.extend(reserved_ports(world).service_problems(service, |_| false));
    }
    warnings
}

fn coredns_custom(world: &World, attributes: &Attributes<'_>) -> Vec<String> {
    let is_ignored = (attributes.namespace, attributes.name) == ("kube-system", "coredns-custom")
        && world.config.bootstrap == Scope::All
        && !world.config.disabled.contains(&AddOn::Dns);
    let warning = "knarr's DNS does not read coredns-custom: use --stub-domain, or --disable dns \
                   and install CoreDNS";
    is_ignored.then(|| String::from(warning)).into_iter().collect()
}

fn host_ports(world: &World, spec: &Value) -> Vec<String> {
    let mut ports = items(spec, "containers").flat_map(|container| items(container, "ports"));
    // Most Pods have none, and are spared the lookup.
    if ports.all(|port| port["hostPort"].is_null()) {
        return Vec::new();
    }
    reserved_ports(world).host_port_problems(spec).collect()
}
