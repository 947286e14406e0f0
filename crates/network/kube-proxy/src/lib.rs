//! kube-proxy: watches Services and their endpoints, and programs nftables rules.
//!
//! [`Rules`] maintains the node's table as planned by `kube-proxy-core`. Changes that arrive
//! together are committed together, and nothing is committed before the initial sync. The rules
//! stay when the proxy exits, so traffic keeps flowing. [`serve_pages`] reports on them, possibly
//! from another process. [`run`] does both.

mod conntrack_size;
mod health_server;
mod latency;
pub mod loopback;
mod rules;
mod status;
mod sync_loop;
mod upstream_rules;

use std::pin::Pin;
use std::sync::Arc;

use knarr_api_core::ip::Cidr;
use knarr_informer::Informers;
use knarr_kube_proxy_core::ConntrackSizing;
use knarr_kube_proxy_core::sets::TableKind;
use knarr_net::Table;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;

pub use knarr_net::NetfilterError;
pub use rules::Rules;
pub use status::{ProxyReport, ProxyStatus, ReportSource};
pub use sync_loop::Proxy;

/// kube-proxy's configuration.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ProxyConfig {
    /// The name of this node.
    pub node_name: String,
    /// Distinguishes its nftables table from others on the machine.
    pub instance: String,
    /// The cluster's Pod CIDRs.
    #[serde(with = "knarr_handover::texts")]
    pub cluster_cidrs: Vec<Cidr>,
    /// The ranges of node addresses that serve node ports; empty for all.
    #[serde(with = "knarr_handover::texts")]
    pub node_port_addresses: Vec<Cidr>,
    /// The ranges of nodes that reach other machines only through this one.
    #[serde(with = "knarr_handover::texts")]
    pub local_node_cidrs: Vec<Cidr>,
}

/// A socket, once it is bound.
pub type Listener = Pin<Box<dyn Future<Output = TcpListener> + Send + Sync>>;

/// The sockets of kube-proxy's own endpoints; `None` disables one.
pub struct ProxyListeners {
    /// For `/healthz`.
    pub healthz: Option<Listener>,
    /// For `/metrics`.
    pub metrics: Option<Listener>,
}

/// Why kube-proxy cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ProxyError {
    /// Netfilter cannot be used.
    #[error("kube-proxy needs nftables: {0}")]
    Netfilter(#[from] NetfilterError),
}

/// Removes a node's rules.
///
/// # Errors
/// Where netfilter cannot be used.
pub fn remove_rules(instance: &str) -> Result<(), NetfilterError> {
    Table::open(instance, TableKind::Services)?.remove()
}

/// Serves the health and metrics endpoints until the result is dropped.
pub fn serve_pages(listeners: ProxyListeners, source: &ReportSource) -> JoinSet<()> {
    let ProxyListeners { healthz, metrics } = listeners;
    let mut pages = JoinSet::new();

    for (listener, path) in [(healthz, health_server::HEALTHZ), (metrics, health_server::METRICS)] {
        let Some(listener) = listener else { continue };
        let subject = health_server::Subject::Proxy(path, source.clone());
        pages.spawn(async { health_server::serve(listener.await, subject).await });
    }
    pages
}

/// Runs a node's proxy until `drain` is signalled.
///
/// # Errors
/// [`ProxyError`], only at startup.
pub async fn run(
    config: ProxyConfig,
    conntrack: ConntrackSizing,
    listeners: ProxyListeners,
    informers: Informers,
    drain: watch::Receiver<bool>,
) -> Result<(), ProxyError> {
    run_with(config, conntrack, listeners, informers, drain, None).await
}

/// Like [`run`], but also removes the rules of upstream's kube-proxy once its own are in place.
///
/// # Errors
/// As [`run`].
pub async fn replace_upstream(
    config: ProxyConfig,
    conntrack: ConntrackSizing,
    listeners: ProxyListeners,
    informers: Informers,
    drain: watch::Receiver<bool>,
) -> Result<(), ProxyError> {
    run_with(config, conntrack, listeners, informers, drain, Some(upstream_rules::remove)).await
}

async fn run_with(
    config: ProxyConfig,
    conntrack: ConntrackSizing,
    listeners: ProxyListeners,
    informers: Informers,
    mut drain: watch::Receiver<bool>,
    once_loaded: Option<fn()>,
) -> Result<(), ProxyError> {
    let status = Arc::<ProxyStatus>::default();
    let mut rules = Rules::open(&config, status.clone())?;
    rules.once_loaded = once_loaded;
    rules.conntrack = Some(conntrack);
    let _pages = serve_pages(listeners, &status.source());

    let runtime = Handle::current();
    tokio::select! {
        never = rules.follow(&informers, &runtime) => match never {},
        _ = drain.wait_for(|drain| *drain) => Ok(()),
    }
}
