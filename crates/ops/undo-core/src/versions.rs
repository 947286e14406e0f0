//! Makes sure that the Pods which an undo starts run the versions that they ran.
//!
//! A workload's spec has only its newest template. If its rollout was stuck or held back, its other
//! Pods ran an earlier one. Those are restored, or else the workload is not started.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::json::items;
use knarr_api_core::{ApiRequest, ClientError, ObjectKey, PatchType, Reason, Resource};
use knarr_history_core::uid;
use knarr_json_core::{Map, Value, json};
use knarr_views_core::{ControllerRevision, Object, Pod, ReplicaSet, StatefulSet};

use crate::api::{Api, StepError, get, get_at};
use crate::held_rollout::{self, HeldRollout};
use crate::merge::unset;
use crate::plan::{Action, Plan, Step, about};
use crate::prepare::UndoError;
use crate::workload::{Kind, PODS, Workload, ordinal_of, ordinals};

const REPLICA_SETS: Resource = Resource::new("apps/v1", "replicasets");
const REVISIONS: Resource = Resource::new("apps/v1", "controllerrevisions");
/// The annotations of a ReplicaSet with the Deployment's size at its last scaling.
const SCALED_FOR: [&str; 2] =
    ["deployment.kubernetes.io/desired-replicas", "deployment.kubernetes.io/max-replicas"];
const REVISION_HASH: &str = "controller-revision-hash";

/// The versions of a workload's Pods that differ from its template.
#[derive(Default)]
pub(crate) struct EarlierVersions {
    /// Their templates, by the name of their ReplicaSet or ControllerRevision.
    templates: BTreeMap<String, Value>,
    /// All its ReplicaSets or ControllerRevisions.
    records: Vec<Value>,
    /// All its Pods by name, with their version if it is an earlier one.
    pods: BTreeMap<String, Option<String>>,
}

impl EarlierVersions {
    /// Reads those of a version of a workload, at a past revision or now.
    pub(crate) async fn read(
        api: &mut impl Api,
        workload: Workload<'_>,
        revision: Option<u64>,
    ) -> Result<Self, ClientError> {
        let namespace = Object(workload.object).metadata().namespace();
        let is_deployment = workload.kind == Kind::Deployment;
        let mut list = async |resource: Resource| match revision {
            Some(revision) => get_at(api, revision, &resource.path(namespace)).await,
            None => get(api, resource.path(namespace)).await,
        };
        let records = list(if is_deployment { REPLICA_SETS } else { REVISIONS }).await?;
        let pods = list(PODS).await?;

        let mut found = Self::default();
        let mut own_records = BTreeSet::new();
        for record in items(&records, "/items").filter(|it| is_controlled(it, workload.object)) {
            let name = Object(record).metadata().name();
            let template = template_of(record, is_deployment);
            own_records.insert(name);
            found.records.push(record.clone());
            if template != *workload.template().json() {
                found.templates.insert(name.into(), template);
            }
        }

        for pod in items(&pods, "/items").map(Pod).filter(|it| !it.metadata().is_terminating()) {
            let version = version_of(pod, workload);
            let is_own = is_controlled(pod.json(), workload.object)
                || (is_deployment && own_records.contains(&*version));
            if is_own && !pod.has_ended() {
                let earlier = found.templates.contains_key(&version).then_some(version);
                found.pods.insert(pod.metadata().name().into(), earlier);
            }
        }
        Ok(found)
    }

    /// The earlier versions that Pods ran.
    fn in_use(&self) -> BTreeSet<&String> {
        self.pods.values().flatten().collect()
    }

    /// The number of Pods on earlier versions.
    pub(crate) fn pod_count(&self) -> i64 {
        self.pods.values().flatten().map(|_| 1).sum()
    }

