//! Finds what to take back in the history, and makes the plan.

use alloc::format;
use alloc::string::{String, ToString};

use knarr_api_core::{ClientError, Method};
use knarr_diagnosis_core::timeline::sentence;
use knarr_history_core::{
    Diff, NOT_SERVED, ObjectVersions, Scope, Show, Timeline, TimelineQuery, Verb, uid,
};
use knarr_pod_api_core::kept_volumes::VolumeData;

use crate::api::{Api, StepError, call};
use crate::marker::Marker;
use crate::owned_claims::OwnedClaims;
use crate::ownership::is_managed_by_undo;
use crate::plan::{Mode, Options, Plan, about};
use crate::{earlier_deletions, side_effects, volume};

const UNFINISHED: &str = "its last edit is an unfinished undo; resume that with the command that \
    it printed, or choose an edit from `knarr history`";

/// What to take back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Point {
    /// The object's deletion, or else its last edit that is not a built-in controller's.
    LastEdit,
    /// The write of one revision.
    Revision(u64),
    /// Everything since a moment. For a Namespace, that includes its contents.
    Moment(String),
}

/// Why there is no plan. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum UndoError {
    /// The server is not knarr, or an earlier release.
    #[error("{}", NOT_SERVED)]
    NotServed,
    /// A request failed.
    #[error("failed to read the history: {0}")]
    History(ClientError),
    /// There is no such edit. Holds the server's warnings, each after a semicolon.
    #[error("the history has no such edit; check -n, and see `knarr history`{0}")]
    NoEdit(String),
    /// The object is absent at both revisions.
    #[error("the object exists neither now nor at revision {0}; see `knarr history`")]
    NoObject(u64),
    /// The named object itself cannot be restored, for this reason.
    #[error("cannot undo {0}")]
    Target(String),
}

impl From<ClientError> for UndoError {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Refused(status) if status.code == 404 => Self::NotServed,
            error => Self::History(error),
        }
    }
}

/// Plans the undo of one object. It only reads.
///
/// # Errors
/// [`UndoError`].
pub async fn prepare(
    api: &mut impl Api,
    scope: &Scope,
    point: &Point,
    options: Options,
) -> Result<Plan, UndoError> {
    let mut plan = match point {
        Point::Moment(moment) => {
            let diff = read_diff(api, scope, moment).await?;
            let title = format!("Going back to revision {}", diff.since);
            Plan::new(title, &diff, Mode::Moment, options)?
        }
        Point::Revision(revision) => {
            let query = TimelineQuery::of_revision(scope.clone(), *revision);
            plan_entry(api, &query, options).await?
        }
        Point::LastEdit => {
            let query = TimelineQuery {
                scope: scope.clone(),
                show: Show::Undoable,
                limit: 1,
                ..TimelineQuery::default()
            };
            plan_entry(api, &query, options).await?
        }
    };

    drop_harmful_steps(api, &mut plan).await?;
    for step in plan.steps.iter().filter(|step| volume::needs_volume(step)) {
        let answer = volume::request(api, Method::Get, step, plan.marker.revision).await;
        let (lines, line) = match answer {
            Ok(VolumeData::Lost(why)) => (&mut plan.problems, volume::loss(&why)),
            Ok(VolumeData::Kept) => (&mut plan.notes, "its data was kept, and comes back".into()),
            Ok(VolumeData::Bound | VolumeData::Releasing | VolumeData::Unmanaged) => continue,
            Err(error) => (&mut plan.notes, format!("failed to look up its volume: {error}")),
        };
        lines.insert(about(&step.object, &line));
    }

    let owned_claims = OwnedClaims::read(api, &plan).await;
    plan.problems.extend(owned_claims.problems);
    if plan.problems.is_empty() {
        plan.notes.extend(owned_claims.notes);
    }
    plan.prune_only_if_complete();
    Ok(plan)
}

