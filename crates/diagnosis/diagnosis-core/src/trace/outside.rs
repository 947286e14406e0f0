//! Traces a connection from a machine outside the cluster, through a node's exposure rules.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::ip::{Cidr, Family};
use knarr_host_network_core::exposure::{Connection, Port, REPORT};
use knarr_kube_proxy_core::{Key, Service};
use knarr_views_core::ServiceExternalTrafficPolicy;

use super::destination::{Destination, TraceTarget};
use super::{Client, Step, Trace, host, zone};
use crate::host_firewall::Unreported;
use crate::snapshot::Unknown;
use crate::{Code, NODE_SUMMARIES, NODES, Object, SERVICES, Snapshot, host_firewall, node, target};

const LAYER: &str = "firewall";

/// Where a connection enters the cluster.
struct Entrance {
    node: String,
    /// The address of a node or a load balancer. `None` for a Pod address or a cluster IP.
    published: Option<IpAddr>,
    /// Whether the destination sees the node's address instead of the client's.
    is_masqueraded: bool,
}

pub(super) fn follow(
    client: IpAddr,
    mut wanted: TraceTarget,
    namespace: &str,
    cluster: &Snapshot,
) -> Result<Trace, Unknown> {
    let server = host::as_pod(&node::server(cluster)?, namespace);
    let zone = zone([""].into(), cluster)?;
    let mut tracer = Client::new(Object::new("node", &server), wanted.protocol, zone, cluster)?;
    // A name is resolved to an address in the client's IP family.
    let own_addresses = core::mem::replace(&mut tracer.addresses, [client].into());
    tracer.reject_insider(client)?;

    if let Destination::Service(key) = &wanted.destination
        && let Some((address, port)) = tracer.published_address(key, wanted.port, &own_addresses)
    {
        (wanted.destination, wanted.port) = (Destination::Host(address.to_string()), port);
    }
    let entrance = tracer.entrance(&wanted, namespace)?;
    let node = target::object(NODES, "", &entrance.node, cluster)?;

    let port = Port { number: wanted.port, protocol: wanted.protocol };
    let mut steps = Vec::from([match entrance.published {
        Some(address) => firewall_step(&node, client, address, port),
        None => routed_step(&node, client),
    }]);
    if steps.iter().any(|step| step.ends) {
        return Ok(Trace { steps });
    }

    let tree = host::as_pod(&node, namespace);
    let mut tracer = Client { pod: Object::new("node", &tree), outsider: Some(client), ..tracer };
    tracer.is_forwarded.set(true);
    if entrance.is_masqueraded {
        tracer.addresses = node::addresses(&node);
    }
    tracer.follow(&wanted, namespace, &mut steps)?;
    Ok(Trace { steps })
}

