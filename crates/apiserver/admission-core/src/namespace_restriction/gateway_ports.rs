//! Finds the Services and Pods that would have the gateway's HTTP or HTTPS port on the nodes. The
//! gateway binds a port only when it needs it, and would then get none of its traffic.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};

use knarr_apiserver_context_core::add_on::AddOn;
use knarr_apiserver_context_core::config::Config;
use knarr_json_core::Value;
use knarr_network_api_core::ip_pool::IpPool;
use knarr_views_core::{Namespace, Pod, Service, ServiceType};
use serde::Deserialize;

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

/// The warning about a Pod that forwards one of the gateway's ports. With `hostNetwork`, the
/// gateway fails to bind the port, and reports that itself.
pub(super) fn warning(config: &Config, pod: Pod<'_>) -> Option<String> {
    let containers = pod.spec().containers().filter(|_| !pod.spec().host_network());
    let mut ports = containers.flat_map(|container| container.ports());
    let port = ports.find(|it| is_of_gateway(config, it.json(), it.host_port()))?.host_port();
    Some(format!(
        "hostPort {port} is the gateway's: the Pod does not start while the gateway listens there, \
         and takes the traffic of later Ingresses; for another ingress controller, start knarr \
         with --disable gateway"
    ))
}

fn is_of_gateway(config: &Config, port: &Value, number: i64) -> bool {
    port["protocol"].as_str().is_none_or(|protocol| protocol == "TCP")
        && config.gateway_ports.iter().any(|port| i64::from(*port) == number)
}
