//! What `knarr up` records as its start succeeds. A failed start changes neither kubectl's context
//! nor the remembered flags.

use std::path::PathBuf;

use knarr_api_core::ObjectKey;
use knarr_client::Client;
use knarr_components::control_plane::{ControlPlane, bootstrap_client};
use knarr_components::storage_classes;
use knarr_config::local::UpFlags;
use knarr_config::registration::Label;
use knarr_kubelet_core::registration::unapplied_labels;
use knarr_process::fatal::Fatal;
use knarr_process::kubeconfig::{self, KubeconfigOwner};
use knarr_process::sd_notify;
use knarr_views_core::Node;
use tracing::warn;

use crate::ports;
use crate::readiness::NODES;

/// Call this once the API server serves.
pub fn when_serving(flags: &UpFlags) {
    let data_dir = &flags.server.data_dir;
    if let Some(owner) = owner(flags).filter(|owner| !owner.would_switch(data_dir)) {
        log(kubeconfig::install(&owner, data_dir));
    }
    log(flags.remembered.begin(data_dir));

    let node_count = 1 + flags.node.paths().child_nodes().len();
    if node_count > usize::from(flags.nodes) {
        report(&format!(
            "starting {} of this cluster's {node_count} nodes; set --nodes {node_count} for all",
            flags.nodes
        ));
    }
}

/// Call this once the nodes are ready, before reporting it.
pub async fn when_ready(flags: &UpFlags, plane: &ControlPlane, node_names: &[String]) {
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
    log(flags.remembered.write(data_dir));
    log(ports::record(flags));

    ports::busy(flags).iter().for_each(|warning| report(warning));
    report_unapplied_labels(flags, &client, node_names).await;
}

/// Passes on to `--detach` what each kubelet has logged.
async fn report_unapplied_labels(flags: &UpFlags, client: &Client, node_names: &[String]) {
    for (number, name) in (1..).zip(node_names) {
        let labels = flags.node_flags(number).node_labels;
        // A node that has failed to start may have no Node.
        let Ok(node) = client.get(NODES, &ObjectKey::new("", name)).await else { continue };

        let labels = labels.iter().map(|Label(key, value)| (key.as_str(), value.as_str()));
        if let Some(warning) = unapplied_labels(Node(&node), labels) {
            sd_notify::warning(&warning);
        }
    }
}

/// Logs a warning, and has `--detach` print it.
fn report(warning: &str) {
    warn!("{warning}");
    sd_notify::warning(warning);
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
