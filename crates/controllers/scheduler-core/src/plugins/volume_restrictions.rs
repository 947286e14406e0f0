//! VolumeRestrictions: allows only one Pod per ReadWriteOncePod claim.
//!
//! Upstream also checks for conflicts between inline disk volumes, which knarr does not mount.

use alloc::collections::BTreeSet;
use alloc::format;

use knarr_api_core::ObjectKey;

use crate::cache::Cache;
use crate::framework::{ClusterEvent, CycleState, Plugin, QueueingHint, Status};
use crate::node_info::NodeInfo;
use crate::pod_index::PodCount;
use crate::pod_info::PodInfo;

pub(super) const PLUGIN: Plugin = Plugin {
    pre_filter: Some(|state| check(state).map(|()| None)),
    cluster_filter: Some(filter),
    skips: |state| state.volumes.conflicts == 0,
    queueing_hint,
    ..Plugin::new("VolumeRestrictions")
};

/// The Pod's `ReadWriteOncePod` claims, and the number of other Pods that use them.
#[derive(Clone, Default)]
pub(crate) struct PreFilterState {
    claims: BTreeSet<ObjectKey>,
    conflicts: i64,
}

impl PreFilterState {
    pub(crate) fn new(pod: &PodInfo, cache: &Cache) -> Self {
        let is_taken = |key: &ObjectKey| {
            let claim = cache.listers.claims.get(key);
            let mut modes = claim.into_iter().flat_map(|claim| &claim.terms.access_modes);
            modes.any(|mode| **mode == *"ReadWriteOncePod") && cache.pod_index.has_claim(key)
        };
        let claims: BTreeSet<ObjectKey> = pod.claim_keys().filter(is_taken).collect();
        Self { conflicts: claims.len() as i64, claims }
    }

    pub(crate) fn count_pod(&mut self, other: &PodInfo, change: PodCount) {
        if !self.claims.is_empty() {
            let same = other.claim_keys().filter(|claim| self.claims.contains(claim)).count();
            self.conflicts += change.total * same as i64;
        }
    }
}

fn check(state: &CycleState<'_>) -> Result<(), Status> {
    let claims = &state.cache.listers.claims;
    let is_lacking = |key: &ObjectKey| {
        claims.get(key).is_none() && !state.pod.ephemeral_claims.contains_key(&key.name)
    };
    match state.pod.claim_keys().find(is_lacking) {
        Some(ObjectKey { name, .. }) => {
            Err(Status::unresolvable(format!("persistentvolumeclaim {name:?} not found")))
        }
        None => Ok(()),
    }
}

fn filter(state: &CycleState<'_>, _: &NodeInfo) -> Result<(), Status> {
    if state.volumes.conflicts > 0 {
        return Err(Status::unschedulable(
            "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode \
             already in-use by another pod",
        ));
    }
    Ok(())
}

fn queueing_hint(pod: &PodInfo, event: &ClusterEvent<'_>) -> QueueingHint {
    let has = |name: &str| pod.claims.iter().any(|claim| claim == name);
    QueueingHint::queue_if(match event {
        ClusterEvent::NodeAdd(_) => true,
        ClusterEvent::AssignedPodDelete(gone) => {
            gone.meta.namespace == pod.meta.namespace && gone.claims.iter().any(|it| has(it))
        }
        ClusterEvent::VolumeUpdate(Some(claim)) => has(claim),
        _ => false,
    })
}
