//! Names the rule of a node's firewall that closes a published port, from the node's report.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_host_network_core::exposure::{Block, Connection, Port, REPORT, Report};
use knarr_kube_proxy_core::Protocol;
use knarr_views_core::ServiceType;

use crate::finding::abbreviated_list;
use crate::trace::FEW_NODES;
use crate::{Code, Finding, NODES, Object, Snapshot, items, node, ports, text};

/// Why a node's firewall is unknown.
pub(crate) enum Unreported {
    /// The node runs another kubelet or an earlier release, or is still starting.
    Absent,
    Invalid,
}

pub(crate) fn report(node: &Object<'_>) -> Result<Report, Unreported> {
    let annotation = node.metadata().annotation(REPORT).ok_or(Unreported::Absent)?;
    Report::parse(annotation).ok_or(Unreported::Invalid)
}

/// A finding about a blocked client, with the command that admits it.
pub(crate) fn blocked(
    text: &str,
    block: &Block<'_>,
    source: Option<IpAddr>,
    port: Port,
) -> Finding {
    let remedy = match block.allow_command(source, port) {
        Some(command) => format!("on the node's machine, run: {command}"),
        None => "install the firewall's program, nft or iptables, on the node's machine".into(),
    };
    Finding::new(Code::HostFirewallBlocks, format!("{text} by {block}")).remedy(remedy)
}

/// A suspicion for each port of a Service or Pod that no other machine reaches, which may be
/// intended. A note for each that only some reach, or that only an upgrade keeps open.
pub(crate) fn of_object(object: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let ports = published_ports(object);
    if ports.is_empty() {
        return Vec::new();
    }
    let nodes = match object.kind {
        "pod" => Vec::from_iter(cluster.find(NODES, "", object.as_pod().spec().node_name())),
        _ => first_nodes(cluster),
    };

    let mut nodes_by_finding = BTreeMap::<Finding, Vec<String>>::new();
    let mut invalid = Vec::new();
    for node in &nodes {
        let report = match report(node) {
            Ok(report) => report,
            Err(Unreported::Absent) => continue,
            Err(Unreported::Invalid) => {
                invalid.push(node.id());
                continue;
            }
        };
        for finding in ports.iter().filter_map(|port| of_port(*port, node, &report)) {
            nodes_by_finding.entry(finding).or_default().push(node.id());
        }
    }

    if !invalid.is_empty() {
        let nodes = abbreviated_list(invalid.iter());
        cluster.note_unchecked(format!("the firewall of {nodes}: invalid annotation {REPORT}"));
    }

    let with_nodes = |(finding, nodes): (Finding, Vec<String>)| {
        let text = format!("on {}, {}", abbreviated_list(nodes.iter()), finding.text);
        Finding { text, ..finding }
    };
    nodes_by_finding.into_iter().map(with_nodes).collect()
}

fn first_nodes(cluster: &Snapshot) -> Vec<Object<'_>> {
    let Ok(list) = cluster.try_read(FEW_NODES) else { return Vec::new() };
    let nodes = Vec::from_iter(items(list, "/items").map(|tree| Object::of(NODES, tree)));

    if !text(list, "/metadata/continue").is_empty() {
        cluster.note_unchecked(format!("the firewalls of all but the first {} nodes", nodes.len()));
    }
    nodes
}

fn of_port(port: Port, node: &Object<'_>, report: &Report) -> Option<Finding> {
    if report.kept_ports.contains(&port.to_string()) {
        let text = format!("port {port} is open only because it was in use before an upgrade");
        return Some(Finding::detail(text).remedy("allow or deny it in the machine's firewall"));
    }

    let destination = *node::addresses(node).first()?;
    let connection = Connection { link: &report.uplink, source: None, destination, port };
    let Some(block) = report.firewall.block(&connection) else {
        let text = "the firewall has too many rules to report, and may block some clients";
        return report.is_truncated.then(|| Finding::detail(text));
    };

    if report.firewall.has_exception(port) {
        // The command for all clients would undo a deliberate restriction.
        let text =
            format!("port {port} is open to some clients, and closed to the others by {block}");
        return Some(Finding::detail(text).remedy("to check or admit one, trace from its address"));
    }
    let text = format!("port {port} is closed to other machines");
    Some(blocked(&text, &block, None, port).suspicion())
}

/// The ports that are meant for clients. A load balancer's node ports are not.
fn published_ports(object: &Object<'_>) -> Vec<Port> {
    let port = |number: i64, protocol: &str| {
        let number = u16::try_from(number).ok().filter(|number| *number != 0)?;
        Some(Port { number, protocol: Protocol::parse(protocol)? })
    };

    let mut published = Vec::new();
    if object.kind == "pod" {
        let declared = ports::declared(object.as_pod().spec());
        published.extend(declared.filter_map(|it| port(it.host_port(), ports::protocol(it))));
    }
    if object.kind == "service" {
        let spec = object.as_service().spec();
        if spec.type_() == ServiceType::LoadBalancer || spec.external_ips().next().is_some() {
            published.extend(spec.ports().filter_map(|it| port(it.port()?, ports::protocol(it))));
        }
        if spec.type_() == ServiceType::NodePort {
            published
                .extend(spec.ports().filter_map(|it| port(it.node_port(), ports::protocol(it))));
        }
    }
    published
}
