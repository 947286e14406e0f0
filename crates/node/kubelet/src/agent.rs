//! The kubelet's top level: its configuration and components, and the dispatch of changes to Pod
//! workers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use knarr_client::{Backoff, Client, ClientError};
use knarr_cri::{CgroupManager, Code, CriError, ImageService, RuntimeService};
use knarr_cri_core::{ContainerState, RuntimeFeatures, SecurityProfile, VersionResponse};
use knarr_informer::{Informers, Scope};
use knarr_json_core::Value;
use knarr_kubelet_core::ConfigError;
use knarr_kubelet_core::MaxRestartPeriod;
use knarr_kubelet_core::PodEndpoints;
use knarr_kubelet_core::cloud_provider::CloudConfig;
use knarr_kubelet_core::config::{Paths, host_network};
use knarr_kubelet_core::cpu_manager::CpuManagerConfig;
use knarr_kubelet_core::dns_config::ClusterDns;
use knarr_kubelet_core::eviction::{Config as EvictionConfig, Eviction, NodeConditionType};
use knarr_kubelet_core::image_gc::{History as ImageHistory, Policy};
use knarr_kubelet_core::log_rotation;
use knarr_kubelet_core::memory_manager::MemoryManagerConfig;
use knarr_kubelet_core::node_resources::{Reservations, ResourceList};
use knarr_kubelet_core::node_shutdown::GracePeriod;
use knarr_kubelet_core::services::Services;
use knarr_kubelet_core::static_pods::is_static;
use knarr_kubelet_core::swap::SwapBehavior;
use knarr_kubelet_core::sysctls::Allowlist as SysctlAllowlist;
use knarr_kubelet_core::topology_manager::TopologyManagerConfig;
use knarr_network_policy::SandboxEvent;
use knarr_node_identity::is_name_taken;
use knarr_os::sync::lock;
use knarr_scheduler_core::NodeAdmission;
use knarr_typed_core::Pod;
use tokio::net::TcpListener;
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tracing::{info, warn};

use crate::container_manager::ContainerManager;
use crate::credential_providers::{CredentialProviderConfig, CredentialProviders};
use crate::csi::{self, Csi};
use crate::devices::{self, Devices};
use crate::dra::{self, Dra};
use crate::health::Health;
use crate::image_archives::{self, Archives};
use crate::instrumented_runtime::instrumented;
use crate::pod_workers::{PodWorkers, PodsRequest, Resync, follow_events};
use crate::pull_records::PullRecords;
use crate::secret_configmap_manager::ObjectCache;
use crate::serve::Server;
use crate::single_pod_volumes::SinglePodVolumes;
use crate::standalone::{self, StandaloneConfig};
use crate::static_pods::{ManifestCache, MirrorPod, StaticPods};
use crate::stats::Usage;
use crate::{Certificates, cpus, node_shutdown};
use crate::{
    PODS, cgroups, dra_health, eviction, image_gc, machine, node_status, pod_resources,
    service_links, static_pods,
};

/// Watch items waiting for the agent.
const MAX_ITEMS: usize = 256;
/// The pauses after a failed registration, as upstream's.
const REGISTER_BACKOFF: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(7));

