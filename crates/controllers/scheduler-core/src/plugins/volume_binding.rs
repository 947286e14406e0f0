//! VolumeBinding: selects nodes where a Pod's PersistentVolumes are, or can be provisioned.
//!
//! WaitForFirstConsumer claims get an existing or new volume once the node is chosen. Until they
//! are bound, the Pod stays assumed on the node (`Scheduler::assume`), and the choice is assumed in
//! the listers ([`reserve`]).

use alloc::borrow::Cow;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::{Feature, ObjectKey};
use knarr_json_core::{Value, json};
use knarr_pod_api_core::local_volumes::NODE_PATH;
use knarr_pod_api_core::storage::{
    BOUND_BY_CONTROLLER, ClaimRef, LOCAL_PATH_PROVISIONER, NO_PROVISIONER, PersistentVolume,
    PersistentVolumeClaim, SELECTED_NODE, StorageClass,
};

use crate::cache::NodeIndex;
use crate::csi::CsiStorageCapacity;
use crate::framework::{
    ClusterEvent, Code, CycleState, MAX_NODE_SCORE, Plugin, QueueingHint, Status,
};
use crate::listers::{Kind, Listers};
use crate::node_info::{Node, NodeInfo};
use crate::plugins::node_resources_fit::between;
use crate::pod_info::PodInfo;
use crate::pre_bind::{PreBindRequest, Progress};

pub(super) const PLUGIN: Plugin = Plugin {
    pre_filter: Some(|state| check(state).map(|()| None)),
    cluster_filter: Some(filter),
    skips: |state| state.pod.claims.is_empty(),
    cluster_score: Some(score),
    queueing_hint,
    ..Plugin::new("VolumeBinding")
};

const NODE_CONFLICT: &str = "node(s) didn't match PersistentVolume's node affinity";
const BIND_CONFLICT: &str = "node(s) didn't find available persistent volumes to bind";
const SNAPSHOT_NOT_READY: &str = "node(s) didn't have a ready snapshot for a claim to restore";
const SOURCE_CONFLICT: &str = "node(s) didn't have the source volume of a clone";
const NOT_ENOUGH_SPACE: &str = "node(s) did not have enough free storage";
const NO_VOLUME: &str = "node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)";
/// The default score by utilization in percent, which prefers nodes with the most room.
const DEFAULT_SHAPE: [(i64, i64); 2] = [(0, MAX_NODE_SCORE), (100, 0)];

/// A claim's binding state.
enum Binding<'a> {
    Bound(&'a PersistentVolume),
    /// The claim is bound to a volume that does not exist.
    Dangling,
    /// The claim waits for its first consumer.
    Delayed(&'a StorageClass),
    /// The claim is unbound, with binding mode `Immediate`.
    Immediate,
}

impl<'a> Binding<'a> {
    fn of(claim: &PersistentVolumeClaim, listers: &'a Listers) -> Self {
        if !claim.volume.is_empty() {
            let volume = listers.volumes.get(&*claim.volume);
            return match volume {
                Some(volume) if claim.is_bound => Self::Bound(volume),
                None if claim.is_bound => Self::Dangling,
                _ => Self::Immediate,
            };
        }
        let class = listers.classes.get(claim.class.as_deref().unwrap_or_default());
        class.filter(|class| class.waits()).map_or(Self::Immediate, Self::Delayed)
    }
}

fn claims<'a>(
    state: &'a CycleState<'_>,
) -> impl Iterator<Item = (ObjectKey, Option<&'a PersistentVolumeClaim>)> {
    let listers = &state.cache.listers;
    state.pod.claims.iter().map(|name| {
        let key = ObjectKey::new(&*state.key.namespace, &**name);
        let claim = listers.claims.get(&key);
        (key, claim)
    })
}

