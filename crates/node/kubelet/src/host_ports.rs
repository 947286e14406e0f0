//! Keeps Pods and Services from taking a port on which the gateway or another process of the host
//! listens. A forwarding rule needs no socket, so the kernel reports no such conflict.

use std::io;
use std::net::IpAddr;

use knarr_cri_core::{PodSandboxConfig, PortMapping, Protocol};
use knarr_pod_facts_core::Listener;
use knarr_pod_inspection_core::host_ports::{receives_at, report};

use crate::agent::{Node, blocking};
use crate::facts::own_namespace;

/// Fails if a process listens on a host port of a new sandbox.
pub(crate) async fn check(node: &Node, sandbox: &PodSandboxConfig) -> Result<(), String> {
    let listeners = listeners(node).await;
    let listeners =
        listeners.map_err(|error| format!("failed to read the node's sockets: {error}"))?;

    let takes = |mapping: &PortMapping, listener: &Listener| {
        let protocol = if listener.protocol == "TCP" { Protocol::Tcp } else { Protocol::Udp };
        let host_ip = mapping.host_ip.parse().ok().filter(|ip: &IpAddr| !ip.is_unspecified());
        mapping.host_port == i32::from(listener.port)
            && mapping.protocol == protocol
            && receives_at(listener, &host_ip.map_or_else(|| addresses(node), |ip| vec![ip]))
    };
    let is_taken = |it: &&Listener| sandbox.port_mappings.iter().any(|mapping| takes(mapping, it));

    match listeners.iter().find(is_taken) {
        None => Ok(()),
        Some(Listener { protocol, port, .. }) => Err(format!(
            "hostPort {protocol}/{port} is in use by the gateway or a process of the node: use \
             another port, stop that process, or start knarr with --disable gateway"
        )),
    }
}

/// The value of the Node's annotation, which the load balancer controller reads.
pub(crate) async fn annotation(node: &Node) -> io::Result<String> {
    Ok(report(&listeners(node).await?, &addresses(node)))
}

async fn listeners(node: &Node) -> io::Result<Vec<Listener>> {
    let config = &node.config;
    if !config.guards_host_ports {
        return Ok(Vec::new());
    }

    // A port of `--publish` leads to the Pod or the Service itself.
    let listeners = blocking(own_namespace).await?.into_iter().map(|(_, listener)| listener);
    Ok(listeners.filter(|it| !config.published_ports.contains(&it.port)).collect())
}

fn addresses(node: &Node) -> Vec<IpAddr> {
    [node.config.address].into_iter().chain(node.config.second_address).collect()
}
