//! Finds the ports of a Service on which a process of a node listens. The forwarding rule would
//! take that process's clients.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_network_api_core::reserved_ports::REASON;
use knarr_reconcile_core::{CachedObject, Event, EventKind, Index, InformerCache};
use knarr_views_core::EndpointSlice;

use super::{BY_SERVICE, event, held_addresses, is_meant_for_entry};
use crate::facts::{Node, Service};
use crate::fields::{ENDPOINT_SLICES, NODES};

/// Finds nodes by the ports on which their processes listen: `TCP/80`.
pub(super) const BY_LISTENER: Index = Index {
    name: "listening port",
    values: |node| Node::of(node).listening_ports.iter().map(ToString::to_string).collect(),
};

/// Why a Service gets no addresses of nodes. One that has them keeps them: a process that starts
/// later must not take a site down.
pub(super) fn refusal(cache: &InformerCache, service: &CachedObject) -> Option<String> {
    if !held_addresses(cache, service).is_empty() {
        return None;
    }
    let conflict = conflict(cache, service, &Service::of(service).balanced_ports)?;
    Some(format!("{conflict}: use another port, or stop that process"))
}

/// The warning about a port that a Service has, and on which a process listens too.
pub(super) fn warning(cache: &InformerCache, service: &CachedObject) -> Option<Event> {
    let facts = Service::of(service);
    let has_addresses = facts.gateway.is_none() && !held_addresses(cache, service).is_empty();
    let balanced = facts.balanced_ports.iter().filter(|_| has_addresses);

    let conflict = conflict(cache, service, balanced.chain(&facts.node_ports))?;
    let message = format!("{conflict}, whose clients reach this Service instead");
    Some(event(service, EventKind::Warning, REASON, message))
}

/// A node that is an endpoint does not count: the listener is then the Service's own, such as a Pod
/// with `hostNetwork`.
fn conflict(
    cache: &InformerCache,
    service: &CachedObject,
    ports: impl IntoIterator<Item: AsRef<str>>,
) -> Option<String> {
    for port in ports {
        let port = port.as_ref();
        let nodes = cache.by_index(NODES, &BY_LISTENER, port);
        let nodes: Vec<&CachedObject> = nodes.filter(|node| is_meant_for_entry(node)).collect();
        if nodes.is_empty() {
            continue;
        }

        let endpoints = endpoint_addresses(cache, service);
        let is_endpoint =
            |node: &CachedObject| Node::of(node).addresses.iter().any(|it| endpoints.contains(it));
        if let Some(node) = nodes.into_iter().find(|node| !is_endpoint(node)) {
            return Some(format!("port {port} is in use by a process of node {}", node.key.name));
        }
    }
    None
}

fn endpoint_addresses(cache: &InformerCache, service: &CachedObject) -> BTreeSet<IpAddr> {
    let mut addresses = BTreeSet::new();
    for slice in cache.by_index(ENDPOINT_SLICES, &BY_SERVICE, &service.key.to_string()) {
        let tree = slice.tree();
        let texts = EndpointSlice(&tree).endpoints().flat_map(|endpoint| endpoint.addresses());
        addresses.extend(texts.filter_map(|text| text.parse::<IpAddr>().ok()));
    }
    addresses
}
