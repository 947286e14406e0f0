//! The ports that an upgrade keeps open.
//!
//! Before state format 6, a host's firewall did not close published ports. Those that were in use
//! then stay open until a rule names them.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_kube_proxy_core::Protocol;
use serde::Deserialize;

use super::firewall::{Block, Entry, Filter, Firewall, Port, Verdict};
use super::ranges::{Ranges, Region};
use super::ruleset::LinkPattern;

/// A published port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortInUse {
    /// The port that clients connect to.
    pub port: Port,
    /// For a load balancer's node port, the port of the load balancer.
    pub behind: Option<Port>,
}

#[derive(Deserialize)]
struct Object {
    spec: Spec,
}

/// Of a Service or a Pod.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    #[serde(rename = "type")]
    kind: String,
    #[serde(rename = "externalIPs")]
    external_ips: Vec<String>,
    ports: Vec<DeclaredPort>,
    host_network: bool,
    containers: Vec<Container>,
    init_containers: Vec<Container>,
}

#[derive(Deserialize)]
struct Container {
    #[serde(default)]
    ports: Vec<DeclaredPort>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct DeclaredPort {
    protocol: String,
    port: u16,
    node_port: u16,
    host_port: u16,
}

impl DeclaredPort {
    /// `None` for 0, which stands for an absent number.
    fn at(&self, number: u16) -> Option<Port> {
        let protocol = Protocol::parse(&self.protocol).unwrap_or_default();
        (number != 0).then_some(Port { number, protocol })
    }
}

/// The ports that a Service publishes.
///
/// # Errors
/// If it is not a Service.
pub fn service_ports(service: &[u8]) -> Result<Vec<PortInUse>, serde_json::Error> {
    let spec = serde_json::from_slice::<Object>(service)?.spec;
    let is_balanced = spec.kind == "LoadBalancer";

    let mut ports = Vec::new();
    for declared in &spec.ports {
        let own =
            declared.at(declared.port).filter(|_| is_balanced || !spec.external_ips.is_empty());
        ports.extend(own.map(|port| PortInUse { port, behind: None }));

        let behind = own.filter(|_| is_balanced);
        ports.extend(declared.at(declared.node_port).map(|port| PortInUse { port, behind }));
    }
    Ok(ports)
}

/// The host ports of a Pod. With `hostNetwork`, they are those of host processes.
///
/// # Errors
/// If it is not a Pod.
pub fn pod_ports(pod: &[u8]) -> Result<Vec<PortInUse>, serde_json::Error> {
    let spec = serde_json::from_slice::<Object>(pod)?.spec;
    let containers = spec.containers.iter().chain(&spec.init_containers);

    let declared = containers.filter(|_| !spec.host_network).flat_map(|it| &it.ports);
    let ports = declared.filter_map(|it| it.at(it.host_port));
    Ok(ports.map(|port| PortInUse { port, behind: None }).collect())
}

impl Filter {
    /// Whether an entry decides for most clients, at the node's usual addresses.
    fn is_general(&self, entry: &Entry) -> bool {
        entry.region.has_most_sources(self.family()) && entry.region.destinations.is_none()
    }
}

impl Firewall {
    /// Whether an administrator has decided about this port in particular. A ban of some clients
    /// is no such decision, nor are the rules that ufw or a hypervisor always has.
    pub fn names(&self, port: Port) -> bool {
        let decides = |filter: &Filter, entry: &Entry| {
            let is_ban = entry.blocks() && !entry.region.has_most_sources(filter.family());
            entry.names(port) && !is_ban && !entry.chain.contains("-skip-to-policy-")
        };

        self.0.iter().any(|filter| {
            let links = filter.links.iter().filter(|(link, _)| !is_for_guests(link));
            links.flat_map(|(_, entries)| entries).any(|entry| decides(filter, entry))
        })
    }

    /// A rule that closes a port to most clients, on interfaces without rules of their own.
    fn general_block(&self, port: Port) -> Option<Block<'_>> {
        self.0
            .iter()
            .find_map(|filter| filter.links.last().and_then(|it| block(filter, &it.1, port)))
    }

    /// Those of the ports in use that only a default of the firewall would close.
    pub fn ports_to_keep(&self, in_use: &[PortInUse]) -> BTreeSet<Port> {
        let is_closed = |port| {
            let closes = |filter: &Filter| {
                filter.links.iter().any(|it| block(filter, &it.1, port).is_some())
            };
            self.0.iter().any(closes)
        };
        // A node port must not be a way around the rule that closes its load balancer.
        let is_bypass = |it: &PortInUse| {
            it.behind.is_some_and(|port| self.names(port) && self.general_block(port).is_some())
        };

        let ports = in_use.iter().filter(|it| !is_bypass(it)).map(|it| it.port);
        ports.filter(|port| is_closed(*port) && !self.names(*port)).collect()
    }

    /// A warning for each port in use that the firewall closes to most clients.
    pub fn upgrade_warnings(&self, in_use: &[PortInUse]) -> Vec<String> {
        let kept = self.ports_to_keep(in_use);
        let warning = |port: Port| {
            let block = self.general_block(port)?;
            let fate = match kept.contains(&port) {
                true => "stays open until a rule names it, although it falls under",
                false => "will be closed to other machines by",
            };
            let command = block.allow_command(None, port);
            let remedy = command.map(|it| format!("; to allow it, run: {it}")).unwrap_or_default();
            Some(format!("the published port {port} {fate} {block}{remedy}"))
        };
        BTreeSet::from_iter(in_use.iter().map(|it| it.port))
            .into_iter()
            .filter_map(warning)
            .collect()
    }

    /// Exempts ports from the rules that block most clients. Those against a few still apply.
    #[must_use]
    pub fn with_open_ports(mut self, ports: &BTreeSet<Port>) -> Self {
        let ports = Ranges::from_iter(ports.iter().map(|it| (it.as_number(), it.as_number())));
        let kept = Region { ports: Some(ports), ..Region::default() };

        for filter in &mut self.0 {
            let family = filter.family();
            for (_, entries) in &mut filter.links {
                for entry in core::mem::take(entries) {
                    let is_default = entry.blocks() && entry.region.has_most_sources(family);
                    let exempt = entry.region.intersection(&kept).filter(|_| is_default);
                    entries.extend(
                        exempt.map(|it| Entry::new(it, Verdict::Accept, "", String::new())),
                    );
                    entries.push(entry);
                }
            }
        }
        self
    }
}

/// The bridges on which libvirt, LXC, Incus and Podman accept DNS and DHCP.
fn is_for_guests(link: &LinkPattern) -> bool {
    let bridges = ["virbr", "lxcbr", "lxdbr", "incusbr", "podman"];
    bridges.iter().any(|prefix| LinkPattern::Prefix((*prefix).into()).covers(link))
}

fn block<'a>(filter: &'a Filter, entries: &'a [Entry], port: Port) -> Option<Block<'a>> {
    let entry = entries.iter().find(|it| filter.is_general(it) && it.has_port(port))?;
    entry.blocks().then_some(Block { filter, entry })
}
