//! The steps of an undo.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::mem::discriminant;

use knarr_diagnosis_core::timeline::arguments;
use knarr_diagnosis_core::visible;
use knarr_history_core::{ObjectRef, configuration, uid};
use knarr_json_core::Value;
use knarr_views_core::{Object, PersistentVolumeClaim};

use crate::kinds::{self, CLAIMS};
use crate::marker::Marker;
use crate::mounts::Mount;
use crate::order::Stage;
use crate::ownership::owners_of;
use crate::prepare::UndoError;
use crate::snapshot;
use crate::versions::Versions;

/// Bounds the walk along owner references, which may form a cycle.
const MAX_DEPTH: usize = 16;
pub(crate) const REPLACED: &str = "a newer object has its name; add --overwrite to write over that";
/// Without a revision, the next undo would bring the newer claim back.
const CLAIM_REPLACED: &str = "a newer claim has its name; stop its Pods and delete it, then undo \
    the earlier deletion with its --revision from `knarr history`";
const CLAIM_RESTORED: &str = "an undo has restored an older claim under its name, which probably \
    has the data that you want; check that before you replace it";
pub(crate) const NOT_PRUNED: &str = "not deleted, because other objects were not brought back";

/// The user's consent to changes of newer objects.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// Deletes the objects that were created since.
    pub prune: bool,
    /// Writes over an object that has taken the name of a deleted one, and over later changes of
    /// an edit's fields.
    pub overwrite: bool,
}

/// The arguments that select a plan's writes again, whatever has been written since.
#[derive(Clone, Debug)]
pub(crate) enum Origin {
    /// One write of one object.
    Write(ObjectRef, u64),
    /// All writes of one object after a revision.
    Moment(ObjectRef, u64),
    /// The change that begins at a revision.
    Change(u64),
    Writes(Vec<u64>),
    /// All writes of several objects after a revision.
    SelectionAt(u64),
    /// A selection whose parts only complete earlier undos.
    Repeatable,
}

#[derive(Clone, Debug)]
pub(crate) enum Action {
    /// Makes the object exist, with its owners and its volume.
    Recreate {
        exists: bool,
    },
    /// Changes the configuration of the object with this UID.
    Update {
        uid: String,
        from: Value,
        to: Value,
    },
    Delete {
        uid: String,
    },
}

#[derive(Clone, Debug)]
pub(crate) struct Step {
    pub(crate) object: ObjectRef,
    pub(crate) action: Action,
    pub(crate) stage: Stage,
    /// Its revision is that of `then`.
    pub(crate) marker: Marker,
    /// The version that is restored.
    pub(crate) then: Value,
    /// What recreates the object, without its owners.
    pub(crate) body: Value,
    /// The owners of `then`, by their UIDs at that time.
    pub(crate) owners: BTreeMap<String, ObjectRef>,
    /// Whether it is a deletion that is left to that of its Namespace or CRD.
    pub(crate) is_cascaded: bool,
    /// The volumes that the step starts Pods on.
    pub(crate) mounts: Vec<Mount>,
    pub(crate) versions: Versions,
    /// For an update that is in effect already: the revision of the object's last write. Only the
    /// checks of the outcome are left, which an interrupted undo has not made.
    pub(crate) written_at: Option<u64>,
    /// Whether such an update has yet to give its fields back to their managers.
    pub(crate) lacks_managers: bool,
}

impl Step {
    /// Whether a live object is the one of the past revision, or its recreation.
    pub(crate) fn is_restored(&self, live: &Value) -> bool {
        is_restored(&self.object, &self.marker, &self.then, live)
    }

    /// Whether it has anything to write.
    pub(crate) fn writes(&self) -> bool {
        self.written_at.is_none()
            || self.lacks_managers
            || matches!(self.versions, Versions::Proportions(_))
    }

    pub(crate) fn updates_helm_record(&self) -> bool {
        kinds::is_helm_release(&self.then) && matches!(self.action, Action::Update { .. })
    }

    /// The object after the mistake and after the step, if their specs differ. Absent is null.
    pub(crate) fn transition(&self) -> Option<(&Value, &Value)> {
        match &self.action {
            Action::Recreate { .. } => Some((&Value::Null, &self.body)),
            Action::Update { from, to, .. } if from["spec"] != to["spec"] => Some((from, to)),
            _ => None,
        }
    }
}

/// See [`Step::is_restored`].
pub(crate) fn is_restored(object: &ObjectRef, marker: &Marker, then: &Value, live: &Value) -> bool {
    // The undos of one namespace to different moments have one marker, but other volumes.
    let volume = PersistentVolumeClaim(then).spec().volume_name();
    if object.resource() == CLAIMS && !volume.is_empty() {
        return volume == PersistentVolumeClaim(live).spec().volume_name();
    }
    uid(live) == uid(then) || marker.is_on(live)
}

/// The steps of an undo. Its `Display` is the preview.
#[derive(Clone, Debug)]
pub struct Plan {
    pub(crate) title: String,
    pub(crate) origin: Origin,
    pub(crate) options: Options,
    /// The objects that were asked for. The other steps are for what went with them.
    pub(crate) targets: BTreeSet<ObjectRef>,
    /// The revision before the undo.
    pub(crate) planned_at: u64,
    pub(crate) steps: Vec<Step>,
    pub(crate) notes: BTreeSet<String>,
    /// Newer objects that stay, although the undo is meant to take their creation back.
    pub(crate) kept: BTreeSet<String>,
    /// The checks that the user may not make.
    pub(crate) unchecked: BTreeSet<String>,
    /// What cannot be brought back.
    pub problems: BTreeSet<String>,
}

