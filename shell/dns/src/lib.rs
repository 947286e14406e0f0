//! Cluster DNS (CoreDNS's role): serves cluster names from memory and forwards the rest to the
//! node's resolvers.
//!
//! Every node serves the cluster DNS address as a local address, so queries need no NAT, and a
//! query for a cluster name never leaves the node.

mod answerer;
mod batch;
mod forward;
mod lookup_log;
mod pool;
mod port_rewrite;
mod resolved;
mod resolvers;
mod server;
mod tcp;
mod tls;
mod upstreams;

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, PoisonError, RwLock};

use knarr_api_core::ip::Cidr;
use knarr_api_core::{ObjectKey, Resource};
use knarr_dns_core::Zone;
use knarr_dns_core::custom::{self, Custom};
use knarr_informer::{Informers, Scope};
use knarr_json_core::Value;
use knarr_kube_proxy_core::{NodeTable, Services};
use knarr_net::{NetError, NetfilterError, Network};
use knarr_pki::{PkiError, Trust};
use knarr_reconcile_core::Change;
use rustix::io::Errno;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tracing::{info, warn};

use crate::port_rewrite::PortRewrite;

pub use answerer::{Answerer, Counters};
pub use forward::Forwarder;
pub use knarr_dns_core::is_host_address;
pub use lookup_log::LookupLog;
pub use resolved::reachable_resolv_conf;
pub use resolvers::{Resolvers, Server, StubDomain};
pub use server::{Ports, Threads};

/// The capacity of the queue of watch events.
const MAX_ITEMS: usize = 1024;
/// The DNS port, which a resolver on the host may also want to bind.
const STANDARD_PORT: u16 = 53;
const CONFIG_MAPS: Resource = Resource::new("v1", "configmaps");

/// The configuration of a node's cluster DNS.
#[derive(Clone, Debug)]
pub struct DnsConfig {
    /// The listen addresses: the cluster IPs of the `kube-dns` Service.
    pub addresses: Vec<IpAddr>,
    /// The listen port.
    pub port: u16,
    /// The interface that gets the addresses; `None` if they are already assigned.
    pub link: Option<String>,
    /// The cluster's domain.
    pub domain: String,
    /// The cluster's address ranges, whose reverse lookups are answered locally.
    pub ranges: Vec<Cidr>,
    /// The node's `resolv.conf`, which names the upstream resolvers.
    pub resolv_conf: PathBuf,
    /// Domains that are forwarded to specific servers.
    pub stub_domains: Vec<StubDomain>,
    /// The addresses of `host.knarr.internal` and its aliases; without any, they are forwarded.
    pub host_addresses: Vec<IpAddr>,
}

/// Why cluster DNS cannot start.
#[derive(Debug)]
pub enum DnsError {
    /// The address cannot be assigned.
    Link(NetError),
    /// The address cannot be bound.
    Listen(IpAddr, u16, std::io::Error),
    /// The trust roots for DNS over TLS cannot be loaded.
    Tls(PkiError),
    /// The threads cannot be started.
    Threads(std::io::Error),
}

impl std::error::Error for DnsError {}

impl fmt::Display for DnsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Link(error) => write!(f, "failed to set up the cluster DNS address: {error}"),
            Self::Tls(error) => write!(f, "failed to set up DNS over TLS: {error}"),
            Self::Threads(error) => write!(f, "failed to start DNS threads: {error}"),
            Self::Listen(address, port, error) => write!(
                f,
                "failed to serve DNS on {address} port {port}: {error} (another program uses \
                 the port, or another cluster on this machine has the same \
                 --service-cluster-ip-range)"
            ),
        }
    }
}

/// The cluster state shared by all serving threads.
#[derive(Debug)]
pub struct Known {
    /// The cluster's names.
    pub zone: Zone,
    /// All nodes, whose names resolve.
    pub nodes: NodeTable,
    /// The cluster's own records, rewrites and forwarding.
    pub custom: Custom,
}

impl Known {
    /// The state before any watch event but those of `zone`.
    pub fn new(zone: Zone) -> Self {
        Self { zone, nodes: NodeTable::default(), custom: Custom::default() }
    }
}

