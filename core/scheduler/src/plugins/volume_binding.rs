//! VolumeBinding: selects nodes where a Pod's PersistentVolumes are, or can be provisioned.
//!
//! WaitForFirstConsumer claims get an existing or new volume once the node is chosen. Until they
//! are bound, the Pod stays assumed on the node (`Scheduler::assume`).

use alloc::borrow::Cow;
use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_json_core::{Value, json};
use knarr_pod_api_core::local_volumes::NODE_PATH;
use knarr_pod_api_core::storage::{
    BOUND_BY_CONTROLLER, LOCAL_PATH_PROVISIONER, NO_PROVISIONER, PersistentVolume,
    PersistentVolumeClaim, SELECTED_NODE, StorageClass,
};

use crate::csi::CsiStorageCapacity;
use crate::framework::{ClusterEvent, Code, CycleState, Plugin, QueueingHint, Status};
use crate::listers::{Kind, Listers};
use crate::node_info::{Node, NodeInfo};
use crate::pod_info::PodInfo;
use crate::pre_bind::{PreBindRequest, Progress, Verb};

pub(super) const PLUGIN: Plugin = Plugin {
    pre_filter: Some(|state| check(state).map(|()| None)),
    cluster_filter: Some(filter),
    skips: |state| state.pod.claims.is_empty(),
    queueing_hint,
    ..Plugin::new("VolumeBinding")
};

const NODE_CONFLICT: &str = "node(s) didn't match PersistentVolume's node affinity";
const BIND_CONFLICT: &str = "node(s) didn't find available persistent volumes to bind";
const SOURCE_CONFLICT: &str = "node(s) didn't have the source volume of a clone";
const NOT_ENOUGH_SPACE: &str = "node(s) did not have enough free storage";
const NO_VOLUME: &str = "node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)";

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
        if claim.is_deleting {
            let why = format!("persistentvolumeclaim {name:?} is being deleted");
            return Err(Status::unresolvable(why));
        }
        if let Binding::Immediate = Binding::of(claim, &state.cache.listers) {
            return Err(Status::unresolvable("pod has unbound immediate PersistentVolumeClaims"));
        }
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
    let (listers, node) = (&state.cache.listers, &*node.node);
    let mut bound = claims(state).filter_map(|(_, claim)| match Binding::of(claim?, listers) {
        Binding::Dangling => Some(NO_VOLUME),
        Binding::Bound(volume) if !reaches(volume, node) => Some(NODE_CONFLICT),
        _ => None,
    });
    let choices = choose_volumes(listers, (state.key, state.pod), node);
    let reasons = bound.next().into_iter().chain(objection(listers, &choices, node));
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
fn choose_volumes<'a>(
    listers: &'a Listers,
    (pod, info): (&ObjectKey, &PodInfo),
    node: &Node,
) -> Vec<Choice<'a>> {
    let waiting = info.claims.iter().filter_map(|name| {
        let key = ObjectKey::new(&*pod.namespace, &**name);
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
    let mut new = choices.iter().filter(|choice| choice.volume.is_none());
    new.find_map(|choice @ Choice { claim, class, .. }| match can_provision(class, node) {
        false => Some(BIND_CONFLICT),
        true if local_source(listers, choice).is_some_and(|it| !reaches(it, node)) => {
            Some(SOURCE_CONFLICT)
        }
        true if !has_capacity(listers, (claim, class), node) => Some(NOT_ENOUGH_SPACE),
        true => None,
    })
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
    let holds = |expression: &Value| {
        let label = expression["key"].as_str().and_then(|key| node.label(key));
        let mut values = expression["values"].as_array().into_iter().flatten();
        values.any(|value| value.as_str() == label)
    };
    let mut topologies = class.allowed_topologies.iter().map(|term| {
        let all = term["matchLabelExpressions"].as_array();
        all.into_iter().flatten().all(holds)
    });
    &*class.provisioner != NO_PROVISIONER
        && (class.allowed_topologies.is_empty() || topologies.any(|holds| holds))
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
        let is_default = !class.parameters.contains_key(NODE_PATH);
        let available = node.local_volumes_available.filter(|_| is_default);
        return available.is_none_or(|bytes| claim.terms.size <= bytes);
    }
    let driver = listers.csi_drivers.get(&*class.provisioner);
    let is_known = driver.is_some_and(|driver| driver.storage_capacity) && claim.terms.size > 0;
    let class = claim.class.as_deref().unwrap_or_default();
    let has_room = |capacity: &CsiStorageCapacity| {
        capacity.has_room(class, claim.terms.size, |key| node.label(key))
    };
    !is_known || listers.capacities.values().any(has_room)
}

