//! Hollow nodes: many simulated nodes in one process, to load a control plane (compare kubemark).
//!
//! Each node has its own `system:node:NAME` certificate and HTTP/2 connection, so authentication,
//! the Node authorizer, NodeRestriction and flow control treat it as they treat a kubelet. The
//! admin credentials are used only to obtain those certificates.
//!
//! The process shares its machine with the server under test. It therefore keeps only what a node
//! needs for its own Pods, and counts failures in a periodic [`Report`] instead of logging them
//! once per node.

mod addresses;
mod api;
mod certificates;
mod full;
mod heartbeat;
mod light;
mod node;
mod pods;
mod propagation;
mod stats;
mod watcher;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use knarr_api_core::ip::Cidr;
use knarr_client::{Client, ClientError, SharedFrames};
use knarr_kubeconfig::Kubeconfig;
use knarr_kubelet_core::PodEndpoints;
use knarr_pki::{PkiError, Signed};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};
use tracing::info;

pub use stats::{Latency, Report};

use crate::api::Api;
use crate::certificates::Signer;
use crate::node::Node;
use crate::stats::Stats;

/// The key of the label and the taint of hollow Nodes. Their value is `true`.
pub const HOLLOW: &str = "knarr.io/hollow";

/// An annotation for measurements: when the write of a Pod or an EndpointSlice was sent, in
/// microseconds since the Unix epoch.
pub const SENT_AT: &str = "knarr.io/sent-at";

/// The time limit for one node's certificate and registration.
const START_TIMEOUT: Duration = Duration::from_mins(5);

/// How much of an agent a node simulates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The kubelet's logic over a fake runtime, with an agent's requests and watches.
    Full,
    /// A Lease, a watch of its Pods, and one status patch per Pod.
    Light,
}

/// The settings of all nodes of a process.
#[derive(Clone, Debug)]
pub struct HollowConfig {
    /// The cluster, with credentials that may create and approve CertificateSigningRequests. The
    /// nodes are spread over its servers, if it lists several.
    pub kubeconfig: Kubeconfig,
    /// A client CA of the cluster. If set, it signs the certificates and no CSRs are created.
    pub ca: Option<Signed>,
    /// How much of an agent a node simulates.
    pub mode: Mode,
    /// The number of nodes.
    pub nodes: u32,
    /// Nodes and zones are named `PREFIX-INDEX`.
    pub name_prefix: String,
    /// The number of zones; at least 1.
    pub zones: u32,
    /// Each node's Pod capacity.
    pub max_pods: u32,
    /// Whether Nodes register with the NoSchedule taint [`HOLLOW`].
    pub is_tainted: bool,
    /// The range of the nodes' InternalIPs.
    pub node_ip_range: Cidr,
    /// A range to divide among the nodes, instead of each Node's `spec.podCIDR`.
    pub pod_ip_range: Option<Cidr>,
    /// The number of nodes that start at the same time; at least 1.
    pub startup_concurrency: usize,
    /// The interval of reports; not zero.
    pub report_interval: Duration,
    /// The kubelet version in the Nodes' status.
    pub version: String,
}

/// Why the nodes could not start.
#[derive(Debug, thiserror::Error)]
pub enum HollowError {
    /// A range has too few addresses for the nodes.
    #[error("{0} is too small for this many nodes; use a larger range")]
    RangeTooSmall(Cidr),
    /// The CA or the kubeconfig's credentials are invalid.
    #[error("failed to load credentials: {0}")]
    Pki(PkiError),
    /// The API server is unreachable.
    #[error("failed to reach the API server: {0}")]
    Connect(Box<ClientError>),
    /// The named node failed to start.
    #[error("failed to start node {0}: {1}")]
    Start(String, StartError),
}

/// Why one node failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Its key or certificate could not be created.
    #[error("failed to create its certificate: {0}")]
    Pki(PkiError),
    /// The API server refused this operation.
    #[error("failed to {0}: {1}")]
    Api(&'static str, Box<ClientError>),
    /// Its CertificateSigningRequest was denied, failed or was not signed in time.
    #[error("its certificate request was not signed: {0}")]
    NotSigned(String),
    /// A Node of that name exists and is not hollow.
    #[error("a Node of that name exists and is not hollow; set --name-prefix")]
    NameTaken,
    /// The cluster assigned it no Pod CIDR.
    #[error(
        "the cluster assigned it no Pod CIDR; enlarge the cluster's --cluster-cidr, or set \
         --pod-ip-range"
    )]
    NoPodCidr,
    /// Its requests kept failing; holds the last error.
    #[error("timed out; the last error was: {0}")]
    Timeout(String),
}

