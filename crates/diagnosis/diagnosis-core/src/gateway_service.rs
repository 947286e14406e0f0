//! Explains the state of knarr's gateways, from the Service `kube-system/gateway`.

use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_api_core::names::GATEWAY_CONTROLLER;
use knarr_gateway_core::registration::EXTERNAL_NAME;
use knarr_kube_proxy_core::gateway_service::{LIVE_GATEWAYS, NAME, NAMESPACE, Published};

use crate::object::pairs;
use crate::{Answer, Code, Finding, Object, SERVICES, Snapshot, events};

/// The age up to which a `GatewayOverloaded` Event is reported.
const OVERLOAD_MINUTES: i64 = 10;
const MAX_OVERLOADS: usize = 3;
/// The ends of the annotations that request an address from an IPPool.
const POOL_REQUESTS: [&str; 4] =
    ["/load-balancer-ips", "/loadBalancerIPs", "/ip-pool", "/address-pool"];

pub(crate) fn is_gateway(service: &Object<'_>) -> bool {
    (service.namespace(), service.name()) == (NAMESPACE, NAME)
        && service.as_service().spec().load_balancer_class() == Some(GATEWAY_CONTROLLER)
}

/// The problems that affect every Ingress and route. Empty for a user who may not read the Service.
pub(crate) fn outages(cluster: &Snapshot) -> Vec<Finding> {
    let path = SERVICES.object_path(&ObjectKey::new(NAMESPACE, NAME), "");
    let Some(Answer::Found(tree)) = cluster.peek(&path) else { return Vec::new() };

    let service = Object::of(SERVICES, tree);
    no_live_gateway(&service).into_iter().chain(overloads(&service, cluster)).collect()
}

/// Whether HTTP requests for a status address reach a gateway. If the gateways use another port
/// than 80, another controller can have the same address.
pub(crate) fn is_own_address(address: &str, cluster: &Snapshot) -> bool {
    let path = SERVICES.object_path(&ObjectKey::new(NAMESPACE, NAME), "");
    let Some(Answer::Found(tree)) = cluster.peek(&path) else { return false };
    let Some(published) = Published::of(tree) else { return false };

    published.is_bound(80) && address.parse().is_ok_and(|ip| published.addresses.contains(&ip))
}

/// Why the Service itself does not work.
pub(crate) fn explain(service: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    service
        .finding(Code::ServiceUnavailable, "does not serve all of its connections")
        .because(no_live_gateway(service))
        .because(missing_endpoints(service))
        .because(overloads(service, cluster))
        .because(pending_pool_address(service, cluster))
        .if_caused()
}

fn no_live_gateway(service: &Object<'_>) -> Option<Finding> {
    (service.metadata().annotation(LIVE_GATEWAYS) == Some("0")).then(|| {
        Finding::new(Code::GatewayUnavailable, "no gateway is live")
            .remedy("check `knarr status` and the log on the servers, or start `knarr gateway`")
    })
}

fn missing_endpoints(service: &Object<'_>) -> Vec<Finding> {
    let Some(published) = Published::of(service.tree) else {
        let why = "its cluster IP has no endpoints, because no gateway has registered";
        let remedy = "upgrade the gateways, and let them manage the Lease kube-system/gateway";
        return [Finding::new(Code::NoEndpoints, why).remedy(remedy)].into();
    };

    let tcp = service.as_service().spec().ports().filter(|port| port.protocol() != Some("UDP"));
    let ports = tcp.filter_map(|port| u16::try_from(port.port()?).ok());
    let unbound =
        ports.filter(|it| !published.bound_ports.contains_key(it) && !published.is_bound(*it));
    let describe = |port: u16| {
        Finding::new(Code::NoEndpoints, format!("no gateway has bound the host port for {port}"))
            .remedy("stop the program that uses it, or give the gateway another port")
    };
    unbound.map(describe).collect()
}

fn overloads(service: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let recent = events::about(service, cluster).into_iter().filter(|event| {
        event.type_() == "Warning"
            && event.reason() == "GatewayOverloaded"
            && cluster.is_recent(events::last_seen(*event), OVERLOAD_MINUTES)
    });

    let mut messages: Vec<&str> = recent.map(events::message).collect();
    messages.dedup();

    let describe = |message: &str| {
        Finding::new(Code::GatewayOverloaded, format!("the gateway was overloaded: {message}"))
    };
    messages.into_iter().take(MAX_OVERLOADS).map(describe).collect()
}

fn pending_pool_address(service: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let mut annotations = pairs(service.metadata().annotations());
    let is_requested = annotations.any(|(key, _)| POOL_REQUESTS.iter().any(|it| key.ends_with(it)))
        || !service.as_service().spec().load_balancer_ip().is_empty();
    let is_assigned = service
        .as_service()
        .status()
        .load_balancer()
        .ingress()
        .any(|it| it.ip_mode() == Some("VIP"));
    if !is_requested || is_assigned {
        return None;
    }

    if let Some(external) = cluster.find(SERVICES, service.namespace(), EXTERNAL_NAME) {
        let is_pending = external.as_service().status().load_balancer().ingress().is_empty();
        let message = "has no address from the other load balancer yet";
        return is_pending.then(|| external.finding(Code::AddressPending, message));
    }

    let cause = events::newest(service, &["SyncLoadBalancerFailed"], cluster).map(Finding::detail);
    Some(Finding::new(Code::AddressPending, "its address from an IPPool is pending").because(cause))
}
