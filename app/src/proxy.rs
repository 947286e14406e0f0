//! The Service proxy's role: beside a node in its process, or on its own.

use std::net::SocketAddr;

use knarr_kube_proxy::ProxyConfig;

use crate::agent::host_name;
use crate::connection::connect;
use crate::flags::ProxyFlags;
use crate::paths::NodePaths;
use crate::process::{Fatal, ShutdownSignal};

/// Reads where to listen; an empty text is nowhere, and a bare address has upstream's port.
fn listen(flag: &str, text: &str, port: u16) -> Result<Option<SocketAddr>, Fatal> {
    if text.is_empty() {
        return Ok(None);
    }
    let bare = || text.parse().map(|ip| SocketAddr::new(ip, port));
    let address = text.parse().or_else(|_| bare());
    address.map(Some).map_err(|_| Fatal(format!("--{flag}: {text:?} is no address and port")))
}

/// Runs a proxy alone.
pub(crate) async fn run(flags: ProxyFlags, drain: ShutdownSignal) -> Result<(), Fatal> {
    let client = connect(&flags.kubeconfig)?;
    let config = ProxyConfig {
        node_name: flags.hostname_override.unwrap_or_else(host_name),
        instance: NodePaths::new(&flags.root_dir).instance,
        cluster_cidrs: flags.cluster_cidr,
        node_port_addresses: flags.nodeport_addresses,
        healthz: listen("healthz-bind-address", &flags.healthz_bind_address, 10256)?,
        metrics: listen("metrics-bind-address", &flags.metrics_bind_address, 10249)?,
    };
    let events = knarr_host_network::record_events(client.clone(), config.node_name.clone());
    tokio::select! {
        ended = knarr_kube_proxy::run(config, client, drain) => Ok(ended?),
        never = events => match never {},
    }
}
