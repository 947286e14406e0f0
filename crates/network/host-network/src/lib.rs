//! Keeps the node's network working alongside the host's firewall and network managers.
//!
//! [`run`] reconciles knarr's links, lets Pods through the host's firewall, tells network managers
//! to leave knarr's links alone, and reports on the Node what had to be repaired. Tables and routes
//! are repaired by their owners; their reports arrive here through [`knarr_net::HostNetwork`].

mod annotations;
mod bus;
pub mod exposure;
mod firewalld;
mod network_managers;
mod node_status;
pub mod routes;

use std::convert::Infallible;

use knarr_client::Client;
use knarr_net::{HostFirewall, NetError, Network};
use tokio::sync::watch;

pub use node_status::record_events;

/// How the host's firewall is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FirewallMode {
    /// Rules that accept packets of Pod interfaces are added where they are needed.
    Manage,
    /// The firewall is left unchanged.
    Ignore,
}

/// The node whose host network is maintained.
#[derive(Clone, Debug)]
pub struct HostNetworkConfig {
    /// The Node that gets Events and the condition.
    pub node_name: String,
    /// Distinguishes this node's links from others on the machine.
    pub instance: String,
    /// How the host's firewall is handled.
    pub firewall: FirewallMode,
}

/// Runs until `drain` is signalled. What was added to other software stays, as Pods keep running.
///
/// # Errors
/// Only at startup: netlink cannot be used.
pub async fn run(
    config: HostNetworkConfig,
    client: Client,
    mut drain: watch::Receiver<bool>,
) -> Result<(), NetError> {
    let events = record_events(client.clone(), config.node_name.clone());
    let firewall = async {
        match config.firewall {
            FirewallMode::Manage => HostFirewall::new(&config.instance).reconcile().await,
            FirewallMode::Ignore => std::future::pending().await,
        }
    };

    let ended: Result<Infallible, NetError> = tokio::select! {
        ended = Network::open()?.reconcile_links() => ended,
        ended = firewall => ended,
        never = bus::follow(&config) => Ok(never),
        never = events => Ok(never),
        never = node_status::sync_condition(&client, &config.node_name) => Ok(never),
        _ = drain.wait_for(|drain| *drain) => return Ok(()),
    };
    ended.map(|never| match never {})
}

/// The entries that are left on the host, each with its cause.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.join("; "))]
pub struct RemoveError(Vec<String>);

/// Removes all that an instance added to firewalls and network managers.
///
/// # Errors
/// Describes what could not be removed; everything else was.
pub async fn remove(instance: &str) -> Result<(), RemoveError> {
    let mut failures = bus::remove(instance).await;
    failures.extend(HostFirewall::new(instance).remove_rules().err().map(|why| why.to_string()));
    if failures.is_empty() { Ok(()) } else { Err(RemoveError(failures)) }
}
