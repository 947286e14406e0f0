//! Decides, for each object of a [`Diff`], whether it is recreated, updated, deleted or left.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_diagnosis_core::visible;
use knarr_history_core::{
    Diff, ObjectRef, ObjectVersions, Verb, configuration, is_generated, is_terminating, uid,
};
use knarr_json_core::Value;
use knarr_pod_api_core::kept_volumes::is_kept;
use knarr_pod_api_core::local_volumes::is_local_path;
use knarr_views_core::{Object, OwnerReference, PersistentVolume, PersistentVolumePhase};

use crate::finished::is_finished;
use crate::kinds::{self, CLAIMS, DEFINITIONS, KEPT_VOLUMES, SNAPSHOT_CONTENTS, VOLUMES};
use crate::list_keys::ListKeys;
use crate::managers::is_managed_by_undo;
use crate::marker::Marker;
use crate::merge::{merge, unset};
use crate::order::Stage;
use crate::ownership::{has_controller, owners_of};
use crate::plan::{Action, Plan, REPLACED, Step, about, is_restored};
use crate::prepare::UndoError;
use crate::versions::Versions;
use crate::volume::{self, is_deleted_on_release};
use crate::workload::Workload;
use crate::{held_rollout, side_effects, snapshot};

const KEPT_FOR_DATA: &str = "it is newer, but stays because it may hold data";
pub(crate) const WITH_ITS_CLAIM: &str = "it keeps its data, and comes back only with its claim; if \
    that still exists, scale its workload to 0, delete the claim, and undo that deletion";
const IMMUTABLE: &str = "it is immutable now; delete it, and undo with --at and an earlier moment";
const HELM_RECORD: &str = "Helm's record is kept with the newer ones; --prune reverts them";

/// What is taken back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// The target's creation.
    Creation,
    /// One change of the target. Later changes of other fields stay.
    Edit,
    /// The deletion of the target, and of what went with it.
    Deletion,
    /// All changes.
    Moment,
}

impl Mode {
    /// The mode that takes back a write.
    pub(crate) fn of(verb: Verb) -> Self {
        match verb {
            Verb::Deleted => Self::Deletion,
            Verb::Created => Self::Creation,
            _ => Self::Edit,
        }
    }
}

enum Decision {
    /// Possibly none.
    Actions(Vec<Action>),
    /// This update is in effect already.
    Written(Action),
    /// The object is left out on purpose, for this reason.
    Skip(&'static str),
    /// The object cannot be restored, for this reason.
    Fail(&'static str),
}

/// Whether a version exists and is not being deleted.
pub(crate) fn is_alive(version: &Value) -> bool {
    !version.is_null() && !is_terminating(version)
}

/// Whether the object of the past revision has been deleted since.
fn is_deleted(versions: &ObjectVersions) -> bool {
    !is_alive(&versions.now) || uid(&versions.now) != uid(&versions.then)
}

/// Whether taking back the edit from `then` to `next` would discard a later change.
fn is_superseded(versions: &ObjectVersions, keys: &ListKeys) -> bool {
    let [then, next, now] = [&versions.then, &versions.next, &versions.now].map(|version| {
        let mut compared = kinds::without_edit_records(version);
        // An undo leaves the size of an expanded claim.
        if versions.object.resource() == CLAIMS {
            unset(&mut compared, volume::SIZE);
        }
        compared
    });

    let is_in_effect = merge(&now, &then, &next, keys) == now;
    let is_taken_back = merge(&now, &next, &then, keys) == now;
    !is_in_effect && !is_taken_back
}

/// Adds the steps for the target of a diff, and for what went with it.
pub(crate) fn add(plan: &mut Plan, diff: &Diff, mode: Mode) -> Result<(), UndoError> {
    let target = diff.target.as_ref().ok_or(UndoError::NoObject(diff.since))?;
    let planner = Planner::new(diff, target, mode);
    plan.targets.insert(target.object.clone());
    plan.planned_at = plan.planned_at.max(diff.revision);

    // With `--prune` for one of several objects, the user has not agreed to lose data.
    let is_newer = !is_alive(&target.then) && is_alive(&target.now);
    if is_newer && kinds::holds_data(&target.object) && plan.sole_target().is_none() {
        plan.kept.insert(about(&target.object, KEPT_FOR_DATA));
        return Ok(());
    }

    // An undo may have given it to a claim, which stays.
    if mode == Mode::Edit
        && is_kept(&target.then)
        && !is_kept(&target.next)
        && plan.sole_target().is_none()
    {
        plan.kept.insert(about(&target.object, "it does not become a kept volume again"));
        return Ok(());
    }

    let decision = planner.decide_target(plan);
    match decision {
        Decision::Skip(why) if plan.sole_target().is_none() => {
            plan.notes.insert(about(&target.object, why));
            return Ok(());
        }
        Decision::Skip(why) | Decision::Fail(why) => return plan.refuse(&target.object, why),
        Decision::Actions(_) | Decision::Written(_) => {}
    }

    if mode != Mode::Edit {
        plan.problems.extend(diff.withheld.iter().map(|line| visible(line)));
        for versions in &diff.related {
            let decision = planner.decide_related(plan, versions);
            planner.add(plan, versions, decision);
        }
    }
    planner.add(plan, target, decision);
    Ok(())
}

/// Adds the step that makes the claim of a diff exist, even if it was terminating then.
pub(crate) fn add_claim(plan: &mut Plan, diff: &Diff) {
    if let Some(claim) = &diff.target {
        let planner = Planner::new(diff, claim, Mode::Deletion);
        let decision = planner.recreate(plan, claim);
        planner.add(plan, claim, decision);
    }
}

struct Planner<'a> {
    mode: Mode,
    marker: Marker,
    target: &'a ObjectVersions,
    /// All objects of the diff, by their UIDs at the past revision.
    by_uid: BTreeMap<&'a str, &'a ObjectVersions>,
}

impl<'a> Planner<'a> {
    fn new(diff: &'a Diff, target: &'a ObjectVersions, mode: Mode) -> Self {
        Self {
            mode,
            marker: Marker { uid: uid(&target.then).into(), revision: diff.since },
            target,
            by_uid: diff.related.iter().chain([target]).map(|it| (uid(&it.then), it)).collect(),
        }
    }