/// The kubelet's configuration.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The node's name.
    pub name: String,
    /// Labels that a new Node gets.
    pub labels: Vec<(String, String)>,
    /// Taints that a new Node gets, in the format of its spec.
    pub taints: Vec<knarr_json_core::Value>,
    /// Distinguishes this instance's cgroups from others on the machine.
    pub instance: String,
    /// The kubelet's state directory.
    pub state_dir: PathBuf,
    /// Pods' directories (`/var/lib/kubelet`).
    pub pods_dir: PathBuf,
    /// Pods' logs (`/var/log/pods`).
    pub logs_dir: PathBuf,
    /// The machine's logs (`/var/log`), which administrators read through the node. The links to
    /// container logs are in its `containers`.
    pub system_logs_dir: PathBuf,
    /// Host directories that volumes refer to by other paths.
    pub mounts: Vec<crate::NodeMount>,
    /// Whether host ports are only on the node's addresses, and not on all of the machine's.
    pub is_private: bool,
    /// Whether the ports on which the host's processes listen are kept from Pods and Services.
    pub guards_host_ports: bool,
    /// The host's ports of `--publish`.
    pub published_ports: Vec<u16>,
    /// The effective configuration, as upstream's KubeletConfiguration.
    pub configuration: Value,
    /// Image pull and garbage collection settings.
    pub images: ImageConfig,
    /// The sysctls that Pods may set.
    pub sysctls: SysctlAllowlist,
    /// Whether containers can be confined by AppArmor.
    pub has_apparmor: bool,
    /// What the node cannot do because it runs in a user namespace.
    pub limitations: knarr_rootless_core::limitations::Limitations,
    /// The seccomp profile of containers that specify none.
    pub seccomp_default: SecurityProfile,
    /// The enabled feature gates.
    pub features: knarr_api_core::Features,
    /// Eviction thresholds.
    pub eviction: EvictionConfig,
    /// Resources reserved for system use, and so not allocatable to Pods.
    pub reservations: Reservations,
    /// The CPU manager's policy.
    pub cpu_manager: CpuManagerConfig,
    /// The memory manager's policy.
    pub memory_manager: MemoryManagerConfig,
    /// The topology manager's policy.
    pub topology_manager: TopologyManagerConfig,
    /// Maximum number of Pods.
    pub max_pods: u32,
    /// The path of static Pod manifests.
    pub static_pod_path: Option<PathBuf>,
    /// Maximum number of processes per Pod.
    pub pod_pids_limit: Option<u32>,
    /// How long a Pod waits for an attachment before a driver's volume limit can reject it.
    pub attach_timeout: Duration,
    /// Whether containers may swap.
    pub swap: SwapBehavior,
    /// Graceful node shutdown periods, in order of Pod priority.
    pub shutdown_grace_periods: Vec<GracePeriod>,
    /// Becomes true when the Pods are to stop. The node has a receiver from the time that it runs
    /// Pods until they have stopped.
    pub stop_pods: Option<watch::Sender<bool>>,
    /// The time between renewals of the node lease: a multiple of [`crate::HEARTBEAT`].
    pub lease_interval: std::time::Duration,
    /// The longest delay of CrashLoopBackOff.
    pub max_restart_period: MaxRestartPeriod,
    /// The container log rotation policy.
    pub log_rotation: log_rotation::Policy,
    /// How long the log tails of removed containers are kept; zero keeps none.
    pub log_tail_retention: Duration,
    /// The cluster DNS settings for Pods.
    pub cluster_dns: ClusterDns,
    /// The node's `resolv.conf`.
    pub resolv_conf: PathBuf,
    /// The node's own address.
    pub address: IpAddr,
    /// Its address of the other IP family, where it has one.
    pub second_address: Option<IpAddr>,
    /// Port of the node's server.
    pub port: u16,
    /// The port of `/healthz` on 127.0.0.1; 0 for none. A standalone kubelet has its own setting.
    pub healthz_port: u16,
    /// The CA, PEM, which verifies new clients of the kubelet's server; empty for none.
    pub ca: watch::Receiver<String>,
    /// The node's current certificates; new connections use renewed ones.
    pub certificates: watch::Receiver<Certificates>,
    /// The API servers that are offered a tunnel to the kubelet's server, as comma-separated URLs.
    pub tunnel_servers: Option<watch::Receiver<String>>,
    /// The public key that binds the Node to this machine, see [`knarr_api_core::node_key`].
    pub node_key: Option<knarr_api_core::node_key::NodeKey>,
    /// Cloud provider settings.
    pub cloud: CloudConfig,
    /// Set if the kubelet runs in the place of upstream's.
    pub standalone: Option<StandaloneConfig>,
    /// Set by [`crate::run_offline`].
    pub is_offline: bool,
    /// The kubelet version in the Node's status.
    pub version: String,
    /// Receives sandbox network events, and signals when a new Pod's containers may start.
    pub sandbox_events: Option<mpsc::Sender<SandboxEvent>>,
    /// The network components that contribute to Pod facts.
    pub facts: crate::FactSources,
}

