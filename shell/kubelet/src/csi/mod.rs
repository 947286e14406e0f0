//! The kubelet's CSI volume handling, and the API objects that it reads and updates.
//!
//! `knarr_csi` discovers and calls the drivers; `knarr_csi_core` builds the requests. A Pod's
//! volumes are mounted by a separate task ([`PodMounts`]), which wakes the Pod worker when it
//! finishes.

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

/// Drivers that come or go while the API server is asked about others.
const MAX_ANNOUNCEMENTS: usize = 16;

/// Volumes that are, or may be, mounted, and the uids of their Pods.
type InUse = BTreeMap<String, BTreeSet<String>>;

/// What all Pods of the node share.
pub(crate) struct Csi {
    pub(crate) drivers: Drivers,
    pub(crate) volumes: Volumes,
    /// What the Node's status is to say is in use here. Locked for as long as that is told.
    in_use: Mutex<InUse>,
    /// Counts the changes of the Node object.
    pub(crate) node_changes: watch::Sender<u64>,
}

impl Csi {
    /// With the kubelet's folder.
    pub(crate) fn new(dir: &Path) -> Self {
        let drivers = Drivers::default();
        Self {
            volumes: Volumes::new(dir.to_owned(), drivers.clone()),
            drivers,
            in_use: Mutex::default(),
            node_changes: watch::Sender::new(0),
        }
    }
}

/// Lets drivers register, for as long as the node runs: also those of devices.
pub(crate) async fn serve(node: Arc<Node>) {
    let drivers = Plugins { csi: node.csi.drivers.clone(), dra: node.dra.drivers.clone() };
    let (send, announcements) = mpsc::channel(MAX_ANNOUNCEMENTS);
    let folder = node.config.pods_dir.join("plugins_registry");
    let watch = async {
        if let Err(error) = plugins::run(folder, drivers, send).await {
            warn!(%error, "CSI plugin registration stopped");
        }
    };
    tokio::join!(watch, registration::publish_drivers(node.clone(), announcements));
}