/// PreFilter: checks that the Pod's claims exist and can be bound.
fn check(state: &CycleState<'_>) -> Result<(), Status> {
    for (key, claim) in claims(state) {
        let name = &key.name;
        let Some(claim) = claim else {
            // VolumeRestrictions has already checked the other claims.
            return Err(Status::unresolvable(format!(
                "waiting for ephemeral volume controller to create the persistentvolumeclaim \
                 {name:?}"
            )));
        };
        if &*claim.phase == "Lost" {
            let volume = &claim.volume;
            return Err(Status::unresolvable(format!(
                "persistentvolumeclaim {name:?} bound to non-existent persistentvolume {volume:?}"
            )));
        }
        if state.cache.listers.volumes.get(&*claim.volume).is_some_and(|volume| volume.is_moving) {
            let why = format!("persistentvolumeclaim {name:?} is being moved to another node");
            return Err(Status::unresolvable(why));
        }
        if claim.is_deleting {
            let why = format!("persistentvolumeclaim {name:?} is being deleted");
            return Err(Status::unresolvable(why));
        }
        if let Some(uid) = state.pod.ephemeral_claims.get(name)
            && claim.controller.as_deref() != Some(uid)
        {
            let pod = state.key;
            return Err(Status::unresolvable(format!(
                "PVC {key} was not created for pod {pod} (pod is not owner)"
            )));
        }
    }

    let is_immediate =
        |claim| matches!(Binding::of(claim, &state.cache.listers), Binding::Immediate);
    if claims(state).filter_map(|(_, claim)| claim).any(is_immediate) {
        return Err(Status::unresolvable("pod has unbound immediate PersistentVolumeClaims"));
    }
    Ok(())
}

fn reaches(volume: &PersistentVolume, node: &Node) -> bool {
    volume.node_affinity.matches(&node.name, |key| node.label(key))
}

fn filter(state: &CycleState<'_>, node: &NodeInfo) -> Result<(), Status> {
    if state.pod.claims.is_empty() {
        return Ok(());
    }

    let listers = &state.cache.listers;
    let node = &*node.node;
    let mut conflicts = claims(state).filter_map(|(_, claim)| match Binding::of(claim?, listers) {
        Binding::Dangling => Some(NO_VOLUME),
        Binding::Bound(volume) if !reaches(volume, node) => Some(NODE_CONFLICT),
        _ => None,
    });

    let choices = choose_volumes(listers, state.pod, node);
    let first_conflict = conflicts.next();
    let reasons = first_conflict.into_iter().chain(objection(listers, &choices, node));
    let reasons: Vec<_> = reasons.map(Cow::Borrowed).collect();
    match reasons.is_empty() {
        true => Ok(()),
        false => Err(Status { code: Code::UnschedulableAndUnresolvable, reasons }),
    }
}

/// The volume for a `WaitForFirstConsumer` claim.
struct Choice<'a> {
    key: ObjectKey,
    claim: &'a PersistentVolumeClaim,
    class: &'a StorageClass,
    /// The existing volume with its name; `None` means that one is provisioned.
    volume: Option<(&'a str, &'a PersistentVolume)>,
}

/// Chooses volumes on a node for a Pod's unbound claims, smallest claim first.
fn choose_volumes<'a>(listers: &'a Listers, pod: &PodInfo, node: &Node) -> Vec<Choice<'a>> {
    // Several of a Pod's volumes may name the same claim.
    let mut seen = BTreeSet::new();
    let waiting = pod.claim_keys().filter(|key| seen.insert(key.name.clone())).filter_map(|key| {
        let claim = listers.claims.get(&key)?;
        let Binding::Delayed(class) = Binding::of(claim, listers) else { return None };
        Some(Choice { key, claim, class, volume: None })
    });
    let mut choices: Vec<Choice<'a>> = waiting.collect();
    choices.sort_by_key(|choice| choice.claim.terms.size);

    let mut taken = Vec::new();
    // A claim with a selected node is already being provisioned.
    for choice in choices.iter_mut().filter(|choice| choice.claim.selected_node.is_empty()) {
        choice.volume = volume_on(listers, (&choice.key, choice.claim), node, &taken);
        taken.extend(choice.volume.map(|(name, _)| name));
    }
    choices
}

