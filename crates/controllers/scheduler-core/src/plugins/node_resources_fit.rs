//! NodeResourcesFit: filters out nodes with insufficient resources, and prefers the least allocated
//! unless the profile sets another strategy.

use alloc::format;
use alloc::vec::Vec;

use crate::framework::{
    ClusterEvent, Code, CycleState, MAX_NODE_SCORE, Plugin, QueueingHint, Status,
};
use crate::node_info::{Node, NodeInfo};
use crate::pod_info::PodInfo;
use crate::profile::ScoringStrategy;
use crate::resources::{CPU, MEMORY, PODS, ResourceId, is_used_by_all};

pub(super) const PLUGIN: Plugin = Plugin {
    filter: Some(filter),
    score: Some(score),
    queueing_hint,
    ..Plugin::new("NodeResourcesFit")
};

/// A resource that a node lacks.
pub(crate) struct InsufficientResource {
    pub(crate) id: ResourceId,
    pub(crate) requested: i64,
    pub(crate) used: i64,
    pub(crate) capacity: i64,
}

pub(crate) fn insufficient_resources(pod: &PodInfo, node: &NodeInfo) -> Vec<InsufficientResource> {
    let pod_count = (PODS, 1, node.pods, node.allowed_pods());
    let requests = pod
        .requests
        .iter()
        .map(|(id, requested)| (id, requested, node.requested.get(id), node.allocatable(id)));

    let mut insufficient = Vec::new();
    for (id, requested, used, capacity) in [pod_count].into_iter().chain(requests) {
        if requested > 0 && requested > capacity - used {
            insufficient.push(InsufficientResource { id, requested, used, capacity });
        }
    }
    insufficient
}

/// The insufficient resources. Skips a resource if the profile ignores it, or if a DeviceClass
/// provides it and the node does not advertise it.
pub(crate) fn lacking(state: &CycleState<'_>, node: &NodeInfo) -> Vec<InsufficientResource> {
    let mut lacking = insufficient_resources(state.pod, node);
    let devices = &state.cache.listers.devices;
    let names = &state.cache.resources;
    lacking.retain(|lacking| {
        let name = names.name(lacking.id);
        !state.profile().ignores(name) && (lacking.capacity > 0 || !devices.has_class_of(name))
    });
    lacking
}

fn filter(state: &CycleState<'_>, node: &NodeInfo) -> Result<(), Status> {
    let lacking = lacking(state, node);
    if lacking.is_empty() {
        return Ok(());
    }

    let reason = |resource: &InsufficientResource| match resource.id {
        PODS => "Too many pods".into(),
        id => format!("Insufficient {}", state.cache.resources.name(id)).into(),
    };
    // Preemption cannot help if the request exceeds the node's capacity.
    let exceeds_capacity = |resource: &InsufficientResource| {
        resource.id != PODS && resource.requested > resource.capacity
    };
    let code = match lacking.iter().any(exceeds_capacity) {
        true => Code::UnschedulableAndUnresolvable,
        false => Code::Unschedulable,
    };

    Err(Status { code, reasons: lacking.iter().map(reason).collect() })
}

fn score(state: &CycleState<'_>, node: &NodeInfo) -> i64 {
    let profile = state.profile();
    let is_basic = |id| matches!(id, CPU | MEMORY);
    // Other resources count only for Pods that request them.
    let scored = profile.scored_resources().iter().filter(|(id, _)| {
        node.allocatable(*id) > 0 && (is_used_by_all(*id) || state.pod.scored_requests.get(*id) > 0)
    });

    let mut sum = 0;
    let mut weights = 0;
    for (id, weight) in scored {
        let used = if is_basic(*id) { &node.non_zero_requested } else { &node.requested };
        let score = profile
            .strategy
            .score(used.get(*id) + state.pod.scored_requests.get(*id), node.allocatable(*id));
        // With RequestedToCapacityRatio, upstream skips resources that score 0.
        if score > 0 || !matches!(profile.strategy, ScoringStrategy::RequestedToCapacityRatio(_)) {
            sum += score * weight;
            weights += weight;
        }
    }

    match profile.strategy {
        _ if weights == 0 => 0,
        // Rounded, not truncated.
        ScoringStrategy::RequestedToCapacityRatio(_) => (2 * sum + weights) / (2 * weights),
        _ => sum / weights,
    }
}

impl ScoringStrategy {
    /// The score of a resource at this usage.
    fn score(&self, used: i64, capacity: i64) -> i64 {
        match self {
            Self::LeastAllocated if used > capacity => 0,
            Self::LeastAllocated => (capacity - used) * MAX_NODE_SCORE / capacity,
            Self::MostAllocated => used.min(capacity) * MAX_NODE_SCORE / capacity,
            Self::RequestedToCapacityRatio(shape) => {
                between(shape, (used * 100 / capacity).min(100))
            }
        }
    }
}

/// Interpolates a piecewise linear function, which is constant beyond its ends.
pub(super) fn between(shape: &[(i64, i64)], at: i64) -> i64 {
    let next = shape.iter().position(|(place, _)| at <= *place);
    match next {
        None => shape.last().map_or(0, |(_, height)| *height),
        Some(0) => shape[0].1,
        Some(next) => {
            let (from, low) = shape[next - 1];
            let (to, high) = shape[next];
            low + (high - low) * (at - from) / (to - from)
        }
    }
}

/// Whether the node might have room for the Pod if it were empty. Extended resources are left to
/// the filter, since a DeviceClass may provide them or the profile may ignore them.
fn fits_empty(pod: &PodInfo, node: &Node) -> bool {
    let mut requests = pod.requests.iter().filter(|(id, _)| is_used_by_all(*id));
    node.allocatable.get(PODS) > 0
        && requests.all(|(id, wanted)| wanted <= node.allocatable.get(id))
}

/// Whether the node's allocatable amount of a requested resource has grown, or may now come from a
/// DeviceClass.
fn grew(pod: &PodInfo, old: &Node, new: &Node) -> bool {
    let more = |id| new.allocatable.get(id) > old.allocatable.get(id);
    let is_withdrawn = |id| old.allocatable.get(id) > 0 && new.allocatable.get(id) == 0;
    more(PODS) || pod.requests.iter().any(|(id, _)| more(id) || is_withdrawn(id))
}

fn queueing_hint(pod: &PodInfo, event: &ClusterEvent<'_>) -> QueueingHint {
    QueueingHint::queue_if(match event {
        ClusterEvent::NodeAdd(node) => fits_empty(pod, node),
        ClusterEvent::NodeUpdate { old, new } => fits_empty(pod, new) && grew(pod, old, new),
        ClusterEvent::AssignedPodDelete(_) => true,
        ClusterEvent::DeviceUpdate => !pod.extended_requests.is_empty(),
        ClusterEvent::UnscheduledPodUpdate { old } => {
            old.requests.iter().any(|(id, wanted)| pod.requests.get(id) < wanted)
        }
        _ => false,
    })
}
