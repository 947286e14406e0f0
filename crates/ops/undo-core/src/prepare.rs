//! Finds what to take back in the history, and makes the plan.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::ClientError;
use knarr_diagnosis_core::timeline::sentence;
use knarr_history_core::{
    Diff, NOT_SERVED, ObjectRef, ObjectVersions, Scope, Show, Timeline, TimelineQuery, Verb,
    is_terminating, uid,
};
use knarr_views_core::PersistentVolume;

use crate::api::{Api, StepError, read_diff, read_timeline};
use crate::kinds::VOLUMES;
use crate::managers::is_managed_by_undo;
use crate::marker::Marker;
use crate::owned_claims::OwnedClaims;
use crate::plan::{Options, Origin, Plan, Step, about};
use crate::planner::{self, Mode, WITH_ITS_CLAIM};
use crate::{earlier_deletions, finished, mounts, side_effects, snapshot, versions, volume};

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
    /// More writes would have to be read than this limit.
    #[error(
        "that needs more than {0} writes to be read; undo objects by name, or a namespace with --at"
    )]
    TooLarge(usize),
}

impl UndoError {
    pub(crate) fn no_edit(timeline: &Timeline) -> Self {
        let warnings = timeline.warnings.iter().flat_map(|warning| ["; ", warning.as_str()]);
        Self::NoEdit(warnings.collect())
    }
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
    let part = Part::find(api, scope, point, options).await?;
    let target = part.diff.target.as_ref().ok_or(UndoError::NoObject(part.diff.since))?;

    let origin = match part.revision() {
        Some(revision) => Origin::Write(target.object.clone(), revision),
        None => Origin::Moment(target.object.clone(), part.diff.since),
    };

    let plan = Plan::new(part.title.clone(), origin, options);
    complete(api, plan, [part].into()).await
}

/// Adds the steps of each part to a plan, and then what they need.
pub(crate) async fn complete(
    api: &mut impl Api,
    mut plan: Plan,
    mut parts: Vec<Part>,
) -> Result<Plan, UndoError> {
    let replaced_namespaces = Vec::from_iter(parts.iter().filter_map(Part::replaced_namespace));
    let terminating_volumes = Vec::from_iter(parts.iter().filter_map(Part::terminating_volume));

    parts.sort_by_key(|part| part.diff.since);
    for mut part in parts {
        // It went with an earlier target, and has that one's marker if it is back already.
        if part.diff.target.as_ref().is_some_and(|it| plan.recreation(&it.object).is_some()) {
            continue;
        }
        finished::read_statuses(api, &mut part.diff).await?;
        planner::add(&mut plan, &part.diff, part.mode)?;
        plan.notes.extend(part.notes);
    }
    plan.remove_duplicates();

    // A volume that is being deleted stays so, unless its claim is recreated.
    for (volume, claim) in terminating_volumes {
        if plan.notes.remove(&about(&volume, WITH_ITS_CLAIM)) && plan.recreation(&claim).is_none() {
            plan.problems.insert(about(&volume, WITH_ITS_CLAIM));
        }
    }

    for name in replaced_namespaces {
        let is_it =
            |step: &Step| step.object.resource() == "namespaces" && step.object.name == name;
        if !plan.steps.iter().any(is_it) {
            plan.drop_contents(&name);
        }
    }

    snapshot::plan(api, &mut plan).await?;
    volume::keep_expanded_sizes(api, &mut plan).await?;
    drop_harmful_steps(api, &mut plan).await?;
    versions::plan(api, &mut plan).await?;
    mounts::plan(api, &mut plan).await?;
    plan.sort();
    volume::preview(api, &mut plan).await;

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
            Err(StepError::Permanent(why)) => plan.refuse(&step.object, &why)?,
            Ok(()) | Err(StepError::Transient(_)) => plan.steps.push(step),
        }
    }
    Ok(())
}

/// What is taken back of one object.
pub(crate) struct Part {
    pub(crate) title: String,
    pub(crate) diff: Diff,
    pub(crate) mode: Mode,
    pub(crate) notes: Vec<String>,
}

