//! Finds a claim that got a new, empty volume although another was probably meant for it.

use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::encoded;
use knarr_pod_api_core::kept_volumes::{KEPT_UNTIL, RECORDS, first_created, is_kept};
use knarr_pod_api_core::storage::volume_claim;
use knarr_pod_api_core::volume_transfers::COPY_OF;
use knarr_views_core::PersistentVolumePhase;

use crate::volumes::VOLUMES;
use crate::{Answer, BRIEF, CLAIMS, Code, Finding, Object, Snapshot, items, quoted};

/// The number of volumes that are compared with a claim.
const MAX_VOLUMES: usize = 500;

/// The objects of a list. Tenants may not read these lists, which is not worth a note.
fn listed<'a>(kind: &'static str, path: &str, cluster: &'a Snapshot) -> Vec<Object<'a>> {
    match cluster.peek(&format!("{BRIEF}{path}")) {
        Some(Answer::Found(list)) => {
            items(list, "/items").map(|it| Object::new(kind, it)).collect()
        }
        _ => Vec::new(),
    }
}

/// The suspicions about the claims of a Pod.
pub(crate) fn of_pod(pod: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let names = pod.as_pod().spec().volumes().filter_map(|it| volume_claim(pod.tree, it.json()));
    let claims = names.filter_map(|name| cluster.find(CLAIMS, pod.namespace(), &name));
    claims.filter_map(|claim| of_claim(&claim, cluster)).collect()
}

/// The suspicion about a bound claim.
pub(crate) fn of_claim(claim: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let path = format!("{}?limit={MAX_VOLUMES}", VOLUMES.path(""));
    let volumes = listed("persistentvolume", &path, cluster);
    let bound = volumes.iter().find(|it| it.name() == claim.as_claim().spec().volume_name())?;

    // After a recovery, the kept volume is the newer and empty one.
    let created = |volume: &Object<'_>| first_created(volume.tree);
    let path = format!("{}?limit={MAX_VOLUMES}", RECORDS.path(""));
    let records = listed("keptvolume", &path, cluster);
    let predecessors = volumes.iter().chain(&records).filter(|volume| {
        let holder = volume.as_volume().spec().claim_ref();
        is_kept(volume.tree)
            && volume.metadata().annotation(COPY_OF).is_none()
            && (holder.namespace(), holder.name()) == (claim.namespace(), claim.name())
            && created(volume) < created(bound)
    });
    match predecessors.max_by_key(|it| created(it)) {
        Some(volume) => Some(kept(claim, volume)),
        None => volumes.iter().find_map(|volume| other_class(claim, volume)),
    }
}

/// The suspicion about an Available volume.
pub(crate) fn of_volume(volume: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    (volume.as_volume().status().phase() == PersistentVolumePhase::Available).then_some(())?;
    let selector = encoded(&format!("metadata.name={}", volume.name()));
    let path = format!("{}?fieldSelector={selector}", CLAIMS.path(""));
    listed("persistentvolumeclaim", &path, cluster).iter().find_map(|it| other_class(it, volume))
}

fn kept(claim: &Object<'_>, volume: &Object<'_>) -> Finding {
    let until = volume.metadata().annotation(KEPT_UNTIL).map(|time| format!(" until {time}"));
    let message = format!(
        "was created again and got a new volume; its earlier data is kept in {}{}",
        volume.id(),
        until.unwrap_or_default()
    );

    // The recovery deletes the claim, which may hold new data, so no command for it is printed.
    let remedy = format!(
        "to get the earlier data back, find the deletion with `knarr history {} -n {} --all`; the \
         manual's page on undo has the steps",
        quoted(&format!("pvc/{}", claim.name())),
        quoted(claim.namespace())
    );
    claim.finding(Code::KeptVolumeUnused, &message).suspicion().remedy(remedy)
}

/// An Available volume with the name of a claim that is bound in another class.
fn other_class(claim: &Object<'_>, volume: &Object<'_>) -> Option<Finding> {
    let wanted = claim.as_claim().spec().storage_class_name().unwrap_or_default();
    let offered = volume.as_volume().spec().storage_class_name();
    let is_passed_over = volume.name() == claim.name()
        && volume.as_volume().status().phase() == PersistentVolumePhase::Available
        && !claim.as_claim().spec().volume_name().is_empty()
        && wanted != offered;

    is_passed_over.then(|| {
        let message = format!(
            "got another volume, and {} stays unused: the claim has storageClassName {wanted:?}, \
             and that volume {offered:?}",
            volume.id()
        );
        let default = Finding::detail("a claim without storageClassName gets the default class");
        let remedy = format!(
            "recreate the claim with storageClassName: {offered:?} and volumeName: {}",
            volume.name()
        );
        claim
            .finding(Code::VolumePassedOver, &message)
            .because([default])
            .suspicion()
            .remedy(remedy)
    })
}
