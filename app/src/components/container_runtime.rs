//! Selects a node's container runtime: the embedded one, which also serves CRI on a socket, or an
//! external one.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use knarr_api_core::reserved_ports::ReservedPorts;
use knarr_cri::{CgroupManager, RemoteConfig, RemoteRuntime};
use knarr_images::{PeerBody, Peers};
use knarr_kubelet::{Cri, ImagePeers};
use knarr_paths::NodePaths;
use tracing::warn;

use crate::base::fatal::Fatal;
use crate::base::process::{POD_SHIM, ShutdownSignal};
use crate::components::cgroups::NodeCgroups;
use crate::config::kubelet::NodeFlags;

pub(crate) fn from_flags(
    flags: &NodeFlags,
    paths: &NodePaths,
    peers: Option<Arc<dyn Peers>>,
) -> ContainerRuntime {
    match flags.container_runtime_endpoint.clone() {
        Some(runtime) => {
            let images = flags.image_service_endpoint.clone();
            ContainerRuntime::Remote(Endpoints { runtime, images }, paths.clone())
        }
        None => ContainerRuntime::Embedded(runtime_config(flags, paths), paths.clone(), peers),
    }
}

fn runtime_config(flags: &NodeFlags, paths: &NodePaths) -> knarr_runtime::Config {
    let mut cni = cni_config(paths);
    cni.wait_for_config = flags.wait_for_cni;
    cni.bin_dirs.clone_from(&flags.cni_bin_dir);
    cni.conf_dir = flags.cni_conf_dir.clone().unwrap_or(cni.conf_dir);
    knarr_runtime::Config {
        state_dir: paths.state.clone(),
        instance: paths.instance.clone(),
        // Not by path: an upgrade may have replaced the binary there.
        shim: vec!["/proc/self/exe".to_owned(), POD_SHIM.to_owned()],
        index: flags.node_index,
        selinux: flags.selinux,
        certs_dir: paths.certs.clone(),
        cdi_dirs: paths.cdi.clone(),
        cni,
        pod_mtu: flags.host_network.pod_mtu,
    }
}

/// A node's CNI configuration, without plugin directories.
pub(crate) fn cni_config(node: &NodePaths) -> knarr_cni::Config {
    knarr_cni::Config {
        conf_dir: node.cni.clone(),
        wait_for_config: false,
        bin_dirs: Vec::new(),
        state_dir: node.state.join("cni"),
        patience: knarr_cni::PATIENCE,
    }
}

/// A node's container runtime.
pub(crate) enum ContainerRuntime {
    /// The embedded runtime, with the peers that it shares images with.
    Embedded(knarr_runtime::Config, NodePaths, Option<Arc<dyn Peers>>),
    /// An external runtime.
    Remote(Endpoints, NodePaths),
}

/// The CRI endpoints of an external runtime.
#[derive(Clone, Debug)]
pub(crate) struct Endpoints {
    pub(crate) runtime: String,
    pub(crate) images: Option<String>,
}

impl ContainerRuntime {
    pub(crate) async fn open(
        self,
        cgroups: Arc<dyn CgroupManager>,
        reserved: ReservedPorts,
        shutdown: ShutdownSignal,
    ) -> Result<Cri, Fatal> {
        match self {
            Self::Embedded(config, paths, peers) => {
                // Forget any external runtime that this node used before.
                fs::remove_file(noted(&paths)).ok();
                let runtime =
                    Arc::new(knarr_runtime::Runtime::open(config, peers, reserved).await?);
                let cri = Cri { runtime: runtime.clone(), images: runtime };
                tokio::spawn(serve(paths.cri, &cri, shutdown));
                Ok(cri)
            }
            Self::Remote(endpoints, paths) => {
                note(&paths, &endpoints)?;
                let runtime = Arc::new(connect(endpoints, &paths, cgroups).await?);
                Ok(Cri { runtime: runtime.clone(), images: runtime })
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

async fn connect(
    endpoints: Endpoints,
    paths: &NodePaths,
    cgroups: Arc<dyn CgroupManager>,
) -> Result<RemoteRuntime, Fatal> {
    let config = RemoteConfig {
        runtime_endpoint: endpoints.runtime.clone(),
        image_endpoint: endpoints.images,
        pods_dir: paths.pods.join("pods"),
        cgroups,
    };
    let connected = RemoteRuntime::connect(config).await;
    connected.map_err(|error| {
        Fatal(format!("failed to connect to the container runtime {}: {error}", endpoints.runtime))
    })
}

/// The file that records the external runtime's endpoint, for `down` and `reset`.
fn noted(paths: &NodePaths) -> PathBuf {
    paths.state.join("container-runtime-endpoint")
}

fn note(paths: &NodePaths, endpoints: &Endpoints) -> Result<(), Fatal> {
    let file = noted(paths);
    let failed = |error| Fatal(format!("failed to write {}: {error}", file.display()));
    fs::write(&file, &endpoints.runtime).map_err(failed)
}

/// Removes a stopped node's Pods from its external runtime, if it had one.
pub(crate) async fn remove_pods(paths: &NodePaths) -> Result<(), Fatal> {
    let Ok(runtime) = fs::read_to_string(noted(paths)) else { return Ok(()) };
    let cgroups = Arc::new(NodeCgroups(knarr_sandbox::Hierarchies::detect()?));
    let remote = connect(Endpoints { runtime, images: None }, paths, cgroups).await?;
    let removed = remote.remove_pods(&format!("/knarr-{}/", paths.instance)).await;
    removed.map_err(|error| Fatal(format!("failed to remove containers: {error}")))
}
