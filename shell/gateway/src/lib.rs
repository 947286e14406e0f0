//! The ingress controller and Gateway API implementation: proxies external HTTP traffic to Pods.
//!
//! One [`run`] maintains a router (`core/gateway`) from watches. Worker threads serve requests,
//! each with its own connections to endpoints. They always use the current router, so a change
//! needs no reload and closes no connection.

mod accept;
mod access_log;
mod acme;
mod admission;
mod backend_tls;
mod body;
mod buffers;
mod checks;
mod classes;
mod client_certificates;
mod client_stream;
mod connection;
mod crds;
mod datagrams;
mod definitions;
mod dial;
mod exchange;
mod external_auth;
mod headers;
mod host_claims;
mod http_server;
mod keys;
mod limits;
mod mirrors;
mod multiplexed;
mod nginx_headers;
mod passwords;
mod pool;
mod preread;
mod proxy;
mod registration;
mod quotas;
mod rejections;
mod resolver;
mod sessions;
mod small_writes;
mod sockets;
mod stalls;
mod statuses;
mod upload;
mod workers;

use std::collections::BTreeSet;
use std::sync::Arc;

use arc_swap::ArcSwap;
use knarr_acme_core::Demand;
use knarr_api_core::ip::Cidr;
use knarr_client::Client;
use knarr_gateway_core::{Kind, Router};
use knarr_informer::{Scope, reflect};
use knarr_reconcile_core::Change;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tracing::warn;

pub use classes::serve_classes;
pub use definitions::install;
pub use keys::{KeyPair, has_certificate, read as read_key_pair};
pub use knarr_gateway_core::registration::{AddressSource, HostPorts, Identity};
pub use registration::Registration;
pub use knarr_gateway_core::{
    Capacity, Config, Effect, Key, Model, PredictionSettings, Problem, predict,
};
pub use sockets::Sockets;

use host_claims::Recorder;
use statuses::Statuses;

/// The capacity of the queue of watch events.
const MAX_ITEMS: usize = 1024;

/// The current routing table.
pub type Current = Arc<ArcSwap<Router<KeyPair>>>;

/// Waits for the shutdown signal.
async fn drained(drain: &mut watch::Receiver<bool>) {
    drain.wait_for(|drain| *drain).await.ok();
}

struct Watches {
    client: Client,
    send: mpsc::Sender<(Kind, Change)>,
    kinds: BTreeSet<Kind>,
    reflectors: JoinSet<()>,
}

impl Watches {
    fn add(&mut self, kind: Kind) {
        if !self.kinds.insert(kind) {
            return;
        }
        let scope = match kind {
            Kind::Secret => Scope::with_field(kind.resource(), "type", "kubernetes.io/tls"),
            // Helm's releases are the largest Secrets, and no annotation can use one.
            Kind::Credentials => Scope::with_field(kind.resource(), "type!", "helm.sh/release.v1"),
            _ => Scope::all(kind.resource()),
        };
        // Two kinds can have one resource, so each gets a channel.
        let ((own, mut changes), send) = (mpsc::channel(MAX_ITEMS), self.send.clone());
        self.reflectors.spawn(reflect(self.client.clone(), scope, Arc::default(), own));
        self.reflectors.spawn(async move {
            while let Some((_, change)) = changes.recv().await
                && send.send((kind, change)).await.is_ok()
            {}
        });
    }
}

/// Runs a gateway until `drain` is signalled; requests in flight are finished.
///
/// Connections from `balancers` begin with the PROXY protocol. `demand` gets the requests for
/// automatic certificates, once their challenges are answered.
pub async fn run(
    config: Config,
    balancers: Vec<Cidr>,
    client: Client,
    demand: watch::Sender<Demand>,
    mut drain: watch::Receiver<bool>,
) {
    let (send, mut items) = mpsc::channel(MAX_ITEMS);
    let (kinds, reflectors) = Default::default();
    let mut watches = Watches { client: client.clone(), send, kinds, reflectors };
    let mut recorder = Recorder::new(client.clone());
    let (host_ports, kept) = watch::channel(None);
    let (_serving, serves) = watch::channel(true);
    let registration = Registration::start(client.clone(), &config, kept, serves);
    let mut keeper = JoinSet::new();
    let (new_thumbprint, mut thumbprint) = watch::channel(String::new());
    keeper.spawn(acme::follow_thumbprint(client.clone(), new_thumbprint));
    keeper.spawn(rejections::record(client.clone()));
    let mut model = Model::new(config, read_key_pair, has_certificate);
    let current = Current::default();
    let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    let capacity = Capacity { descriptors: files.unwrap_or(u64::MAX), memory_bytes: 1 << 30 };
    let mut sockets = Sockets::new(current.clone(), &balancers, capacity);
    let mut statuses = Statuses::new(client);
    loop {
        model.kinds().for_each(|kind| watches.add(kind));
        tokio::select! {
            Some(first) = items.recv() => {
                let mut next = Some(first);
                while let Some((kind, change)) = next {
                    if let Err(error) = model.apply(kind, &change) {
                        warn!(?kind, %error, "failed to decode an object; ignoring it");
                    }
                    next = items.try_recv().ok();
                }
            }
            () = sockets.retry() => {}
            () = statuses.next() => continue,
            () = recorder.next(&mut model) => {}
            Ok(()) = thumbprint.changed() => {}
            () = drained(&mut drain) => break,
        }
        if model.is_synced() {
            // The demand depends on the owners of hostnames, which the first call settles.
            model.router();
            let wanted = model.acme_demand(&thumbprint.borrow());
            current.store(Arc::new(model.router()));
            let taken = sockets.follow().await;
            if model.set_taken_ports(taken.clone()) {
                current.store(Arc::new(model.router()));
            }
            let ports = Some(HostPorts::of(&current.load(), &taken));
            send_if_new(&host_ports, ports);
            send_if_new(&demand, wanted);
            statuses.write(model.statuses());
        }
    }
    registration.withdraw().await;
    sockets.drain().await;
}

fn send_if_new<T: PartialEq>(sender: &watch::Sender<T>, new: T) {
    sender.send_if_modified(|known| std::mem::replace(known, new) != *known);
}