/// Why claims cannot get volumes on a node.
fn objection(listers: &Listers, choices: &[Choice<'_>], node: &Node) -> Option<&'static str> {
    let selected = choices.iter().map(|choice| &*choice.claim.selected_node);
    if selected.into_iter().any(|selected| !selected.is_empty() && *selected != *node.name) {
        return Some(BIND_CONFLICT);
    }
    for choice in choices.iter().filter(|choice| choice.volume.is_none()) {
        let Choice { claim, class, .. } = choice;
        if !can_provision(class, node) {
            return Some(BIND_CONFLICT);
        }
        // The provisioner selects the snapshot's node, which the Pod's other claims then follow.
        let is_local = &*class.provisioner == LOCAL_PATH_PROVISIONER;
        if is_local && claim.snapshot_source.is_some() && claim.selected_node.is_empty() {
            return Some(SNAPSHOT_NOT_READY);
        }
        if local_source(listers, choice).is_some_and(|source| !reaches(source, node)) {
            return Some(SOURCE_CONFLICT);
        }
        if !has_capacity(listers, (claim, class), node) {
            return Some(NOT_ENOUGH_SPACE);
        }
    }
    None
}

/// The volume that a local-path claim clones. The clone must be on the same node.
fn local_source<'a>(listers: &'a Listers, choice: &Choice<'_>) -> Option<&'a PersistentVolume> {
    let is_local = &*choice.class.provisioner == LOCAL_PATH_PROVISIONER;
    let name = choice.claim.clone_source.as_deref().filter(|_| is_local)?;
    let source = listers.claims.get(&ObjectKey::new(&*choice.key.namespace, name))?;
    listers.volumes.get(&*source.volume)
}

/// Whether a class can provision volumes for a node.
fn can_provision(class: &StorageClass, node: &Node) -> bool {
    if &*class.provisioner == NO_PROVISIONER {
        return false;
    }
    let terms = &class.allowed_topologies;
    terms.is_empty() || terms.iter().any(|term| matches_topology_term(term, node))
}

/// A term without expressions matches no node.
fn matches_topology_term(term: &Value, node: &Node) -> bool {
    let Some(expressions) = term["matchLabelExpressions"].as_array() else { return false };
    let holds = |expression: &Value| {
        let label = expression["key"].as_str().and_then(|key| node.label(key));
        let mut values = expression["values"].as_array().into_iter().flatten();
        values.any(|value| value.as_str() == label)
    };
    !expressions.is_empty() && expressions.iter().all(holds)
}

/// Whether a new volume fits, if capacity is published: by the node for local-path volumes, or else
/// by the CSI driver.
fn has_capacity(
    listers: &Listers,
    (claim, class): (&PersistentVolumeClaim, &StorageClass),
    node: &Node,
) -> bool {
    if &*class.provisioner == LOCAL_PATH_PROVISIONER {
        // The node publishes the capacity of its default directory, and checks others itself.
        return class.parameters.contains_key(NODE_PATH)
            || node.local_volumes_available.is_none_or(|bytes| claim.terms.size <= bytes);
    }

    !is_capacity_published(listers, (claim, class)) || capacity_for(listers, claim, node).is_some()
}

fn is_capacity_published(
    listers: &Listers,
    (claim, class): (&PersistentVolumeClaim, &StorageClass),
) -> bool {
    let driver = listers.csi_drivers.get(&*class.provisioner);
    driver.is_some_and(|driver| driver.storage_capacity) && claim.terms.size > 0
}

/// The first CSIStorageCapacity with room for a claim's volume on a node.
fn capacity_for<'a>(
    listers: &'a Listers,
    claim: &PersistentVolumeClaim,
    node: &Node,
) -> Option<&'a CsiStorageCapacity> {
    let class = claim.class.as_deref().unwrap_or_default();
    let mut capacities = listers.capacities.values();
    capacities.find(|capacity| capacity.has_room(class, claim.terms.size, |key| node.label(key)))
}

/// Scores nodes by the share of each class's capacity that the Pod's unbound claims would use.
fn score(state: &CycleState<'_>, nodes: &[NodeIndex]) -> Option<Vec<i64>> {
    if state.pod.claims.is_empty() || !state.cache.features.has(Feature::StorageCapacityScoring) {
        return None;
    }

    let listers = &state.cache.listers;
    let shape = state.profile().storage_shape.as_deref().unwrap_or(&DEFAULT_SHAPE);
    let score_node = |index: &NodeIndex| {
        let node = &*state.cache.node(*index).node;
        let usages = usage_by_class(listers, &choose_volumes(listers, state.pod, node), node);

        let sum: i64 = usages.values().map(|usage| between(shape, usage.percent())).sum();
        let count = usages.len().max(1) as i64;
        // Rounded, not truncated.
        (2 * sum + count) / (2 * count)
    };
    Some(nodes.iter().map(score_node).collect())
}

/// The bytes that a Pod requests of one class, and those that a node offers for them.
#[derive(Default)]
struct ClassUsage {
    requested: i128,
    capacity: i128,
}

impl ClassUsage {
    fn percent(&self) -> i64 {
        let percent = (self.requested * 100).checked_div(self.capacity);
        percent.map_or(100, |percent| percent.clamp(0, 100) as i64)
    }
}

