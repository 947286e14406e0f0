//! Selects a node's container runtime: the embedded one, which also serves CRI on a socket, or an
//! external one.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use knarr_config::container_runtime::{Endpoints, RuntimeConfig, cni_config};
use knarr_cri::{CgroupManager, RemoteConfig, RemoteRuntime};
use knarr_images::{PeerBody, Peers};
use knarr_kubelet::{Cri, ImagePeers};
use knarr_network_api_core::reserved_ports::ReservedPorts;
use knarr_os::paths::NodePaths;
use knarr_process::fatal::Fatal;
use knarr_process::process::ShutdownSignal;
use knarr_process::state_file;
use tracing::warn;

use crate::cgroups::NodeCgroups;

/// Where the Pods' cgroups are.
pub struct PodCgroups {
    /// The cgroup of all Pods.
    pub root: String,
    /// Whether an external runtime that does not report its cgroup driver uses systemd's.
    pub(crate) assumes_systemd: bool,
}

/// A node's container runtime.
pub enum ContainerRuntime {
    /// The embedded runtime, with the peers that it shares images with.
    Embedded(knarr_runtime::Config, NodePaths, Option<Arc<dyn Peers>>),
    /// An external runtime.
    Remote(Endpoints, NodePaths),
}

impl ContainerRuntime {
    pub fn new(config: RuntimeConfig, paths: NodePaths, peers: Option<Arc<dyn Peers>>) -> Self {
        match config {
            RuntimeConfig::Embedded(config) => Self::Embedded(config, paths, peers),
            RuntimeConfig::Remote(endpoints) => Self::Remote(endpoints, paths),
        }
    }

    /// Returns the runtime, and the cgroup manager for its cgroup driver.
    pub async fn open(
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
                lock_runtime(&endpoints.runtime)?;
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
pub struct Nodes(pub ImagePeers);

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
    let runtime = Arc::downgrade(&cri.runtime);
    let images = Arc::downgrade(&cri.images);
    async move {
        if let Err(error) = knarr_cri::serve(&socket, runtime, images, shutdown).await {
            warn!(socket = %socket.display(), %error, "failed to serve CRI");
        }
    }
}

/// Keeps a second kubelet from an external runtime until this process ends. Each would remove the
/// other's Pods as orphans.
fn lock_runtime(endpoint: &str) -> Result<(), Fatal> {
    static LOCK: Mutex<Option<File>> = Mutex::new(None);

    let socket = Path::new(endpoint.strip_prefix("unix://").unwrap_or(endpoint));
    if !socket.is_absolute() {
        // Connecting reports the error.
        return Ok(());
    }
    let socket = fs::canonicalize(socket).unwrap_or_else(|_| socket.to_owned());
    let path = socket.with_added_extension("knarr-lock");

    // A node that starts again in this process holds the lock already.
    let mut held = LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    *held = None;

    let opened = OpenOptions::new().append(true).create(true).mode(0o600).open(&path);
    match opened.map_err(TryLockError::Error).and_then(|file| file.try_lock().map(|()| file)) {
        Ok(file) => *held = Some(file),
        Err(TryLockError::WouldBlock) => {
            return Err(Fatal(format!(
                "another knarr node uses the container runtime {endpoint}: stop it, or give each \
                 node its own --container-runtime-endpoint"
            )));
        }
        Err(TryLockError::Error(error)) => {
            warn!(file = %path.display(), %error, "failed to lock the container runtime");
        }
    }
    Ok(())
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
pub async fn remove_pods(paths: &NodePaths) -> Result<(), Fatal> {
    let Ok(runtime) = fs::read_to_string(endpoint_file(paths)) else { return Ok(()) };
    let root = format!("/knarr-{}", paths.instance);
    let cgroups = PodCgroups { root: root.clone(), assumes_systemd: false };
    let remote = connect(Endpoints { runtime, images: None }, paths, cgroups).await?;
    let removed = remote.remove_pods(&root).await;
    removed.map_err(|error| Fatal(format!("failed to remove containers: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_node_is_refused_the_runtime_under_any_of_its_names() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("cri.sock"), "").unwrap();
        std::os::unix::fs::symlink("cri.sock", dir.path().join("alias")).unwrap();
        let alias = format!("unix://{}/alias", dir.path().display());

        let other_node = File::create(dir.path().join("cri.sock.knarr-lock")).unwrap();
        other_node.lock().unwrap();
        assert!(lock_runtime(&alias).unwrap_err().0.contains("another knarr node"));

        drop(other_node);
        lock_runtime(&alias).unwrap();
        lock_runtime(&alias).unwrap();
    }
}