/// State shared by all nodes of the process.
struct Fleet {
    config: HollowConfig,
    signer: Signer,
    stats: Arc<Stats>,
    started: Instant,
    /// The Pods that receive traffic. All nodes would compute the same, so they share it.
    endpoints: watch::Sender<PodEndpoints>,
    /// One Event correlator for all nodes, whose keys include the node. One per node would cost
    /// kilobytes per Pod.
    correlator: std::sync::Mutex<knarr_reconcile_core::EventCorrelator>,
    /// Limits how many watches with a backlog are in the runtime's queue.
    backlog_turns: Semaphore,
    /// All nodes receive the same compressed frames.
    frames: Arc<SharedFrames>,
}

/// Runs the nodes until shutdown. Calls `report` at the configured interval, and once at the end.
/// The Node objects stay in the cluster, and a later run adopts them.
///
/// # Errors
/// A node could not start. Once started, a node retries whatever fails.
pub async fn run(
    config: HollowConfig,
    mut shutdown: watch::Receiver<bool>,
    report: impl Fn(&Report),
) -> Result<(), HollowError> {
    addresses::check(&config)?;
    let stats = Arc::new(Stats::new(config.nodes));
    let admin = Client::connect(&config.kubeconfig).map_err(HollowError::Pki)?;
    let admin = Api { client: admin, stats: stats.clone() };
    let signer = Signer::new(config.ca.as_ref(), admin.clone()).map_err(HollowError::Pki)?;

    let started = Instant::now();
    let correlator = Default::default();
    let fleet = Arc::new(Fleet {
        config,
        signer,
        stats,
        started,
        endpoints: watch::Sender::default(),
        correlator,
        frames: Arc::default(),
        backlog_turns: Semaphore::new(std::thread::available_parallelism().map_or(1, usize::from)),
    });

    let nodes = async {
        admin.ping().await.map_err(|error| HollowError::Connect(error.into()))?;
        run_nodes(&fleet).await
    };
    tokio::pin!(nodes);

    let mut ticks = tokio::time::interval(fleet.config.report_interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let is_last = tokio::select! {
            Err(error) = &mut nodes => return Err(error),
            _ = shutdown.wait_for(|shutdown| *shutdown) => true,
            _ = ticks.tick() => false,
        };
        report(&fleet.stats.report(fleet.started.elapsed()));
        if is_last {
            return Ok(());
        }
    }
}

/// Starts the nodes, a bounded number at a time, and runs them until it is dropped.
async fn run_nodes(fleet: &Arc<Fleet>) -> Result<Infallible, HollowError> {
    let mut indexes = 0..fleet.config.nodes;
    let mut starting = JoinSet::new();
    let mut running = JoinSet::new();
    loop {
        let room = fleet.config.startup_concurrency - starting.len();
        for index in indexes.by_ref().take(room) {
            starting.spawn(start_node(fleet.clone(), index));
        }

        let Some(started) = starting.join_next().await else { break };
        let node = started.expect("starting a node does not panic")?;
        if fleet.config.mode == Mode::Full {
            full::watches::spawn(&node, &mut running);
            running.spawn(full::events::run(node.clone()));
        }
        running.spawn(heartbeat::run(node.clone()));
        running.spawn(pods::run(node));
        fleet.stats.nodes.increment();
    }

    info!(nodes = fleet.config.nodes, "all hollow nodes are registered");
    std::future::pending().await
}

async fn start_node(fleet: Arc<Fleet>, index: u32) -> Result<Arc<Node>, HollowError> {
    let name = format!("{}-{index}", fleet.config.name_prefix);
    let started = tokio::time::timeout(START_TIMEOUT, Node::start(&fleet, index, &name)).await;
    let timeout = |_| Err(StartError::Timeout(fleet.stats.last_error().unwrap_or_default()));
    started.unwrap_or_else(timeout).map(Arc::new).map_err(|error| HollowError::Start(name, error))
}

/// A time in the format of `metav1.Time`.
fn rfc3339(time: Timestamp) -> String {
    time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// Parses the value of [`SENT_AT`].
fn parse_sent_at(value: &str) -> Option<Timestamp> {
    Timestamp::from_microsecond(value.parse().ok()?).ok()
}
