//! What `knarr up` records as its start succeeds. A failed start changes neither kubectl's context
//! nor the remembered flags.

use std::path::PathBuf;

use knarr_components::control_plane::{ControlPlane, bootstrap_client};
use knarr_components::storage_classes;
use knarr_config::local::UpFlags;
use knarr_process::fatal::Fatal;
use knarr_process::kubeconfig::{self, KubeconfigOwner};
use tracing::warn;

use crate::ports;

/// Call this once the API server serves.
pub fn when_serving(flags: &UpFlags) {
    let data_dir = &flags.server.data_dir;
    if let Some(owner) = owner(flags).filter(|owner| !owner.would_switch(data_dir)) {
        log(kubeconfig::install(&owner, data_dir));
    }
    if let Some(remembered) = &flags.remembered {
        log(remembered.begin(data_dir));
    }

    let node_count = 1 + flags.node.paths().child_nodes().len();
    if node_count > usize::from(flags.nodes) {
        warn!(
            "starting {} of this cluster's {node_count} nodes; set --nodes {node_count} for all",
            flags.nodes
        );
    }
}

/// Call this once the nodes are ready, before reporting it.
pub async fn when_ready(flags: &UpFlags, plane: &ControlPlane) {
    let data_dir = &flags.server.data_dir;
    let client = bootstrap_client(plane.server.clone());
    storage_classes::create(&client, &flags.storage_classes).await;
    // Only at creation, so that a restart keeps the user's choice.
    if flags.kind_syntax && flags.kind_control_planes.is_some() {
        storage_classes::make_default(&client, "standard").await;
    }

    if let Some(owner) = owner(flags).filter(|owner| owner.would_switch(data_dir)) {
        log(kubeconfig::install(&owner, data_dir));
    }
    if let Some(remembered) = &flags.remembered {
        log(remembered.write(data_dir));
    }
    log(ports::record(flags));
}

/// The kubeconfig to use for the cluster.
pub fn kubeconfig(flags: &UpFlags) -> PathBuf {
    match owner(flags) {
        Some(_) => kubeconfig::last_installed(&flags.server.data_dir),
        None => knarr_os::paths::kubeconfig(&flags.server.data_dir),
    }
}

fn owner(flags: &UpFlags) -> Option<KubeconfigOwner> {
    KubeconfigOwner::of_flag(flags.server.kubeconfig.as_deref())
}

/// A cluster keeps running on a full disk.
fn log<T>(result: Result<T, Fatal>) {
    if let Err(why) = result {
        warn!("{why}");
    }
}
