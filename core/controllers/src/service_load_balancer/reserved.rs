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
    values: |row| Service::of(row).external_ports.iter().map(ToString::to_string).collect(),
};
/// Finds nodes by the number of their kubelet port.
pub(super) const BY_KUBELET_PORT: Index =
    Index { name: "kubelet port", values: |row| [Node::of(row).kubelet_port.to_string()].into() };

/// The reserved ports, including those kubelet ports that a Service asks for.
pub(super) fn ports(view: &InformerCache, row: &CachedObject) -> ReservedPorts {
    let listed = view.get(SERVICES, &reserved_ports::key()).map(CachedObject::tree);
    let mut reserved = ReservedPorts::of_service(&listed.unwrap_or_default());
    for (_, port) in exposed(Service::of(row)).filter_map(parse) {
        if view.count(NODES, &BY_KUBELET_PORT, &port.to_string()) > 0 {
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
pub(super) fn events(view: &InformerCache, row: &CachedObject) -> Vec<Event> {
    if exposed(Service::of(row)).next().is_none() {
        return Vec::new();
    }
    let (reserved, tree) = (ports(view, row), row.tree());
    let is_node = |address: &str| view.count(NODES, &NODE_ADDRESS, address) > 0;
    let ports = reserved.service_problems(&tree, is_node).map(|why| (REASON, why));
    let all = ports.chain(source_ranges::problem(&tree).map(|why| ("InvalidSourceRanges", why)));
    all.map(|(reason, why)| event(row, EventKind::Warning, reason, why)).collect()
}

/// The Services that expose a reserved port, when the list of reserved ports changes.
pub(super) fn affected<'a>(view: &'a InformerCache, delta: &Delta<'_>) -> Vec<&'a CachedObject> {
    let mut rows = Vec::new();
    for list in delta.rows().filter(|row| *row.key == reserved_ports::key()) {
        for (protocol, port) in ReservedPorts::of_service(&list.tree()).iter() {
            let port = alloc::format!("{protocol}/{port}");
            rows.extend(view.by_index(SERVICES, &BY_HOST_PORT, &port));
            rows.extend(view.by_index(SERVICES, &BY_EXTERNAL_PORT, &port));
        }
    }
    rows
}

fn exposed(service: &Service) -> impl Iterator<Item = &str> {
    let lists = [&service.balanced_ports, &service.node_ports, &service.external_ports];
    lists.into_iter().flatten().map(|port| &**port)
}

fn parse(port: &str) -> Option<(&str, u16)> {
    let (protocol, number) = port.split_once('/')?;
    Some((protocol, number.parse().ok()?))
}