/// Image pull and garbage collection settings.
#[derive(Clone, Debug, Default)]
pub struct ImageConfig {
    /// Maximum number of parallel pulls.
    pub max_parallel_pulls: usize,
    /// Image credential provider plugins.
    pub credential_providers: CredentialProviderConfig,
    /// The directory of image archives to import.
    pub archives_dir: PathBuf,
    /// Whether layers are served to other nodes.
    pub are_shared: bool,
    /// The image garbage collection policy.
    pub gc: Policy,
}

impl NodeConfig {
    /// The cgroup of all Pods.
    pub fn cgroup_root(&self) -> String {
        match &self.standalone {
            Some(standalone) => format!("{}/kubepods", standalone.cgroup_root),
            None => format!("/knarr-{}/kubepods", self.instance),
        }
    }

    /// Whether the kubelet runs before an API server has answered.
    pub(crate) fn may_lack_server(&self) -> bool {
        self.standalone.is_some() || self.is_offline
    }

    /// Whether a Pod is a static one that does not wait for its mirror Pod. The Pod network
    /// needs the API's Pod, for its network policies.
    pub(crate) fn starts_from_manifest(&self, pod: &Pod) -> bool {
        is_static(pod) && (self.standalone.is_some() || host_network(pod))
    }

    /// The node's addresses, primary family first.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = String> {
        [self.address].into_iter().chain(self.second_address).map(|ip| ip.to_string())
    }
}

/// Why the kubelet cannot start.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// The kubelet's own state cannot be read.
    #[error("the node's state: {0}")]
    State(std::io::Error),
    /// The container runtime does not answer.
    #[error("container runtime error: {0}")]
    Runtime(CriError),
    /// The reservations exceed the node's capacity.
    #[error("no allocatable resources are left for Pods: {0}")]
    Allocatable(ConfigError),
    /// The limits of a reserved cgroup cannot be enforced.
    #[error("failed to set the limits of cgroup {0}: {1}")]
    Reserved(String, std::io::Error),
    /// The node's CPUs or memory cannot be allocated as configured.
    #[error("{0}")]
    Containers(ConfigError),
    /// The Node is bound to another machine.
    #[error("failed to register the node: {0}")]
    Api(ClientError),
    /// The node's own server cannot listen.
    #[error(fmt = write_listen_error)]
    Listen(u16, std::io::Error),
}

fn write_listen_error(
    port: &u16,
    error: &std::io::Error,
    f: &mut fmt::Formatter<'_>,
) -> fmt::Result {
    match error.kind() {
        std::io::ErrorKind::AddrInUse => write!(
            f,
            "kubelet port {port} is in use by another process: stop it, or set another \
             --kubelet-port"
        ),
        _ => write!(f, "the node's port {port}: {error}"),
    }
}

/// The container runtime that a node works with.
#[derive(Clone)]
pub struct Cri {
    /// Sandboxes and containers.
    pub runtime: Arc<dyn RuntimeService>,
    /// Images.
    pub images: Arc<dyn ImageService>,
}