/// As upstream, volumes that are yet to be provisioned count only if no existing one was chosen.
fn usage_by_class<'a>(
    listers: &Listers,
    choices: &[Choice<'a>],
    node: &Node,
) -> BTreeMap<&'a str, ClassUsage> {
    let has_existing = choices.iter().any(|choice| choice.volume.is_some());
    let mut usages = BTreeMap::<&'a str, ClassUsage>::new();

    for choice in choices {
        let claim: &'a PersistentVolumeClaim = choice.claim;
        let capacity = match choice.volume {
            Some((_, volume)) => Some(volume.terms.size),
            None if has_existing || !is_capacity_published(listers, (claim, choice.class)) => None,
            None => capacity_for(listers, claim, node).and_then(CsiStorageCapacity::available),
        };
        let Some(capacity) = capacity.map(i128::from) else { continue };

        let usage = usages.entry(claim.class.as_deref().unwrap_or_default()).or_default();
        usage.requested += i128::from(claim.terms.size);
        // New volumes share the node's capacity, whereas each existing one brings its own.
        usage.capacity = if has_existing { usage.capacity + capacity } else { capacity };
    }
    usages
}

/// The volume for a claim on a node: one that is pre-bound to it, or the smallest available one.
fn volume_on<'a>(
    listers: &'a Listers,
    (key, claim): (&ObjectKey, &PersistentVolumeClaim),
    node: &Node,
    taken: &[&str],
) -> Option<(&'a str, &'a PersistentVolume)> {
    let volumes = listers.volumes.iter().map(|(name, volume)| (&**name, volume));
    let volumes = volumes.filter(|(name, _)| !taken.contains(name));

    let is_prebound = |volume: &PersistentVolume| {
        volume.claim.as_ref().is_some_and(|reference| reference.means(key, &claim.uid))
            && claim.takes_own(volume)
    };
    // A claim with a pre-bound volume gets no other, even if the node cannot reach that volume.
    if let Some(prebound) = volumes.clone().find(|(_, volume)| is_prebound(volume)) {
        return Some(prebound).filter(|(_, volume)| reaches(volume, node));
    }

    volumes
        .filter(|(_, it)| it.claim.is_none() && &*it.phase == "Available")
        .filter(|(_, it)| claim.takes(it) && reaches(it, node))
        .min_by_key(|(name, volume)| (volume.terms.size, *name))
}

/// A claim that must be bound before its Pod.
pub(crate) struct AwaitedVolume {
    claim: ObjectKey,
    claim_uid: String,
    /// The existing volume that was chosen; `None` if one is provisioned.
    volume: Option<String>,
}

/// Reserve: chooses volumes for a Pod's unbound claims and assumes that choice. Returns the claims
/// to wait for, and the requests that store the choice.
pub(crate) fn reserve(
    listers: &mut Listers,
    pod: &PodInfo,
    node: &Node,
) -> (Vec<AwaitedVolume>, Vec<PreBindRequest>) {
    let awaited = choose_volumes(listers, pod, node).into_iter().map(|choice| AwaitedVolume {
        claim: choice.key,
        claim_uid: choice.claim.uid.to_string(),
        volume: choice.volume.map(|(name, _)| name.into()),
    });
    let awaited: Vec<AwaitedVolume> = awaited.collect();

    let requests = awaited.iter().filter_map(|awaited| match &awaited.volume {
        Some(volume) => assume_claim_ref(listers, volume.clone(), awaited),
        None => assume_selected_node(listers, &awaited.claim, node),
    });
    let requests = requests.collect();
    (awaited, requests)
}

/// Pre-binds a volume to a claim, unless it is. The PersistentVolume controller does the rest.
fn assume_claim_ref(
    listers: &mut Listers,
    name: String,
    AwaitedVolume { claim, claim_uid, .. }: &AwaitedVolume,
) -> Option<PreBindRequest> {
    let revision = listers.volumes.revision(&name)?;
    let volume = listers.volumes.get_mut_at(&name, revision)?;
    if volume.claim.is_some() {
        return None;
    }

    volume.claim = Some(ClaimRef {
        namespace: claim.namespace.as_str().into(),
        name: claim.name.as_str().into(),
        uid: claim_uid.as_str().into(),
    });

    let metadata = json!({"resourceVersion": revision.to_string(),
        "annotations": {BOUND_BY_CONTROLLER: "yes"}});
    let reference = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "namespace": claim.namespace, "name": claim.name, "uid": claim_uid});
    let body = json!({"metadata": metadata, "spec": {"claimRef": reference}});
    Some(PreBindRequest::patch(Kind::PersistentVolume, ObjectKey::new("", name), "", body))
}

