//! Local volumes that are kept after their claim's deletion, so that it can be undone.
//!
//! A kept volume's record is a KeptVolume: a copy of its released PersistentVolume, with the
//! finalizer [`FINALIZER`]. Release 0.4.0 used the PersistentVolume itself, so these functions take
//! either kind. The directory does not move, so neither keeping it nor handing it back needs its
//! node.
//!
//! The record of a deleted namespace's snapshot is its VolumeSnapshotContent, with [`KEPT_SINCE`].
//!
//! Invariant: a kept volume is purged only by deleting its record, and handed back only by a
//! conditional update of it. The store orders the two, and only one of them succeeds.

use alloc::format;
use alloc::string::String;

use jiff::Timestamp;
use knarr_api_core::{ObjectKey, Resource};
use knarr_json_core::{Value, json};
use knarr_views_core::{Node, Object, PersistentVolume};
use serde::{Deserialize, Serialize};

use crate::local_volumes::{DELETING, is_local_path, is_released, parse_names};
use crate::storage::{BIND_COMPLETED, BOUND_BY_CONTROLLER, SELECTED_NODE};
use crate::volume_snapshots::CONTENTS;
use crate::volume_transfers::{COPY_OF, DIVERGED};

/// The KeptVolume resource.
pub const RECORDS: Resource = Resource::new("storage.knarr.io/v1", "keptvolumes");
/// Holds a kept volume's record until its directory is gone.
pub const FINALIZER: &str = "local-path.knarr.io/kept";
/// A record's annotation: when the volume was released.
pub const KEPT_SINCE: &str = "local-path.knarr.io/kept-since";
/// A record's annotation: when the volume is purged.
pub const KEPT_UNTIL: &str = "local-path.knarr.io/kept-until";
/// A record's annotation: equals [`KEPT_SINCE`] if the retention began a second time.
pub const RENEWED: &str = "local-path.knarr.io/renewed";
/// An annotation of a volume that is or was kept: the UID of its first PersistentVolume.
const FIRST_UID: &str = "local-path.knarr.io/first-uid";
/// Likewise, the creation time of its first PersistentVolume.
const FIRST_CREATED: &str = "local-path.knarr.io/first-created";
/// An annotation, `true` or `false`: whether to keep this PersistentVolume. On the Namespace
/// `kube-system` it is the cluster's default, which is otherwise `true`.
pub const KEEP_DELETED: &str = "local-path.knarr.io/keep-deleted";
/// The StorageClass parameter that sets [`KEEP_DELETED`] on its volumes.
pub const KEEP_PARAMETER: &str = "keepDeleted";
/// A Node's annotation, from the provisioner: its kept volumes and snapshots, oldest first.
pub const NODE_KEPT: &str = "local-path.knarr.io/kept";
/// Written with [`NODE_KEPT`]: a number for each of its names, which is equal within a namespace.
pub const NODE_KEPT_HOLDERS: &str = "local-path.knarr.io/kept-holders";
/// A Node's annotation, from its kubelet: the kept volumes whose space it needs.
pub const NODE_GIVE_UP: &str = "local-path.knarr.io/give-up";
/// The subresource of claims that reports a kept volume (GET), and hands it back (POST).
pub const SUBRESOURCE: &str = "keptvolume";

/// What became of the data that a claim had at a past revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", content = "detail")]
pub enum VolumeData {
    /// It can be handed back.
    Kept,
    /// It belongs to the current claim of that name.
    Bound,
    /// The claim is terminating, or the provisioner has not yet decided whether to keep it.
    Releasing,
    /// Why it cannot be handed back.
    Lost(String),
    /// The claim had no volume, or one that the local-path provisioner does not delete.
    Unmanaged,
}

/// The target of requests for [`VolumeData`]. The claim was bound at `revision`.
pub fn path(claim: &ObjectKey, revision: u64) -> String {
    let claims = Resource::new("v1", "persistentvolumeclaims");
    format!("{}?at={revision}", claims.object_path(claim, SUBRESOURCE))
}

/// Edits a deleted claim so that, once created again, it is Pending until it gets its volume back.
pub fn prepare_claim(claim: &mut Value) {
    remove_annotations(claim, &[BIND_COMPLETED, BOUND_BY_CONTROLLER, SELECTED_NODE]);
}

/// The record of a released PersistentVolume, without a retention.
pub fn to_record(volume: &Value) -> Value {
    let mut record = converted(volume, RECORDS.api_version, "KeptVolume");
    record["status"] = json!({"phase": "Released"});

    let metadata = &mut record["metadata"];
    metadata["finalizers"] = json!([FINALIZER]);
    metadata["annotations"][FIRST_UID] = first_uid(volume).into();
    if let Some(time) = first_created(volume) {
        metadata["annotations"][FIRST_CREATED] = format!("{time}").into();
    }
    record
}