impl Client<'_> {
    /// The cluster's own machines and Pods are not subject to these rules.
    fn reject_insider(&self, client: IpAddr) -> Result<(), Unknown> {
        if let Some(node) = self.node_with_address(client)? {
            return Err(format!("{client} is an address of a node: trace from node/{node}").into());
        }
        match self.node_of_pod_address(client)? {
            Some(_) => Err(format!("{client} is a Pod's address: trace from pod/NAME").into()),
            None => Ok(()),
        }
    }

    fn node_of_pod_address(&self, address: IpAddr) -> Result<Option<String>, Unknown> {
        let nodes = crate::items(self.cluster.try_read(NODE_SUMMARIES)?, "/items");
        let has_address = |node: &Object<'_>| {
            let mut cidrs = crate::items(node.tree, "/spec/podCIDRs").filter_map(|it| it.as_str());
            cidrs.any(|cidr| cidr.parse().is_ok_and(|it: Cidr| it.contains(address)))
        };
        Ok(nodes.map(|tree| Object::of(NODES, tree)).find(has_address).map(|it| it.name().into()))
    }

    /// The load balancer's or external address of a Service's port, or else its node port.
    fn published_address(&self, key: &Key, port: u16, node: &[IpAddr]) -> Option<(IpAddr, u16)> {
        let Service { ports, ingress_ips, external_ips, .. } = self.zone.services().get(key)?;
        let declared = ports.iter().find(|it| it.port == port && it.protocol == self.protocol)?;

        let external = self.pair(ingress_ips).or_else(|| self.pair(external_ips));
        let node_port = self.pair(node).filter(|_| declared.node_port != 0);
        external.map(|it| (it, port)).or(node_port.map(|it| (it, declared.node_port)))
    }

    /// An address that every node serves enters at the server's.
    fn entrance(&self, wanted: &TraceTarget, namespace: &str) -> Result<Entrance, Unknown> {
        let at = |node: &str, published, is_masqueraded| Entrance {
            node: node.into(),
            published,
            is_masqueraded,
        };
        let any_node = self.pod.name();

        let host = match &wanted.destination {
            Destination::Service(_) => return Ok(at(any_node, None, true)),
            Destination::Pod(name) => {
                let node = target::pod(name, namespace, self.cluster)?.as_pod().spec().node_name();
                return Ok(at(if node.is_empty() { any_node } else { node }, None, false));
            }
            Destination::Host(host) => host,
        };
        let address = self.resolve_on_host(host, &mut Vec::new())?;
        let address = address.ok_or_else(|| format!("{host} does not resolve on this machine"))?;
        if address.is_loopback() || self.pair(&[address]).is_none() {
            return Err(format!(
                "a client at another machine's address cannot connect to {address}"
            )
            .into());
        }

        if let Some(node) = self.node_of_pod_address(address)? {
            return Ok(at(&node, None, false));
        }
        let node = self.node_with_address(address)?;
        let services = self.cluster.try_list(SERVICES, "")?;
        let services = Vec::from_iter(services.into_iter().map(|tree| Object::of(SERVICES, tree)));
        if node.is_none() && !services.iter().any(|it| host::has_address(it, address)) {
            let is_cluster_ip =
                self.zone.services().iter().any(|(_, it)| it.cluster_ips.contains(&address));
            let foreign = || format!("{address} belongs to no node, Service or Pod").into();
            return is_cluster_ip.then(|| at(any_node, None, true)).ok_or_else(foreign);
        }

        let keeps_source = |it: &Object<'_>| {
            it.as_service().spec().external_traffic_policy() == ServiceExternalTrafficPolicy::Local
                && self.exposed_port(it, address, node.is_some(), wanted.port).is_some()
        };
        Ok(at(node.unwrap_or(any_node), Some(address), !services.iter().any(keeps_source)))
    }
}

fn firewall_step(node: &Object<'_>, client: IpAddr, destination: IpAddr, port: Port) -> Step {
    let report = match host_firewall::report(node) {
        Ok(report) => report,
        Err(why) => return unreported(node, &why),
    };
    let connection = Connection { link: &report.uplink, source: Some(client), destination, port };

    if let Some(block) = report.firewall.block(&connection) {
        let text =
            format!("on {}, port {port} of {} is closed to {client}", node.id(), report.uplink);
        return Step::end(LAYER, host_firewall::blocked(&text, &block, Some(client), port));
    }
    if report.is_truncated {
        return unknown(node, "has too many firewall rules to report");
    }
    Step::passed(LAYER, node.finding(Code::Passed, &format!("admits {client} to port {port}")))
}

fn routed_step(node: &Object<'_>, client: IpAddr) -> Step {
    let report = match host_firewall::report(node) {
        Ok(report) => report,
        Err(why) => return unreported(node, &why),
    };
    if report.admits_routed(client) {
        let text = format!("lets {client} reach Pod addresses and cluster IPs, if it has a route");
        return Step::passed(LAYER, node.finding(Code::Passed, &text));
    }

    let text = format!("closes Pod addresses and cluster IPs to {client}");
    let range = format!("{client}/{}", Family::of(client).bits());
    let finding = node
        .finding(Code::HostFirewallBlocks, &text)
        .remedy("publish the port with a LoadBalancer or NodePort Service")
        .remedy(format!("start the nodes with --routed-clients {range}"));
    Step::end(LAYER, finding)
}

fn unreported(node: &Object<'_>, why: &Unreported) -> Step {
    match why {
        Unreported::Absent => unknown(node, "does not report its firewall"),
        Unreported::Invalid => unknown(node, &format!("has an invalid annotation {REPORT}")),
    }
}

/// The trace goes on, because a later step may show that the connection fails anyway.
fn unknown(node: &Object<'_>, why: &str) -> Step {
    let text = format!("{why}; whether it admits the client is unknown");
    Step::passed(LAYER, node.finding(Code::HostFirewallUnknown, &text))
}
