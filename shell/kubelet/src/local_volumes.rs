//! The directories on this node that back local-path PersistentVolumes.
//! `knarr_controllers_core::local_path_provisioner` decides which exist and which are deleted.

mod creation;
mod directories;

use std::path::PathBuf;

use knarr_api_core::{ObjectKey, Resource};
use knarr_client::PatchType;
use knarr_csi_core::volume_size;
use knarr_json_core::{Value, json};
use knarr_kubelet_core::volumes::Content;
use knarr_mount::quota;
use knarr_pod_api_core::local_volumes::is_volume_name;
use knarr_pod_api_core::storage::{
    LOCAL_VOLUMES_AVAILABLE, LOCAL_VOLUMES_DIR, LOCAL_VOLUMES_RELEASED,
};
use rustix::fs::statvfs;
use tokio::time::Instant;
use tracing::{info, warn};

pub(crate) use self::creation::{Jobs, serve};
use self::directories::VolumeDirs;
use crate::agent::{Node, NodeConfig, blocking};
use crate::node_status::{node_event, own_key};
use crate::{NODES, csi};

const VOLUMES: Resource = Resource::new("v1", "persistentvolumes");

fn dirs(config: &NodeConfig) -> VolumeDirs {
    VolumeDirs(config.state_dir.join("volumes"))
}

/// The Node's annotations about local volumes.
pub(crate) fn annotations(config: &NodeConfig) -> Value {
    let VolumeDirs(dir) = dirs(config);
    let disk = statvfs(&dir).or_else(|_| statvfs(&config.state_dir)).ok();
    let available = disk.map(|disk| coarse(disk.f_bavail * disk.f_frsize).to_string());
    json!({LOCAL_VOLUMES_DIR: dir, LOCAL_VOLUMES_AVAILABLE: available})
}

/// Rounds down to four significant bits, so that small changes cause no Node update.
fn coarse(number: u64) -> u64 {
    let small = number.checked_ilog2().unwrap_or(0).saturating_sub(3);
    number >> small << small
}

/// Removes abandoned volumes, and raises the quotas of those whose claims were expanded.
pub(crate) async fn maintain(node: &Node) {
    loop {
        tokio::time::sleep(csi::GROWTH).await;
        let volumes = dirs(&node.config);
        node.volume_jobs.remove_abandoned(volumes.clone(), Instant::now()).await;
        let limited = blocking(move || limited(&volumes)).await;
        for (name, folder) in limited {
            // A volume that no Pod uses gets its size at its next mount.
            let Ok(volume) = node.client.get(VOLUMES, &ObjectKey::new("", name)).await else {
                continue;
            };
            let size = volume_size(&volume).unsigned_abs();
            if let Err(error) = blocking(move || quota::limit(&folder, size)).await {
                warn!(%error, "failed to expand a volume; will retry");
            }
        }
    }
}

/// The volumes that have a quota, with their directories.
fn limited(dirs: &VolumeDirs) -> Vec<(String, PathBuf)> {
    let all = dirs.names().map(|name| (name.clone(), dirs.path(&name)));
    all.filter(|(_, folder)| quota::is_limited(folder).unwrap_or(false)).collect()
}

/// Records the provisioned volumes among a Pod's, so that backups and removal find them.
pub(crate) fn adopt(config: &NodeConfig, contents: &[(String, Content)]) {
    for (_, content) in contents {
        if let Content::Local { path, limit: Some(_), .. } = content
            && let Err(error) = dirs(config).adopt(path.as_ref())
        {
            warn!(path, %error, "failed to link a volume in the node's volume directory");
        }
    }
}

/// Removes the volumes that the Node's annotation lists, and clears it.
pub(crate) async fn remove_released(node: &Node, live: &Value) {
    let annotation = &live["metadata"]["annotations"][LOCAL_VOLUMES_RELEASED];
    let names = annotation.as_str().unwrap_or_default();
    if names.is_empty() {
        return;
    }
    let mut left = Vec::new();
    for name in names.split(',') {
        if !is_volume_name(name) {
            warn!(name, "ignoring a removal request with an invalid volume name");
            continue;
        }
        match node.volume_jobs.remove(dirs(&node.config), name.to_owned()).await {
            Ok(()) => info!(name, "removed a volume"),
            Err(error) => {
                warn!(name, %error, "failed to remove a volume");
                let why = format!("failed to remove volume {name}: {error}");
                node_event(node, true, "VolumeFailedDelete", &why);
                left.push(name);
            }
        }
    }
    // On a conflict, the newer version arrives through the watch.
    let version = &live["metadata"]["resourceVersion"];
    let patch = json!({"metadata": {"resourceVersion": version,
        "annotations": {LOCAL_VOLUMES_RELEASED: left.join(",")}}});
    let told = node.client.patch(NODES, &own_key(node), "", PatchType::Merge, &patch).await;
    if let Err(error) = told {
        warn!(%error, "failed to report removed volumes");
    }
}