/// Turns the steps that would delete data into problems. A check that fails for now is repeated
/// before its step.
async fn drop_harmful_steps(api: &mut impl Api, plan: &mut Plan) -> Result<(), UndoError> {
    for step in core::mem::take(&mut plan.steps) {
        match side_effects::check_step(api, &step).await {
            Err(StepError::Permanent(why)) if step.object == plan.target => {
                return Err(UndoError::Target(about(&step.object, &why)));
            }
            Err(StepError::Permanent(why)) => _ = plan.problems.insert(about(&step.object, &why)),
            Ok(()) | Err(StepError::Transient(_)) => plan.steps.push(step),
        }
    }
    Ok(())
}

async fn read_diff(api: &mut impl Api, scope: &Scope, since: &str) -> Result<Diff, UndoError> {
    Ok(call(api, Method::Get, Diff::path(scope, since)).await?)
}

/// Whether an undo wrote `next`, and has yet to restore the field managers.
fn is_unfinished_update(target: &ObjectVersions) -> bool {
    !is_managed_by_undo(&target.then)
        && is_managed_by_undo(&target.next)
        && is_managed_by_undo(&target.now)
}

/// Plans to take back the first entry of a timeline.
async fn plan_entry(
    api: &mut impl Api,
    query: &TimelineQuery,
    options: Options,
) -> Result<Plan, UndoError> {
    let timeline: Timeline = call(api, Method::Get, query.path()).await?;
    let Some(entry) = timeline.entries.first().filter(|entry| entry.verb.is_undoable()) else {
        let warnings = timeline.warnings.iter().flat_map(|warning| ["; ", warning.as_str()]);
        return Err(UndoError::NoEdit(warnings.collect()));
    };
    let diff = read_diff(api, &query.scope, &entry.revision.saturating_sub(1).to_string()).await?;

    // Taking back the write of an interrupted undo would make the mistake again.
    let is_last_edit = query.show == Show::Undoable;
    if is_last_edit
        && entry.verb == Verb::Changed
        && diff.target.as_ref().is_some_and(is_unfinished_update)
    {
        return Err(UndoError::Target(about(&entry.object, UNFINISHED)));
    }

    // After an interrupted undo, the last edit is that undo's own creation. Repeating the command
    // must not delete the object again, even with `--prune`.
    if entry.verb == Verb::Created
        && (is_last_edit || !options.prune)
        && let Some(marker) = diff.target.as_ref().and_then(|target| Marker::of(&target.now))
    {
        let earlier = read_diff(api, &query.scope, &marker.revision.to_string()).await?;
        if earlier.target.as_ref().is_some_and(|target| uid(&target.then) == marker.uid) {
            let title = format!("Completing the earlier undo to revision {}", marker.revision);
            return Plan::new(title, &earlier, Mode::Deletion, options);
        }
    }

    if entry.verb == Verb::Created
        && is_last_edit
        && !options.prune
        && let Some(revision) = earlier_deletions::of_predecessor(api, &query.scope, entry).await?
    {
        let why = format!(
            "it was deleted and created again; add --revision {revision} to take back the \
             deletion, or --prune to delete the new one"
        );
        return Err(UndoError::Target(about(&entry.object, &why)));
    }

    let mode = match entry.verb {
        Verb::Deleted => Mode::Deletion,
        Verb::Created => Mode::Creation,
        _ => Mode::Edit,
    };
    let mut plan = Plan::new(format!("Taking back: {}", sentence(entry)), &diff, mode, options)?;

    if mode == Mode::Deletion && entry.object.resource() == "namespaces" {
        let note = match earlier_deletions::note_on_contents(api, entry).await {
            Ok(note) => note,
            Err(error) => Some(format!("failed to look for earlier deletions: {error}")),
        };
        plan.notes.extend(note.map(|note| about(&entry.object, &note)));
    }
    plan.notes.extend(timeline.warnings);
    Ok(plan)
}
