//! The plugin watcher: a driver registers through a socket in the kubelet's `plugins_registry` and
//! stays registered while that socket exists.
//!
//! On each change notification the directory is listed and compared with the previous listing. Each
//! socket has its own task until its driver is registered, so none waits for another.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use knarr_csi_core::NodeInfo;
use knarr_os::sync::lock;
use rustix::fs::inotify;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tonic::Request;
use tonic::transport::Channel;
use tracing::{info, warn};

use crate::dra::{DraDriver, SERVICES};
use crate::driver::{Driver, Drivers, connect};
use crate::error::PluginError;
use crate::registration_wire::registration_client::RegistrationClient;
use crate::registration_wire::{InfoRequest, PluginInfo, RegistrationStatus};

/// The maximum number of plugin sockets. Further ones are ignored.
const MAX_SOCKETS: usize = 256;
/// The maximum directory depth of a socket.
const MAX_DEPTH: usize = 3;
/// The timeout of GetInfo and NotifyRegistrationStatus.
const TIMEOUT: Duration = Duration::from_secs(5);
/// A failed registration is retried with exponential backoff.
const FIRST_RETRY: Duration = Duration::from_millis(100);
const LAST_RETRY: Duration = Duration::from_secs(120);

/// The drivers registered through one directory.
#[derive(Clone, Default)]
pub struct Plugins {
    /// CSI drivers.
    pub csi: Drivers,
    /// DRA drivers.
    pub dra: Drivers<DraDriver>,
}

/// A CSI driver's registration change, to be published to the cluster.
pub struct Announcement {
    /// The driver's name.
    pub driver: String,
    /// Its node information; `None` when it was deregistered.
    pub info: Option<NodeInfo>,
    /// Receives the result of publishing it.
    pub done: oneshot::Sender<Result<(), PluginError>>,
}

/// Keeps `plugins` in sync with the sockets in `folder`, until watching fails.
///
/// # Errors
/// The directory cannot be watched.
pub async fn run(
    folder: PathBuf,
    plugins: Plugins,
    cluster: mpsc::Sender<Announcement>,
) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o755).create(&folder)?;
    let mut watcher = Watcher::new()?;
    let mut registry = Registry { plugins: BTreeMap::new(), drivers: plugins, cluster };

    loop {
        let mut sockets = BTreeMap::new();
        watcher.find(&folder, 0, &mut sockets);
        registry.update(sockets).await;
        watcher.changed().await?;
    }
}

/// Distinguishes a socket from a later one at the same path.
type SocketId = (u64, u64, i64, i64);

/// An inotify watch on a directory tree.
struct Watcher(pipe::Receiver);

impl Watcher {
    fn new() -> io::Result<Self> {
        let flags = inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK;
        pipe::Receiver::from_owned_fd_unchecked(inotify::init(flags)?).map(Self)
    }

    async fn changed(&mut self) -> io::Result<()> {
        self.0.read(&mut [0; 4096]).await.map(drop)
    }