    fn add(&self, plan: &mut Plan, versions: &ObjectVersions, decision: Decision) {
        let object = &versions.object;
        match decision {
            Decision::Skip(why) => _ = plan.notes.insert(about(object, why)),
            Decision::Fail(why) => _ = plan.problems.insert(about(object, why)),
            Decision::Written(action) => {
                let written_at = Object(&versions.now).metadata().resource_version().parse().ok();
                let lacks_managers = is_managed_by_undo(&versions.now);
                plan.steps.push(Step { written_at, lacks_managers, ..self.step(versions, action) });
            }
            Decision::Actions(actions) => {
                for action in actions {
                    let step = self.step(versions, action);
                    plan.notes.extend(note_on(&step));
                    plan.steps.push(step);
                }
            }
        }
    }

    fn step(&self, versions: &ObjectVersions, action: Action) -> Step {
        let ObjectVersions { object, then, mut owners, last_status, .. } = versions.clone();
        // The server does not know the kinds of a deleted CRD.
        for owner in owners_of(&then).filter_map(|reference| self.owner(reference)) {
            owners.insert(uid(&owner.then).into(), owner.object.clone());
        }

        let mut body = Value::Null;
        if matches!(action, Action::Recreate { .. }) {
            body = kinds::for_creation(&object, &then);
            if object.resource() == CLAIMS {
                volume::request_expanded_size(&mut body, &then, &last_status);
            }
        }

        // If the contents were deleted first, they would be lost even if the deletion of their
        // container is refused, and an undo of that deletion would bring it back empty.
        let is_cascaded = object != self.target.object
            && !is_alive(&self.target.then)
            && Stage::of(&self.target.object) == Stage::Container;

        let is_deletion = matches!(action, Action::Delete { .. });
        Step {
            stage: if is_deletion { Stage::Deletion } else { Stage::of(&object) },
            marker: self.marker.clone(),
            object,
            action,
            then,
            body,
            owners,
            is_cascaded,
            mounts: Vec::new(),
            versions: Versions::Template,
            written_at: None,
            lacks_managers: false,
        }
    }

    fn owner(&self, reference: OwnerReference<'_>) -> Option<&ObjectVersions> {
        self.by_uid.get(reference.uid().unwrap_or_default()).copied()
    }

    fn is_restored(&self, versions: &ObjectVersions) -> bool {
        is_restored(&versions.object, &self.marker, &versions.then, &versions.now)
    }

