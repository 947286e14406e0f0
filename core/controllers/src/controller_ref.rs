//! ControllerRef management: a controller adopts the objects that match its selector, and releases
//! those that no longer do.
//!
//! Adoption and release are a separate step. After any, the controller waits until the cache shows
//! them before it acts.

use alloc::vec::Vec;

use knarr_api_core::{LabelSelector, Resource};
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{CachedObject, Delta, InformerCache, Key, Wake, Write};

use crate::facts::{ORPHANS, Pod, Workload, controlled_by, selected, selecting};

/// An owner reference that names `owner` as the controller.
pub(crate) fn controller_reference(api_version: &str, kind: &str, owner: &CachedObject) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "name": owner.key.name,
        "uid": owner.meta.uid, "controller": true, "blockOwnerDeletion": true})
}

/// A workload that controls objects through owner references.
pub(crate) struct Owner<'a> {
    pub(crate) row: &'a CachedObject,
    pub(crate) api_version: &'static str,
    pub(crate) kind: &'static str,
    pub(crate) selector: &'a LabelSelector,
}

impl Owner<'_> {
    /// Its controller owner reference.
    pub(crate) fn reference(&self) -> Value {
        controller_reference(self.api_version, self.kind, self.row)
    }

    fn adopt(&self, resource: Resource, row: &CachedObject) -> Write {
        references(resource, row, self.reference())
    }

    fn release(&self, resource: Resource, row: &CachedObject) -> Write {
        references(resource, row, json!({"$patch": "delete", "uid": self.row.meta.uid}))
    }

    /// The objects that it controls, and the writes that adopt and release others. Finished or
    /// terminating objects (`settled`) are neither adopted nor released.
    pub(crate) fn claim<'v>(
        &self,
        view: &'v InformerCache,
        resource: Resource,
        settled: impl Fn(&CachedObject) -> bool,
    ) -> (Vec<&'v CachedObject>, Vec<Write>) {
        let (mut claimed, mut writes) = (Vec::new(), Vec::new());
        for row in controlled_by(view, resource, &self.row.meta.uid) {
            if self.selector.matches_map(&row.meta.labels) {
                claimed.push(row);
            } else if !self.row.meta.deleting() && !settled(row) {
                writes.push(self.release(resource, row));
            }
        }
        if !self.row.meta.deleting() {
            let namespace = &self.row.key.namespace;
            let orphans = selected(view, resource, &ORPHANS, namespace, self.selector);
            let wanted = orphans.filter(|row| !row.meta.deleting() && !settled(row));
            writes.extend(wanted.map(|row| self.adopt(resource, row)));
        }
        (claimed, writes)
    }
}

/// The keys for a changed Pod: its controller, if that is of this kind, or the workloads that could
/// adopt it.
pub(crate) fn keys_of_pod(
    resource: Resource,
    kind: &'static str,
    view: &InformerCache,
    delta: &Delta<'_>,
) -> Vec<Key> {
    let counted = |row| {
        let pod = Pod::of(row);
        let owned = (&row.meta.owner_references, &row.meta.labels, &row.meta.finalizers);
        (pod.phase, pod.ready, &pod.node, row.meta.deleting(), owned)
    };
    if !delta.differs(counted) {
        return Vec::new();
    }
    let mut keys = Wake::Controller(resource, kind).keys(view, delta);
    for orphan in delta.rows().filter(|pod| pod.meta.controller().is_none()) {
        keys.extend(selecting::<Workload>(view, resource, orphan));
    }
    keys
}

fn references(resource: Resource, row: &CachedObject, reference: Value) -> Write {
    Write::patch(resource, row, "", json!({"metadata": {"ownerReferences": [reference]}}))
}
