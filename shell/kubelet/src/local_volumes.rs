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

/// Where they are.
pub(crate) fn dir(config: &NodeConfig) -> PathBuf {
    config.state_dir.join("volumes")
}

/// What the Node object says of them.
pub(crate) fn annotations(config: &NodeConfig) -> Value {
    let dir = dir(config);
    let disk = statvfs(&dir).or_else(|_| statvfs(&config.state_dir)).ok();
    let available = disk.map(|disk| coarse(disk.f_bavail * disk.f_frsize).to_string());
    json!({LOCAL_VOLUMES_DIR: dir, LOCAL_VOLUMES_AVAILABLE: available})
}

/// A number without all but its first four bits: nobody is to hear of every file.
fn coarse(number: u64) -> u64 {
    let small = number.checked_ilog2().unwrap_or(0).saturating_sub(3);
    number >> small << small
}

/// Has volumes hold more when their claims have grown, where their size is kept to at all.
pub(crate) async fn grow(node: &Node) {
    loop {
        tokio::time::sleep(csi::GROWTH).await;
        let volumes = dir(&node.config);
        let limited = blocking(move || limited(&volumes)).await;
        for (name, folder) in limited {
            // Those that no Pod uses here get their size with the next one.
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

/// Those that have a bound, with their folders.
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

/// Removes those that the Node object names, and takes the names out of it.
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
    // Another version may name more: it comes, too.
    let version = &live["metadata"]["resourceVersion"];
    let patch = json!({"metadata": {"resourceVersion": version,
        "annotations": {LOCAL_VOLUMES_RELEASED: left.join(",")}}});
    let told = node.client.patch(NODES, &own_key(node), "", PatchType::Merge, &patch).await;
    if let Err(error) = told {
        warn!(%error, "failed to report removed volumes");
    }
}