    fn decide_target(&self, plan: &Plan) -> Decision {
        let ObjectVersions { object, then, next, now, .. } = self.target;
        match self.mode {
            Mode::Edit => self.decide_edit(plan),
            Mode::Creation if uid(next) != uid(now) || !is_alive(now) => {
                Decision::Skip("it was deleted since")
            }
            _ if !is_alive(then) && !is_alive(now) => {
                Decision::Skip("it was absent or terminating then too; see `knarr history`")
            }
            _ if !is_alive(then) && plan.options.prune => delete(now),
            _ if !is_alive(then) && object.resource() == "namespaces" => Decision::Fail(
                "that would delete it with all its contents; to take back a change in it, use the \
                 command that `knarr history` shows, or --at with a moment before the change",
            ),
            _ if !is_alive(then) && kinds::holds_data(object) => {
                Decision::Fail("that would delete it with its data; see `knarr history`")
            }
            _ if !is_alive(then) => Decision::Fail(
                "that would delete it; add --prune, or choose an edit from `knarr history`",
            ),
            _ if is_deleted(self.target) || held_rollout::is_under_way(now) => {
                self.recreate(plan, self.target)
            }
            _ => update(self.target, kinds::for_update(object, then, now)),
        }
    }

    fn decide_edit(&self, plan: &Plan) -> Decision {
        let ObjectVersions { then, next, now, .. } = self.target;
        let keys = ListKeys::of(&[then, next, now]);
        let may_overwrite = plan.options.overwrite;

        if !is_alive(now) {
            return Decision::Fail("it was deleted since; undo that first");
        }
        if !may_overwrite && !self.is_restored(self.target) && uid(now) != uid(then) {
            return Decision::Fail(REPLACED);
        }
        if held_rollout::is_under_way(then) {
            return Decision::Fail("that write was a step of an undo; choose an earlier edit");
        }
        if held_rollout::is_under_way(now) {
            return self.continue_replay();
        }
        if !may_overwrite && is_superseded(self.target, &keys) {
            return Decision::Fail(
                "the same fields were changed again since; add --overwrite to discard that too",
            );
        }

        let [then_spec, next_spec, now_spec] = [then, next, now].map(configuration);
        let to = merge(&now_spec, &next_spec, &then_spec, &keys);
        if to != now_spec {
            return update(self.target, to);
        }
        let from = merge(&now_spec, &then_spec, &next_spec, &keys);
        Decision::Written(Action::Update { uid: uid(now).into(), from, to })
    }

    /// Completes the replay of a rollout that an undo of this edit has begun.
    fn continue_replay(&self) -> Decision {
        let ObjectVersions { then, next, .. } = self.target;
        if then["spec"]["replicas"] == next["spec"]["replicas"] {
            return Decision::Fail("an undo of it is unfinished; resume that first");
        }
        Decision::Actions([Action::Recreate { exists: true }].into())
    }

    fn decide_related(&self, plan: &Plan, versions: &ObjectVersions) -> Decision {
        let ObjectVersions { object, then, now, .. } = versions;
        let nothing = Decision::Actions(Vec::new());

        // If the target is deleted, the preview names all that goes with it.
        if !is_alive(then) || !is_alive(&self.target.then) {
            let is_automatic = has_controller(now) || kinds::is_default_account(object);
            if !is_alive(now) || is_automatic {
                return nothing;
            }
            if plan.options.prune {
                return delete(now);
            }
            if kinds::holds_data(object) {
                return Decision::Skip("it was created since, and is kept");
            }
            return Decision::Skip("it was created since, and is kept; --prune deletes it");
        }

        let controller =
            Object(then).metadata().controller().and_then(|reference| self.owner(reference));
        if controller.is_some_and(|owner| is_terminating(&owner.then) || is_finished(owner)) {
            return Decision::Skip("its owner had finished or was being deleted");
        }
        // Whatever has outlived its owner is about to be collected, or is an orphan.
        if is_deleted(self.target) || controller.is_some_and(is_deleted) {
            return self.recreate(plan, versions);
        }

        if has_controller(then) {
            // Its controller makes it follow its owner.
            nothing
        } else if is_deleted(versions) || held_rollout::is_under_way(now) {
            self.recreate(plan, versions)
        } else if kinds::is_helm_release(then) && !plan.options.prune {
            // Otherwise two revisions of the release would count as deployed.
            Decision::Skip(HELM_RECORD)
        } else {
            update(versions, kinds::for_update(object, then, now))
        }
    }

