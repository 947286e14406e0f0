//! Finds the writes after which a built-in controller would delete the data of a volume.
//!
//! Each is checked for the preview, and again just before it is made. No option allows one: a user
//! who wants that deletion can make the change with kubectl.

use alloc::vec::Vec;

use knarr_api_core::json::items;
use knarr_api_core::{ClientError, ObjectKey, Resource};
use knarr_history_core::{ObjectRef, is_terminating, uid};
use knarr_json_core::Value;
use knarr_pod_api_core::kept_volumes::{KEPT_UNTIL, annotated_time, is_kept};
use knarr_views_core::{
    HorizontalPodAutoscaler, PersistentVolume, PersistentVolumePhase,
    PersistentVolumeReclaimPolicy, Pod, StatefulSet,
};

use crate::api::{Api, StepError, get, list};
use crate::kinds::{KEPT_VOLUMES, VOLUMES};
use crate::plan::{Action, Step};
use crate::volume::{CLAIM_RESOURCE, is_deleted_on_release};
use crate::workload::{PODS, ordinal_of, ordinals};

pub(crate) const STATEFUL_SETS: Resource = Resource::new("apps/v1", "statefulsets");
const AUTOSCALERS: &str = "horizontalpodautoscalers.autoscaling";
const SETS: &str = "statefulsets.apps";

const RELEASES_VOLUME: &str = "that would release the volume, and delete its data";
const RECLAIMS_VOLUME: &str =
    "its claim is deleted, so that would delete its data; undo the claim's deletion first";
const SCALES_DOWN: &str = "that would scale it down and, with whenScaled: Delete, delete claims; \
    use `kubectl scale` if you want that";
const AUTOSCALES: &str = "that would scale its StatefulSet down and, with whenScaled: Delete, \
    delete claims; use `kubectl edit` if you want that";
const ADOPTS: &str = "it would adopt Pods beyond its replicas and, with whenScaled: Delete, delete \
    claims; undo its deletion instead, or delete those Pods first";

/// Why changing an object from `live` to `desired` would delete data, by these two alone.
pub(crate) fn of_update(object: &ObjectRef, live: &Value, desired: &Value) -> Option<&'static str> {
    match object.resource().as_str() {
        VOLUMES | KEPT_VOLUMES => {
            of_volume_update(PersistentVolume(live), PersistentVolume(desired))
        }
        SETS => deletes_claims(StatefulSet(live), StatefulSet(desired)).then_some(SCALES_DOWN),
        _ => None,
    }
}

fn of_volume_update(
    live: PersistentVolume<'_>,
    desired: PersistentVolume<'_>,
) -> Option<&'static str> {
    if is_reclaimed(desired) && desired.spec().claim_ref().json() != live.spec().claim_ref().json()
    {
        return Some(RELEASES_VOLUME);
    }

    let is_released = matches!(
        live.status().phase(),
        PersistentVolumePhase::Released | PersistentVolumePhase::Failed
    );
    (is_released && ends_retention(live, desired)).then_some(RECLAIMS_VOLUME)
}

/// As [`of_update`], and reads the other objects that decide. `live` is null for a creation.
pub(crate) async fn check(
    api: &mut impl Api,
    object: &ObjectRef,
    live: &Value,
    desired: &Value,
) -> Result<(), StepError> {
    let namespace = object.namespace.as_str();
    let refusal = match object.resource().as_str() {
        SETS if live.is_null() => {
            adopts_surplus_pods(api, object, StatefulSet(desired)).await?.then_some(ADOPTS)
        }
        AUTOSCALERS => {
            let [live, desired] = [live, desired].map(HorizontalPodAutoscaler);
            forces_scale_down(api, namespace, live, desired).await?.then_some(AUTOSCALES)
        }
        _ if live.is_null() => None,
        VOLUMES
            if ends_retention(PersistentVolume(live), PersistentVolume(desired))
                && has_lost_its_claim(api, PersistentVolume(live)).await? =>
        {
            Some(RECLAIMS_VOLUME)
        }
        _ => of_update(object, live, desired),
    };
    refusal.map_or(Ok(()), |why| Err(StepError::Permanent(why.into())))
}

/// Checks a step as it was planned, for the preview.
pub(crate) async fn check_step(api: &mut impl Api, step: &Step) -> Result<(), StepError> {
    match &step.action {
        _ if step.written_at.is_some() => Ok(()),
        Action::Recreate { exists: false } => {
            check(api, &step.object, &Value::Null, &step.then).await
        }
        Action::Update { from, to, .. } => check(api, &step.object, from, to).await,
        Action::Recreate { exists: true } | Action::Delete { .. } => Ok(()),
    }
}

