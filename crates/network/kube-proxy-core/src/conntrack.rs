//! Finds stale UDP conntrack entries to delete.
//!
//! A UDP flow never expires while its client sends. One that began before its Service had
//! endpoints, or that goes to a removed endpoint, would otherwise stay broken.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::net::IpAddr;

use crate::model::{Key, Protocol, Service, ServicePort, Services};
use knarr_api_core::ip::Family;
use knarr_network_api_core::reserved_ports::ReservedPorts;

/// A tracked UDP flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flow {
    /// The source address and port.
    pub source: (IpAddr, u16),
    /// The original destination.
    pub destination: (IpAddr, u16),
    /// The source of replies: the destination after NAT.
    pub reply_source: (IpAddr, u16),
}

type Frontends = BTreeMap<(Option<IpAddr>, u16), BTreeSet<(IpAddr, u16)>>;

/// All serving endpoints of a port, regardless of traffic policy. Flows to them may continue.
fn serving(services: &Services, key: &Key, port: &ServicePort) -> BTreeSet<(IpAddr, u16)> {
    let found = Family::ALL
        .into_iter()
        .flat_map(|family| services.endpoints(key, (&port.name, port.protocol), family));
    found.filter(|(_, endpoint)| endpoint.serving).map(|(at, _)| at).collect()
}

fn add(
    frontends: &mut Frontends,
    service: &Service,
    port: &ServicePort,
    to: &BTreeSet<(IpAddr, u16)>,
) {
    let ips = service.cluster_ips.iter().chain(&service.external_ips).chain(&service.ingress_ips);
    frontends.extend(ips.map(|ip| ((Some(*ip), port.port), to.clone())));
    if port.node_port != 0 {
        frontends.insert((None, port.node_port), to.clone());
    }
}

/// The `flows` of changed Services whose endpoint is no longer serving. As upstream, a Service
/// without any endpoints keeps its flows.
pub fn stale<'a>(
    services: &Services,
    changed: impl IntoIterator<Item = &'a Key>,
    flows: impl IntoIterator<Item = Flow>,
) -> BTreeSet<Flow> {
    let mut frontends = Frontends::new();
    for key in changed {
        let Some(service) = services.served(key) else {
            continue;
        };
        for port in service.ports.iter().filter(|port| port.protocol == Protocol::Udp) {
            let backends = serving(services, key, port);
            if !backends.is_empty() {
                add(&mut frontends, service, port, &backends);
            }
        }
    }

    let is_stale = |flow: &Flow| {
        let (ip, port) = flow.destination;
        let backends = frontends.get(&(Some(ip), port)).or_else(|| frontends.get(&(None, port)));
        backends.is_some_and(|backends| !backends.contains(&flow.reply_source))
    };
    flows.into_iter().filter(is_stale).collect()
}

/// The conntrack `flows` that a rule redirected away from a node's reserved port. They outlive the
/// rule for as long as their client sends, which a tunnel does forever.
pub fn captured(
    reserved: &ReservedPorts,
    is_node: impl Fn(IpAddr) -> bool,
    flows: impl IntoIterator<Item = Flow>,
) -> Vec<Flow> {
    let is_captured = |flow: &Flow| {
        let (address, port) = flow.destination;
        flow.reply_source != flow.destination && reserved.contains("UDP", port) && is_node(address)
    };
    flows.into_iter().filter(is_captured).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_dnat_flows_to_a_reserved_node_port_count_as_captured() {
        let [node, pool, pod] = [1, 2, 3].map(|last| IpAddr::from([192, 0, 2, last]));
        let flow =
            |destination, answers| Flow { source: (pool, 9), destination, reply_source: answers };
        let flows = [
            flow((node, 4790), (pod, 4790)),
            flow((node, 4790), (node, 4790)),
            flow((pool, 4790), (pod, 4790)),
            flow((node, 53), (pod, 53)),
        ];
        assert_eq!(captured(&ReservedPorts::default(), |ip| ip == node, flows), flows[..1]);
    }
}