/// The PersistentVolume that replaces a record.
pub fn to_volume(record: &Value) -> Value {
    let mut volume = converted(record, "v1", "PersistentVolume");
    remove_annotations(
        &mut volume,
        &[KEPT_SINCE, KEPT_UNTIL, RENEWED, DELETING, COPY_OF, DIVERGED],
    );
    volume
}

fn converted(object: &Value, api_version: &str, kind: &str) -> Value {
    let mut metadata = json!({});
    for field in ["name", "labels", "annotations"] {
        if let Some(value) = object["metadata"].get(field) {
            metadata[field] = value.clone();
        }
    }
    json!({"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": object["spec"]})
}

/// The UID that a volume keeps through its records and PersistentVolumes.
pub fn first_uid(volume: &Value) -> &str {
    let metadata = PersistentVolume(volume).metadata();
    metadata.annotation(FIRST_UID).or(metadata.uid()).unwrap_or_default()
}

/// When a volume was provisioned.
pub fn first_created(volume: &Value) -> Option<Timestamp> {
    let created = || PersistentVolume(volume).metadata().creation_timestamp();
    annotated_time(volume, FIRST_CREATED).or_else(created)
}

/// The resource of a record.
pub fn resource_of(volume: &Value) -> Resource {
    match volume["kind"].as_str() {
        Some("KeptVolume") => RECORDS,
        Some("VolumeSnapshotContent") => CONTENTS,
        _ => Resource::new("v1", "persistentvolumes"),
    }
}

/// Whether an object is the VolumeSnapshotContent of a kept snapshot, whose purge has not begun.
pub fn is_kept_snapshot(content: &Value) -> bool {
    let metadata = Object(content).metadata();
    resource_of(content) == CONTENTS
        && content["spec"]["deletionPolicy"] == "Delete"
        && metadata.annotation(KEPT_SINCE).is_some()
        && !metadata.is_terminating()
}

/// Whether a volume is kept, and its purge has not begun.
pub fn is_kept(volume: &Value) -> bool {
    let volume = PersistentVolume(volume);
    volume.metadata().has_finalizer(FINALIZER)
        && is_local_path(volume)
        && is_released(volume)
        && !is_being_purged(volume)
}

/// Whether a released PersistentVolume's node may be removing its data.
pub fn is_being_purged(volume: PersistentVolume<'_>) -> bool {
    let metadata = volume.metadata();
    metadata.is_terminating() || metadata.annotation(DELETING).is_some()
}

/// Removes the finalizer and the annotations of a kept PersistentVolume or snapshot.
pub fn unmark(volume: &mut Value) {
    remove_annotations(volume, &[KEPT_SINCE, KEPT_UNTIL]);
    let finalizers = volume.pointer_mut("/metadata/finalizers").and_then(Value::as_array_mut);
    if let Some(finalizers) = finalizers {
        finalizers.retain(|name| *name != FINALIZER);
    }
}

/// The time in [`KEPT_SINCE`] or [`KEPT_UNTIL`]; `None` if it is missing or invalid.
pub fn annotated_time(volume: &Value, annotation: &str) -> Option<Timestamp> {
    PersistentVolume(volume).metadata().annotation(annotation)?.parse().ok()
}

/// The names in [`NODE_KEPT`] or [`NODE_GIVE_UP`].
pub fn listed<'a>(node: Node<'a>, annotation: &'static str) -> impl Iterator<Item = &'a str> {
    parse_names(&node.metadata().annotations()[annotation])
}

fn remove_annotations(object: &mut Value, names: &[&str]) {
    let annotations = object.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut);
    let Some(annotations) = annotations else { return };
    for &name in names {
        annotations.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local_volumes::is_reclaimable;
    use crate::storage::{LOCAL_PATH_PROVISIONER, PROVISIONED_BY};

    #[test]
    fn node_may_remove_a_kept_volume_only_after_its_deletion() {
        let mut volume = json!({
            "metadata": {"finalizers": [FINALIZER],
                "annotations": {PROVISIONED_BY: LOCAL_PATH_PROVISIONER}},
            "spec": {"persistentVolumeReclaimPolicy": "Delete", "claimRef": {"uid": "1"}},
            "status": {"phase": "Released"},
        });
        assert!(is_kept(&volume) && !is_reclaimable(PersistentVolume(&volume)));

        volume["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        assert!(!is_kept(&volume) && is_reclaimable(PersistentVolume(&volume)));
    }
}
