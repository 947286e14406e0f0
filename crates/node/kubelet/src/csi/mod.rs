//! The kubelet's CSI volume handling, and the API objects that it reads and updates.
//!
//! `knarr_csi` discovers and calls the drivers; `knarr_csi_core` builds the requests. A Pod's
//! volumes are mounted by a separate task ([`PodMounts`]), which wakes the Pod worker when it
//! finishes.

mod allocatable;
mod attachment;
mod controller;
mod expansion;
mod pod_mounts;
mod registration;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use knarr_csi::{Drivers, Plugins, Volumes, plugins};
use tokio::sync::{Mutex, mpsc, watch};
use tracing::warn;

pub(crate) use attachment::{adopt, correct, release};
pub(crate) use controller::call;
pub(crate) use pod_mounts::{GROWTH, PodMounts};
pub(crate) use registration::register;

use crate::agent::Node;

/// The length of the queue of driver announcements.
const MAX_ANNOUNCEMENTS: usize = 16;

/// Volumes that are, or may be, mounted, and the uids of their Pods.
type InUse = BTreeMap<String, BTreeSet<String>>;

/// The node's CSI state.
pub(crate) struct Csi {
    pub(crate) drivers: Drivers,
    pub(crate) volumes: Volumes,
    /// The wanted `volumesInUse`. Locked while it is written.
    in_use: Mutex<InUse>,
    /// Held while a driver's node information is published.
    publishing: Mutex<()>,
    /// Counts the changes of the Node object.
    pub(crate) node_changes: watch::Sender<u64>,
}

impl Csi {
    /// `dir` is the kubelet's root directory.
    pub(crate) fn new(dir: &Path) -> Self {
        let drivers = Drivers::default();
        Self {
            volumes: Volumes::new(dir.to_owned(), drivers.clone()),
            drivers,
            in_use: Mutex::default(),
            publishing: Mutex::default(),
            node_changes: watch::Sender::new(0),
        }
    }
}

/// Serves the registration of CSI and DRA drivers.
pub(crate) async fn serve(node: Arc<Node>) {
    let drivers = Plugins { csi: node.csi.drivers.clone(), dra: node.dra.drivers.clone() };
    let (send, announcements) = mpsc::channel(MAX_ANNOUNCEMENTS);
    let folder = node.config.pods_dir.join("plugins_registry");

    let watch = async {
        if let Err(error) = plugins::run(folder, drivers, send).await {
            warn!(%error, "CSI plugin registration stopped");
        }
    };
    tokio::join!(
        watch,
        registration::publish_drivers(node.clone(), announcements),
        allocatable::follow(&node)
    );
}