/// Asks a claim's provisioner for a volume on the node, unless it has been asked.
fn assume_selected_node(
    listers: &mut Listers,
    key: &ObjectKey,
    node: &Node,
) -> Option<PreBindRequest> {
    let revision = listers.claims.revision(key)?;
    let claim = listers.claims.get_mut_at(key, revision)?;
    if !claim.selected_node.is_empty() {
        return None;
    }

    claim.selected_node = (*node.name).into();

    let body = json!({"metadata": {"resourceVersion": revision.to_string(),
        "annotations": {SELECTED_NODE: &*node.name}}});
    Some(PreBindRequest::patch(Kind::PersistentVolumeClaim, key.clone(), "", body))
}

/// Unreserve: reverts what was assumed for a request that failed, and returns whether there was
/// anything. If the request was applied after all, its precondition fails the next one.
pub(crate) fn unreserve(listers: &mut Listers, request: &PreBindRequest) -> bool {
    let version = request.body["metadata"]["resourceVersion"].as_str();
    let Some(revision) = version.and_then(|version| version.parse().ok()) else { return false };

    match request.kind {
        Kind::PersistentVolume => {
            let volume = listers.volumes.get_mut_at(&request.key.name, revision);
            let Some(volume) = volume else { return false };
            volume.claim = None;
            true
        }
        Kind::PersistentVolumeClaim => {
            let claim = listers.claims.get_mut_at(&request.key, revision);
            let Some(claim) = claim else { return false };
            claim.selected_node = "".into();
            true
        }
        _ => false,
    }
}

/// The binding progress of an assumed Pod's claims.
pub(crate) fn check_bindings(
    listers: &Listers,
    awaited: &[AwaitedVolume],
    node: &Node,
) -> Progress {
    let mut progress = Progress::Bound;
    for awaited in awaited {
        match is_bound(listers, awaited, node) {
            Ok(true) => {}
            Ok(false) => progress = Progress::Waiting,
            Err(error) => return Progress::Failed(format!("binding volumes: {error}")),
        }
    }
    progress
}

/// Whether a claim is bound to a volume that the node can reach. Fails if it will not be.
fn is_bound(listers: &Listers, awaited: &AwaitedVolume, node: &Node) -> Result<bool, String> {
    let claim_name = &awaited.claim.name;
    let claim = listers.claims.get(&awaited.claim).filter(|claim| *claim.uid == *awaited.claim_uid);
    let claim = claim.ok_or_else(|| format!("persistentvolumeclaim {claim_name:?} not found"))?;

    // The claim may get another volume than the chosen one.
    let chosen = awaited.volume.as_deref();
    let name = if claim.volume.is_empty() { chosen } else { Some(&*claim.volume) };
    let Some(name) = name else {
        // A provisioner that gives up removes the selected node.
        return match *claim.selected_node == *node.name {
            true => Ok(false),
            false => Err(format!("provisioning failed for PVC {claim_name:?}")),
        };
    };

    let is_chosen = chosen == Some(name);
    let Some(volume) = listers.volumes.get(name) else {
        // The watch of volumes may lag behind that of claims.
        return if is_chosen {
            Err(format!("persistentvolume {name:?} not found"))
        } else {
            Ok(false)
        };
    };
    if !reaches(volume, node) {
        return Err(format!("pv {name:?} node affinity doesn't match node {:?}", node.name));
    }

    let is_reserved = volume.claim.as_ref().is_some_and(|to| to.means(&awaited.claim, &claim.uid));
    if is_chosen && !is_reserved {
        return Err(format!("ClaimRef got reset for pv {name:?}"));
    }
    Ok(claim.is_bound)
}

fn queueing_hint(pod: &PodInfo, event: &ClusterEvent<'_>) -> QueueingHint {
    QueueingHint::queue_if(match event {
        ClusterEvent::NodeAdd(_) | ClusterEvent::NodeUpdate { .. } => true,
        ClusterEvent::VolumeUpdate(claim) => {
            !pod.claims.is_empty()
                && claim.is_none_or(|claim| pod.claims.iter().any(|name| name == claim))
        }
        _ => false,
    })
}
