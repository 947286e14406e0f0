//! The decoded fields that controllers read, one file per kind, and their cache indexes.
//!
//! Each version of an object is decoded once for all controllers of a controller manager. A
//! controller parses the whole object only to update it.

mod attachment;
mod node;
mod pod;
mod selector;
mod service;
mod volume;
mod workload;

pub(crate) use attachment::{ATTACHED_TO, ATTACHMENTS_OF, UNMOUNT_AWAITED, VolumeAttachment};
pub(crate) use node::Node;
pub(crate) use pod::{Phase, Pod};
pub(crate) use selector::{
    BY_LABEL, ORPHANS, Selects, label_words, selected, selecting, selector_word,
};
pub(crate) use service::Service;
pub(crate) use volume::{AVAILABLE, BY_CLAIM, BY_HANDLE, BY_VOLUME_NAME, UNBOUND};
pub(crate) use workload::Workload;

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::Resource;
use knarr_reconcile_core::{CachedObject, Index, InformerCache, or_default};
use serde::Deserialize;

/// The annotations of `metadata`, which the cache does not decode.
#[derive(Default, Deserialize)]
#[serde(default)]
struct AnnotationMetadata {
    #[serde(deserialize_with = "or_default")]
    annotations: BTreeMap<String, String>,
}

/// Finds objects by their controller's UID.
pub(crate) const BY_CONTROLLER: Index = Index {
    name: "controller",
    values: |object| {
        object.meta.controller().map(|owner| owner.uid.to_string()).into_iter().collect()
    },
};
/// Finds objects by the UID of any of their owners.
pub(crate) const BY_OWNER: Index = Index {
    name: "owner",
    values: |object| {
        object.meta.owner_references.iter().map(|owner| owner.uid.to_string()).collect()
    },
};
/// Finds the Pods of a node, by its name.
pub(crate) const BY_NODE: Index = Index {
    name: "node",
    values: |pod| match &*Pod::of(pod).node {
        "" => Vec::new(),
        node => [node.to_string()].into(),
    },
};

/// Finds the Pods that use a PersistentVolumeClaim, by `NAMESPACE/NAME`.
pub(crate) const BY_VOLUME_CLAIM: Index = Index {
    name: "volume claim",
    values: |pod| {
        let claims = Pod::of(pod).claims.iter();
        claims.map(|claim| alloc::format!("{}/{claim}", pod.key.namespace)).collect()
    },
};

/// The objects whose controller has this uid.
pub(crate) fn controlled_by<'a>(
    cache: &'a InformerCache,
    resource: Resource,
    uid: &str,
) -> impl Iterator<Item = &'a CachedObject> + use<'a> {
    cache.by_index(resource, &BY_CONTROLLER, uid)
}