/// A printable line about an object.
pub(crate) fn about(object: &ObjectRef, text: &str) -> String {
    visible(&format!("{}: {text}", arguments(object)))
}

impl Plan {
    pub(crate) fn new(title: String, origin: Origin, options: Options) -> Self {
        Self {
            title,
            origin,
            options,
            targets: BTreeSet::new(),
            planned_at: 0,
            steps: Vec::new(),
            notes: BTreeSet::new(),
            kept: BTreeSet::new(),
            unchecked: BTreeSet::new(),
            problems: BTreeSet::new(),
        }
    }

    /// Adds lines to the preview.
    pub fn add_notes(&mut self, notes: impl IntoIterator<Item = String>) {
        self.notes.extend(notes.into_iter().map(|note| visible(&note)));
    }

    /// Whether it has nothing to write. It may still have an outcome to check.
    pub fn is_empty(&self) -> bool {
        !self.steps.iter().any(Step::writes)
    }

    /// The namespaces in which it writes.
    pub fn namespaces(&self) -> BTreeSet<String> {
        let names = self.steps.iter().map(|step| match step.object.resource().as_str() {
            "namespaces" => step.object.name.clone(),
            _ => step.object.namespace.clone(),
        });
        names.filter(|name| !name.is_empty()).collect()
    }

    /// The object that was asked for, if it is only one.
    pub(crate) fn sole_target(&self) -> Option<&ObjectRef> {
        match &self.origin {
            Origin::Write(object, _) | Origin::Moment(object, _) => Some(object),
            _ => None,
        }
    }

    /// Records why an object is not restored. Without its only target, there is no plan.
    pub(crate) fn refuse(&mut self, object: &ObjectRef, why: &str) -> Result<(), UndoError> {
        if self.sole_target() == Some(object) {
            return Err(UndoError::Target(about(object, why)));
        }
        self.problems.insert(about(object, why));
        Ok(())
    }

    /// Drops the steps of an object, and records why.
    pub(crate) fn drop_steps(&mut self, object: &ObjectRef, why: &str) -> Result<(), UndoError> {
        self.steps.retain(|step| step.object != *object);
        self.refuse(object, why)
    }

    /// Drops the steps in a namespace. It may be another tenant's now.
    pub(crate) fn drop_contents(&mut self, namespace: &str) {
        let contents = self.steps.extract_if(.., |step| step.object.namespace == namespace);
        let why = "not attempted: it needs its namespace";
        self.problems.extend(contents.map(|step| about(&step.object, why)));
    }

    /// The step that recreates an object.
    pub(crate) fn recreation(&self, object: &ObjectRef) -> Option<&Step> {
        let mut steps = self.steps.iter();
        steps.find(|step| step.object == *object && matches!(step.action, Action::Recreate { .. }))
    }

    /// Where several targets lead to one object, keeps only the steps to its oldest version.
    pub(crate) fn remove_duplicates(&mut self) {
        self.steps.sort_by_key(|step| step.marker.revision);

        let mut firsts = BTreeMap::new();
        self.steps.retain(|step| {
            let (revision, actions) = firsts
                .entry(step.object.clone())
                .or_insert_with(|| (step.marker.revision, Vec::new()));
            let action = discriminant(&step.action);
            let is_first = *revision == step.marker.revision && !actions.contains(&action);
            actions.push(action);
            is_first
        });
    }

    /// Sorts the steps by stage, and dependents before their owners.
    pub(crate) fn sort(&mut self) {
        let by_uid = BTreeMap::from_iter(self.steps.iter().map(|step| (uid(&step.then), step)));
        let first_owner =
            |step: &Step| owners_of(&step.then).find_map(|it| by_uid.get(it.uid()?).copied());

        let depths = self.steps.iter().map(|step| {
            let chain = core::iter::successors(first_owner(step), |owner| first_owner(owner));
            (step.object.clone(), chain.take(MAX_DEPTH).count())
        });
        let depths = BTreeMap::from_iter(depths);
        self.steps.sort_by_key(|step| (step.stage, Reverse(depths[&step.object])));
    }

    /// Drops the deletions if there are problems: what is not taken back may need newer objects.
    pub(crate) fn prune_only_if_complete(&mut self) {
        if self.problems.is_empty() || !self.options.prune {
            return;
        }

        let deletions = self.steps.extract_if(.., |step| step.stage == Stage::Deletion);
        self.problems.extend(deletions.map(|step| about(&step.object, NOT_PRUNED)));

        // Helm's newer records stay too, and only one revision may count as deployed.
        let sole_target = self.sole_target().cloned();
        self.steps
            .retain(|it| !it.updates_helm_record() || sole_target.as_ref() == Some(&it.object));
    }

    /// Checks that a newer object which has taken the name of a deleted one may be written over.
    pub(crate) fn check_overwrite(
        &self,
        object: &ObjectRef,
        then: &Value,
        live: &Value,
    ) -> Result<(), &'static str> {
        if object.resource() == CLAIMS {
            let written = Object(then).metadata().resource_version().parse().unwrap_or(0);
            let is_older = Marker::of(live).is_some_and(|marker| marker.revision < written);
            return Err(if is_older { CLAIM_RESTORED } else { CLAIM_REPLACED });
        }

        if snapshot::is_of_claim(object, then) {
            return Err(snapshot::REPLACED);
        }

        // An equal Namespace may still be another tenant's.
        let is_equal = Stage::of(object) != Stage::Container
            && kinds::for_update(object, then, live) == configuration(live);
        let is_allowed = self.options.overwrite || is_equal || kinds::is_default_account(object);
        if is_allowed { Ok(()) } else { Err(REPLACED) }
    }
}
