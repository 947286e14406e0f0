//! The load balancer speaker: announces the addresses of IPPools from a node, by ARP and NDP with
//! heartbeats, or by BGP.
//!
//! `lb-speaker-core` makes the decisions. Services are not watched unless a pool exists. Traffic
//! that arrives for an address is handled by kube-proxy, on every node.

mod api_check;
mod bgp;
mod layer2;
mod pod_routes;
mod port;
mod status;
mod virtual_ip;

use std::collections::BTreeSet;

use knarr_api_core::Resource;
use knarr_api_core::ip::Cidr;
use knarr_handover::Phase;
use knarr_informer::{Informers, Scope};
use knarr_lb_speaker_core::Cluster;
use knarr_net::NetError;
use knarr_reconcile_core::Change;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tracing::warn;

pub use bgp::PodRouters;
use bgp::{Passwords, Speakers};
pub use knarr_lb_speaker_core::WITHHELD;
pub use knarr_lb_speaker_core::virtual_ip::ApiState;
use layer2::Announcer;
use pod_routes::RouteCheck;
pub use virtual_ip::{VirtualIp, VirtualIpError};

const NODES: Resource = Resource::new("v1", "nodes");
/// The capacity of the queue of watch events.
const MAX_ITEMS: usize = 1024;

/// The speaker's configuration.
#[derive(Clone, Debug)]
pub struct AnnounceConfig {
    /// The name of this node.
    pub node_name: String,
    /// Receives the routers that have routes to this node's Pods.
    pub pod_routers: PodRouters,
    /// True while this node's Service rules cannot be written.
    pub are_rules_failing: watch::Receiver<bool>,
    /// The ranges of all Pods.
    pub cluster_cidrs: Vec<Cidr>,
}

/// The `nice` value of the speaker's thread.
const PRIORITY: i32 = -10;

/// Why the speaker cannot start.
#[derive(Debug, thiserror::Error)]
#[error("failed to announce load balancer addresses: {0}")]
pub enum AnnounceError {
    /// Netlink is unavailable.
    Network(NetError),
    /// Its thread cannot be started.
    Thread(std::io::Error),
}

/// The watches of the resources that the cluster view needs so far.
struct Watches {
    cluster: Cluster,
    informers: Informers,
    /// The runtime that the client runs on.
    runtime: Handle,
    send: mpsc::Sender<(Resource, Change)>,
    items: mpsc::Receiver<(Resource, Change)>,
    watched: BTreeSet<Resource>,
    subscriptions: JoinSet<()>,
}

impl Watches {
    fn new(node: &str, informers: Informers) -> Self {
        let (send, items) = mpsc::channel(MAX_ITEMS);
        let (watched, subscriptions) = Default::default();
        let cluster = Cluster::new(node);
        let runtime = Handle::current();
        Self { cluster, informers, runtime, send, items, watched, subscriptions }
    }

    /// Waits for watch events and applies them.
    async fn changed(&mut self) {
        for resource in self.cluster.resources() {
            if self.watched.insert(resource) {
                let scope = match resource {
                    NODES => Scope::network_of_nodes(),
                    _ => Scope::all(resource),
                };
                let subscription = self.informers.subscribe(scope, self.send.clone());
                self.subscriptions.spawn_on(subscription, &self.runtime);
            }
        }

        let mut next = self.items.recv().await;
        while let Some((resource, change)) = next {
            if let Err(error) = self.cluster.apply(resource, &change) {
                warn!(%resource, %error, "failed to decode an object; ignoring it");
            }
            next = self.items.try_recv().ok();
        }
    }
}

/// Announces addresses while the phase is [`Phase::Serving`]. It starts its own thread when first
/// needed, because other nodes would consider it dead if the rest of the process delayed it.
///
/// # Errors
/// [`AnnounceError`], only at startup.
pub async fn run(
    config: AnnounceConfig,
    informers: Informers,
    phase: watch::Receiver<Phase>,
) -> Result<(), AnnounceError> {
    let mut watches = Watches::new(&config.node_name, informers);
    let mut is_serving = false;
    while !is_serving || !watches.cluster.is_needed() {
        tokio::select! {
            () = watches.changed() => {}
            Phase::Serving = Phase::Serving.reached(&phase), if !is_serving => is_serving = true,
            _ = Phase::Draining.reached(&phase) => return Ok(()),
        }
    }

    let (send, result) = oneshot::channel();
    let thread = std::thread::Builder::new().name("announce".into());
    let thread = thread.spawn(move || {
        // The priority applies to this thread only, and is optional.
        rustix::process::setpriority_process(None, PRIORITY).ok();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let announced = runtime
            .map_err(AnnounceError::Thread)
            .and_then(|runtime| runtime.block_on(announce(watches, config, phase)));
        // The caller may have been cancelled.
        send.send(announced).ok();
    });

    thread.map_err(AnnounceError::Thread)?;
    result.await.unwrap_or(Ok(()))
}

async fn announce(
    mut watches: Watches,
    AnnounceConfig { node_name, pod_routers, are_rules_failing, cluster_cidrs }: AnnounceConfig,
    phase: watch::Receiver<Phase>,
) -> Result<(), AnnounceError> {
    let mut tasks = JoinSet::new();
    let (route_check, read_routes) = RouteCheck::new(cluster_cidrs);
    tasks.spawn_on(read_routes, &watches.runtime);
    let mut announcer =
        Announcer::new(are_rules_failing, route_check).map_err(AnnounceError::Network)?;

    let client = watches.informers.client().clone();
    let publish = status::publish(client.clone(), node_name, announcer.status.subscribe());
    tasks.spawn_on(publish, &watches.runtime);
    let is_wanted = announcer.needs_api_check.subscribe();
    let check = api_check::run(client.clone(), is_wanted, announcer.reaches_api.clone());
    tasks.spawn_on(check, &watches.runtime);

    let passwords = Passwords { client, runtime: watches.runtime.clone() };
    let mut speakers = Speakers::new(passwords, pod_routers, announcer.failed_sessions.clone());
    let mut failed_sessions = announcer.failed_sessions.subscribe();
    let mut is_last_resort = announcer.is_last_resort();
    announcer.schedule_reconcile();
    speakers.reconcile(&watches.cluster, is_last_resort);

    loop {
        tokio::select! {
            () = watches.changed() => {
                announcer.schedule_reconcile();
                speakers.reconcile(&watches.cluster, is_last_resort);
            }
            Ok(()) = failed_sessions.changed() => announcer.schedule_reconcile(),
            event = announcer.next() => announcer.handle(event, &watches.cluster).await,
            _ = Phase::Draining.reached(&phase) => break,
        }

        if announcer.is_last_resort() != is_last_resort {
            is_last_resort = !is_last_resort;
            speakers.reconcile(&watches.cluster, is_last_resort);
        }
    }

    // A successor resumes the heartbeats before other nodes miss them.
    if *phase.borrow() == Phase::Stopping {
        announcer.leave();
    }
    speakers.finish().await;
    Ok(())
}
