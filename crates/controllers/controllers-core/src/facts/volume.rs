//! Cache indexes of PersistentVolumes and claims.

use alloc::format;
use alloc::string::ToString;
use alloc::vec::Vec;

use knarr_csi_core::unique_name;
use knarr_pod_api_core::storage::{PersistentVolume, PersistentVolumeClaim};
use knarr_reconcile_core::Index;

/// Finds PersistentVolumes by `claimRef`, as `NAMESPACE/NAME`.
pub(crate) const BY_CLAIM: Index = Index {
    name: "claim",
    values: |volume| {
        let claim = volume.facts::<PersistentVolume>().claim.as_ref();
        claim.map(|claim| format!("{}", claim.key())).into_iter().collect()
    },
};
/// Finds PersistentVolumes by driver and volume handle, in the form of a Node's status. Several may
/// share a handle.
pub(crate) const BY_HANDLE: Index = Index {
    name: "handle",
    values: |volume| {
        let csi = volume.facts::<PersistentVolume>().csi.as_ref();
        csi.map(|csi| unique_name(&csi.driver, &csi.volume_handle)).into_iter().collect()
    },
};
/// Finds unclaimed PersistentVolumes by class.
pub(crate) const AVAILABLE: Index = Index {
    name: "available",
    values: |cached_volume| {
        let volume = cached_volume.facts::<PersistentVolume>();
        let is_free = volume.claim.is_none() && &*volume.phase == "Available";
        if is_free { [volume.class.to_string()].into() } else { Vec::new() }
    },
};
/// Finds claims without a volume, by class.
pub(crate) const UNBOUND: Index = Index {
    name: "unbound",
    values: |cached_claim| {
        let claim = cached_claim.facts::<PersistentVolumeClaim>();
        let class = claim.class.as_deref().unwrap_or_default();
        if claim.is_bound { Vec::new() } else { [class.to_string()].into() }
    },
};
/// Finds claims by `volumeName`.
pub(crate) const BY_VOLUME_NAME: Index = Index {
    name: "volume name",
    values: |claim| {
        let volume = &claim.facts::<PersistentVolumeClaim>().volume;
        if volume.is_empty() { Vec::new() } else { [volume.to_string()].into() }
    },
};
