//! Selects a node's container runtime: the embedded one, which also serves CRI on a socket, or an
//! external one.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use knarr_cri::{CgroupManager, RemoteConfig, RemoteRuntime};
use knarr_images::{PeerBody, Peers};
use knarr_kubelet::{Cri, ImagePeers};
use knarr_network_api_core::reserved_ports::ReservedPorts;
use knarr_paths::NodePaths;
use tracing::warn;

use crate::base::fatal::Fatal;
use crate::base::process::ShutdownSignal;
use crate::base::state_file;
use crate::components::cgroups::NodeCgroups;
use crate::config::container_runtime::{Endpoints, RuntimeConfig, cni_config};

/// Where the Pods' cgroups are.
pub(crate) struct PodCgroups {
    /// The cgroup of all Pods.
    pub(crate) root: String,
    /// Whether an external runtime that does not report its cgroup driver uses systemd's.
    pub(crate) assumes_systemd: bool,
}

/// A node's container runtime.
pub(crate) enum ContainerRuntime {
    /// The embedded runtime, with the peers that it shares images with.
    Embedded(knarr_runtime::Config, NodePaths, Option<Arc<dyn Peers>>),
    /// An external runtime.
    Remote(Endpoints, NodePaths),
}

impl ContainerRuntime {
    pub(crate) fn new(
        config: RuntimeConfig,
        paths: NodePaths,
        peers: Option<Arc<dyn Peers>>,
    ) -> Self {
        match config {
            RuntimeConfig::Embedded(config) => Self::Embedded(config, paths, peers),
            RuntimeConfig::Remote(endpoints) => Self::Remote(endpoints, paths),
        }
    }

    /// Returns the runtime, and the cgroup manager for its cgroup driver.
    pub(crate) async fn open(
        self,
        cgroups: PodCgroups,
        reserved: ReservedPorts,
        shutdown: ShutdownSignal,
    ) -> Result<(Cri, Arc<dyn CgroupManager>), Fatal> {
        match self {
            Self::Embedded(config, paths, peers) => {
                // Forget any external runtime that this node used before.
                fs::remove_file(endpoint_file(&paths)).ok();
                let runtime =
                    Arc::new(knarr_runtime::Runtime::open(config, peers, reserved).await?);
                let cri = Cri { runtime: runtime.clone(), images: runtime };
                tokio::spawn(serve(paths.cri, &cri, shutdown));
                Ok((cri, cgroupfs()?))
            }
            Self::Remote(endpoints, paths) => {
                record_endpoints(&paths, &endpoints)?;
                // An external runtime would load the built-in network's CNI configuration as its
                // own.
                knarr_cni::unpublish(&cni_config(&paths).state_dir)?;
                let runtime = Arc::new(connect(endpoints, &paths, cgroups).await?);
                Ok((Cri { runtime: runtime.clone(), images: runtime.clone() }, runtime.cgroups()))
            }
        }
    }
}

/// Lets the embedded runtime fetch image layers from other nodes.
pub(crate) struct Nodes(pub(crate) ImagePeers);

#[async_trait]
impl Peers for Nodes {
    async fn fetch(&self, image: &str, digest: &str) -> Option<(String, PeerBody)> {
        self.0.fetch(image, digest).await
    }

    fn blame(&self, name: &str) {
        self.0.blame(name);
    }
}

fn serve(socket: PathBuf, cri: &Cri, shutdown: ShutdownSignal) -> impl Future<Output = ()> + use<> {
    let (runtime, images) = (Arc::downgrade(&cri.runtime), Arc::downgrade(&cri.images));
    async move {
        if let Err(error) = knarr_cri::serve(&socket, runtime, images, shutdown).await {
            warn!(socket = %socket.display(), %error, "failed to serve CRI");
        }
    }
}

fn cgroupfs() -> Result<Arc<dyn CgroupManager>, Fatal> {
    Ok(Arc::new(NodeCgroups(knarr_sandbox::Hierarchies::detect()?)))
}

async fn connect(
    endpoints: Endpoints,
    paths: &NodePaths,
    cgroups: PodCgroups,
) -> Result<RemoteRuntime, Fatal> {
    let config = RemoteConfig {
        runtime_endpoint: endpoints.runtime.clone(),
        image_endpoint: endpoints.images,
        pods_dir: paths.pods.join("pods"),
        cgroup_root: cgroups.root,
        cgroups: cgroupfs()?,
        assumes_systemd: cgroups.assumes_systemd,
    };
    let connected = RemoteRuntime::connect(config).await;
    connected.map_err(|error| {
        Fatal(format!("failed to connect to the container runtime {}: {error}", endpoints.runtime))
    })
}

/// The file that records the external runtime's endpoint, for `down` and `reset`.
fn endpoint_file(paths: &NodePaths) -> PathBuf {
    paths.state.join("container-runtime-endpoint")
}

fn record_endpoints(paths: &NodePaths, endpoints: &Endpoints) -> Result<(), Fatal> {
    Ok(state_file::update_public(&endpoint_file(paths), endpoints.runtime.as_bytes())?)
}

/// Removes a stopped node's Pods from its external runtime, if it had one.
pub(crate) async fn remove_pods(paths: &NodePaths) -> Result<(), Fatal> {
    let Ok(runtime) = fs::read_to_string(endpoint_file(paths)) else { return Ok(()) };
    let root = format!("/knarr-{}", paths.instance);
    let cgroups = PodCgroups { root: root.clone(), assumes_systemd: false };
    let remote = connect(Endpoints { runtime, images: None }, paths, cgroups).await?;
    let removed = remote.remove_pods(&root).await;
    removed.map_err(|error| Fatal(format!("failed to remove containers: {error}")))
}
