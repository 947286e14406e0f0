//! The fields of VolumeAttachments that controllers read.

use alloc::boxed::Box;
use alloc::string::ToString;

use jiff::Timestamp;
use knarr_reconcile_core::{CachedObject, Index, or_default};
use serde::Deserialize;

use super::AnnotationMetadata;
use crate::fields::time;

/// A VolumeAttachment's annotation: [`VolumeAttachment::unmount_awaited`].
pub(crate) const UNMOUNT_AWAITED: &str = "attach-detach.knarr.io/unmount-awaited-since";

/// The fields of a VolumeAttachment that controllers read.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(from = "Object")]
pub(crate) struct VolumeAttachment {
    /// The driver.
    pub(crate) attacher: Box<str>,
    pub(crate) node: Box<str>,
    /// The PersistentVolume's name.
    pub(crate) volume: Box<str>,
    pub(crate) is_attached: bool,
    /// Why the driver could not attach it, or empty.
    pub(crate) error: Box<str>,
    /// Since when an unused volume waits to be unmounted from a NotReady or deleted node.
    pub(crate) unmount_awaited: Option<Timestamp>,
}

impl VolumeAttachment {
    pub(crate) fn of(attachment: &CachedObject) -> &Self {
        attachment.facts()
    }
}

/// Finds VolumeAttachments by their node.
pub(crate) const ATTACHED_TO: Index = Index {
    name: "attached to",
    values: |attachment| [VolumeAttachment::of(attachment).node.to_string()].into(),
};

/// Finds VolumeAttachments by their PersistentVolume.
pub(crate) const ATTACHMENTS_OF: Index = Index {
    name: "attachments of",
    values: |attachment| [VolumeAttachment::of(attachment).volume.to_string()].into(),
};

#[derive(Default, Deserialize)]
#[serde(default)]
struct Object {
    metadata: AnnotationMetadata,
    spec: Spec,
    #[serde(deserialize_with = "or_default")]
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Spec {
    attacher: Box<str>,
    node_name: Box<str>,
    source: Source,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Source {
    #[serde(deserialize_with = "or_default")]
    persistent_volume_name: Box<str>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Status {
    attached: bool,
    #[serde(deserialize_with = "or_default")]
    attach_error: Failure,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Failure {
    #[serde(deserialize_with = "or_default")]
    message: Box<str>,
}

impl From<Object> for VolumeAttachment {
    fn from(Object { metadata, spec, status }: Object) -> Self {
        Self {
            attacher: spec.attacher,
            node: spec.node_name,
            volume: spec.source.persistent_volume_name,
            is_attached: status.attached,
            error: status.attach_error.message,
            unmount_awaited: metadata.annotations.get(UNMOUNT_AWAITED).and_then(|at| time(at)),
        }
    }
}