/// The state that all workers share.
pub(crate) struct Node {
    pub(crate) config: NodeConfig,
    pub(crate) client: Client,
    pub(crate) informers: Informers,
    pub(crate) runtime: Arc<dyn RuntimeService>,
    pub(crate) images: Arc<dyn ImageService>,
    /// The runtime's name and version.
    pub(crate) runtime_version: VersionResponse,
    /// What the runtime last reported, as in the Node's status.
    pub(crate) runtime_features: Mutex<RuntimeFeatures>,
    /// Which credentials may use each image.
    pub(crate) pull_records: PullRecords,
    /// Limits concurrent pulls.
    pub(crate) pullers: Semaphore,
    pub(crate) credential_providers: CredentialProviders,
    /// The image archives that have been imported.
    pub(crate) archives: Archives,
    /// The node's capacity and allocatable resources.
    pub(crate) capacity: ResourceList,
    pub(crate) allocatable: ResourceList,
    /// The parent cgroups of the Pods' cgroups.
    pub(crate) cgroups: Arc<dyn CgroupManager>,
    /// Notified when Pods are added, removed or changed.
    pub(crate) pods_changed: Notify,
    pub(crate) events: knarr_informer::Recorder,
    /// The Services for which containers get environment variables.
    pub(crate) services: watch::Sender<Services>,
    pub(crate) endpoints: watch::Sender<PodEndpoints>,
    /// The ConfigMaps and Secrets of this node's Pods.
    pub(crate) objects: Arc<ObjectCache>,
    /// The admitted Pods, and the admission of new ones.
    pub(crate) admission: Mutex<NodeAdmission>,
    /// The node's pressure conditions.
    pub(crate) pressure: watch::Sender<BTreeSet<NodeConditionType>>,
    /// Why the node's disk is unusable, if it is.
    pub(crate) disk_failure: watch::Sender<Option<String>>,
    /// Whether the machine is shutting down.
    pub(crate) shuts_down: watch::Sender<bool>,
    /// Set once the node stops its Pods for a reboot: Pods that arrive later do not start.
    pub(crate) reboot: OnceLock<Eviction>,
    /// Static Pods and their mirror Pods.
    pub(crate) static_pods: watch::Sender<StaticPods>,
    pub(crate) manifests: ManifestCache,
    /// The uids of adopted static Pods, by the uid that their manifest would have.
    pub(crate) adopted_uids: OnceLock<BTreeMap<String, String>>,
    pub(crate) mirrors: Mutex<BTreeMap<String, MirrorPod>>,
    /// Notified when a mirror Pod is deleted or terminating.
    pub(crate) mirrors_changed: Notify,
    /// When each image was used.
    pub(crate) image_history: tokio::sync::Mutex<ImageHistory>,
    /// CSI drivers and what they have mounted.
    pub(crate) csi: Csi,
    pub(crate) single_pod_volumes: SinglePodVolumes,
    /// Whether the Node exists and is not bound to another machine.
    pub(crate) owns_node: watch::Sender<bool>,
    /// Notified when another machine has the Node, and the API server refuses this one.
    pub(crate) replaced: tokio::sync::Notify,
    /// The local volumes that exceed their claims on a disk that is low.
    pub(crate) overgrowth: Mutex<knarr_kubelet_core::overgrown_volumes::Overgrowth>,
    pub(crate) volume_jobs: crate::local_volumes::Jobs,
    pub(crate) volume_transfers: Arc<crate::local_volumes::Transfers>,
    pub(crate) dra: Dra,
    /// Devices of plugins.
    pub(crate) devices: Devices,
    /// Containers' exclusive CPUs and memory.
    pub(crate) containers: ContainerManager,
    /// Counts the runtime's events, to wake tasks that wait for an exit.
    pub(crate) exits: watch::Sender<u64>,
    /// The state for usage statistics.
    pub(crate) usage: Usage,
    pub(crate) facts: crate::facts::Collector,
    pub(crate) health: Health,
    is_registered: watch::Sender<bool>,
}

impl Node {
    pub(crate) fn admission(&self) -> MutexGuard<'_, NodeAdmission> {
        lock(&self.admission)
    }

    /// The default limits for the downward API: millicores and bytes.
    pub(crate) fn downward_allocatable(&self) -> (i64, i64) {
        (self.allocatable["cpu"].milli_value(), self.allocatable["memory"].value())
    }

    /// The uid that a Pod has in the API.
    pub(crate) fn api_uid(&self, pod: &Pod) -> Option<String> {
        let uid = pod.metadata.uid.as_ref()?;
        Some(self.mirrors().get(uid).map_or(uid, |mirror| &mirror.uid).clone())
    }

    /// The local UID for a Pod's UID in the API.
    pub(crate) fn local_uid(&self, api_uid: &str) -> String {
        let mirrors = self.mirrors();
        let entry = mirrors.iter().find(|(_, mirror)| mirror.uid == api_uid);
        entry.map_or(api_uid, |(uid, _)| uid).to_owned()
    }

    /// The mirror Pods, by their static Pods' UIDs.
    pub(crate) fn mirrors(&self) -> MutexGuard<'_, BTreeMap<String, MirrorPod>> {
        lock(&self.mirrors)
    }

    /// Whether a container runs, or may run because its status is unknown.
    pub(crate) async fn may_run(&self, id: &str) -> bool {
        match self.runtime.container_status(id).await {
            Ok(status) => status.state == ContainerState::Running,
            Err(error) => error.code != Code::NotFound,
        }
    }

    /// Reports that a Pod's network is gone.
    pub(crate) async fn notify_stopped(&self, uid: &str) {
        if let Some(events) = &self.config.sandbox_events {
            // The receiver is gone at shutdown.
            events.send(SandboxEvent::Stopped(uid.to_owned())).await.ok();
        }
    }

    /// The control group of all Pods.
    pub(crate) fn cgroup_root(&self) -> String {
        self.config.cgroup_root()
    }

    pub(crate) fn set_registered(&self) {
        info!(node = self.config.name, "node registered");
        self.is_registered.send_replace(true);
    }

    /// Delays a task until the Node exists.
    fn once_registered<F: Future>(&self, task: F) -> impl Future<Output = F::Output> + use<F> {
        let mut is_registered = self.is_registered.subscribe();
        async move {
            is_registered.wait_for(|it| *it).await.ok();
            task.await
        }
    }

    /// A Pod's directories and cgroup.
    pub(crate) fn paths(&self, pod: &Pod) -> Paths {
        let word = |text: &Option<String>| text.clone().unwrap_or_default();
        let metadata = &pod.metadata;
        let namespace = word(&metadata.namespace);
        let name = word(&metadata.name);
        let uid = word(&metadata.uid);

        Paths {
            pod: self.config.pods_dir.join("pods").join(&uid).display().to_string(),
            logs: self
                .config
                .logs_dir
                .join(format!("{namespace}_{name}_{uid}"))
                .display()
                .to_string(),
            cgroup: self.cgroup_root(),
        }
    }
}

