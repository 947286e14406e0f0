//! The cache of DRA devices and claims (upstream's SharedDRAManager), including allocations that
//! watches do not show yet.
//!
//! Invariant: the devices of an allocation that may have been stored go to no other claim. Its
//! write is conditional on the claim's version, and is repeated until the outcome is known, or
//! until the API server still refuses it after [`UNKNOWN_OUTCOME_TIMEOUT`].

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::ToString;
use alloc::vec::Vec;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::{ClientError, Features, ObjectKey, Reason};
use knarr_dra_core::{
    AllocatedState, Allocation, Allocator, Classes, DeviceTaintRules, FINALIZER, ResourceClaim,
    ResourceSlices, class_of_resource, is_extended_resource,
};
use knarr_json_core::{Value, json};

use crate::listers::{Kind, parse};
use crate::pre_bind::PreBindRequest;
use crate::scheduler::PodRef;

/// The delay before an allocation is written again to the same version of its claim.
const RETRY_DELAY: SignedDuration = SignedDuration::from_secs(2);
/// How long a write without a response may still show in the watch: the API server's request
/// timeout, and as much again for the watch.
const UNKNOWN_OUTCOME_TIMEOUT: SignedDuration = SignedDuration::from_mins(2);

/// An assumed allocation that its claim does not show yet.
pub(crate) struct PendingAllocation {
    pod: PodRef,
    allocation: Allocation,
    /// The claim's new status: the allocation and the Pod's reservation.
    status: Value,
    write: WriteState,
    retry_at: Option<Timestamp>,
    /// When a response last left open whether the allocation is stored.
    uncertain_at: Option<Timestamp>,
}

enum WriteState {
    Unsent,
    /// Sent after the request that creates the claim.
    SentToNewClaim,
    /// Sent on condition of this resourceVersion.
    Sent(Box<str>),
}

impl PendingAllocation {
    pub(crate) fn new(pod: PodRef, allocation: Allocation, status: Value) -> Self {
        let write = WriteState::Unsent;
        Self { pod, allocation, status, write, retry_at: None, uncertain_at: None }
    }

    /// The request that writes it to this version of its claim, or to a claim yet to be created.
    pub(crate) fn send(
        &mut self,
        key: &ObjectKey,
        claim: Option<&ResourceClaim>,
    ) -> PreBindRequest {
        let mut body = json!({"status": self.status});
        self.retry_at = None;
        self.write = WriteState::SentToNewClaim;
        if let Some(ResourceClaim { uid, resource_version, .. }) = claim {
            body["metadata"] = json!({"uid": uid, "resourceVersion": resource_version});
            self.write = WriteState::Sent(resource_version.clone());
        }

        PreBindRequest::patch(Kind::ResourceClaim, key.clone(), "status", body)
    }

    fn is_due(&self, claim: &ResourceClaim, now: Timestamp) -> bool {
        let is_due = match &self.write {
            WriteState::Unsent => has_finalizer(claim),
            WriteState::SentToNewClaim => false,
            // A later version without the allocation means that the write conflicted.
            WriteState::Sent(version) => *version != claim.resource_version,
        };
        is_due || self.retry_at.is_some_and(|at| at <= now)
    }
}

/// Whether the claim's deletion waits for its deallocation.
pub(crate) fn has_finalizer(claim: &ResourceClaim) -> bool {
    claim.finalizers.iter().any(|finalizer| **finalizer == *FINALIZER)
}

#[derive(Default)]
pub(crate) struct DraManager {
    pub(crate) features: Features,
    slices: ResourceSlices,
    taint_rules: DeviceTaintRules,
    pub(crate) classes: Classes,
    pub(crate) claims: BTreeMap<ObjectKey, ResourceClaim>,
    pending: BTreeMap<ObjectKey, PendingAllocation>,
    /// The devices of both stored and assumed allocations.
    allocated: AllocatedState,
    /// Whether devices have become free.
    has_freed: bool,
}

impl DraManager {
    pub(crate) fn put(
        &mut self,
        kind: Kind,
        key: &ObjectKey,
        bytes: &[u8],
        revision: u64,
    ) -> Option<()> {
        match kind {
            Kind::ResourceSlice => self.slices.insert(parse(bytes)?),
            Kind::DeviceClass => {
                self.classes.insert((*key.name).into(), parse(bytes)?);
            }
            Kind::DeviceTaintRule => {
                self.taint_rules.insert((*key.name).into(), parse(bytes)?);
            }
            _ => {
                // Objects from a watch in the server's process have no resourceVersion.
                let resource_version = revision.to_string().into();
                self.put_claim(key, ResourceClaim { resource_version, ..parse(bytes)? });
            }
        }
        Some(())
    }

