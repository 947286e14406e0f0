//! Binds a recreated VolumeSnapshot to its former content, if that still exists.
//!
//! The new object names the content as its source. With the claim as its source, it would take a
//! snapshot of the present.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::json::text;
use knarr_api_core::{ApiRequest, ClientError, Method, ObjectKey};
use knarr_history_core::{ObjectRef, uid};
use knarr_json_core::{Value, json};
use knarr_pod_api_core::storage::LOCAL_PATH_PROVISIONER;
use knarr_pod_api_core::volume_snapshots::{CONTENTS, SCHEDULED_VOLUME, is_snapshot_name};
use knarr_views_core::Object;

use crate::api::{Api, StepError, get, get_at};
use crate::kinds::SNAPSHOTS;
use crate::marker::Marker;
use crate::merge::unset;
use crate::plan::{Action, Plan, Step, about};
use crate::planner::is_alive;
use crate::prepare::UndoError;

pub(crate) const LOST: &str = "a deleted snapshot cannot come back, unless it is a local one that \
    was deleted with its namespace and is still kept, or has the deletion policy Retain";
pub(crate) const REPLACED: &str = "a newer snapshot has its name; delete that first";
const NAMED_CONTENT: &str = "/spec/source/volumeSnapshotContentName";
const HOLDER: &str = "/spec/volumeSnapshotRef/uid";

/// Whether an object is a VolumeSnapshot that was taken of a claim, or an undo's recreation of one.
pub(crate) fn is_of_claim(object: &ObjectRef, version: &Value) -> bool {
    let is_recreation =
        || Marker::of(version).is_some() && is_snapshot_name(text(version, NAMED_CONTENT));
    object.resource() == SNAPSHOTS
        && (version["spec"]["source"]["persistentVolumeClaimName"].is_string() || is_recreation())
}

/// Whether a step recreates such a snapshot.
pub(crate) fn needs_content(step: &Step) -> bool {
    matches!(step.action, Action::Recreate { .. }) && is_of_claim(&step.object, &step.then)
}

/// Gives each recreated snapshot its content as its source, or drops it if that is gone.
pub(crate) async fn plan(api: &mut impl Api, plan: &mut Plan) -> Result<(), UndoError> {
    let mut dropped = Vec::new();
    for step in plan.steps.iter_mut().filter(|step| needs_content(step)) {
        let why: String = match former_content(api, step).await {
            Ok(Some(_)) => {
                step.body["spec"]["source"] =
                    json!({"volumeSnapshotContentName": content_name(step)});
                continue;
            }
            Ok(None) => LOST.into(),
            Err(error) => format!("failed to look up its VolumeSnapshotContent: {error}"),
        };

        // Its schedule deletes such a snapshot sooner or later anyway.
        let is_scheduled = Object(&step.then).metadata().label(SCHEDULED_VOLUME).is_some();
        dropped.push((step.object.clone(), is_scheduled && why == LOST, why));
    }

    for (object, is_expected, why) in dropped {
        if is_expected && plan.sole_target() != Some(&object) {
            plan.steps.retain(|step| step.object != object);
            plan.notes.insert(about(&object, &why));
        } else {
            plan.drop_steps(&object, &why)?;
        }
    }
    Ok(())
}

/// Points the content at the recreated `snapshot`. The update is conditional, so it either precedes
/// a purge, which then fails, or fails itself.
pub(crate) async fn bind(
    api: &mut impl Api,
    step: &Step,
    snapshot: &Value,
) -> Result<(), StepError> {
    let content = former_content(api, step).await?;
    let mut content = content.ok_or_else(|| StepError::Permanent(LOST.into()))?;
    if text(&content, HOLDER) == uid(snapshot) {
        return Ok(());
    }
    if text(snapshot, NAMED_CONTENT) != content_name(step) {
        return Err(StepError::Permanent(REPLACED.into()));
    }

    content["spec"]["volumeSnapshotRef"]["uid"] = uid(snapshot).into();
    unset(&mut content, "/spec/volumeSnapshotRef/resourceVersion");
    api.send(ApiRequest::new(Method::Put, content_path(step), Some(content))).await?;
    Ok(())
}

fn content_name(step: &Step) -> &str {
    text(&step.then, "/status/boundVolumeSnapshotContentName")
}

fn content_path(step: &Step) -> String {
    CONTENTS.object_path(&ObjectKey::new("", content_name(step)), "")
}

/// The local content that a step's snapshot had, as it is now; `None` if it is gone or another's.
async fn former_content(api: &mut impl Api, step: &Step) -> Result<Option<Value>, ClientError> {
    if !is_snapshot_name(content_name(step)) {
        return Ok(None);
    }

    let live = get(api, content_path(step)).await?;
    let reference = &live["spec"]["volumeSnapshotRef"];
    let is_available = is_alive(&live)
        && text(&live, "/spec/driver") == LOCAL_PATH_PROVISIONER
        && text(reference, "/namespace") == step.object.namespace
        && text(reference, "/name") == step.object.name;
    if !is_available {
        return Ok(None);
    }

    // A later tenant of the namespace can name any content, so only its own reference counts.
    let then = get_at(api, step.marker.revision, &content_path(step)).await?;
    Ok((text(&then, HOLDER) == uid(&step.then)).then_some(live))
}