    /// The Pods on an earlier version that they did not have in the past, if it has more Pods now.
    pub(crate) fn pods_that_moved_since<'a>(&'a self, past: &Self) -> Vec<&'a str> {
        let count = |of: &Self, version| of.pods.values().filter(|it| *it == version).count();
        let moved = self.pods.iter().filter(|(name, version)| {
            version.is_some()
                && past.pods.get(*name) != Some(version)
                && count(self, *version) > count(past, *version)
        });
        moved.map(|(name, _)| name.as_str()).collect()
    }

    /// The number of all Pods.
    pub(crate) fn total_count(&self) -> i64 {
        self.pods.values().map(|_| 1).sum()
    }

    /// `web:1, proxy:3`.
    pub(crate) fn images(&self) -> String {
        let templates = self.in_use().into_iter().map(|name| Pod(&self.templates[name]));
        let images = templates.flat_map(|it| it.spec().containers()).map(|it| it.image());
        Vec::from_iter(BTreeSet::from_iter(images)).join(", ")
    }
}

fn is_controlled(object: &Value, owner: &Value) -> bool {
    Object(object).metadata().controller().is_some_and(|it| it.uid() == Some(uid(owner)))
}

/// The workload's template as a ReplicaSet or ControllerRevision has recorded it.
fn template_of(record: &Value, is_replica_set: bool) -> Value {
    let mut template = match is_replica_set {
        true => ReplicaSet(record).spec().template().json().clone(),
        false => ControllerRevision(record).data()["spec"]["template"].clone(),
    };
    unset(&mut template, "/metadata/labels/pod-template-hash");
    unset(&mut template, "/$patch");
    template
}

/// The name of a Pod's ReplicaSet or ControllerRevision.
fn version_of(pod: Pod<'_>, workload: Workload<'_>) -> String {
    let hash = pod.metadata().label(REVISION_HASH).unwrap_or_default();
    match workload.kind {
        Kind::Deployment => pod.metadata().controller().unwrap_or_default().name().into(),
        Kind::DaemonSet => format!("{}-{hash}", Object(workload.object).metadata().name()),
        _ => hash.into(),
    }
}

/// How a step gives its Pods their versions.
#[derive(Clone, Debug)]
pub(crate) enum Versions {
    /// They all had the template.
    Template,
    /// They did not, and the user has agreed that they get it.
    GivenUp,
    /// A Deployment whose recreated ReplicaSets have [`Self::OwnReplicas`].
    ByReplicaSets,
    /// A Deployment's ReplicaSet that comes back with its Pods.
    OwnReplicas,
    /// A Deployment whose ReplicaSets still exist, and get these past replicas in this order.
    Proportions(Vec<Value>),
    Replay(HeldRollout),
}

/// Arranges for the earlier versions of each step, and drops the steps that cannot have them.
pub(crate) async fn plan(api: &mut impl Api, plan: &mut Plan) -> Result<(), UndoError> {
    let mut refusals = Vec::new();

    for index in 0..plan.steps.len() {
        let object = plan.steps[index].object.clone();
        let why = match decide(api, plan, &plan.steps[index]).await {
            Ok(Ok(Versions::Template)) => continue,
            Ok(Ok(versions)) => {
                arrange(plan, index, versions);
                continue;
            }
            Ok(Err(images)) => format!("some of its Pods ran an earlier version ({images})"),
            Err(error) if error.is(Reason::Forbidden) => {
                format!("its rollout was incomplete, and its versions cannot be read ({error})")
            }
            Err(error) => return Err(error.into()),
        };

        if plan.options.overwrite {
            plan.steps[index].versions = Versions::GivenUp;
            plan.notes.insert(about(&object, &format!("{why}, but all start on its template")));
        } else {
            let remedy = "apply it with the template that you want, or add --overwrite to start \
                all Pods on its newest";
            refusals.push((object, format!("{why}; {remedy}")));
        }
    }

    refusals.iter().try_for_each(|(object, why)| plan.drop_steps(object, why))
}

