//! Admission warnings for unsupported Ingress annotations, reserved ports and k3s's CoreDNS
//! configuration. The objects are still stored; the data plane enforces the restrictions.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{GroupResource, ObjectKey};
use knarr_apiserver_context_core::add_on::{AddOn, Scope};
use knarr_apiserver_context_core::lookup::reserved_ports;
use knarr_apiserver_context_core::workloads::pod_template;
use knarr_apiserver_context_core::{Attributes, Context, Operation};
use knarr_corefile_core as corefile;
use knarr_ingress_annotations_core::{
    Review, class, is_served, missing_class, unhonoured_settings,
};
use knarr_json_core::Value;
use knarr_views_core::{Ingress, Pod, PodSpec, PodTemplateSpec, Service};

use crate::default_class::default_ingress_class;

const NETWORKING: &str = "networking.k8s.io";

pub(crate) fn warn(ctx: &Context, attributes: &Attributes<'_>, object: &Value) {
    if !matches!(attributes.operation, Operation::Create | Operation::Update) {
        return;
    }

    let warnings = match (attributes.target(), pod_template(attributes, object)) {
        ((NETWORKING, "ingresses", ""), _) => ingress(ctx, object),
        (("", "services", ""), _) => service(ctx, object),
        (("", "configmaps", ""), _) if !unhonoured_settings(object).is_empty() => {
            nginx_config_map(ctx, object)
        }
        (("", "configmaps", ""), _) => coredns_custom(ctx, attributes, object),
        (("", "pods", ""), _) => host_ports(ctx, Pod(object).spec()),
        (_, Some((_, template))) => host_ports(ctx, PodTemplateSpec(template).spec()),
        _ => return,
    };
    warnings.into_iter().for_each(|text| attributes.warn(text));
}

fn ingress(ctx: &Context, ingress: &Value) -> Vec<String> {
    let review = Review::of(ingress);
    let refusal = review.refusal().map(|why| format!("the Ingress is not served: {why}"));
    let acme = knarr_ingress_annotations_core::acme::invalid_opt_in(
        Ingress(ingress).metadata().annotations(),
    );
    let warnings: Vec<String> = refusal.into_iter().chain(review.warning()).chain(acme).collect();
    let name = match class(ingress) {
        "" => default_ingress_class(ctx).unwrap_or_default(),
        named => named.into(),
    };
    match ingress_class(ctx, &name) {
        Some(class) if is_served(&class) => warnings,
        None if !warnings.is_empty() || !review.applied.is_empty() => {
            [format!("knarr does not serve the Ingress: {}", missing_class(&name))].into()
        }
        _ => Vec::new(),
    }
}

fn ingress_class(ctx: &Context, name: &str) -> Option<Value> {
    let classes = GroupResource { group: NETWORKING, resource: "ingressclasses" };
    ctx.snapshot.tree(ctx.catalog().preferred(classes)?, &ObjectKey::new("", name))
}

fn nginx_config_map(ctx: &Context, config_map: &Value) -> Vec<String> {
    let is_replaced = ingress_class(ctx, "nginx").is_some_and(|class| is_served(&class));
    if is_replaced {
        unhonoured_settings(config_map).iter().map(|setting| setting.message()).collect()
    } else {
        Vec::new()
    }
}

fn service(ctx: &Context, service: &Value) -> Vec<String> {
    // Some controllers read their annotations from the backend Service too.
    let annotations = Service(service).metadata().annotations().as_object().into_iter().flatten();
    let annotations = annotations.map(|(key, value)| (&**key, value.as_str().unwrap_or_default()));
    let restricts = |annotation: &(&str, &str)| Review::new([*annotation]).may_restrict;
    let ignored = |(key, _)| format!("knarr's gateway does not enforce {key} on a Service");
    let mut warnings: Vec<String> = annotations.filter(restricts).map(ignored).collect();
    if !Service(service).spec().external_ips().is_empty() {
        warnings.extend(reserved_ports(ctx).service_problems(service, |_| false));
    }
    warnings
}

fn coredns_custom(ctx: &Context, attributes: &Attributes<'_>, object: &Value) -> Vec<String> {
    let is_read = (attributes.namespace, attributes.name) == (corefile::NAMESPACE, corefile::NAME)
        && ctx.config.bootstrap == Scope::All
        && !ctx.config.disabled.contains(&AddOn::Dns);
    if is_read { corefile::unsupported(object) } else { Vec::new() }
}

fn host_ports(ctx: &Context, spec: PodSpec<'_>) -> Vec<String> {
    let mut ports = spec.containers().flat_map(|container| container.ports());
    // Most Pods have no host port, so skip the lookup of reserved ports.
    if ports.all(|port| port.host_port() == 0) {
        return Vec::new();
    }
    reserved_ports(ctx).host_port_problems(spec.json()).collect()
}
