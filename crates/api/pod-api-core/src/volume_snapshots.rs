//! VolumeSnapshots of local volumes: the fields that knarr reads, and its requests to a node.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use knarr_api_core::Resource;
use serde::{Deserialize, Serialize};

use crate::local_volumes::CloneSource;
use crate::storage::{ClaimRef, LOCAL_PATH_PROVISIONER};

/// The API group of the snapshot kinds.
pub const GROUP: &str = "snapshot.storage.k8s.io";
const API_VERSION: &str = "snapshot.storage.k8s.io/v1";
/// The VolumeSnapshot resource.
pub const SNAPSHOTS: Resource = Resource::new(API_VERSION, "volumesnapshots");
/// The VolumeSnapshotContent resource.
pub const CONTENTS: Resource = Resource::new(API_VERSION, "volumesnapshotcontents");
/// The VolumeSnapshotClass resource.
pub const CLASSES: Resource = Resource::new(API_VERSION, "volumesnapshotclasses");

/// A scheduled VolumeSnapshot's label: the name of its PersistentVolume.
pub const SCHEDULED_VOLUME: &str = "local-path.knarr.io/scheduled-volume";
/// The kubelet's path for a POST of [`SnapshotRequest`].
pub const SNAPSHOT_PATH: &str = "/local-snapshots";
/// The longest pause of a volume's writers, unless a class sets another.
pub const DEFAULT_MAX_PAUSE: Duration = Duration::from_secs(10);
/// The longest pause that can be asked for.
pub const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// The most volumes in one request.
pub const MAX_GROUP: usize = 64;
const NAME_PREFIX: &str = "snapcontent-";

/// The name of a VolumeSnapshot's content, as upstream forms it. Its directory has that name too.
pub fn content_name(snapshot_uid: &str) -> String {
    format!("{NAME_PREFIX}{snapshot_uid}")
}

/// Whether a name has the form of [`content_name`]. It is then a safe path component.
pub fn is_snapshot_name(name: &str) -> bool {
    let is_safe = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    name.starts_with(NAME_PREFIX) && name.bytes().all(is_safe)
}

/// A `volumeHandle` or `snapshotHandle`, written as `NODE/NAME`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Handle {
    /// The Node that has the directory.
    pub node: String,
    /// The directory's name.
    pub name: String,
}

impl Handle {
    /// `None` if the text does not have that form.
    pub fn parse(text: &str) -> Option<Self> {
        let (node, name) = text.split_once('/')?;
        Some(Self { node: node.into(), name: name.into() })
    }
}

/// A VolumeSnapshot.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the fields are those of the API")]
pub struct VolumeSnapshot {
    pub spec: SnapshotSpec,
    pub status: Option<SnapshotStatus>,
}

/// The spec of a VolumeSnapshot.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[allow(missing_docs, reason = "the fields are those of the API")]
pub struct SnapshotSpec {
    pub source: SnapshotSource,
    pub volume_snapshot_class_name: Option<String>,
}

/// The source of a VolumeSnapshot. One field is set.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[allow(missing_docs, reason = "the fields are those of the API")]
pub struct SnapshotSource {
    pub persistent_volume_claim_name: Option<String>,
    pub volume_snapshot_content_name: Option<String>,
}

/// The status of a VolumeSnapshot.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[allow(missing_docs, reason = "the fields are those of the API")]
pub struct SnapshotStatus {
    pub bound_volume_snapshot_content_name: Option<String>,
    pub ready_to_use: bool,
    pub error: Option<SnapshotError>,
}

/// Why a snapshot is not ready.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the fields are those of the API")]
pub struct SnapshotError {
    pub message: String,
}

/// A VolumeSnapshotContent.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the fields are those of the API")]
pub struct VolumeSnapshotContent {
    pub spec: ContentSpec,
    pub status: ContentStatus,
}

/// The spec of a VolumeSnapshotContent.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[allow(missing_docs, reason = "the fields are those of the API")]
pub struct ContentSpec {
    pub driver: String,
    pub deletion_policy: String,
    pub source: ContentSource,
    pub volume_snapshot_ref: ClaimRef,
}

/// The source of a VolumeSnapshotContent. One field is set.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[allow(missing_docs, reason = "the fields are those of the API")]
pub struct ContentSource {
    pub volume_handle: Option<String>,
    pub snapshot_handle: Option<String>,
}

/// The status of a VolumeSnapshotContent.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[allow(missing_docs, reason = "the fields are those of the API")]
pub struct ContentStatus {
    pub snapshot_handle: Option<String>,
    /// Nanoseconds since 1970.
    pub creation_time: Option<i64>,
    pub ready_to_use: bool,
    pub restore_size: Option<i64>,
    pub error: Option<SnapshotError>,
}

impl VolumeSnapshotContent {
    /// Whether a knarr node holds its data.
    pub fn is_local(&self) -> bool {
        self.spec.driver == LOCAL_PATH_PROVISIONER
    }

    /// Whether its data is deleted with it.
    pub fn has_delete_policy(&self) -> bool {
        self.spec.deletion_policy == "Delete"
    }

    /// The volume that it copies.
    pub fn volume(&self) -> Option<Handle> {
        Handle::parse(self.spec.source.volume_handle.as_ref()?)
    }

    /// Its data, once that has existed.
    pub fn data(&self) -> Option<Handle> {
        let handle = self.spec.source.snapshot_handle.as_ref();
        Handle::parse(handle.or(self.status.snapshot_handle.as_ref())?)
    }
}

/// An idempotent request to a node, repeated until its answer is not [`SnapshotState::Pending`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all_fields = "camelCase", tag = "verb", deny_unknown_fields)]
pub enum SnapshotRequest {
    /// Takes the first snapshot. Those of the others that have not begun get the same instant.
    Take {
        /// At most [`MAX_GROUP`].
        snapshots: Vec<NewSnapshot>,
        /// The longest pause of the volumes' writers.
        max_pause_ms: u64,
    },
    /// Reports a snapshot's state.
    Get {
        /// Its directory's name.
        name: String,
    },
    /// Removes a snapshot.
    Remove {
        /// Its directory's name.
        name: String,
    },
}

/// A snapshot to take.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NewSnapshot {
    /// Its directory's name.
    pub name: String,
    /// The volume to copy.
    pub source: CloneSource,
}

/// The answer to a [`SnapshotRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", content = "detail")]
pub enum SnapshotState {
    /// The node is still copying.
    Pending,
    /// It is complete and durable.
    Ready(SnapshotInfo),
    /// The node does not have it.
    Absent,
    /// Why it cannot be taken now. No Pod was paused, so the request may be repeated.
    Postponed(String),
    /// Why the request has failed.
    Failed(String),
}

/// What a node records about a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SnapshotInfo {
    /// The instant that it holds, in nanoseconds since 1970.
    pub taken_at: i64,
    /// How long the writers were paused.
    pub pause_ms: u64,
    /// The size of its data.
    pub bytes: u64,
    /// All volumes that were copied at that instant.
    pub volumes: Vec<String>,
}