impl Part {
    /// The revision of the write that it takes back, if it is one write.
    pub(crate) fn revision(&self) -> Option<u64> {
        let target = self.diff.target.as_ref()?;
        let is_one_write = match self.mode {
            Mode::Creation | Mode::Edit => true,
            // It may be completing an undo to a moment.
            Mode::Deletion => Verb::of(&target.then, &target.next) == Verb::Deleted,
            Mode::Moment => false,
        };
        is_one_write.then_some(self.diff.since + 1)
    }

    /// The name of its target, if that is a Namespace that a newer one has replaced.
    fn replaced_namespace(&self) -> Option<String> {
        let target = self.diff.target.as_ref()?;
        let is_replaced = target.object.resource() == "namespaces"
            && !target.then.is_null()
            && uid(&target.now) != uid(&target.then);
        is_replaced.then(|| target.object.name.clone())
    }

    /// Its target and that one's claim, if it is a PersistentVolume that is being deleted.
    fn terminating_volume(&self) -> Option<(ObjectRef, ObjectRef)> {
        let target = self.diff.target.as_ref().filter(|it| it.object.resource() == VOLUMES)?;
        let reference = PersistentVolume(&target.then).spec().claim_ref();
        let claim = volume::claim_named(reference.namespace(), reference.name());
        is_terminating(&target.now).then(|| (target.object.clone(), claim))
    }

    pub(crate) async fn find(
        api: &mut impl Api,
        scope: &Scope,
        point: &Point,
        options: Options,
    ) -> Result<Self, UndoError> {
        let query = match point {
            Point::Moment(moment) => {
                let diff = read_diff(api, scope, moment).await?;
                let title = format!("Going back to revision {}", diff.since);
                return Ok(Self { title, diff, mode: Mode::Moment, notes: Vec::new() });
            }
            Point::Revision(revision) => TimelineQuery::of_revision(scope.clone(), *revision),
            Point::LastEdit => TimelineQuery {
                scope: scope.clone(),
                show: Show::Undoable,
                limit: 1,
                ..TimelineQuery::default()
            },
        };
        first_entry(api, &query, options).await
    }
}

/// Whether an undo wrote `next`, and has yet to restore the field managers.
fn is_unfinished_update(target: &ObjectVersions) -> bool {
    !is_managed_by_undo(&target.then)
        && is_managed_by_undo(&target.next)
        && is_managed_by_undo(&target.now)
}

/// The part that takes back the first entry of a timeline.
async fn first_entry(
    api: &mut impl Api,
    query: &TimelineQuery,
    options: Options,
) -> Result<Part, UndoError> {
    let timeline = read_timeline(api, query).await?;
    let Some(entry) = timeline.entries.first().filter(|entry| entry.verb.is_undoable()) else {
        return Err(UndoError::no_edit(&timeline));
    };
    let diff = read_diff(api, &query.scope, entry.revision.saturating_sub(1)).await?;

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
        let earlier = read_diff(api, &query.scope, marker.revision).await?;
        if earlier.target.as_ref().is_some_and(|target| uid(&target.then) == marker.uid) {
            let title = format!("Completing the earlier undo to revision {}", marker.revision);
            return Ok(Part { title, diff: earlier, mode: Mode::Deletion, notes: Vec::new() });
        }
    }

    if entry.verb == Verb::Created
        && is_last_edit
        && !options.prune
        && let Some(revision) = earlier_deletions::of_predecessor(api, &query.scope, entry).await?
    {
        let why = format!(
            "it was deleted and created again; add --revision {revision} to take back the deletion"
        );
        return Err(UndoError::Target(about(&entry.object, &why)));
    }

    let mut notes = Vec::from_iter(timeline.warnings.iter().cloned());
    if entry.verb == Verb::Deleted && entry.object.resource() == "namespaces" {
        let note = match earlier_deletions::note_on_contents(api, entry).await {
            Ok(note) => note,
            Err(error) => Some(format!("failed to look for earlier deletions: {error}")),
        };
        notes.extend(note.map(|note| about(&entry.object, &note)));
    }

    let title = format!("Taking back: {}", sentence(entry));
    Ok(Part { title, diff, mode: Mode::of(entry.verb), notes })
}