/// The volume for a claim on a node: one that is pre-bound to it, or the smallest available one.
fn volume_on<'a>(
    listers: &'a Listers,
    (key, claim): (&ObjectKey, &PersistentVolumeClaim),
    node: &Node,
    taken: &[&str],
) -> Option<(&'a str, &'a PersistentVolume)> {
    let volumes = listers.volumes.iter().map(|(name, volume)| (&**name, volume));
    let volumes = volumes.filter(|(name, it)| !taken.contains(name) && claim.takes(it));
    let is_own = |volume: &PersistentVolume| {
        volume.claim.as_ref().is_some_and(|own| own.means(key, &claim.uid))
    };
    // A claim with a pre-bound volume gets no other, even if the node cannot reach that volume.
    if let Some(own) = volumes.clone().find(|(_, volume)| is_own(volume)) {
        return Some(own).filter(|(_, volume)| reaches(volume, node));
    }
    volumes
        .filter(|(_, it)| it.claim.is_none() && &*it.phase == "Available" && reaches(it, node))
        .min_by_key(|(name, volume)| (volume.terms.size, *name))
}

fn request(kind: Kind, key: ObjectKey, body: Value) -> PreBindRequest {
    PreBindRequest { verb: Verb::Patch, kind, key, subresource: "", body }
}

/// The requests to send before binding the Pod; `None` if all its claims are bound.
pub(crate) fn requests(
    listers: &Listers,
    (pod, info): (&ObjectKey, &PodInfo),
    node: &Node,
) -> Option<Vec<PreBindRequest>> {
    let choices = choose_volumes(listers, (pod, info), node);
    if choices.is_empty() {
        return None;
    }
    let requests =
        choices.into_iter().filter_map(|Choice { key, claim, volume, .. }| match volume {
            // Already pre-bound: the PersistentVolume controller completes the binding.
            Some((_, volume)) if volume.claim.is_some() => None,
            Some((volume, _)) => {
                let reference = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
                "namespace": key.namespace, "name": key.name, "uid": claim.uid});
                let patch = json!({"metadata": {"annotations": {BOUND_BY_CONTROLLER: "yes"}},
                "spec": {"claimRef": reference}});
                Some(request(Kind::PersistentVolume, ObjectKey::new("", volume), patch))
            }
            None if *claim.selected_node == *node.name => None,
            None => {
                let annotations = json!({SELECTED_NODE: &*node.name});
                let patch = json!({"metadata": {"uid": claim.uid, "annotations": annotations}});
                Some(request(Kind::PersistentVolumeClaim, key, patch))
            }
        });
    Some(requests.collect())
}

/// The binding progress of an assumed Pod's claims.
pub(crate) fn progress(
    listers: &Listers,
    (pod, info): (&ObjectKey, &PodInfo),
    node: &str,
) -> Progress {
    let mut progress = Progress::Bound;
    for name in &info.claims {
        let key = ObjectKey::new(&*pod.namespace, &**name);
        let claim = listers.claims.get(&key);
        let is_kept = |uid: &str| {
            let mut claims = listers.volumes.values().filter_map(|volume| volume.claim.as_ref());
            claims.any(|claim| claim.means(&key, uid))
        };
        match claim {
            Some(claim) if claim.is_bound => {}
            Some(claim) if *claim.selected_node == *node || is_kept(&claim.uid) => {
                progress = Progress::Asked;
            }
            _ => return Progress::Unasked,
        }
    }
    progress
}

fn queueing_hint(pod: &PodInfo, event: &ClusterEvent<'_>) -> QueueingHint {
    QueueingHint::queue_if(match event {
        ClusterEvent::NodeAdd(_) | ClusterEvent::NodeUpdate { .. } => true,
        ClusterEvent::VolumeUpdate(claim) => {
            !pod.claims.is_empty()
                && claim.is_none_or(|claim| pod.claims.iter().any(|own| own == claim))
        }
        _ => false,
    })
}
