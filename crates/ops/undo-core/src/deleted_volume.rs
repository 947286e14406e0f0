//! Finds out whether the data of a deleted PersistentVolume is still there, and recreates it.
//!
//! Deleting a PersistentVolume deletes no data. Only its provisioner does, for a released volume
//! with the policy `Delete`.

use knarr_api_core::{ApiRequest, ClientError, Method, Reason};
use knarr_history_core::{ObjectRef, Show, TimelineQuery, configuration, is_terminating, uid};
use knarr_json_core::Value;
use knarr_pod_api_core::kept_volumes::{FINALIZER, first_uid};
use knarr_pod_api_core::local_volumes::{DELETING, is_local_path};
use knarr_views_core::{PersistentVolume, PersistentVolumePhase, PersistentVolumeReclaimPolicy};

use crate::api::{Api, get, get_at, read_timeline};
use crate::marker::Marker;
use crate::merge::unset;
use crate::plan::Step;
use crate::volume::{is_deleted_on_release, volume_object};

/// What became of the volume that a claim had.
pub(crate) enum Fate {
    /// The PersistentVolume is gone, but not its data. Holds its last version.
    Intact(Value),
    /// The PersistentVolume is being deleted, but not its data.
    Terminating,
    /// The data is gone, or is being deleted.
    Erased,
    /// Another claim or another volume has taken its place.
    Taken,
    /// The user may not read PersistentVolumes.
    Hidden,
}

/// The fate of the volume of a step's claim, which the API server cannot hand back.
pub(crate) async fn fate(api: &mut impl Api, step: &Step) -> Result<Fate, ClientError> {
    let object = volume_object(step);
    let live = match get(api, object.path()).await {
        Err(error) if error.is(Reason::Forbidden) => return Ok(Fate::Hidden),
        live => live?,
    };
    let is_gone = live.is_null();
    let last = if is_gone { before_last_write(api, &object, Show::All).await? } else { live };

    let former = former_volume(api, step).await?;
    let is_same =
        former.is_some_and(|it| first_uid(&last) == first_uid(&it) || Marker::of(&last).is_some());
    if !is_same || !names_claim(&last, &step.object) {
        return Ok(Fate::Taken);
    }

    let is_deleted = is_gone || is_terminating(&last);
    let volume = PersistentVolume(&last);
    let keeps_data = match volume.spec().persistent_volume_reclaim_policy() {
        PersistentVolumeReclaimPolicy::Recycle => false,
        _ if !is_deleted_on_release(volume) => !is_being_removed(volume),
        // The local-path provisioner leaves a volume alone that was deleted before its claim.
        _ if is_deleted && is_local_path(volume) && !is_being_removed(volume) => {
            let before_deletion = before_last_write(api, &object, Show::Undoable).await?;
            PersistentVolume(&before_deletion).status().phase() == PersistentVolumePhase::Bound
        }
        _ => false,
    };

    Ok(match keeps_data {
        true if is_gone => Fate::Intact(last),
        true if is_deleted => Fate::Terminating,
        true => Fate::Taken,
        false => Fate::Erased,
    })
}

/// The volume of a step's claim as it was, if it was bound to that claim. Anyone can name a volume
/// in a claim, so only the volume's own reference counts.
pub(crate) async fn former_volume(
    api: &mut impl Api,
    step: &Step,
) -> Result<Option<Value>, ClientError> {
    let volume = get_at(api, step.marker.revision, &volume_object(step).path()).await?;
    let was_bound = PersistentVolume(&volume).spec().claim_ref().uid() == Some(uid(&step.then));
    Ok(was_bound.then_some(volume))
}

/// Whether a node was asked to remove a local volume's directory, or is about to be.
fn is_being_removed(volume: PersistentVolume<'_>) -> bool {
    volume.metadata().annotation(DELETING).is_some() || volume.metadata().has_finalizer(FINALIZER)
}

/// Whether a PersistentVolume refers to a claim of this namespace and name.
pub(crate) fn names_claim(volume: &Value, claim: &ObjectRef) -> bool {
    let reference = PersistentVolume(volume).spec().claim_ref();
    reference.namespace() == claim.namespace && reference.name() == claim.name
}

/// An object before its newest write of those that `show` selects; null if there is none.
async fn before_last_write(
    api: &mut impl Api,
    object: &ObjectRef,
    show: Show,
) -> Result<Value, ClientError> {
    let query = TimelineQuery { scope: object.scope(), show, limit: 1, ..TimelineQuery::default() };
    match read_timeline(api, &query).await?.entries.first() {
        Some(entry) => get_at(api, entry.revision - 1, &object.path()).await,
        None => Ok(Value::Null),
    }
}

/// Creates a PersistentVolume from its last version, bound to the recreated claim. With the former
/// claim's UID it would be released at once.
pub(crate) async fn recreate(
    api: &mut impl Api,
    step: &Step,
    last: &Value,
    claim: &Value,
) -> Result<(), ClientError> {
    let mut body = configuration(last);
    body["spec"]["claimRef"]["uid"] = uid(claim).into();
    unset(&mut body, "/spec/claimRef/resourceVersion");
    step.marker.set(&mut body);

    let path = volume_object(step).collection_path();
    api.send(ApiRequest::new(Method::Post, path, Some(body))).await.map(drop)
}
