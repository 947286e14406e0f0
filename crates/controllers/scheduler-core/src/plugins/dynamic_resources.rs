//! DynamicResources: selects nodes where a Pod's ResourceClaims are, or can be, allocated.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_dra_core::{Allocation, AllocationError, ConsumerReference, FINALIZER, ResourceClaim};
use knarr_json_core::{Value, json};

use crate::cache::NodeIndex;
use crate::dra_manager::{DraManager, PendingAllocation, has_finalizer};
use crate::framework::{ClusterEvent, CycleState, Plugin, QueueingHint, Status, normalize};
use crate::listers::Kind;
use crate::node_info::{Node, NodeInfo};
use crate::plugins::extended_resources::{NewClaim, is_concerned, new_claim, removal};
use crate::pod_info::PodInfo;
use crate::pre_bind::{PreBindRequest, Progress};
use crate::resources::ResourceNames;
use crate::scheduler::PodRef;

pub(super) const PLUGIN: Plugin = Plugin {
    pre_filter: Some(|state| check(state).map(|()| None)),
    cluster_filter: Some(filter),
    skips: |state| state.pod.resource_claims.is_empty() && state.pod.extended_requests.is_empty(),
    cluster_score: Some(score),
    queueing_hint,
    ..Plugin::new("DynamicResources")
};

/// `FirstAvailableDeviceRequestMaxSize`
const MAX_ALTERNATIVES: i64 = 8;
/// `ResourceClaimReservedForMaxSize`
const MAX_RESERVATIONS: usize = 256;

type Claims<'a> = Vec<(ObjectKey, &'a ResourceClaim)>;

fn claims<'a>(
    devices: &'a DraManager,
    key: &ObjectKey,
    pod: &PodInfo,
) -> Result<Claims<'a>, String> {
    let mut claims = Vec::new();
    for entry in &pod.resource_claims {
        if entry.is_pending {
            return Err(format!("pod \"{key}\": ResourceClaim not created yet"));
        }
        let Some(name) = &entry.resource_claim_name else { continue };
        let claim_key = ObjectKey::new(&*key.namespace, &**name);
        let Some(claim) = devices.claims.get(&claim_key) else {
            return Err(format!("could not find ResourceClaim \"{claim_key}\""));
        };

        if claim.is_deleting {
            return Err(format!("resourceclaim {name:?} is being deleted"));
        }
        if entry.is_own() {
            let pod = (&*key.namespace, &*key.name, &*entry.pod_uid);
            knarr_dra_core::is_for_pod(pod, (name, claim.controller.as_deref()))?;
        }

        if claims.iter().all(|(known, _)| *known != claim_key) {
            claims.push((claim_key, claim));
        }
    }
    Ok(claims)
}

/// PreFilter: checks that the Pod's claims exist and are usable.
fn check(state: &CycleState<'_>) -> Result<(), Status> {
    let devices = &state.cache.listers.devices;
    let claims = claims(devices, state.key, state.pod).map_err(Status::unresolvable)?;

    let pod_uid = pod_uid(state.pod);
    let is_full = |claim: &ResourceClaim| {
        claim.reserved_for.len() >= MAX_RESERVATIONS && !claim.is_reserved_for(pod_uid)
    };
    if claims.iter().any(|(_, claim)| is_full(claim)) {
        return Err(Status::unresolvable("resourceclaim in use"));
    }

    for (key, claim) in claims.iter().filter(|(_, claim)| claim.allocation.is_none()) {
        if devices.is_pending(key) {
            let why = format!("resource claim {key} is in the process of being allocated");
            return Err(Status::unresolvable(why));
        }
        for request in claim.devices.requests.iter().flat_map(|request| &request.alternatives) {
            let name = &request.name;
            let class = &request.device_class_name;
            if !devices.classes.contains_key(class) {
                let why = format!("request {name}: device class {class} does not exist");
                return Err(Status::unresolvable(why));
            }
        }
    }
    Ok(())
}

/// Allocates devices on a node for the unallocated claims.
fn allocate(
    devices: &DraManager,
    claims: &Claims<'_>,
    node: &Node,
    steps: &mut u64,
    share_id: &mut dyn FnMut() -> String,
) -> Result<Vec<(ObjectKey, Value)>, AllocationError> {
    let unallocated = claims.iter().filter(|(_, claim)| claim.allocation.is_none());
    let (keys, unallocated): (Vec<_>, Vec<_>) =
        unallocated.map(|(key, claim)| (key.clone(), *claim)).unzip();
    if unallocated.is_empty() {
        return Ok(Vec::new());
    }

    let label = |key: &str| node.label(key);
    let node = knarr_dra_core::Node { name: &node.name, label: &label };
    let allocations = devices.allocator().allocate(&node, &unallocated, steps, share_id)?;
    Ok(keys.into_iter().zip(allocations).collect())
}

