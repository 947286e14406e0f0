//! Configures the proxy that forwards the ports of `--publish`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use knarr_config::node::NodeSettings;
use knarr_config::publish::Published;
use knarr_kube_proxy::loopback;
use knarr_process::fatal::Fatal;
use knarr_process::selection;

use crate::data_plane::DataPlane;

/// Refuses ports that cannot be published, before the node joins.
pub fn check(settings: &NodeSettings, data_plane: &DataPlane) -> Result<(), Fatal> {
    for Published { address, host_port, port, node, node_address } in &settings.published {
        let at = SocketAddr::new(address.unwrap_or(Ipv4Addr::LOCALHOST.into()), *host_port);
        if *node > Some(1) && node_address.is_none() {
            return Err(Fatal(format!("--publish {at}:{port}: an agent has only the node @1")));
        }
    }

    // Otherwise the data plane may have the ports, and reports those that it cannot bind.
    if !data_plane.may_be_running()
        && let Some(error) = config(settings, Ipv4Addr::LOCALHOST.into(), None).bind().error()
    {
        return Err(error.into());
    }
    Ok(())
}

/// `node_ip` is this node's address, and `gateway` that of a gateway beside it.
pub fn config(
    settings: &NodeSettings,
    node_ip: IpAddr,
    gateway: Option<IpAddr>,
) -> loopback::Config {
    // At the address of root's first node, a program of the host may answer instead of a Pod.
    let prefers_first_node = settings.is_private || selection::is_rootless();
    let published = settings.published.iter().map(|wanted| loopback::Published {
        address: wanted.address,
        host_port: wanted.host_port,
        port: wanted.port,
        node: wanted.node.map(|_| wanted.node_address.unwrap_or(node_ip)),
        prefers_node: prefers_first_node || wanted.node_address.is_some(),
    });

    loopback::Config {
        published: published.collect(),
        // A child node is an agent, which is never rootless: its host is its own network namespace.
        is_rootless: selection::is_rootless(),
        gateway,
        gateway_ports: settings.gateway_ports.clone(),
        is_published_only: settings.is_private,
    }
}
