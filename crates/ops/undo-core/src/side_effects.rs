//! Finds the updates after which a controller would delete the data of a volume.
//!
//! Each is checked for the preview, and again just before it is made. No option allows one: a user
//! who wants that deletion can make the change with kubectl.

use core::ops::Range;

use knarr_api_core::ObjectKey;
use knarr_api_core::json::{items, text};
use knarr_history_core::{ObjectRef, is_terminating, uid};
use knarr_json_core::Value;
use knarr_pod_api_core::kept_volumes::{KEPT_UNTIL, annotated_time, is_kept};

use crate::api::{Api, StepError, get};
use crate::volume::{CLAIM_RESOURCE, is_deleted_on_release};

const VOLUMES: &str = "persistentvolumes";
const RELEASES_VOLUME: &str = "that would release the volume, and delete its data";
const RECLAIMS_VOLUME: &str =
    "its claim is deleted, so that would delete its data; undo the claim's deletion first";
const SCALES_DOWN: &str = "that would scale it down and, with whenScaled: Delete, delete claims; \
    use `kubectl scale` if you want that";

/// Why changing an object from `live` to `desired` would delete data, by these two alone.
pub(crate) fn of_update(object: &ObjectRef, live: &Value, desired: &Value) -> Option<&'static str> {
    match object.resource().as_str() {
        VOLUMES if is_reclaimed(desired) && claim_ref(desired) != claim_ref(live) => {
            Some(RELEASES_VOLUME)
        }
        VOLUMES => {
            let is_released = matches!(text(live, "/status/phase"), "Released" | "Failed");
            (is_released && ends_retention(live, desired)).then_some(RECLAIMS_VOLUME)
        }
        "statefulsets.apps" => deletes_claims(live, desired).then_some(SCALES_DOWN),
        _ => None,
    }
}

/// As [`of_update`], and reads a volume's claim: the volume's phase lags behind its deletion.
pub(crate) async fn check_update(
    api: &mut impl Api,
    object: &ObjectRef,
    live: &Value,
    desired: &Value,
) -> Result<(), StepError> {
    if let Some(why) = of_update(object, live, desired) {
        return Err(StepError::Permanent(why.into()));
    }

    let reference = claim_ref(live);
    let claim_uid = text(reference, "/uid");
    if object.resource() != VOLUMES || claim_uid.is_empty() || !ends_retention(live, desired) {
        return Ok(());
    }

    let key = ObjectKey::new(text(reference, "/namespace"), text(reference, "/name"));
    let claim = get(api, CLAIM_RESOURCE.object_path(&key, "")).await?;
    if uid(&claim) != claim_uid || is_terminating(&claim) {
        return Err(StepError::Permanent(RECLAIMS_VOLUME.into()));
    }
    Ok(())
}

fn claim_ref(volume: &Value) -> &Value {
    &volume["spec"]["claimRef"]
}

/// Whether a volume's data is deleted or scrubbed once it is released.
fn is_reclaimed(volume: &Value) -> bool {
    is_deleted_on_release(volume) || volume["spec"]["persistentVolumeReclaimPolicy"] == "Recycle"
}

/// Whether a released volume would lose its data sooner as `desired`.
fn ends_retention(live: &Value, desired: &Value) -> bool {
    if !is_reclaimed(desired) {
        return false;
    }

    // A kept volume without a valid time does not expire.
    let expires_sooner = annotated_time(desired, KEPT_UNTIL).is_some_and(|desired| {
        annotated_time(live, KEPT_UNTIL).is_none_or(|current| desired < current)
    });
    !is_reclaimed(live) || (is_kept(live) && (!is_kept(desired) || expires_sooner))
}

/// Whether a StatefulSet would delete the claims of some of its Pods as `desired`.
fn deletes_claims(live: &Value, desired: &Value) -> bool {
    let deletes_when_scaled = |set: &Value| {
        text(set, "/spec/persistentVolumeClaimRetentionPolicy/whenScaled") == "Delete"
            && items(set, "/spec/volumeClaimTemplates").next().is_some()
    };

    let mut existing = ordinals(live, "spec");
    // The policy also applies to the Pods of an earlier scale-down that have not ended yet.
    if !deletes_when_scaled(live) {
        existing.end = existing.end.max(ordinals(live, "status").end);
    }
    let kept = ordinals(desired, "spec");
    let loses_pods =
        !existing.is_empty() && (existing.start < kept.start || existing.end > kept.end);

    deletes_when_scaled(desired) && loses_pods
}

/// The ordinals of a StatefulSet's Pods, by the replicas in its `spec` or its `status`.
fn ordinals(set: &Value, part: &str) -> Range<i64> {
    let start = set["spec"]["ordinals"]["start"].as_i64().unwrap_or(0);
    start..start.saturating_add(set[part]["replicas"].as_i64().unwrap_or(0))
}