    /// Finds the sockets below a directory. Adds the inotify watch before listing, so no socket is
    /// missed.
    fn find(&self, folder: &Path, depth: usize, sockets: &mut BTreeMap<PathBuf, SocketId>) {
        use inotify::WatchFlags as Events;
        let events = Events::CREATE | Events::DELETE | Events::MOVED_TO | Events::MOVED_FROM;
        if let Err(error) = inotify::add_watch(&self.0, folder, events | Events::ONLYDIR) {
            return warn!(
                folder = %folder.display(),
                %error,
                "failed to watch the plugin directory"
            );
        }

        let Ok(entries) = fs::read_dir(folder) else { return };
        for entry in entries.filter_map(Result::ok) {
            let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
            if is_hidden {
                continue;
            }

            let Ok(metadata) = entry.metadata() else { continue };
            let kind = metadata.file_type();
            if kind.is_dir() && depth < MAX_DEPTH {
                self.find(&entry.path(), depth + 1, sockets);
            } else if kind.is_socket() && sockets.len() < MAX_SOCKETS {
                let id = (metadata.dev(), metadata.ino(), metadata.ctime(), metadata.ctime_nsec());
                sockets.insert(entry.path(), id);
            }
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PluginType {
    Csi,
    Dra,
}

/// A plugin's type and name, once it is registered.
type Registered = Arc<Mutex<Option<(PluginType, String)>>>;

struct Plugin {
    id: SocketId,
    name: Registered,
    task: JoinHandle<()>,
}

struct Registry {
    plugins: BTreeMap<PathBuf, Plugin>,
    drivers: Plugins,
    cluster: mpsc::Sender<Announcement>,
}

impl Registry {
    /// Unregisters drivers whose sockets are gone before it registers new ones: a restarted driver
    /// has the same name.
    async fn update(&mut self, sockets: BTreeMap<PathBuf, SocketId>) {
        let is_gone = |path: &PathBuf, plugin: &mut Plugin| sockets.get(path) != Some(&plugin.id);
        let gone: Vec<_> = self.plugins.extract_if(.., is_gone).collect();
        for (_, plugin) in gone {
            self.deregister(plugin).await;
        }

        for (path, id) in sockets {
            self.plugins.entry(path).or_insert_with_key(|path| {
                let name = Registered::default();
                let registration = Registration {
                    socket: path.clone(),
                    name: name.clone(),
                    drivers: self.drivers.clone(),
                    cluster: self.cluster.clone(),
                };
                Plugin { id, name, task: tokio::spawn(registration.run()) }
            });
        }
    }

    async fn deregister(&self, plugin: Plugin) {
        plugin.task.abort();
        plugin.task.await.ok();
        let name = lock(&plugin.name).take();
        let Some((kind, name)) = name else { return };
        info!(driver = name, ?kind, "deregistered a driver");
        if kind == PluginType::Dra {
            return self.drivers.dra.remove(&name);
        }
        self.drivers.csi.remove(&name);
        // Only the order matters here, so do not wait for the result.
        let (done, _) = oneshot::channel();
        self.cluster.send(Announcement { driver: name, info: None, done }).await.ok();
    }
}

struct Registration {
    socket: PathBuf,
    name: Registered,
    drivers: Plugins,
    cluster: mpsc::Sender<Announcement>,
}

impl Registration {
    async fn run(self) {
        let mut wait = FIRST_RETRY;
        while let Err(PluginError { message: why, .. }) = self.register().await {
            warn!(socket = %self.socket.display(), why, "failed to register a plugin");
            tokio::time::sleep(wait).await;
            wait = (wait * 2).min(LAST_RETRY);
        }

        wait = FIRST_RETRY;
        while let Err(error) = self.publish_capabilities().await {
            warn!(
                socket = %self.socket.display(),
                why = error.message,
                "failed to get a CSI driver's capabilities"
            );
            tokio::time::sleep(wait).await;
            wait = (wait * 2).min(LAST_RETRY);
        }
    }

    /// Publishes a CSI driver's capabilities. Its volumes are mounted even if that fails.
    async fn publish_capabilities(&self) -> Result<(), PluginError> {
        let registered = lock(&self.name).clone();
        let Some((PluginType::Csi, name)) = registered else { return Ok(()) };
        let mut driver = self.drivers.csi.get(&name)?;
        let capabilities = Some(driver.capabilities().await?);
        let info = NodeInfo { capabilities, ..driver.node_get_info().await? };
        self.announce(&name, Some(info)).await
    }

    async fn register(&self) -> Result<(), PluginError> {
        let mut plugin = RegistrationClient::new(connect(&self.socket)?);
        let mut request = Request::new(InfoRequest {});
        request.set_timeout(TIMEOUT);
        let info = plugin.get_info(request).await?.into_inner();

        let registered = match validate(&info) {
            Ok(PluginType::Csi) => self.register_csi(&info).await,
            Ok(PluginType::Dra) => self.register_dra(&info),
            Err(why) => Err(PluginError::response(why)),
        };
        let response = notify(&mut plugin, &registered).await;
        if registered.is_ok() && response.is_err() {
            self.deregister().await;
        }

        registered.and(response)?;
        info!(driver = info.name, kind = info.r#type, "registered a driver");
        Ok(())
    }

    /// A plugin's endpoint, by default its registration socket.
    fn endpoint(&self, plugin: &PluginInfo) -> PathBuf {
        match &*plugin.endpoint {
            "" => self.socket.clone(),
            endpoint => on_host(Path::new(endpoint), &self.socket),
        }
    }

    fn set_registered(&self, registered: Option<(PluginType, String)>) {
        *lock(&self.name) = registered;
    }

    /// Registers a DRA driver, which publishes its devices itself.
    fn register_dra(&self, plugin: &PluginInfo) -> Result<(), PluginError> {
        let name = &plugin.name;
        if self.drivers.dra.get(name).is_ok() {
            return Err(name_in_use(name));
        }
        let driver = DraDriver::at(&self.endpoint(plugin), &plugin.supported_versions)?;
        self.set_registered(Some((PluginType::Dra, name.clone())));
        self.drivers.dra.insert(name, driver);
        Ok(())
    }

    /// Publishes a CSI driver on the node, and then registers it.
    async fn register_csi(&self, plugin: &PluginInfo) -> Result<(), PluginError> {
        let name = &plugin.name;
        if self.drivers.csi.get(name).is_ok() {
            return Err(name_in_use(name));
        }

        let mut driver = Driver::at(&self.endpoint(plugin))?;
        let info = driver.node_get_info().await?;
        self.set_registered(Some((PluginType::Csi, name.clone())));

        let announced = self.announce(name, Some(info)).await;
        if announced.is_err() {
            self.deregister().await;
        } else {
            self.drivers.csi.insert(name, driver);
        }
        announced
    }

    async fn deregister(&self) {
        let registered = lock(&self.name).clone();
        match registered {
            Some((PluginType::Csi, name)) => {
                self.drivers.csi.remove(&name);
                self.announce(&name, None).await.ok();
            }
            Some((PluginType::Dra, name)) => self.drivers.dra.remove(&name),
            None => {}
        }
        self.set_registered(None);
    }

    async fn announce(&self, name: &str, info: Option<NodeInfo>) -> Result<(), PluginError> {
        let (done, response) = oneshot::channel();
        let announcement = Announcement { driver: name.to_owned(), info, done };
        let stopping = || PluginError::node("the kubelet is stopping");
        self.cluster.send(announcement).await.map_err(|_| stopping())?;
        response.await.map_err(|_| stopping())?
    }
}

fn name_in_use(name: &str) -> PluginError {
    PluginError::response(format!("another driver with the name {name:?} is already registered"))
}

async fn notify(
    plugin: &mut RegistrationClient<Channel>,
    registered: &Result<(), PluginError>,
) -> Result<(), PluginError> {
    let error = registered.as_ref().err().map(|cause| {
        format!("RegisterPlugin error -- plugin registration failed with err: {cause}")
    });
    let status = RegistrationStatus {
        plugin_registered: registered.is_ok(),
        error: error.unwrap_or_default(),
    };

    let mut request = Request::new(status);
    request.set_timeout(TIMEOUT);
    plugin.notify_registration_status(request).await.map(drop).map_err(PluginError::from)
}

/// To Pods, the kubelet's directory is /var/lib/kubelet, whatever the node's root.
fn on_host(endpoint: &Path, registration_socket: &Path) -> PathBuf {
    let kubelet_dir = registration_socket.ancestors().find(|dir| dir.ends_with("var/lib/kubelet"));
    let parts = kubelet_dir.zip(endpoint.strip_prefix("/var/lib/kubelet").ok());
    let translated = parts.map(|(dir, rest)| dir.join(rest));

    // A driver on the host, or one that an earlier release started, has the host's path.
    translated
        .filter(|it| it.parent().is_some_and(Path::exists))
        .unwrap_or_else(|| endpoint.to_owned())
}

/// Checks that a plugin's type and version are supported.
fn validate(plugin: &PluginInfo) -> Result<PluginType, String> {
    let PluginInfo { r#type: kind, name, supported_versions: versions, .. } = plugin;
    let is_csi = |version: &String| version.trim_start_matches('v').starts_with("1.");
    let is_dra = |version: &String| SERVICES.contains(&&**version);

    match &**kind {
        "CSIPlugin" if name.is_empty() || !versions.iter().any(is_csi) => Err(format!(
            "CSI driver {name:?}: none of the versions specified {versions:?} are supported"
        )),
        "CSIPlugin" => Ok(PluginType::Csi),
        "DRAPlugin" if name.is_empty() || !versions.iter().any(is_dra) => Err(format!(
            "invalid supported gRPC versions of DRA driver plugin {name} at endpoint {}: none of \
             services supported by the plugin ({versions:?}) are supported by the kubelet \
             ({SERVICES:?})",
            plugin.endpoint
        )),
        "DRAPlugin" => Ok(PluginType::Dra),
        _ => Err(format!("no handler registered for plugin type: {kind}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_is_below_the_root_of_the_node_if_the_driver_is() {
        let root = tempfile::tempdir().unwrap();
        let kubelet = root.path().join("var/lib/kubelet");
        let socket = kubelet.join("plugins_registry/a.sock");
        let endpoint = Path::new("/var/lib/kubelet/plugins/a/csi.sock");
        assert_eq!(on_host(endpoint, &socket), endpoint);

        std::fs::create_dir_all(kubelet.join("plugins/a")).unwrap();
        assert_eq!(on_host(endpoint, &socket), kubelet.join("plugins/a/csi.sock"));
    }
}