/// Runs a call that may block on the disk.
pub(crate) async fn blocking<R: Send + 'static>(call: impl FnOnce() -> R + Send + 'static) -> R {
    tokio::task::spawn_blocking(call).await.expect("blocking calls do not panic")
}

/// Runs the kubelet until `drain` is signalled. Pods keep running when it ends.
///
/// # Errors
/// [`AgentError`] if it cannot start.
pub async fn run(
    mut config: NodeConfig,
    cri: Cri,
    cgroups: Arc<dyn CgroupManager>,
    informers: Informers,
    mut drain: watch::Receiver<bool>,
) -> Result<(), AgentError> {
    let mut tasks = JoinSet::new();
    let health = Health::default();
    let listeners = listen(&config, &health, &mut tasks).await?;
    let stop_pods = config.stop_pods.take();
    let (events, _recorder) = knarr_informer::Recorder::start();
    let node = Arc::new(open_node(config, cri, cgroups, informers, health, events).await?);

    tokio::select! {
        answer = start(&node, &mut tasks) => answer?,
        _ = drain.wait_for(|drain| *drain) => return Ok(()),
    }

    let resyncs = spawn_node_tasks(&mut tasks, &node);
    let items = watch_pods(&mut tasks, &node);
    let (send, requests) = mpsc::channel(1);
    Server::new(node.clone(), send.clone()).spawn(&mut tasks, listeners, &drain);
    serve_pods(&mut tasks, &node, &send, stop_pods.map(|it| it.subscribe()));
    tokio::select! {
        () = PodWorkers::new(node).run(items, resyncs, requests) => Ok(()),
        _ = drain.wait_for(|drain| *drain) => Ok(()),
    }
}

