//! The volume expansion controller: handles claims that request more than their capacity.
//!
//! A CSI volume is expanded by the driver's controller (upstream's external-resizer), then its file
//! system by the node; this controller reports that to the user. For a local-path volume it only
//! updates the size, and the node raises the limit.

use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_json_core::json;
use knarr_pod_api_core::storage::{
    LOCAL_PATH_PROVISIONER, PersistentVolume, PersistentVolumeClaim,
};
use knarr_reconcile_core::{
    CachedObject, Controller, Ctx, Delta, Event, EventKind, InformerCache, Key, Plan, Wake, Watch,
    Write,
};

use crate::fields::{PERSISTENT_VOLUME_CLAIMS as CLAIMS, PERSISTENT_VOLUMES as VOLUMES};

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "persistentvolume-expander-controller",
        user: "system:serviceaccount:kube-system:expand-controller",
        watches: Vec::from([
            Watch::new(CLAIMS, Wake::With(grown)),
            Watch::new(VOLUMES, Wake::Nobody),
        ]),
        reconcile,
    }
}

/// The key of a claim that requests more than its capacity, when either changed.
fn grown(_: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let sizes = |row: &CachedObject| {
        let claim = row.facts::<PersistentVolumeClaim>();
        (claim.terms.size, claim.capacity)
    };
    let wants = delta.new.filter(|row| sizes(row).0 > sizes(row).1 && delta.differs(sizes));
    wants.map(|row| Key::new(CLAIMS, row.key.clone())).into_iter().collect()
}

fn reconcile(view: &InformerCache, key: &Key, _: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(CLAIMS, &key.object) else { return Plan::none() };
    let claim = row.facts::<PersistentVolumeClaim>();
    let Some(volume) = view.get(VOLUMES, &ObjectKey::new("", &*claim.volume)) else {
        return Plan::none();
    };
    let facts = volume.facts::<PersistentVolume>();
    let is_bound = facts.claim.as_ref().is_some_and(|own| own.uid == row.meta.uid);
    if !is_bound || &*claim.phase != "Bound" || claim.terms.size <= claim.capacity {
        return Plan::none();
    }
    if &*facts.provisioned_by != LOCAL_PATH_PROVISIONER {
        let why = "waiting for an external controller to expand this PVC";
        let (kind, reason) = (EventKind::Normal, "ExternalExpanding");
        let event = Event::about(row, "v1", "PersistentVolumeClaim", kind, reason, why);
        return Plan::none().with_event(event);
    }
    let size = json!({"storage": row.tree()["spec"]["resources"]["requests"]["storage"]});
    let patch = json!({"spec": {"capacity": size}});
    let volume =
        (facts.terms.size < claim.terms.size).then(|| Write::patch_exact(VOLUMES, volume, patch));
    // Sets `allocatedResources` as CSI resizers do, so that clients see the resize as complete.
    let status = json!({"capacity": size, "allocatedResources": size});
    let claim = Write::status(CLAIMS, row, &status);
    Plan::writes(volume.into_iter().collect()).then(claim.into_iter().collect())
}
