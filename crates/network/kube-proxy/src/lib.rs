//! kube-proxy: watches Services and their endpoints, and programs nftables rules.
//!
//! One [`run`] maintains the node's table as planned by `kube-proxy-core`. Changes that arrive
//! together are committed together, and nothing is committed before the initial sync. The rules
//! stay when the proxy exits, so traffic keeps flowing.

mod health_server;
mod latency;
pub mod loopback;
mod sync_loop;
mod upstream_rules;

use std::pin::Pin;

use knarr_api_core::ip::Cidr;
use knarr_informer::{Informers, Recorder, Scope};
use knarr_json_core::json;
use knarr_kube_proxy_core::{Key, MAX_SERVICE_SIZE, Services};
use knarr_reconcile_core::{Event, EventKind, EventSource};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

pub use knarr_net::NetfilterError;
pub use sync_loop::Proxy;

/// The capacity of the queue of watch events.
const MAX_ITEMS: usize = 1024;

/// kube-proxy's configuration.
#[derive(Clone, Debug)]
pub struct ProxyConfig {
    /// The name of this node.
    pub node_name: String,
    /// Distinguishes its nftables table from others on the machine.
    pub instance: String,
    /// The cluster's Pod CIDRs.
    pub cluster_cidrs: Vec<Cidr>,
    /// The ranges of node addresses that serve node ports; empty for all.
    pub node_port_addresses: Vec<Cidr>,
    /// The ranges of nodes that reach other machines only through this one.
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
    Netfilter(#[source] NetfilterError),
}

/// Waits for the shutdown signal.
async fn drained(drain: &mut watch::Receiver<bool>) {
    drain.wait_for(|drain| *drain).await.ok();
}

/// Runs a node's proxy until `drain` is signalled.
///
/// # Errors
/// [`ProxyError`], only at startup.
pub async fn run(
    config: ProxyConfig,
    listeners: ProxyListeners,
    informers: Informers,
    drain: watch::Receiver<bool>,
) -> Result<(), ProxyError> {
    run_with(config, listeners, informers, drain, None).await
}

/// Like [`run`], but also removes the rules of upstream's kube-proxy once its own are in place.
///
/// # Errors
/// As [`run`].
pub async fn replace_upstream(
    config: ProxyConfig,
    listeners: ProxyListeners,
    informers: Informers,
    drain: watch::Receiver<bool>,
) -> Result<(), ProxyError> {
    run_with(config, listeners, informers, drain, Some(upstream_rules::remove)).await
}

fn too_large(service: &Key) -> Event {
    let message = format!(
        "the Service is not proxied: its ports x addresses x endpoints exceed {MAX_SERVICE_SIZE}; \
         split it into several Services"
    );
    let regarding = json!({"apiVersion": "v1", "kind": "Service",
        "namespace": service.namespace, "name": service.name});
    Event { kind: EventKind::Warning, reason: "ServiceTooLarge".into(), message, regarding }
}

async fn run_with(
    config: ProxyConfig,
    ProxyListeners { healthz, metrics }: ProxyListeners,
    informers: Informers,
    mut drain: watch::Receiver<bool>,
    mut once_loaded: Option<fn()>,
) -> Result<(), ProxyError> {
    let mut proxy = Proxy::open(&config).map_err(ProxyError::Netfilter)?;
    let table = proxy.watch().map_err(ProxyError::Netfilter)?;

    let mut pages = JoinSet::new();
    let status = proxy.status();
    for (listener, path) in [(healthz, health_server::HEALTHZ), (metrics, health_server::METRICS)] {
        let Some(listener) = listener else { continue };
        let subject = health_server::Subject::Proxy(path, status.clone());
        pages.spawn(async { health_server::serve(listener.await, subject).await });
    }

    let (send, mut items) = mpsc::channel(MAX_ITEMS);
    let mut subscriptions = JoinSet::new();
    let [services, slices] = [Services::SERVICES, Services::SLICES].map(Scope::all);
    for scope in [services, slices, Scope::network_of_nodes()] {
        subscriptions.spawn(informers.subscribe(scope, send.clone()));
    }

    let (recorder, _recording) = Recorder::start();
    let source = EventSource { component: "kube-proxy", host: config.node_name.clone() };
    loop {
        for service in proxy.take_too_large() {
            let event = too_large(&service);
            tracing::warn!(%service, "{}", event.message);
            recorder.record(informers.client(), source.clone(), event);
        }
        if proxy.is_loaded()
            && let Some(callback) = once_loaded.take()
        {
            tokio::task::spawn_blocking(callback);
        }

        let retry_at = proxy.retry_at();
        let retry = async {
            match retry_at {
                Some(at) => tokio::time::sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            Some((resource, change)) = items.recv() => {
                proxy.apply_change(resource, &change);
                while let Ok((resource, change)) = items.try_recv() {
                    proxy.apply_change(resource, &change);
                }
                proxy.commit().await;
            }
            () = table.drifted() => proxy.reload().await,
            () = retry => proxy.commit().await,
            () = drained(&mut drain) => return Ok(()),
        }
    }
}
