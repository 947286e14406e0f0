//! Finds the Services and Pods that would have the gateway's HTTP or HTTPS port on the nodes. The
//! gateway binds a port only when it needs it, and would then get none of its traffic.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};

use knarr_apiserver_context_core::add_on::AddOn;
use knarr_apiserver_context_core::config::Config;
use knarr_apiserver_context_core::{Attributes, Context};
use knarr_json_core::Value;
use knarr_network_api_core::ip_pool::IpPool;
use knarr_views_core::{Namespace, Pod, Service, ServiceType};
use serde::Deserialize;

use super::grants::GATEWAY_PORTS;
use super::pods::pod_of;
use super::{is_enforced, namespace};
use crate::service_account::MIRROR;

/// The gateway's ports among those that the built-in load balancer serves for a Service.
pub(super) fn of_service(config: &Config, service: &Value) -> BTreeSet<String> {
    let spec = Service(service).spec();
    if spec.type_() != ServiceType::LoadBalancer
        || spec.load_balancer_class().is_some()
        || config.disabled.contains(&AddOn::LoadBalancer)
    {
        return BTreeSet::new();
    }

    let ports = spec.ports().filter_map(|it| Some((it.json(), it.port()?)));
    let ports = ports.filter(|(port, number)| is_of_gateway(config, port, *number));
    ports.map(|(_, number)| number.to_string()).collect()
}

/// Whether an IPPool gives a Service an address of its own, unasked.
pub(super) fn is_assigned_by(pool: &Value, service: &Value, namespace: &Value) -> bool {
    IpPool::deserialize(pool).is_ok_and(|pool| {
        pool.auto_assign
            && pool.ready != Some(false)
            && pool.services.matches(Service(service).metadata().labels())
            && pool.namespaces.matches(Namespace(namespace).metadata().labels())
    })
}

/// The gateway's ports among those that are forwarded to a Pod. With `hostNetwork`, the gateway
/// fails to bind the port, and reports that itself.
pub(super) fn of_pod(config: &Config, pod: Pod<'_>) -> BTreeSet<String> {
    let containers = pod.spec().containers().filter(|_| !pod.spec().host_network());
    let ports = containers.flat_map(|container| container.ports());
    let ports = ports.filter(|it| is_of_gateway(config, it.json(), it.host_port()));
    ports.map(|it| it.host_port().to_string()).collect()
}

/// Why a write may not add such a `hostPort`. That holds for administrators too, since a chart's
/// default would otherwise get the traffic of everybody's later Ingresses.
pub(super) fn refusal(
    ctx: &Context,
    attributes: &Attributes<'_>,
    object: &Value,
) -> Option<String> {
    let ports_of = |object: &Value| {
        let pod = pod_of(attributes.resource, object);
        pod.map(|pod| of_pod(&ctx.config, pod)).unwrap_or_default()
    };
    let ports = ports_of(object);
    // A static Pod runs without its mirror too.
    let is_mirror = || Pod(object).metadata().annotation(MIRROR).is_some();
    if ports.is_empty() || !attributes.subresource.is_empty() || is_mirror() || !is_enforced(ctx) {
        return None;
    }

    let added = &ports - &attributes.old.map(ports_of).unwrap_or_default();
    let violation = GATEWAY_PORTS.violation(&namespace(ctx, attributes.namespace), added)?;
    Some(format!(
        "a hostPort is {}, so the Pod would get the traffic of all Ingresses: use another port, \
         start knarr with --disable gateway, or allow it with: {}",
        violation.detail, violation.command?
    ))
}

fn is_of_gateway(config: &Config, port: &Value, number: i64) -> bool {
    port["protocol"].as_str().is_none_or(|protocol| protocol == "TCP")
        && config.gateway_ports.iter().any(|port| i64::from(*port) == number)
}
