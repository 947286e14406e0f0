//! The local-path provisioner's requests to a node: to create a volume on another disk or as a
//! clone, and to remove one.

use alloc::string::String;

use knarr_json_core::Value;
use knarr_views_core::{Node, PersistentVolume, PersistentVolumePhase};
use serde::{Deserialize, Serialize};

use crate::kept_volumes::is_kept;
use crate::storage::{LOCAL_PATH_PROVISIONER, LOCAL_VOLUMES_RELEASED, PROVISIONED_BY};

/// The StorageClass parameter with the parent directory of its volumes, as in Rancher's
/// local-path-provisioner.
pub const NODE_PATH: &str = "nodePath";
/// The kubelet's path for a POST of [`CreateVolume`].
pub const CREATE_PATH: &str = "/local-volumes";
/// Marks a PersistentVolume that was added to its node's [`LOCAL_VOLUMES_RELEASED`] list.
pub const DELETING: &str = "local-path.knarr.io/deleting";
/// A field beside [`Creation::Ready`]: why the clone is no snapshot, and so may be torn.
pub const TORN: &str = "torn";
const MAX_PATH: usize = 1024;

/// An idempotent request, repeated until its answer is not [`Creation::Pending`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct CreateVolume {
    /// The PersistentVolume's name.
    pub name: String,
    /// The requested size, in bytes.
    pub size: u64,
    /// The parent directory; `None` for the node's default.
    pub node_path: Option<String>,
    /// The volume to clone.
    pub source: Option<CloneSource>,
}

/// A volume or a snapshot of the same node. The node finds its directory by its name.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CloneSource {
    /// The name of its directory.
    pub name: String,
    /// Whether no Pod has run on it, so that it may have no directory yet.
    pub is_unused: bool,
}

/// The answer to [`CreateVolume`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", content = "detail")]
pub enum Creation {
    /// The node is still copying.
    Pending,
    /// The volume is complete and durable, at this path.
    Ready(String),
    /// Why the node cannot hold the volume. Nothing of it is there, so another node may be tried.
    Unavailable(String),
    /// Why this attempt failed.
    Failed(String),
}

/// Whether a name has the form of a provisioned volume's. It is then a safe path component.
pub fn is_volume_name(name: &str) -> bool {
    let is_safe = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    name.starts_with("pvc-") && name.bytes().all(is_safe)
}

/// Whether a [`NODE_PATH`] is an absolute path below the root, without `..`.
pub fn is_node_path(path: &str) -> bool {
    let parts = || path.split('/').filter(|part| !matches!(*part, "" | "."));
    let is_plain = parts().next().is_some() && parts().all(|part| part != "..");
    path.starts_with('/') && is_plain && path.len() <= MAX_PATH
}

/// Whether a path from a node can be a volume's. A node can take another's hostname label, and so
/// have the path mounted there.
pub fn is_directory_of(volume: &str, path: &str) -> bool {
    path.rsplit_once('/').is_some_and(|(parent, name)| name == volume && is_node_path(parent))
}

/// The names in a list of volumes, such as [`LOCAL_VOLUMES_RELEASED`].
pub fn parse_names(annotation: &Value) -> impl Iterator<Item = &str> {
    annotation.as_str().unwrap_or_default().split(',').filter(|name| !name.is_empty())
}

/// The volumes whose directories a Node is asked to remove.
pub fn released_volumes(node: Node<'_>) -> impl Iterator<Item = &str> {
    parse_names(&node.metadata().annotations()[LOCAL_VOLUMES_RELEASED])
}

/// Whether the local-path provisioner created a PersistentVolume.
pub fn is_local_path(volume: PersistentVolume<'_>) -> bool {
    volume.metadata().annotation(PROVISIONED_BY) == Some(LOCAL_PATH_PROVISIONER)
}

/// Whether a PersistentVolume's data is to be deleted.
pub fn is_reclaimable(volume: PersistentVolume<'_>) -> bool {
    is_released(volume) && !is_kept(volume.json())
}

/// Whether a PersistentVolume has lost its claim, and has the reclaim policy Delete.
pub fn is_released(volume: PersistentVolume<'_>) -> bool {
    // The phase lags behind an edit of `claimRef` that offers the volume to another claim.
    let has_former_claim = volume.spec().claim_ref().uid().is_some_and(|uid| !uid.is_empty());

    volume.status().phase() == PersistentVolumePhase::Released
        && volume.has_delete_policy()
        && has_former_claim
}

#[cfg(test)]
mod tests {
    use knarr_json_core::json;

    use super::*;

    #[test]
    fn only_a_released_volume_with_the_policy_delete_is_reclaimable() {
        let check = |phase: &str, policy: &str, uid: Option<&str>| {
            let volume = json!({
                "spec": {"persistentVolumeReclaimPolicy": policy, "claimRef": {"uid": uid}},
                "status": {"phase": phase},
            });
            is_reclaimable(PersistentVolume(&volume))
        };

        assert!(check("Released", "Delete", Some("1")));
        assert!(!check("Bound", "Delete", Some("1")));
        assert!(!check("Released", "Retain", Some("1")));
        assert!(!check("Released", "Delete", None));
    }
}
