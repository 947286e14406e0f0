//! Selects the endpoints that this node may use for a Service port: readiness, termination
//! (KEP-1669), traffic policies, topology hints.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;

use crate::model::{Endpoint, Key, Policy, Service, ServicePort, Services};
use knarr_api_core::ip::Family;

/// An endpoint's address and port.
pub(crate) type Backend = (IpAddr, u16);

/// The topology of the node that this proxy runs on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeTopology {
    /// The node's name.
    pub node: String,
    /// Its zone, empty when unknown.
    pub zone: String,
}

/// The usable endpoints of a Service port, by traffic policy. Both lists are sorted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Choice {
    /// With policy Cluster.
    pub cluster: Vec<Backend>,
    /// With policy Local.
    pub local: Vec<Backend>,
    /// Whether the Service has a usable endpoint on any node.
    pub has_endpoints: bool,
}

/// Whether a port is reachable by more than its cluster address.
pub(crate) fn is_external(service: &Service, port: &ServicePort) -> bool {
    port.node_port != 0 || !service.ingress_ips.is_empty() || !service.external_ips.is_empty()
}

type EndpointsByBackend<'a> = BTreeMap<Backend, &'a Endpoint>;

fn filter(found: &EndpointsByBackend<'_>, keep: impl Fn(&Endpoint) -> bool) -> Vec<Backend> {
    found.iter().filter(|(_, endpoint)| keep(endpoint)).map(|(at, _)| *at).collect()
}

fn is_last_resort(endpoint: &Endpoint) -> bool {
    !endpoint.ready && endpoint.serving && endpoint.terminating
}

/// The ready endpoints, filtered by topology hints. Hints apply only if all ready endpoints have
/// them and one names this node or zone.
fn hinted(found: &EndpointsByBackend<'_>, place: &NodeTopology) -> Vec<Backend> {
    let ready = || found.values().filter(|endpoint| endpoint.ready);
    let for_node = |e: &Endpoint| e.for_nodes.contains(&place.node);
    let for_zone = |e: &Endpoint| e.for_zones.contains(&place.zone);
    if ready().all(|e| !e.for_nodes.is_empty()) && ready().any(|e| for_node(e)) {
        filter(found, |e| e.ready && for_node(e))
    } else if ready().all(|e| !e.for_zones.is_empty()) && ready().any(|e| for_zone(e)) {
        filter(found, |e| e.ready && for_zone(e))
    } else {
        filter(found, |e| e.ready)
    }
}

/// Selects a port's endpoints. Falls back to serving, terminating endpoints if none is ready.
pub(crate) fn choose(
    service: &Service,
    port: &ServicePort,
    endpoints: &EndpointsByBackend<'_>,
    topology: &NodeTopology,
) -> Choice {
    let internal_local = service.internal_policy == Policy::Local;
    let external = is_external(service, port);

    let mut choice = Choice::default();
    if !internal_local || external {
        choice.cluster = hinted(endpoints, topology);
        if choice.cluster.is_empty() {
            choice.cluster = filter(endpoints, is_last_resort);
        }
    }

    if internal_local || (service.external_policy == Policy::Local && external) {
        let is_local = |e: &Endpoint| !topology.node.is_empty() && e.node_name == topology.node;
        choice.local = filter(endpoints, |e| e.ready && is_local(e));
        if choice.local.is_empty() {
            choice.local = filter(endpoints, |e| is_last_resort(e) && is_local(e));
        }
        choice.has_endpoints = endpoints.values().any(|e| e.ready || is_last_resort(e));
    }

    choice.has_endpoints |= !choice.cluster.is_empty();
    choice
}

impl Services {
    /// The endpoints that Pods on a node with this topology reach through a Service port's cluster
    /// IP.
    pub fn chosen(
        &self,
        key: &Key,
        port: &ServicePort,
        family: Family,
        topology: &NodeTopology,
    ) -> Vec<(IpAddr, u16)> {
        let Some(service) = self.get(key) else { return Vec::new() };
        let endpoints = self.endpoints(key, (&port.name, port.protocol), family);
        let choice = choose(service, port, &endpoints, topology);
        match service.internal_policy {
            Policy::Cluster => choice.cluster,
            Policy::Local => choice.local,
        }
    }
}
