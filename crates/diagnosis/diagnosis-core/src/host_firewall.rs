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
use crate::{Code, Finding, NODES, Object, Snapshot, node, ports};

/// `None` for a node of an earlier release, which lets every client pass.
pub(crate) fn report(node: &Object<'_>) -> Option<Report> {
    Report::parse(node.metadata().annotation(REPORT)?)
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
        _ => cluster.items(FEW_NODES).map(|tree| Object::of(NODES, tree)).collect(),
    };

    let mut nodes_by_finding = BTreeMap::<Finding, Vec<String>>::new();
    for node in &nodes {
        let Some(report) = report(node) else { continue };
        for finding in ports.iter().filter_map(|port| of_port(*port, node, &report)) {
            nodes_by_finding.entry(finding).or_default().push(node.id());
        }
    }

    let with_nodes = |(finding, nodes): (Finding, Vec<String>)| {
        let text = format!("on {}, {}", abbreviated_list(nodes.iter()), finding.text);
        Finding { text, ..finding }
    };
    nodes_by_finding.into_iter().map(with_nodes).collect()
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
