//! The cache of DRA devices and claims (upstream's SharedDRAManager), including allocations that
//! watches do not show yet.

use alloc::collections::{BTreeMap, BTreeSet};

use knarr_api_core::ObjectKey;
use knarr_dra_core::{
    AllocatedState, Allocation, Allocator, Classes, ResourceClaim, ResourceSlices,
    class_of_resource, is_extended_resource,
};

use crate::listers::Kind;

#[derive(Default)]
pub(crate) struct DraManager {
    slices: ResourceSlices,
    pub(crate) classes: Classes,
    pub(crate) claims: BTreeMap<ObjectKey, ResourceClaim>,
    /// Assumed allocations that the claims do not show yet.
    pending: BTreeMap<ObjectKey, Allocation>,
    /// The devices of both stored and assumed allocations.
    allocated: AllocatedState,
    /// Whether devices have become free.
    has_freed: bool,
}

impl DraManager {
    pub(crate) fn put(&mut self, kind: Kind, key: &ObjectKey, bytes: &[u8]) -> Option<()> {
        match kind {
            Kind::ResourceSlice => self.slices.insert(serde_json::from_slice(bytes).ok()?),
            Kind::DeviceClass => {
                self.classes.insert((*key.name).into(), serde_json::from_slice(bytes).ok()?);
            }
            _ => self.put_claim(key, serde_json::from_slice(bytes).ok()?),
        }
        Some(())
    }

    fn put_claim(&mut self, key: &ObjectKey, claim: ResourceClaim) {
        if let Some(allocation) = &claim.allocation {
            self.forget(key);
            self.allocated.insert(allocation);
        }
        let is_allocated = claim.allocation.is_some();
        let old = self.claims.insert(key.clone(), claim);
        self.free(old, is_allocated);
    }

    fn free(&mut self, old: Option<ResourceClaim>, is_allocated: bool) {
        if let Some(allocation) = old.and_then(|old| old.allocation) {
            self.allocated.remove(&allocation);
            self.has_freed |= !is_allocated;
        }
    }

    pub(crate) fn remove(&mut self, kind: Kind, key: &ObjectKey) {
        match kind {
            Kind::ResourceSlice => self.slices.remove(&key.name),
            Kind::DeviceClass => drop(self.classes.remove(&*key.name)),
            _ => {
                self.forget(key);
                let old = self.claims.remove(key);
                self.free(old, false);
            }
        }
    }

    pub(crate) fn keys(&self, kind: Kind) -> BTreeSet<ObjectKey> {
        let cluster = |name: &str| ObjectKey::new("", name);
        match kind {
            Kind::ResourceSlice => self.slices.names().map(cluster).collect(),
            Kind::DeviceClass => self.classes.keys().map(|name| cluster(name)).collect(),
            _ => self.claims.keys().cloned().collect(),
        }
    }

    /// Assumes a claim's allocation until a watch confirms it.
    pub(crate) fn assume(&mut self, claim: ObjectKey, allocation: Allocation) {
        self.forget(&claim);
        self.allocated.insert(&allocation);
        self.pending.insert(claim, allocation);
    }

    /// Drops an assumed allocation, after it has failed or was confirmed.
    pub(crate) fn forget(&mut self, claim: &ObjectKey) {
        if let Some(allocation) = self.pending.remove(claim) {
            self.allocated.remove(&allocation);
        }
    }

    pub(crate) fn is_pending(&self, claim: &ObjectKey) -> bool {
        self.pending.contains_key(claim)
    }

    /// The ResourceClaim that was created for a Pod's extended resources.
    pub(crate) fn extended_claim(&self, pod: &ObjectKey) -> Option<(&ObjectKey, &ResourceClaim)> {
        let all = self.claims.range(ObjectKey::new(&*pod.namespace, "")..);
        let mut all = all.take_while(|(key, _)| key.namespace == pod.namespace);
        all.find(|(_, claim)| claim.extended_for.as_deref() == Some(&*pod.name))
    }

    /// Whether a DeviceClass provides an extended resource.
    pub(crate) fn has_class_of(&self, resource: &str) -> bool {
        is_extended_resource(resource) && class_of_resource(&self.classes, resource).is_some()
    }

    /// Whether devices were freed since the last call.
    pub(crate) fn take_freed(&mut self) -> bool {
        core::mem::take(&mut self.has_freed)
    }

    pub(crate) fn allocator(&self) -> Allocator<'_> {
        let (slices, allocated, classes) = (&self.slices, &self.allocated, &self.classes);
        Allocator { slices, allocated, classes }
    }
}
