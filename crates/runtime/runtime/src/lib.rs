//! The embedded container runtime: CRI's services over this machine's sandboxes, images and
//! network.
//!
//! Sandboxes belong to their shims, so they keep running when the runtime exits, and the next
//! runtime adopts them. A sandbox's network is set up after it is created and torn down before it
//! stops. Work that a killed runtime left half done is undone by the next.

mod cdi;
mod events;
mod exec_sync;
mod host_ports;
mod images;
mod network;
mod service;
mod streaming;
mod unique_addresses;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use knarr_cri::{Code, CriError};
use knarr_images::{HostLoopback, Peers, Puller, Store};
use knarr_kube_proxy_core::ReservedPorts;
use tokio::task::JoinSet;
use tracing::warn;

use crate::events::Events;
use crate::network::PodNetwork;
pub use crate::service::has_handler;
use crate::streaming::StreamingServer;

/// The interval of the cleanup after failed pulls.
const TIDY_EVERY: Duration = Duration::from_secs(300);

/// The embedded runtime's configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// The state directory: sandboxes, images, addresses.
    pub state_dir: PathBuf,
    /// Distinguishes this instance's links from others on the machine; at most 4 lower-case letters
    /// and digits.
    pub instance: String,
    /// Executable and leading arguments of a pod shim.
    pub shim: Vec<String>,
    /// The node's index on this machine (0 … 99).
    pub index: u16,
    /// Whether containers get SELinux contexts.
    pub selinux: bool,
    /// Registry configuration: directories with a `hosts.toml`, as in containerd.
    pub certs_dir: PathBuf,
    /// Registry configuration in the format of k3s's `registries.yaml`; it need not exist.
    pub registries_file: PathBuf,
    /// Connects to registries on the host's loopback.
    pub loopback: HostLoopback,
    /// Directories of CDI specifications; later ones take precedence.
    pub cdi_dirs: Vec<PathBuf>,
    /// The directories of the node's own volumes. Their mounts are made shared when a container
    /// asks for mount propagation.
    pub volume_dirs: Vec<PathBuf>,
    /// Networks other than the built-in one.
    pub cni: knarr_cni::Config,
    /// The MTU of Pods on the built-in network; `None` for that of the uplink.
    pub pod_mtu: Option<u32>,
}

/// Why the runtime cannot start.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct OpenError(Box<dyn std::error::Error + Send + Sync>);

/// The embedded runtime. Its background tasks stop when it is dropped.
pub struct Runtime {
    inner: Arc<Inner>,
    _tasks: JoinSet<()>,
}

/// The state that calls and background tasks share.
struct Inner {
    sandboxes: knarr_sandbox::Runtime,
    images: Arc<Store>,
    images_dir: PathBuf,
    /// The directory above the writable layers.
    containers_dir: PathBuf,
    cdi_dirs: Vec<PathBuf>,
    volume_dirs: Vec<PathBuf>,
    puller: Puller,
    loopback: HostLoopback,
    pulls: images::Pulls,
    /// Other nodes, if images are shared with them.
    peers: Option<Arc<dyn Peers>>,
    network: PodNetwork,
    events: Events,
    streaming: StreamingServer,
}

impl Runtime {
    /// Opens the state directory and adopts running sandboxes. Image layers are requested from
    /// `peers`. The built-in network forwards no `reserved` port, not even to an adopted sandbox.
    ///
    /// # Errors
    /// The state cannot be read, or this machine lacks what containers need.
    pub async fn open(
        config: Config,
        peers: Option<Arc<dyn Peers>>,
        reserved: ReservedPorts,
    ) -> Result<Self, OpenError> {
        let (runtime, happened) =
            Self::assemble(config, peers, reserved).await.map_err(OpenError)?;
        events::forward(&runtime.inner, happened);
        Ok(runtime)
    }

    async fn assemble(
        config: Config,
        peers: Option<Arc<dyn Peers>>,
        reserved: ReservedPorts,
    ) -> Result<(Self, knarr_sandbox::Events), Box<dyn std::error::Error + Send + Sync>> {
        let images_dir = config.state_dir.join("images");
        let images = Arc::new(Store::open(images_dir.clone())?);
        let certs = config.certs_dir.clone();
        let registries = config.registries_file.clone();
        let puller = Puller::open_with(images.clone(), Some(certs), Some(registries))?;

        let containers_dir = config.state_dir.join("runtime");
        let (sandboxes, sandbox_events) = knarr_sandbox::Runtime::open(knarr_sandbox::Config {
            state_dir: containers_dir.clone(),
            shim: config.shim.clone(),
            node: config.index,
            selinux: config.selinux,
        })?;
        let network = PodNetwork::open(&config, &sandboxes, reserved).await?;
        let (streaming, listener) = StreamingServer::open().await?;

        let events = Events::default();
        let cdi_dirs = config.cdi_dirs;
        let inner = Arc::new(Inner {
            sandboxes,
            images,
            images_dir,
            containers_dir,
            cdi_dirs,
            volume_dirs: config.volume_dirs,
            puller,
            loopback: config.loopback.clone(),
            pulls: images::Pulls::default(),
            peers,
            network,
            events,
            streaming,
        });

        network::recover(&inner).await;
        let mut tasks = JoinSet::new();
        tasks.spawn(network::tidy(inner.clone()));
        tasks.spawn(streaming::serve(inner.clone(), listener));
        tasks.spawn(tidy_pulls(inner.clone()));
        Ok((Self { inner, _tasks: tasks }, sandbox_events))
    }

    /// Runs a call on the blocking thread pool.
    async fn blocking<R: Send + 'static>(
        &self,
        call: impl FnOnce(&Inner) -> R + Send + 'static,
    ) -> R {
        blocking(&self.inner, call).await
    }
}

async fn blocking<R: Send + 'static>(
    inner: &Arc<Inner>,
    call: impl FnOnce(&Inner) -> R + Send + 'static,
) -> R {
    let inner = inner.clone();
    tokio::task::spawn_blocking(move || call(&inner)).await.expect("blocking calls do not panic")
}

/// Periodically removes the leftovers of failed pulls.
async fn tidy_pulls(inner: Arc<Inner>) {
    loop {
        if let Err(error) = blocking(&inner, |inner| inner.puller.forget_left()).await {
            warn!(%error, "failed to clean up after failed image pulls");
        }
        tokio::time::sleep(TIDY_EVERY).await;
    }
}

fn unknown(error: impl fmt::Display) -> CriError {
    CriError { code: Code::Unknown, message: error.to_string() }
}