fn arrange(plan: &mut Plan, index: usize, versions: Versions) {
    if matches!(versions, Versions::ByReplicaSets) {
        let deployment = plan.steps[index].then.clone();
        for set in plan.steps.iter_mut().filter(|set| recreates_dependent(set, &deployment)) {
            set.versions = Versions::OwnReplicas;
            set.body["spec"]["replicas"] = set.then["spec"]["replicas"].clone();
        }
    }

    plan.notes.insert(about(&plan.steps[index].object, "its rollout comes back as it stood"));
    plan.steps[index].versions = versions;
}

fn recreates_dependent(step: &Step, owner: &Value) -> bool {
    matches!(step.action, Action::Recreate { .. }) && is_controlled(&step.then, owner)
}

/// Gives the ReplicaSets of a Deployment that was scaled up their former replicas. The controller
/// would scale up mostly the newest.
pub(crate) async fn restore_proportions(
    api: &mut impl Api,
    step: &Step,
    live: &Value,
) -> Result<(), StepError> {
    let Versions::Proportions(sets) = &step.versions else { return Ok(()) };
    if !Workload::of(live).is_some_and(Workload::is_observed) {
        return Err(StepError::Transient("its controller has not seen it yet".into()));
    }

    for set in sets.iter().map(ReplicaSet) {
        let metadata = set.metadata();
        // With other annotations, the controller would scale it again.
        let annotations =
            Map::from_iter(SCALED_FOR.map(|key| (key, metadata.annotations()[key].clone())));
        let patch = json!({"metadata": {"uid": metadata.uid(), "annotations": annotations},
            "spec": {"replicas": set.spec().replicas()}});

        let key = ObjectKey::new(metadata.namespace(), metadata.name());
        api.send(ApiRequest::patch(REPLICA_SETS, &key, "", PatchType::Strategic, patch)).await?;
    }
    Ok(())
}

/// Whether Pods of a workload may have had, or have been due to get, an earlier version.
pub(crate) fn may_be_mixed(workload: Workload<'_>) -> bool {
    let status = StatefulSet(workload.object).status();
    matches!(workload.kind, Kind::Deployment | Kind::StatefulSet | Kind::DaemonSet)
        && ((workload.pods().existing > 0 && !workload.is_rolled_out())
            || status.current_revision() != status.update_revision())
}

/// The inner error has the images that Pods ran, if they cannot get them back.
async fn decide(
    api: &mut impl Api,
    plan: &Plan,
    step: &Step,
) -> Result<Result<Versions, String>, ClientError> {
    let Some(then) = Workload::of(&step.then).filter(|then| may_be_mixed(*then)) else {
        return Ok(Ok(Versions::Template));
    };
    let is_starting = match &step.action {
        Action::Recreate { exists: false } => true,
        Action::Recreate { exists: true } => {
            held_rollout::is_under_way(&get(api, step.object.path()).await?)
        }
        Action::Update { from, to, .. } => is_scaled_up(then, from, to),
        Action::Delete { .. } => false,
    };
    if !is_starting {
        return Ok(Ok(Versions::Template));
    }

    let earlier = EarlierVersions::read(api, then, Some(step.marker.revision)).await?;
    let versions = match (&step.action, then.kind) {
        (Action::Update { .. }, _) => {
            let live = get(api, step.object.path()).await?;
            Workload::of(&live).and_then(|live| for_scale_up(&earlier, then, live))
        }
        (_, Kind::StatefulSet) => by_replay(&earlier, then, None),
        _ if earlier.pod_count() == 0 => Some(Versions::Template),
        (_, Kind::Deployment) => by_replica_sets(&earlier, plan, step),
        _ => None,
    };
    Ok(versions.ok_or_else(|| earlier.images()))
}

/// Whether an update starts Pods for the rollout of `then`, and changes nothing else about it.
fn is_scaled_up(then: Workload<'_>, from: &Value, to: &Value) -> bool {
    let Some((from, to)) = Workload::of(from).zip(Workload::of(to)) else { return false };
    let has_rollout = |version: Workload<'_>| {
        version.template().json() == then.template().json() && version.hold() == then.hold()
    };
    to.replicas() > from.replicas() && has_rollout(from) && has_rollout(to)
}