fn is_available_on(claim: &ResourceClaim, node: &Node) -> bool {
    let label = |key: &str| node.label(key);
    let node = knarr_dra_core::Node { name: &node.name, label: &label };
    let selector = claim.allocation.iter().filter_map(|one| one.node_selector.as_ref());
    selector.into_iter().all(|selector| selector.matches(&node))
}

/// The extended resource claim of an earlier attempt, which must be deleted first.
fn leftover<'a>(state: &CycleState<'a>) -> Option<(ObjectKey, &'a ResourceClaim)> {
    let devices = &state.cache.listers.devices;
    let found = is_concerned(devices, state.pod).then(|| devices.extended_claim(state.key));
    found.flatten().map(|(key, claim)| (key.clone(), claim))
}

fn filter(state: &CycleState<'_>, node: &NodeInfo) -> Result<(), Status> {
    if state.pod.resource_claims.is_empty() && state.pod.extended_requests.is_empty() {
        return Ok(());
    }
    if leftover(state).is_some() {
        return Err(Status::unresolvable("cannot schedule extended resource claim"));
    }

    let devices = &state.cache.listers.devices;
    let node = &node.node;
    let extended_claim =
        new_claim(devices, &state.cache.resources, (state.key, state.pod), node, "");
    let mut claims = claims(devices, state.key, state.pod).map_err(Status::unresolvable)?;
    claims.extend(extended_claim.iter().map(|NewClaim { key, claim, .. }| (key.clone(), claim)));

    // Limit the steps per node, so that one node cannot exhaust the budget.
    let budget = state.device_steps.get();
    let node_budget = budget.min(state.profile().device_steps / 8);
    let mut steps_left = node_budget;
    let allocations = allocate(devices, &claims, node, &mut steps_left, &mut String::new);
    state.device_steps.set(budget - (node_budget - steps_left));

    let message = match allocations {
        Ok(_) if claims.iter().all(|(_, claim)| is_available_on(claim, node)) => return Ok(()),
        Ok(_) => {
            state.has_misplaced_claim.set(true);
            "resourceclaim not available on the node".into()
        }
        Err(AllocationError::NotFound) => "cannot allocate all claims".into(),
        Err(AllocationError::Node(message) | AllocationError::Fatal(message)) => message,
        Err(AllocationError::TooManySteps) => "timed out trying to allocate devices".into(),
    };
    Err(Status::unresolvable(message))
}

/// Prefers nodes that satisfy earlier `firstAvailable` subrequests.
fn score(state: &CycleState<'_>, nodes: &[NodeIndex]) -> Option<Vec<i64>> {
    let devices = &state.cache.listers.devices;
    let claims = claims(devices, state.key, state.pod).ok()?;
    let has_alternatives = |claim: &ResourceClaim| {
        let mut requests = claim.devices.requests.iter();
        claim.allocation.is_none() && requests.any(|request| request.is_prioritized)
    };
    if !claims.iter().any(|(_, claim)| has_alternatives(claim)) {
        return None;
    }

    let mut scores: Vec<i64> = Vec::with_capacity(nodes.len());
    for index in nodes {
        let node = &state.cache.node(*index).node;
        let mut steps = state.device_steps.get();
        let allocations = allocate(devices, &claims, node, &mut steps, &mut String::new);
        state.device_steps.set(steps);

        let allocations = allocations.unwrap_or_default();
        let preferences =
            allocations.iter().map(|(key, allocation)| preference(devices, key, allocation));
        scores.push(preferences.sum());
    }
    normalize(&mut scores);
    Some(scores)
}

fn preference(devices: &DraManager, claim: &ObjectKey, allocation: &Value) -> i64 {
    let results = allocation["devices"]["results"].as_array();
    let has = |name: &str| results.into_iter().flatten().any(|result| result["request"] == name);
    let requests = devices.claims.get(claim).into_iter().flat_map(|claim| &claim.devices.requests);
    let first = requests
        .filter(|request| request.is_prioritized)
        .filter_map(|request| request.alternatives.iter().position(|one| has(&one.name)));
    first.map(|at| MAX_ALTERNATIVES - at as i64).sum()
}

/// The uid of a Pod that has ResourceClaims.
fn pod_uid(pod: &PodInfo) -> &str {
    pod.resource_claims.first().map_or("", |entry| &entry.pod_uid)
}

/// The Pod's allocated claims that not every node can access.
fn misplaced<'a>(state: &CycleState<'a>) -> Claims<'a> {
    if !state.has_misplaced_claim.get() {
        return Vec::new();
    }

    let cache = state.cache;
    let is_misplaced = |claim: &ResourceClaim| {
        cache.order().iter().any(|at| !is_available_on(claim, &cache.node(*at).node))
    };
    let claims = claims(&cache.listers.devices, state.key, state.pod);
    claims.into_iter().flatten().filter(|(_, claim)| is_misplaced(claim)).collect()
}

