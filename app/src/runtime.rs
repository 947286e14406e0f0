//! Which container runtime a node works with: the embedded one, which serves CRI at a socket for
//! others, or another by its socket.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use knarr_api_core::reserved_ports::ReservedPorts;
use knarr_cri::{CgroupManager, RemoteConfig, RemoteRuntime};
use knarr_images::{PeerBody, Peers};
use knarr_kubelet::{Cri, ImagePeers};
use tracing::warn;

use crate::cgroups::NodeCgroups;
use crate::paths::NodePaths;
use crate::process::{Fatal, ShutdownSignal};

/// A node's container runtime.
pub(crate) enum ContainerRuntime {
    /// Its own, and the nodes that it shares images with.
    Embedded(knarr_runtime::Config, NodePaths, Option<Arc<dyn Peers>>),
    /// One of another process.
    Remote(Endpoints, NodePaths),
}

/// Where a runtime serves.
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
        drain: ShutdownSignal,
    ) -> Result<Cri, Fatal> {
        match self {
            Self::Embedded(config, paths, peers) => {
                // What another had before is not this node's any more.
                fs::remove_file(noted(&paths)).ok();
                let runtime =
                    Arc::new(knarr_runtime::Runtime::open(config, peers, reserved).await?);
                let cri = Cri { runtime: runtime.clone(), images: runtime };
                tokio::spawn(serve(paths.cri, &cri, drain));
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

/// The other nodes, as the embedded runtime asks them.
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

fn serve(socket: PathBuf, cri: &Cri, drain: ShutdownSignal) -> impl Future<Output = ()> + use<> {
    let (runtime, images) = (Arc::downgrade(&cri.runtime), Arc::downgrade(&cri.images));
    async move {
        if let Err(error) = knarr_cri::serve(&socket, runtime, images, drain).await {
            warn!(socket = %socket.display(), %error, "CRI is not served");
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
    connected.map_err(|error| Fatal(format!("container runtime {}: {error}", endpoints.runtime)))
}

/// Where it is written down which runtime has a node's containers.
fn noted(paths: &NodePaths) -> PathBuf {
    paths.state.join("container-runtime-endpoint")
}

fn note(paths: &NodePaths, endpoints: &Endpoints) -> Result<(), Fatal> {
    let file = noted(paths);
    let failed = |error| Fatal(format!("cannot write {}: {error}", file.display()));
    fs::write(&file, &endpoints.runtime).map_err(failed)
}

/// Removes what another runtime has of a node that does not run any more.
pub(crate) async fn remove_pods(paths: &NodePaths) -> Result<(), Fatal> {
    let Ok(runtime) = fs::read_to_string(noted(paths)) else { return Ok(()) };
    let cgroups = Arc::new(NodeCgroups(knarr_sandbox::Hierarchies::detect()?));
    let remote = connect(Endpoints { runtime, images: None }, paths, cgroups).await?;
    let removed = remote.remove_pods(&format!("/knarr-{}/", paths.instance)).await;
    removed.map_err(|error| Fatal(format!("containers could not be removed: {error}")))
}