/// Reads the machine's capacity and the kubelet's saved state.
pub(crate) async fn open_node(
    mut config: NodeConfig,
    cri: Cri,
    cgroups: Arc<dyn CgroupManager>,
    informers: Informers,
    health: Health,
    events: knarr_informer::Recorder,
) -> Result<Node, AgentError> {
    let Cri { runtime, images } = instrumented(cri);
    let pull_records = pull_records(&config, &*images).await?;
    let capacity = machine::capacity(&config).map_err(AgentError::State)?;
    config.reservations.apply_default(&capacity);
    let allocatable = config.reservations.allocatable(&capacity, &config.eviction.thresholds);
    cgroups::hold_reserved(cgroups.clone(), &config.reservations.enforcement).await?;
    let archives = Archives::open(config.state_dir.join("node/image-archives.json"));

    Ok(Node {
        events,
        exits: watch::Sender::new(0),
        usage: Usage::default(),
        facts: Default::default(),
        health,
        is_registered: watch::Sender::default(),
        owns_node: watch::Sender::default(),
        replaced: tokio::sync::Notify::new(),
        services: watch::Sender::new(Services::default()),
        endpoints: watch::Sender::new(PodEndpoints::default()),
        objects: Arc::default(),
        admission: Mutex::default(),
        pressure: watch::Sender::default(),
        overgrowth: Mutex::default(),
        disk_failure: watch::Sender::default(),
        shuts_down: watch::Sender::default(),
        reboot: OnceLock::new(),
        static_pods: watch::Sender::default(),
        manifests: ManifestCache::open(&config).map_err(AgentError::State)?,
        adopted_uids: OnceLock::new(),
        mirrors: Mutex::default(),
        mirrors_changed: Notify::new(),
        image_history: Default::default(),
        runtime_version: runtime.version().await.map_err(AgentError::Runtime)?,
        runtime_features: Mutex::default(),
        runtime,
        images,
        pull_records,
        pullers: Semaphore::new(config.images.max_parallel_pulls.max(1)),
        credential_providers: CredentialProviders::new(&config.images.credential_providers),
        archives: archives.map_err(AgentError::State)?,
        allocatable: allocatable.map_err(AgentError::Allocatable)?,
        containers: ContainerManager::open(&config, &capacity).map_err(AgentError::Containers)?,
        capacity,
        cgroups,
        pods_changed: Notify::new(),
        csi: Csi::new(&config.pods_dir),
        single_pod_volumes: SinglePodVolumes::new(&config.pods_dir),
        volume_jobs: Default::default(),
        volume_transfers: Arc::default(),
        dra: Dra::new(&config.pods_dir),
        devices: Devices::open(&config).map_err(AgentError::State)?,
        client: informers.client().clone(),
        informers,
        config,
    })
}

/// Binds the HTTPS server's addresses, and serves `/healthz` on its own port.
async fn listen(
    config: &NodeConfig,
    health: &Health,
    tasks: &mut JoinSet<()>,
) -> Result<Vec<TcpListener>, AgentError> {
    let bind = |address: SocketAddr| async move {
        knarr_os::listener::bind(address)
            .await
            .map_err(|error| AgentError::Listen(address.port(), error))
    };

    let Some(standalone) = &config.standalone else {
        let mut listeners = vec![bind((config.address, config.port).into()).await?];
        if config.address != Ipv4Addr::LOCALHOST {
            listeners.extend(bind_loopback(config.port).await);
        }
        if config.healthz_port != 0
            && let Some(listener) = bind_loopback(config.healthz_port).await
        {
            tasks.spawn(health.clone().serve(listener));
        }
        return Ok(listeners);
    };

    if let Some(address) = standalone.healthz {
        tasks.spawn(health.clone().serve(bind(address).await?));
    }

    // As in Go, the unspecified address listens on both IP families.
    let has_ipv6 = config.address.is_ipv6() || config.second_address.is_some();
    let is_dual = standalone.bind_address.is_unspecified() && has_ipv6;
    let address = if is_dual { Ipv6Addr::UNSPECIFIED.into() } else { standalone.bind_address };
    Ok(vec![bind((address, config.port).into()).await?])
}

/// A failure is not fatal: several nodes may share a host, and only the first gets the port.
async fn bind_loopback(port: u16) -> Option<TcpListener> {
    let bound = knarr_os::listener::bind((Ipv4Addr::LOCALHOST, port)).await;
    bound
        .inspect_err(
            |error| warn!(port, %error, "failed to listen on 127.0.0.1; continuing without it"),
        )
        .ok()
}

/// Registers the node. A standalone kubelet does so in the background, as its static Pods may be
/// the control plane.
async fn start(node: &Arc<Node>, tasks: &mut JoinSet<()>) -> Result<(), AgentError> {
    if node.config.standalone.is_none() {
        let mut backoff = Backoff::new(REGISTER_BACKOFF.0, REGISTER_BACKOFF.1);
        while let Err(error) = register(node, tasks).await {
            if is_name_taken(&error, &node.config.name) {
                return Err(AgentError::Api(error));
            }
            warn!(%error, "failed to register the node; will retry");
            backoff.sleep().await;
        }
        return Ok(());
    }

    if let Some(folder) = &node.config.static_pod_path {
        static_pods::adopt(node, folder).await?;
        static_pods::load(node, folder, String::new()).await;
    }
    tasks.spawn(standalone::register(node.clone()));
    Ok(())
}