    fn put_claim(&mut self, key: &ObjectKey, claim: ResourceClaim) {
        if self.claims.get(key).is_some_and(|old| old.uid != claim.uid) {
            self.abandon(key);
        }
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
            Kind::DeviceTaintRule => drop(self.taint_rules.remove(&*key.name)),
            _ => {
                self.abandon(key);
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
            Kind::DeviceTaintRule => self.taint_rules.keys().map(|name| cluster(name)).collect(),
            _ => self.claims.keys().cloned().collect(),
        }
    }

    /// Assumes a claim's allocation until a watch confirms it.
    pub(crate) fn assume(&mut self, claim: ObjectKey, pending: PendingAllocation) {
        self.forget(&claim);
        self.allocated.insert(&pending.allocation);
        self.pending.insert(claim, pending);
    }

    fn forget(&mut self, claim: &ObjectKey) {
        if let Some(pending) = self.pending.remove(claim) {
            self.allocated.remove(&pending.allocation);
        }
    }

    /// Frees the devices of an assumed allocation that will not be stored.
    pub(crate) fn abandon(&mut self, claim: &ObjectKey) {
        self.has_freed |= self.is_pending(claim);
        self.forget(claim);
    }

    /// The claims whose allocation was assumed for a Pod and has not been sent.
    pub(crate) fn unsent_allocations(&self, pod: &ObjectKey) -> Vec<ObjectKey> {
        let unsent = self.pending.iter().filter(|(_, pending)| {
            pending.pod.key == *pod && matches!(pending.write, WriteState::Unsent)
        });
        unsent.map(|(claim, _)| claim.clone()).collect()
    }

    /// The allocations to write now, each with its Pod.
    pub(crate) fn take_due_writes(&mut self, now: Timestamp) -> Vec<(PodRef, PreBindRequest)> {
        let writes = self.pending.iter_mut().filter_map(|(key, pending)| {
            let claim = self.claims.get(key).filter(|claim| pending.is_due(claim, now))?;
            Some((pending.pod.clone(), pending.send(key, Some(claim))))
        });
        writes.collect()
    }

    /// When the next write is due, if no claim changes first.
    pub(crate) fn deadline(&self) -> Option<Timestamp> {
        let known = self.pending.iter().filter(|(key, _)| self.claims.contains_key(key));
        known.filter_map(|(_, pending)| pending.retry_at).min()
    }

    /// Handles a failed write of an allocation. Returns false if it has failed for good.
    pub(crate) fn retry(&mut self, claim: &ObjectKey, error: &ClientError, now: Timestamp) -> bool {
        // The watch has already shown what became of the claim.
        let Some(pending) = self.pending.get_mut(claim) else { return true };

        let is_uncertain = match error {
            ClientError::Unknown(_) => true,
            // After a conflict, or while the server is overloaded or unavailable, the watch may
            // lag behind an earlier write.
            ClientError::Refused(status) => {
                pending.uncertain_at.is_some() && matches!(status.code, 409 | 429 | 502..=504)
            }
        };
        if is_uncertain {
            pending.uncertain_at = Some(now);
        }
        pending.retry_at = now.checked_add(RETRY_DELAY).ok();

        let is_recent = |at| now.duration_since(at) < UNKNOWN_OUTCOME_TIMEOUT;
        pending.uncertain_at.is_some_and(is_recent) || error.is(Reason::Conflict)
    }

    pub(crate) fn is_pending(&self, claim: &ObjectKey) -> bool {
        self.pending.contains_key(claim)
    }

    /// The ResourceClaim that was created for a Pod's extended resources.
    pub(crate) fn extended_claim(&self, pod: &ObjectKey) -> Option<(&ObjectKey, &ResourceClaim)> {
        let claims = self.claims.range(ObjectKey::new(&*pod.namespace, "")..);
        let mut claims = claims.take_while(|(key, _)| key.namespace == pod.namespace);
        claims.find(|(_, claim)| claim.extended_for.as_deref() == Some(&*pod.name))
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
        Allocator {
            slices: &self.slices,
            allocated: &self.allocated,
            classes: &self.classes,
            taint_rules: &self.taint_rules,
            features: self.features,
        }
    }
}
