//! Feeds a [`Proxy`] from the watches, and repairs its table when another program changes it.

use std::convert::Infallible;
use std::sync::Arc;

use knarr_informer::{Informers, Recorder, Scope};
use knarr_json_core::json;
use knarr_kube_proxy_core::{ConntrackSizing, Key, MAX_SERVICE_SIZE, Services};
use knarr_net::TableWatch;
use knarr_reconcile_core::{Change, Event, EventKind, EventSource};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::{Proxy, ProxyConfig, ProxyError, ProxyStatus, conntrack_size};

/// The capacity of the queue of watch events.
const MAX_ITEMS: usize = 1024;

/// A node's Service rules.
pub struct Rules {
    proxy: Proxy,
    table: TableWatch,
    node_name: String,
    /// Runs once the kernel has all rules. It may block.
    pub(crate) once_loaded: Option<fn()>,
    /// Applied once the kernel has all rules.
    pub(crate) conntrack: Option<ConntrackSizing>,
}

impl Rules {
    /// Opens the table, and changes nothing yet.
    ///
    /// # Errors
    /// [`ProxyError`].
    pub fn open(config: &ProxyConfig, status: Arc<ProxyStatus>) -> Result<Self, ProxyError> {
        let mut proxy = Proxy::open(config)?.with_status(status);
        let table = proxy.watch()?;
        Ok(Self {
            proxy,
            table,
            node_name: config.node_name.clone(),
            once_loaded: None,
            conntrack: Some(ConntrackSizing::DEFAULT),
        })
    }

    /// Keeps the rules current until it is dropped. The watches and Events run on `runtime`.
    pub async fn follow(&mut self, informers: &Informers, runtime: &Handle) -> Infallible {
        let Self { proxy, table, node_name, once_loaded, conntrack } = self;
        let (send, mut items) = mpsc::channel(MAX_ITEMS);
        let mut subscriptions = JoinSet::new();
        let [services, slices] = [Services::SERVICES, Services::SLICES].map(Scope::all);
        for scope in [services, slices, Scope::network_of_nodes()] {
            subscriptions.spawn_on(informers.subscribe(scope, send.clone()), runtime);
        }

        let (recorder, _recording) = {
            let _context = runtime.enter();
            Recorder::start()
        };
        let source = EventSource { component: "kube-proxy", host: node_name.clone() };
        loop {
            for service in proxy.take_too_large() {
                let event = too_large(&service);
                tracing::warn!(%service, "{}", event.message);
                recorder.record(informers.client(), source.clone(), event);
            }
            if let Some(sizing) = conntrack.take_if(|_| proxy.is_loaded()) {
                conntrack_size::raise(sizing);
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
                Some(first) = items.recv() => {
                    let queued = std::iter::from_fn(|| items.try_recv().ok());
                    for (resource, change) in [first].into_iter().chain(queued) {
                        // A list without a revision is from the disk, and may be older than the
                        // kernel's rules.
                        if !matches!(change, Change::Synced(0)) {
                            proxy.apply_change(resource, &change);
                        }
                    }
                    proxy.commit().await;
                }
                () = table.drifted() => proxy.reload().await,
                () = retry => proxy.commit().await,
            }
        }
    }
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