    fn recreate(&self, plan: &Plan, versions: &ObjectVersions) -> Decision {
        let ObjectVersions { object, then, now, .. } = versions;
        if is_finished(versions) {
            return Decision::Skip("it had finished, and is not run again");
        }
        if is_generated(then) {
            return Decision::Skip("a controller creates it; undo its owner instead");
        }
        if let Some(decision) = decide_copy(object, then) {
            return decision;
        }
        let volume = PersistentVolume(then);
        if object.resource() == VOLUMES && is_deleted_on_release(volume) {
            // Alone it would be released at once, and only then would its data be deleted.
            if is_local_path(volume) && volume.status().phase() == PersistentVolumePhase::Bound {
                return Decision::Skip(WITH_ITS_CLAIM);
            }
            return Decision::Fail("its data is deleted with it");
        }

        let exists = is_alive(now) && (uid(now) != uid(then) || held_rollout::is_under_way(now));
        let is_replaced = exists && !self.is_restored(versions);
        if is_replaced && let Err(why) = plan.check_overwrite(object, then, now) {
            return Decision::Fail(why);
        }

        // The update of a replaced object is there for the preview: the recreation writes it.
        let follows_moment =
            self.mode == Mode::Moment && !has_controller(then) && !held_rollout::is_under_way(now);
        let is_updated = is_replaced || (exists && follows_moment);
        let mut decision = Decision::Actions(Vec::new());
        if is_updated {
            decision = update(versions, kinds::for_update(object, then, now));
        }
        if let Decision::Actions(actions) = &mut decision {
            actions.insert(0, Action::Recreate { exists });
        }
        decision
    }
}

/// The decision for a deleted object that stands for a copy of data, which it cannot get back.
fn decide_copy(object: &ObjectRef, then: &Value) -> Option<Decision> {
    let source = &then["spec"]["source"];

    Some(match object.resource().as_str() {
        KEPT_VOLUMES => Decision::Fail("it comes back only with its claim, unless it was purged"),
        SNAPSHOT_CONTENTS if source["volumeHandle"].is_string() => Decision::Fail(snapshot::LOST),
        _ => return None,
    })
}

fn update(versions: &ObjectVersions, to: Value) -> Decision {
    let ObjectVersions { object, then, now, .. } = versions;
    if Object(then).api_version() != Object(now).api_version() {
        return Decision::Fail("it was stored in another API version then; use `kubectl get --at`");
    }

    let from = configuration(now);
    if let Some(why) =
        side_effects::of_update(object, now, &merge(now, &from, &to, ListKeys::none()))
    {
        return Decision::Fail(why);
    }

    let is_immutable =
        matches!(object.resource().as_str(), "configmaps" | "secrets") && now["immutable"] == true;
    if is_immutable && ["data", "binaryData", "immutable"].iter().any(|it| from[*it] != to[*it]) {
        return Decision::Fail(IMMUTABLE);
    }

    // An interrupted update may only lack its field managers.
    if from == to && !is_managed_by_undo(now) {
        return Decision::Actions(Vec::new());
    }
    Decision::Actions([Action::Update { uid: uid(now).into(), from, to }].into())
}

fn delete(now: &Value) -> Decision {
    Decision::Actions([Action::Delete { uid: uid(now).into() }].into())
}

fn has_ephemeral_claims(object: &Value) -> bool {
    let mut volumes =
        Workload::of(object).into_iter().flat_map(|it| it.template().spec().volumes());
    volumes.any(|volume| !volume.ephemeral().json().is_null())
}

/// What the preview says about a step besides its action.
fn note_on(step: &Step) -> Option<String> {
    let Step { object, then, .. } = step;
    let note = match step.action {
        Action::Recreate { exists: false } if kinds::is_token(then) => "it gets a new token",
        Action::Recreate { exists: false } if kinds::loses_status(object, then) => &format!(
            "its status is not restored, so its operator may repeat work such as a first setup; \
             `knarr kubectl get --at {} -o yaml` shows the status",
            step.marker.revision
        ),
        Action::Recreate { exists: false }
            if has_ephemeral_claims(then) && !has_controller(then) =>
        {
            "its ephemeral volumes start empty"
        }
        Action::Delete { .. } if object.resource() == DEFINITIONS => {
            "all objects of its kind are deleted too"
        }
        _ => return None,
    };
    Some(about(object, note))
}