fn has_other_consumer(claim: &ResourceClaim, pod: &PodInfo) -> bool {
    claim.reserved_for.iter().any(|consumer| *consumer.uid != *pod_uid(pod))
}

/// The PostFilter message.
pub(crate) fn post_filter(state: &CycleState<'_>) -> &'static str {
    let has_claims = !state.pod.resource_claims.is_empty()
        || is_concerned(&state.cache.listers.devices, state.pod);

    if !has_claims || check(state).is_err() {
        "no new claims to deallocate"
    } else if leftover(state).is_some() {
        "deletion of ResourceClaim completed"
    } else if misplaced(state).iter().any(|(_, claim)| !has_other_consumer(claim, state.pod)) {
        "deallocation of ResourceClaim completed"
    } else {
        "still not schedulable"
    }
}

/// The requests that deallocate a claim which keeps its Pod from all nodes.
pub(crate) fn deallocation(state: &CycleState<'_>) -> Vec<PreBindRequest> {
    if let Some((key, claim)) = leftover(state) {
        return removal(deallocate(key, claim));
    }

    let claims = misplaced(state);
    let unshared = claims.iter().find(|(_, claim)| !has_other_consumer(claim, state.pod));
    if let Some((key, claim)) = unshared {
        return Vec::from([deallocate(key.clone(), claim)]);
    }

    // A reservation from a failed binding would keep the last consumer from deallocating.
    let uid = pod_uid(state.pod);
    let reserved = claims.into_iter().filter(|(_, claim)| claim.is_reserved_for(uid));
    let status = json!({"reservedFor": [{"$patch": "delete", "uid": uid}]});
    reserved.map(|(key, claim)| patch_status(key, claim, &status)).collect()
}

fn deallocate(key: ObjectKey, claim: &ResourceClaim) -> PreBindRequest {
    patch_status(key, claim, &json!({"allocation": null, "devices": null, "reservedFor": null}))
}

/// A patch that applies only to this version of the claim.
fn patch_status(key: ObjectKey, claim: &ResourceClaim, status: &Value) -> PreBindRequest {
    let metadata = json!({"uid": claim.uid, "resourceVersion": claim.resource_version});
    let body = json!({"metadata": metadata, "status": status});
    PreBindRequest::patch(Kind::ResourceClaim, key, "status", body)
}

/// A ResourceClaim that must be reserved for a Pod before the Pod is bound.
pub(crate) struct AwaitedClaim {
    key: ObjectKey,
    /// Whether the claim's allocation must show the reservation: both were written together, or it
    /// has shown it before.
    expects_reservation: bool,
}

/// Reserve: allocates devices for a Pod's claims and assumes them. Returns the claims to wait for,
/// and the first requests. The allocation of a stored claim is written once the claim has its
/// finalizer ([`DraManager::take_due_writes`]).
pub(crate) fn reserve(
    (devices, names, mut steps): (&mut DraManager, &ResourceNames, u64),
    (pod, info): (&PodRef, &PodInfo),
    node: &Node,
    (now, share_id): (&str, &mut dyn FnMut() -> String),
) -> Result<(Vec<AwaitedClaim>, Vec<PreBindRequest>), String> {
    if info.resource_claims.is_empty() && info.extended_requests.is_empty() {
        return Ok(Default::default());
    }

    let name_suffix = &share_id()[..5];
    let new = new_claim(devices, names, (&pod.key, info), node, name_suffix);
    let mut claims = claims(devices, &pod.key, info)?;
    claims.extend(new.iter().map(|NewClaim { key, claim, .. }| (key.clone(), claim)));
    let allocations = allocate(devices, &claims, node, &mut steps, share_id);
    let allocations = allocations.map_err(|why| format!("{why:?}"))?;

    let reservation = json!([ConsumerReference::pod(&pod.key.name, &pod.uid)]);
    let mut awaited = Vec::new();
    let mut requests = Vec::new();
    for (key, claim) in &claims {
        let is_allocated = claim.allocation.is_some();
        awaited.push(AwaitedClaim { key: key.clone(), expects_reservation: !is_allocated });
        requests.extend(first_patch(key, claim, pod, &reservation));
    }

    let mut pending = Vec::new();
    for (key, mut result) in allocations {
        let allocation = knarr_json_core::from_value::<Allocation>(result.clone());
        let allocation = allocation.map_err(|error| format!("{error}"))?;
        result["allocationTimestamp"] = now.into();
        let status = json!({"allocation": result, "reservedFor": reservation});
        let mut write = PendingAllocation::new(pod.clone(), allocation, status);

        // The Pod's status must name a new claim before its allocation lets the Pod be bound.
        if let Some(new) = new.as_ref().filter(|new| new.key == key) {
            requests.extend(new.requests((&pod.key, &pod.uid)));
            requests.push(write.send(&key, None));
        }
        pending.push((key, write));
    }

    pending.into_iter().for_each(|(key, write)| devices.assume(key, write));
    Ok((awaited, requests))
}

/// Reserves an allocated claim for the Pod, or adds the finalizer to an unallocated one.
fn first_patch(
    key: &ObjectKey,
    claim: &ResourceClaim,
    pod: &PodRef,
    reservation: &Value,
) -> Option<PreBindRequest> {
    let patch = |part, body| PreBindRequest::patch(Kind::ResourceClaim, key.clone(), part, body);
    let is_allocated = claim.allocation.is_some();
    // The new extended resource claim has no UID yet, and is created with its finalizer.
    let is_stored = !claim.uid.is_empty();

    if is_allocated && !claim.is_reserved_for(&pod.uid) {
        // Without a resourceVersion, so that Pods which share the claim do not conflict.
        let status = json!({"reservedFor": reservation});
        Some(patch("status", json!({"metadata": {"uid": claim.uid}, "status": status})))
    } else if !is_allocated && is_stored && !has_finalizer(claim) {
        let metadata = json!({"uid": claim.uid, "finalizers": [FINALIZER]});
        Some(patch("", json!({"metadata": metadata})))
    } else {
        None
    }
}

/// The binding progress of an assumed Pod's claims.
pub(crate) fn check_reservations(
    devices: &DraManager,
    awaited: &mut [AwaitedClaim],
    pod_uid: &str,
    node: &Node,
) -> Progress {
    let mut is_waiting = false;
    let mut awaits_conditions = false;
    for AwaitedClaim { key, expects_reservation } in awaited {
        if devices.is_pending(key) {
            is_waiting = true;
            continue;
        }

        let changed =
            |change| Progress::Failed(format!("claim {key} got {change} in the meantime"));
        let Some(claim) = devices.claims.get(key) else { return changed("deleted") };
        let is_reserved = claim.is_reserved_for(pod_uid);
        if claim.allocation.is_none() {
            return changed("deallocated elsewhere");
        }
        let lost_reservation = *expects_reservation && !is_reserved;
        if !is_available_on(claim, node) || lost_reservation {
            return changed("allocated elsewhere");
        }
        *expects_reservation = is_reserved;

        match claim.readiness() {
            _ if !is_reserved => is_waiting = true,
            knarr_dra_core::Readiness::Ready => {}
            knarr_dra_core::Readiness::Waiting => awaits_conditions = true,
            knarr_dra_core::Readiness::Failed(message) => return Progress::Failed(message),
        }
    }

    match (is_waiting, awaits_conditions) {
        (true, _) => Progress::Waiting,
        (false, true) => Progress::BindingConditionsPending,
        (false, false) => Progress::Bound,
    }
}

/// Builds requests to remove the `new` claim and to deallocate unready claims, so that other
/// devices are tried. A claim stays allocated unless `can_release` holds for all its consumers.
pub(crate) fn deallocate_unready(
    devices: &DraManager,
    pod: &PodInfo,
    new: Option<&ObjectKey>,
    can_release: impl Fn(&ConsumerReference) -> bool,
) -> Vec<PreBindRequest> {
    let new_claim = new.and_then(|key| Some((key.clone(), devices.claims.get(key)?)));
    let removals = new_claim.into_iter().flat_map(|(key, claim)| removal(deallocate(key, claim)));

    let deallocations = pod.resource_claim_keys().filter_map(|key| {
        let claim = devices.claims.get(&key)?;
        let is_unused = claim.reserved_for.iter().all(&can_release);
        let is_unready = claim.readiness() != knarr_dra_core::Readiness::Ready;
        (is_unused && is_unready).then(|| deallocate(key, claim))
    });
    deallocations.chain(removals).collect()
}

fn queueing_hint(pod: &PodInfo, event: &ClusterEvent<'_>) -> QueueingHint {
    let uses = |name: &str| {
        let mut names =
            pod.resource_claims.iter().filter_map(|entry| entry.resource_claim_name.as_ref());
        names.any(|claim| claim == name)
    };

    QueueingHint::queue_if(match event {
        ClusterEvent::NodeAdd(_) | ClusterEvent::NodeUpdate { .. } => true,
        ClusterEvent::DeviceUpdate => true,
        // The Pod does not name its extended resource claim, so any claim may be it.
        ClusterEvent::ResourceClaimUpdate { claim, has_freed } => {
            *has_freed || uses(claim) || !pod.extended_requests.is_empty()
        }
        ClusterEvent::UnscheduledPodUpdate { old } => old.resource_claims != pod.resource_claims,
        _ => false,
    })
}