/// Watches the Pods that are bound to the node.
fn watch_pods(
    tasks: &mut JoinSet<()>,
    node: &Node,
) -> mpsc::Receiver<(knarr_api_core::Resource, knarr_reconcile_core::Change)> {
    let (send, items) = mpsc::channel(MAX_ITEMS);
    let scope = Scope::with_field(PODS, "spec.nodeName", &node.config.name);
    tasks.spawn(node.once_registered(node.informers.subscribe(scope, send)));
    items
}

/// Starts the tasks that query the Pod workers.
fn serve_pods(
    tasks: &mut JoinSet<()>,
    node: &Arc<Node>,
    pods: &mpsc::Sender<PodsRequest>,
    stop: Option<watch::Receiver<bool>>,
) {
    stop.map(|stop| tasks.spawn(node_shutdown::stop_on_request(node.clone(), pods.clone(), stop)));
    tasks.spawn(eviction::run(node.clone(), pods.clone()));
    tasks.spawn(crate::local_volumes::stop_overgrowth(node.clone(), pods.clone()));
    tasks.spawn(crate::host_ports::report_later_listeners(node.clone(), pods.clone()));
    tasks.spawn(pod_resources::serve(node.clone(), pods.clone()));
    tasks.spawn(node_shutdown::run(node.clone(), pods.clone()));
    tasks.spawn(cgroups::enforce(node.clone(), pods.clone()));
    crate::limitations::report_node(node);
}

/// Starts the tasks that need only the node, and returns their requests to sync Pods.
fn spawn_node_tasks(tasks: &mut JoinSet<()>, node: &Arc<Node>) -> mpsc::Receiver<Resync> {
    let (resync, resyncs) = mpsc::channel(MAX_ITEMS);
    if let Some(folder) = node.config.static_pod_path.clone() {
        tasks.spawn(static_pods::run(node.clone(), folder));
    }

    tasks.spawn(node.once_registered(node_status::heartbeat(node.clone())));
    tasks.spawn(crate::resume::follow(resync.clone()));
    tasks.spawn(service_links::follow(node.clone()));
    tasks.spawn(image_archives::run(node.clone()));
    tasks.spawn(crate::disk_health::run(node.clone()));
    tasks.spawn(image_gc::collect(node.clone()));
    tasks.spawn(crate::log_rotation::run(node.clone()));
    tasks.spawn(crate::log_links::run(node.clone()));
    tasks.spawn(crate::log_tails::expire(node.clone()));
    tasks.spawn(node.once_registered(crate::log_tails::follow_purge_requests(node.clone())));
    tasks.spawn(cpus::reconcile(node.clone()));
    tasks.spawn(node.once_registered(csi::serve(node.clone())));
    tasks.spawn(node.once_registered(dra::wipe_resource_slices(node.clone())));
    tasks.spawn(dra_health::follow(node.clone(), resync.clone()));
    tasks.spawn(devices::serve(node.clone(), resync.clone()));
    tasks.spawn(follow_events(node.clone(), resync));
    resyncs
}

async fn register(node: &Arc<Node>, tasks: &mut JoinSet<()>) -> Result<(), ClientError> {
    let is_complete = node_status::register(node).await?;
    if let Some(folder) = &node.config.static_pod_path {
        // Read the manifests before the first mirror Pod arrives, to know which are outdated.
        static_pods::read_files(node, folder).await?;
    }
    if !is_complete {
        tasks.spawn(node_status::complete_registration(node.clone()));
    }
    node.set_registered();
    Ok(())
}

async fn pull_records(
    config: &NodeConfig,
    images: &dyn ImageService,
) -> Result<PullRecords, AgentError> {
    let mut present = Vec::new();
    for image in images.list_images().await.map_err(AgentError::Runtime)? {
        for name in image.repo_tags.into_iter().chain(image.repo_digests) {
            present.push((image.id.clone(), name));
        }
    }

    let path = config.state_dir.join("node/pulled.json");
    let records = PullRecords::open(path, &present).map_err(AgentError::State)?;
    if config.standalone.is_none() {
        return Ok(records);
    }

    let upstream_records = config.state_dir.with_file_name("image_manager/pulled");
    records.inherit(&upstream_records).map_err(AgentError::State)
}
