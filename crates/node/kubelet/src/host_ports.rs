//! Keeps Pods and Services from taking a port on which the gateway or another process of the host
//! listens. A forwarding rule needs no socket, so the kernel reports no such conflict.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use knarr_cri_core::{PodSandboxConfig, PortMapping, Protocol};
use knarr_kubelet_core::config;
use knarr_network_api_core::reserved_ports::REASON;
use knarr_pod_facts_core::Listener;
use knarr_pod_inspection_core::host_ports::{receives_at, report};
use knarr_typed_core::Pod;
use tokio::sync::mpsc;
use tracing::warn;

use crate::agent::{Node, blocking};
use crate::facts::own_namespace;
use crate::node_status;
use crate::pod_workers::{LocalPod, PodsRequest, local_pods, reserved_ports};

const PERIOD: Duration = Duration::from_secs(10);

/// The UIDs of Pods, each with a port of a listener.
type Conflicts = BTreeSet<(String, u16)>;

/// Fails if a process listens on a host port of a new sandbox.
pub(crate) async fn check(node: &Node, sandbox: &PodSandboxConfig) -> Result<(), String> {
    let listeners = listeners(node).await;
    let listeners =
        listeners.map_err(|error| format!("failed to read the node's sockets: {error}"))?;

    match taken(node, sandbox, &listeners).first() {
        None => Ok(()),
        Some(Listener { protocol, port, .. }) => Err(format!(
            "hostPort {protocol}/{port} is in use by the gateway or a process of the node: use \
             another port, stop that process, or start knarr with --disable gateway"
        )),
    }
}

/// Reports each running Pod that has the port of a process which started later. The Pod keeps the
/// port: any user of the node could otherwise take its traffic.
pub(crate) async fn report_later_listeners(node: Arc<Node>, pods: mpsc::Sender<PodsRequest>) {
    let mut reported = BTreeSet::new();
    while let Some(running) = local_pods(&pods).await {
        let mut running = Vec::from_iter(running.iter().map(LocalPod::pod));
        running.retain(|pod| config::forwards_host_ports(pod) && is_running(pod));

        match report_conflicts(&node, &running, &reported).await {
            Ok(conflicts) => reported = conflicts,
            Err(error) => warn!(%error, "failed to check the host ports of running Pods"),
        }
        tokio::time::sleep(PERIOD).await;
    }
}

fn is_running(pod: &Pod) -> bool {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Running")
}

/// Records an Event for each conflict that is new, and returns all.
async fn report_conflicts(
    node: &Node,
    pods: &[Arc<Pod>],
    reported: &Conflicts,
) -> io::Result<Conflicts> {
    let mut conflicts = Conflicts::new();
    if pods.is_empty() {
        return Ok(conflicts);
    }

    let listeners = listeners(node).await?;
    for pod in pods {
        let sandbox = config::sandbox(pod, &node.paths(pod), 0);
        for Listener { protocol, port, .. } in taken(node, &sandbox, &listeners) {
            let conflict = (sandbox.metadata.uid.clone(), *port);
            if !conflicts.insert(conflict.clone()) || reported.contains(&conflict) {
                continue;
            }

            // A reserved port is not forwarded.
            let reserved = reserved_ports(node).await.map_err(io::Error::other)?;
            if !reserved.contains(protocol, *port) {
                let message = format!(
                    "hostPort {protocol}/{port} is in use by the gateway or a process of the node, \
                     whose clients reach this Pod instead"
                );
                node_status::event(node, pod, true, REASON, &message);
            }
        }
    }
    Ok(conflicts)
}

/// The listeners whose clients a sandbox's host ports would get.
fn taken<'a>(
    node: &Node,
    sandbox: &PodSandboxConfig,
    listeners: &'a [Listener],
) -> Vec<&'a Listener> {
    let takes = |mapping: &PortMapping, listener: &Listener| {
        let protocol = if listener.protocol == "TCP" { Protocol::Tcp } else { Protocol::Udp };
        let host_ip = mapping.host_ip.parse().ok().filter(|ip: &IpAddr| !ip.is_unspecified());
        mapping.host_port == i32::from(listener.port)
            && mapping.protocol == protocol
            && receives_at(listener, &host_ip.map_or_else(|| addresses(node), |ip| vec![ip]))
    };
    let is_taken = |it: &&Listener| sandbox.port_mappings.iter().any(|mapping| takes(mapping, it));
    listeners.iter().filter(is_taken).collect()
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