fn for_scale_up(
    earlier: &EarlierVersions,
    then: Workload<'_>,
    live: Workload<'_>,
) -> Option<Versions> {
    // Pods that have moved on to the newest version are not taken back.
    let has_moved_on = live.pods().ready > 0 && live.is_rolled_out();
    if earlier.pod_count() == 0 || (then.kind == Kind::Deployment && has_moved_on) {
        return Some(Versions::Template);
    }

    if then.kind == Kind::Deployment {
        let mut sets = earlier.records.clone();
        let is_newest =
            |set: &Value| !earlier.templates.contains_key(ReplicaSet(set).metadata().name());
        // The controller scales it up before it can be told otherwise.
        if sets.iter().any(|set| is_newest(set) && ReplicaSet(set).spec().replicas() == Some(0)) {
            return None;
        }
        sets.sort_by_key(is_newest);
        return Some(Versions::Proportions(sets));
    }

    // The controller forgets the earlier version as soon as the last Pod has gone.
    if live.replicas() == 0 {
        return by_replay(earlier, then, None);
    }
    if is_remembered(earlier, live) {
        return Some(Versions::Template);
    }

    let current = StatefulSet(live.object).status().current_revision();
    // Another template would replace the Pods that still run.
    let is_safe = earlier.in_use().iter().all(|version| *version == current);
    by_replay(earlier, then, Some(current)).filter(|_| is_safe)
}

/// Whether the Pods that a StatefulSet lacks would get their earlier versions by themselves.
fn is_remembered(earlier: &EarlierVersions, live: Workload<'_>) -> bool {
    let set = StatefulSet(live.object);
    let existing = ordinals(set);
    let partition = live.hold().partition();

    let mut outdated = earlier.pods.iter().filter_map(|(pod, it)| Some((pod, it.as_ref()?)));
    outdated.all(|(pod, version)| {
        ordinal_of(pod, set.metadata().name()).is_some_and(|ordinal| {
            let is_held = ordinal - existing.start < partition;
            existing.contains(&ordinal) || (is_held && set.status().current_revision() == version)
        })
    })
}

/// `None` unless the plan recreates the ReplicaSets of all earlier versions.
fn by_replica_sets(earlier: &EarlierVersions, plan: &Plan, step: &Step) -> Option<Versions> {
    let sets = plan.steps.iter().filter(|set| recreates_dependent(set, &step.then));
    let names = BTreeSet::from_iter(sets.map(|set| &set.object.name));
    earlier.in_use().is_subset(&names).then_some(Versions::ByReplicaSets)
}

/// `None` unless one earlier version ran on the lowest ordinals, as a partition arranges it.
/// `current` is the revision that the controller is known to keep as its current one.
fn by_replay(
    earlier: &EarlierVersions,
    then: Workload<'_>,
    current: Option<&str>,
) -> Option<Versions> {
    let set = StatefulSet(then.object);
    let index = |pod: &str| Some(ordinal_of(pod, set.metadata().name())? - ordinals(set).start);
    let indexes = |is_earlier: bool| {
        let pods = earlier.pods.iter().filter(move |(_, version)| version.is_some() == is_earlier);
        pods.filter_map(|(pod, _)| index(pod))
    };
    let first_updated = indexes(false).min().unwrap_or(i64::MAX);
    let partition = then.hold().partition();

    // An ordinal that had no Pod at that moment would have followed the partition.
    let held = indexes(true).max().map_or(0, |last| last + 1);
    let held = held.max(partition.min(first_updated));
    let version = match Vec::from_iter(earlier.in_use())[..] {
        [] => set.status().current_revision(),
        [version] if held <= first_updated => version,
        _ => return None,
    };

    Some(match earlier.templates.get(version) {
        Some(template) if held > 0 => {
            let template = (Some(version) != current).then(|| template.clone());
            Versions::Replay(HeldRollout { template, partition: held })
        }
        _ => Versions::Template,
    })
}