/// Reads a volume's claim, because the volume's phase lags behind its deletion.
async fn has_lost_its_claim(
    api: &mut impl Api,
    volume: PersistentVolume<'_>,
) -> Result<bool, ClientError> {
    let reference = volume.spec().claim_ref();
    let claim_uid = reference.uid().unwrap_or_default();
    if claim_uid.is_empty() {
        return Ok(false);
    }

    let key = ObjectKey::new(reference.namespace(), reference.name());
    let claim = get(api, CLAIM_RESOURCE.object_path(&key, "")).await?;
    Ok(uid(&claim) != claim_uid || is_terminating(&claim))
}

/// Whether a new StatefulSet would adopt orphaned Pods only to delete them with their claims.
async fn adopts_surplus_pods(
    api: &mut impl Api,
    object: &ObjectRef,
    set: StatefulSet<'_>,
) -> Result<bool, ClientError> {
    if !deletes_when_scaled(set) {
        return Ok(false);
    }

    let orphans = orphaned_ordinals(api, object).await?;
    Ok(orphans.iter().any(|ordinal| !ordinals(set).contains(ordinal)))
}

/// The ordinals of the Pods that a new StatefulSet would adopt.
pub(crate) async fn orphaned_ordinals(
    api: &mut impl Api,
    set: &ObjectRef,
) -> Result<Vec<i64>, ClientError> {
    let pods = list(api, PODS.path(&set.namespace)).await?;
    let orphans =
        items(&pods, "/items").map(Pod).filter(|pod| pod.metadata().controller().is_none());
    Ok(orphans.filter_map(|pod| ordinal_of(pod.metadata().name(), &set.name)).collect())
}

/// Whether an autoscaler's new maximum would make its StatefulSet delete claims.
async fn forces_scale_down(
    api: &mut impl Api,
    namespace: &str,
    live: HorizontalPodAutoscaler<'_>,
    desired: HorizontalPodAutoscaler<'_>,
) -> Result<bool, ClientError> {
    let max_replicas = desired.spec().max_replicas();
    let target = desired.spec().scale_target_ref();
    let is_changed = max_replicas != live.spec().max_replicas()
        || target.json() != live.spec().scale_target_ref().json();
    if !is_changed || target.kind() != "StatefulSet" {
        return Ok(false);
    }

    let key = ObjectKey::new(namespace, target.name());
    let set = get(api, STATEFUL_SETS.object_path(&key, "")).await?;
    let set = StatefulSet(&set);
    Ok(deletes_when_scaled(set) && max_replicas < set.spec().replicas())
}

/// Whether a volume's data is deleted or scrubbed once it is released.
fn is_reclaimed(volume: PersistentVolume<'_>) -> bool {
    is_deleted_on_release(volume)
        || volume.spec().persistent_volume_reclaim_policy()
            == PersistentVolumeReclaimPolicy::Recycle
}

/// Whether a released volume would lose its data sooner as `desired`.
fn ends_retention(live: PersistentVolume<'_>, desired: PersistentVolume<'_>) -> bool {
    if !is_reclaimed(desired) {
        return false;
    }

    // A kept volume without a valid time does not expire.
    let expires_sooner = annotated_time(desired.json(), KEPT_UNTIL).is_some_and(|desired| {
        annotated_time(live.json(), KEPT_UNTIL).is_none_or(|current| desired < current)
    });
    !is_reclaimed(live) || (is_kept(live.json()) && (!is_kept(desired.json()) || expires_sooner))
}

fn deletes_when_scaled(set: StatefulSet<'_>) -> bool {
    let spec = set.spec();
    spec.persistent_volume_claim_retention_policy().when_scaled() == "Delete"
        && !spec.volume_claim_templates().is_empty()
}

/// Whether a StatefulSet would delete the claims of some of its Pods as `desired`.
fn deletes_claims(live: StatefulSet<'_>, desired: StatefulSet<'_>) -> bool {
    let mut existing = ordinals(live);
    // The policy also applies to the Pods of an earlier scale-down that have not ended yet.
    if !deletes_when_scaled(live) {
        let running_end = existing.start.saturating_add(live.status().replicas());
        existing.end = existing.end.max(running_end);
    }
    let kept = ordinals(desired);
    let loses_pods =
        !existing.is_empty() && (existing.start < kept.start || existing.end > kept.end);

    deletes_when_scaled(desired) && loses_pods
}