/// Runs a node's DNS until `drain` is signalled.
///
/// # Errors
/// [`DnsError`] if it cannot start.
pub async fn run(
    config: DnsConfig,
    lookups: Arc<LookupLog>,
    informers: Informers,
    mut drain: watch::Receiver<bool>,
) -> Result<(), DnsError> {
    let zone = Zone::new(&config.domain, config.ranges.clone());
    let known = Arc::new(RwLock::new(Known::new(zone)));
    let (send, items) = mpsc::channel(MAX_ITEMS);
    let mut tasks = JoinSet::new();
    for resource in [Services::SERVICES, Services::SLICES, Zone::NAMESPACES] {
        tasks.spawn(informers.subscribe(Scope::all(resource), send.clone()));
    }
    tasks.spawn(informers.subscribe(Scope::network_of_nodes(), send));
    let (synced, mut ready) = watch::channel(false);
    tasks.spawn(learn(known.clone(), items, synced));
    let initial_sync = async {
        // A read, because the watch never syncs if it is forbidden, as by an older server.
        let key = ObjectKey::new(custom::NAMESPACE, custom::NAME);
        if let Ok(config_map) = informers.client().get_with_retry(CONFIG_MAPS, &key).await {
            set_custom(&known, &config_map);
        }
        tasks.spawn(follow_custom(known.clone(), informers.clone()));
        ready.wait_for(|ready| *ready).await.ok();
    };
    tokio::select! {
        // Serve only after the initial sync, so that no existing name gets NXDOMAIN.
        () = initial_sync => {}
        _ = drain.wait_for(|drain| *drain) => return Ok(()),
    }
    if let Some(link) = &config.link {
        let network = Network::open().map_err(DnsError::Link)?;
        network.anchor(link, &config.addresses).await.map_err(DnsError::Link)?;
    }
    let forwarder = Forwarder::new(Resolvers::new(&config), Trust::System);
    let mut answerer = Answerer::new(known, forwarder.map_err(DnsError::Tls)?);
    answerer.lookups = lookups;
    let answerer = Arc::new(answerer);
    let threads = Threads::start().map_err(DnsError::Threads)?;
    let mut rewrites = Vec::new();
    for address in &config.addresses {
        let public = SocketAddr::new(*address, config.port);
        let listening = match config.link.is_some() && config.port == STANDARD_PORT {
            true => listen_beside_resolvers(&threads, &answerer, public),
            false => threads.serve(&answerer, public).map(|_| None),
        };
        rewrites.push(listening.map_err(|error| DnsError::Listen(*address, config.port, error))?);
    }
    info!(addresses = ?config.addresses, "serving DNS");
    drain.wait_for(|drain| *drain).await.ok();
    Ok(())
}

/// Serves an address through port rewriting, without binding its port. Falls back to binding the
/// port if the kernel lacks support.
fn listen_beside_resolvers(
    threads: &Threads,
    answerer: &Arc<Answerer>,
    public: SocketAddr,
) -> io::Result<Option<PortRewrite>> {
    let ports = threads.serve(answerer, SocketAddr::new(public.ip(), 0))?;
    match PortRewrite::install(public, ports) {
        Ok(rewrite) => Ok(Some(rewrite)),
        // Recent kernels refuse the rules themselves in a user namespace.
        Err(NetfilterError::Refused(at, Errno::PERM)) => match PortRewrite::is_table(at) {
            true => Err(ErrorKind::AddrInUse.into()),
            false => threads.serve(answerer, public).map(|_| None),
        },
        Err(error) => {
            warn!(%error, "failed to add nftables rules for DNS; binding {public} instead");
            threads.serve(answerer, public).map(|_| None)
        }
    }
}

/// Applies watch events to the zone.
async fn learn(
    known: Arc<RwLock<Known>>,
    mut items: mpsc::Receiver<(Resource, Change)>,
    synced: watch::Sender<bool>,
) {
    while let Some((resource, change)) = items.recv().await {
        let mut known = known.write().unwrap_or_else(PoisonError::into_inner);
        let applied = match resource {
            NodeTable::NODES => known.nodes.apply(&change).map(drop),
            resource => known.zone.apply(resource, &change),
        };
        if let Err(error) = applied {
            warn!(%resource, %error, "failed to decode an object for DNS; ignoring it");
        }
        if known.zone.is_synced() && !*synced.borrow() {
            synced.send_replace(true);
        }
    }
}

/// Applies each change of `coredns-custom`.
async fn follow_custom(known: Arc<RwLock<Known>>, informers: Informers) {
    let (send, mut changes) = mpsc::channel(1);
    let mut watch = JoinSet::new();
    let scope = Scope::object(CONFIG_MAPS, custom::NAMESPACE, custom::NAME);
    watch.spawn(informers.subscribe(scope, send));
    let mut is_listed = false;
    while let Some((_, change)) = changes.recv().await {
        match change {
            Change::Restarted(_) => is_listed = false,
            Change::Put(bytes, _) => {
                is_listed = true;
                set_custom(&known, &serde_json::from_slice(&bytes).unwrap_or_default());
            }
            Change::Synced(_) if is_listed => {}
            Change::Synced(_) | Change::Deleted(..) => set_custom(&known, &Value::Null),
        }
    }
}

fn set_custom(known: &RwLock<Known>, config_map: &Value) {
    let new = Custom::new(config_map);
    let mut known = known.write().unwrap_or_else(PoisonError::into_inner);
    if new.problems != known.custom.problems {
        new.problems.iter().for_each(|problem| warn!("{}: {problem}", custom::NAME));
    }
    known.custom = new;
}
