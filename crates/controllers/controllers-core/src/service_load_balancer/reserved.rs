//! Records Events on Services that request a reserved port. The proxies enforce the reservation.

use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_network_api_core::reserved_ports::{self, REASON, ReservedPorts};
use knarr_network_api_core::source_ranges;
use knarr_reconcile_core::{CachedObject, Delta, Event, EventKind, Index, InformerCache};

use super::pools::NODE_ADDRESS;
use super::{BY_HOST_PORT, event};
use crate::facts::{Node, Service};
use crate::fields::{NODES, SERVICES};

/// Finds Services by the ports that they have at their `externalIPs`: `TCP/80`.
pub(super) const BY_EXTERNAL_PORT: Index = Index {
    name: "external port",
    values: |service| Service::of(service).external_ports.iter().map(ToString::to_string).collect(),
};
/// Finds nodes by the number of their kubelet port.
pub(super) const BY_KUBELET_PORT: Index =
    Index { name: "kubelet port", values: |node| [Node::of(node).kubelet_port.to_string()].into() };

/// The reserved ports, including those kubelet ports that a Service asks for.
pub(super) fn ports(cache: &InformerCache, service: &CachedObject) -> ReservedPorts {
    let listed = cache.get(SERVICES, &reserved_ports::key()).map(CachedObject::tree);
    let mut reserved = ReservedPorts::of_service(&listed.unwrap_or_default());
    for (_, port) in exposed(Service::of(service)).filter_map(parse) {
        if cache.count(NODES, &BY_KUBELET_PORT, &port.to_string()) > 0 {
            reserved.add_kubelet(port);
        }
    }
    reserved
}

/// Why a port such as `TCP/80` is not available, if it is reserved.
pub(super) fn refusal(reserved: &ReservedPorts, port: &str) -> Option<String> {
    let (protocol, port) = parse(port)?;
    reserved.refusal(protocol, port)
}

/// Warnings about what a Service asks for and the proxies do not forward.
pub(super) fn events(cache: &InformerCache, service: &CachedObject) -> Vec<Event> {
    if exposed(Service::of(service)).next().is_none() {
        return Vec::new();
    }
    let reserved = ports(cache, service);
    let tree = service.tree();
    let is_node = |address: &str| cache.count(NODES, &NODE_ADDRESS, address) > 0;
    let ports = reserved.service_problems(&tree, is_node).map(|why| (REASON, why));
    let problems =
        ports.chain(source_ranges::problem(&tree).map(|why| ("InvalidSourceRanges", why)));
    problems.map(|(reason, why)| event(service, EventKind::Warning, reason, why)).collect()
}

/// The Services that expose a reserved port, when the list of reserved ports changes.
pub(super) fn affected<'a>(cache: &'a InformerCache, delta: &Delta<'_>) -> Vec<&'a CachedObject> {
    let mut services = Vec::new();
    for list in delta.versions().filter(|service| *service.key == reserved_ports::key()) {
        for (protocol, port) in ReservedPorts::of_service(&list.tree()).iter() {
            let port = alloc::format!("{protocol}/{port}");
            services.extend(cache.by_index(SERVICES, &BY_HOST_PORT, &port));
            services.extend(cache.by_index(SERVICES, &BY_EXTERNAL_PORT, &port));
        }
    }
    services
}

fn exposed(service: &Service) -> impl Iterator<Item = &str> {
    let lists = [&service.balanced_ports, &service.node_ports, &service.external_ports];
    lists.into_iter().flatten().map(|port| &**port)
}

fn parse(port: &str) -> Option<(&str, u16)> {
    let (protocol, number) = port.split_once('/')?;
    Some((protocol, number.parse().ok()?))
}
