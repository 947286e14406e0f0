//! The directories on this node that back local-path PersistentVolumes.
//! `knarr_controllers_core::local_path_provisioner` decides which exist and which are deleted.

use std::path::{Path, PathBuf};
use std::{fs, io};

use knarr_api_core::{ObjectKey, Resource};
use knarr_client::PatchType;
use knarr_csi_core::volume_size;
use knarr_mount::{quota, remove_dir_all};
use knarr_pod_api_core::storage::{
    LOCAL_VOLUMES_AVAILABLE, LOCAL_VOLUMES_DIR, LOCAL_VOLUMES_RELEASED,
};
use rustix::fs::statvfs;
use serde_json::{Value, json};
use tracing::{info, warn};

use crate::agent::{Node, NodeConfig, blocking};
use crate::node_status::own_key;
use crate::{NODES, csi};

const VOLUMES: Resource = Resource::new("v1", "persistentvolumes");

/// The directory of local volumes.
pub(crate) fn dir(config: &NodeConfig) -> PathBuf {
    config.state_dir.join("volumes")
}

/// The Node's annotations about local volumes.
pub(crate) fn annotations(config: &NodeConfig) -> Value {
    let dir = dir(config);
    let disk = statvfs(&dir).or_else(|_| statvfs(&config.state_dir)).ok();
    let available = disk.map(|disk| coarse(disk.f_bavail * disk.f_frsize).to_string());
    json!({LOCAL_VOLUMES_DIR: dir, LOCAL_VOLUMES_AVAILABLE: available})
}

/// Rounds down to four significant bits, so that small changes cause no Node update.
fn coarse(number: u64) -> u64 {
    let small = number.checked_ilog2().unwrap_or(0).saturating_sub(3);
    number >> small << small
}

/// Raises the quotas of volumes whose claims were expanded.
pub(crate) async fn grow(node: &Node) {
    loop {
        tokio::time::sleep(csi::GROWTH).await;
        let volumes = dir(&node.config);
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
fn limited(volumes: &Path) -> Vec<(String, PathBuf)> {
    let entries = fs::read_dir(volumes).into_iter().flatten().flatten();
    let named = entries.filter_map(|entry| Some((entry.file_name().into_string().ok()?, entry)));
    let folders = named.map(|(name, entry)| (name, entry.path()));
    folders.filter(|(_, folder)| quota::is_limited(folder).unwrap_or(false)).collect()
}

fn remove(folder: &Path) -> io::Result<()> {
    match quota::lift(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        lifted => lifted?,
    }
    remove_dir_all(folder)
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
        let folder = dir(&node.config).join(name);
        let is_volume = name.starts_with("pvc-")
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        if !is_volume {
            warn!(name, "ignoring a removal request with an invalid volume name");
            continue;
        }
        match blocking(move || remove(&folder)).await {
            Ok(()) => info!(name, "removed a volume"),
            Err(error) => {
                warn!(name, %error, "failed to remove a volume");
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
