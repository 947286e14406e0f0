//! Selects a node's container runtime: the embedded one, which also serves CRI on a socket, or an
//! external one.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use knarr_config::container_runtime::{Endpoints, RuntimeConfig, cni_config};
use knarr_cri::{CgroupManager, RemoteConfig, RemoteRuntime};
use knarr_images::{PeerBody, Peers};
use knarr_kube_proxy_core::sets::TableKind;
use knarr_kubelet::{Cri, ImagePeers};
use knarr_network_api_core::reserved_ports::ReservedPorts;
use knarr_os::paths::NodePaths;
use knarr_process::fatal::Fatal;
use knarr_process::parse::read_optional;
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
                knarr_cni::hand_over(&cni_config(&paths).state_dir)?;
                remove_host_ports(&paths);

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

/// Fails if the node's Pods still run in another runtime than the one at `endpoint`, which is
/// `None` for the embedded one. The new runtime would start them again, and reuse their addresses.
///
/// The Pods' cgroups decide, because containers outlive a runtime that no longer answers.
pub(crate) fn refuse_switch(paths: &NodePaths, endpoint: Option<&str>) -> Result<(), Fatal> {
    let Some(previous) = replaced_runtime(paths, endpoint)? else { return Ok(()) };

    let cgroups = knarr_sandbox::Hierarchies::detect()?;
    let root = format!("/knarr-{}/kubepods", paths.instance);
    let slice = knarr_sandbox_core::slice::path(&root);
    if cgroups.processes(&root).is_empty() && cgroups.processes(&slice).is_empty() {
        return Ok(());
    }

    Err(Fatal(format!(
        "cannot change the container runtime while this node's Pods still run in {previous}: stop \
         them with `knarr down --stop-containers` or a reboot, or restore the previous setting of \
         --container-runtime-endpoint"
    )))
}

/// The name of the runtime that the node used last, unless that is the one at `endpoint`.
fn replaced_runtime(paths: &NodePaths, endpoint: Option<&str>) -> Result<Option<String>, Fatal> {
    let Some(recorded) = read_optional(&endpoint_file(paths))? else {
        let is_replaced = endpoint.is_some() && has_used_embedded(paths);
        return Ok(is_replaced.then(|| "the built-in runtime".to_owned()));
    };

    // If the recorded socket is dead, the same runtime may have moved to the new one.
    let previous = socket_path(&recorded);
    let is_replaced = endpoint.is_none_or(|endpoint| {
        socket_path(endpoint) != previous && UnixStream::connect(&previous).is_ok()
    });
    Ok(is_replaced.then(|| format!("the runtime at {recorded}")))
}

fn has_used_embedded(paths: &NodePaths) -> bool {
    paths.state.join("runtime").exists() || paths.state.join("images").exists()
}

/// Removes the embedded runtime's `hostPort` rules, which would shadow an external runtime's.
fn remove_host_ports(paths: &NodePaths) {
    if !has_used_embedded(paths) {
        return;
    }

    let table = knarr_net::Table::open(&paths.instance, TableKind::HostPorts);
    if let Err(error) = table.and_then(|mut table| table.remove()) {
        warn!(%error, "failed to remove the host ports of the built-in runtime");
    }
}

/// An endpoint's socket, without symbolic links if it exists.
fn socket_path(endpoint: &str) -> PathBuf {
    let socket = Path::new(endpoint.strip_prefix("unix://").unwrap_or(endpoint));
    fs::canonicalize(socket).unwrap_or_else(|_| socket.to_owned())
}

/// Keeps a second kubelet from an external runtime until this process ends. Each would remove the
/// other's Pods as orphans.
fn lock_runtime(endpoint: &str) -> Result<(), Fatal> {
    static LOCK: Mutex<Option<File>> = Mutex::new(None);

    let socket = socket_path(endpoint);
    if !socket.is_absolute() {
        // Connecting reports the error.
        return Ok(());
    }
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

/// The file that records the external runtime's endpoint, for `down`, `reset` and the next start.
fn endpoint_file(paths: &NodePaths) -> PathBuf {
    paths.state.join("container-runtime-endpoint")
}

fn record_endpoints(paths: &NodePaths, endpoints: &Endpoints) -> Result<(), Fatal> {
    Ok(state_file::update_public(&endpoint_file(paths), endpoints.runtime.as_bytes())?)
}

/// A stopped node's external runtime, if it had one, and the cgroup of its Pods.
pub(crate) async fn external(paths: &NodePaths) -> Result<Option<(RemoteRuntime, String)>, Fatal> {
    let Some(runtime) = read_optional(&endpoint_file(paths))? else { return Ok(None) };
    let root = format!("/knarr-{}", paths.instance);
    let cgroups = PodCgroups { root: root.clone(), assumes_systemd: false };
    Ok(Some((connect(Endpoints { runtime, images: None }, paths, cgroups).await?, root)))
}

/// Removes a stopped node's Pods from its external runtime, if it had one.
pub async fn remove_pods(paths: &NodePaths) -> Result<(), Fatal> {
    let Some((remote, root)) = external(paths).await? else { return Ok(()) };
    let removed = remote.remove_pods(&root).await;
    removed.map_err(|error| Fatal(format!("failed to remove containers: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_runtime_counts_as_a_replacement() {
        let dir = tempfile::tempdir().unwrap();
        let paths = NodePaths::new(dir.path());
        let socket = dir.path().join("cri.sock").display().to_string();
        let is_replaced_by =
            |endpoint: Option<&str>| replaced_runtime(&paths, endpoint).unwrap().is_some();
        assert!(!is_replaced_by(Some(&socket)), "a new node has no previous runtime");

        fs::create_dir_all(paths.state.join("runtime")).unwrap();
        assert!(!is_replaced_by(None));
        assert!(is_replaced_by(Some(&socket)));

        fs::write(endpoint_file(&paths), format!("unix://{socket}")).unwrap();
        assert!(is_replaced_by(None));
        assert!(!is_replaced_by(Some("/moved.sock")));

        let _runtime = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        assert!(!is_replaced_by(Some(&socket)));
        assert!(is_replaced_by(Some("/other.sock")));
    }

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
