//! TaintToleration: filters out nodes with untolerated taints; PreferNoSchedule lowers the score.

use crate::framework::{
    ClusterEvent, CycleState, Plugin, QueueingHint, Status, normalize_reversed,
};
use crate::node_info::{Node, NodeInfo};
use crate::pod_info::PodInfo;

pub(super) const PLUGIN: Plugin = Plugin {
    filter: Some(filter),
    score: Some(score),
    normalize_score: Some(normalize_reversed),
    queueing_hint,
    ..Plugin::new("TaintToleration")
};

pub(super) fn tolerates_all(pod: &PodInfo, node: &Node) -> bool {
    node.taints.iter().all(|taint| !taint.forbids() || pod.tolerates(taint))
}

fn filter(state: &CycleState<'_>, node: &NodeInfo) -> Result<(), Status> {
    if tolerates_all(state.pod, &node.node) {
        return Ok(());
    }
    Err(Status::unresolvable("node(s) had untolerated taint(s)"))
}

/// The number of `PreferNoSchedule` taints that the Pod does not tolerate.
fn score(state: &CycleState<'_>, node: &NodeInfo) -> i64 {
    let soft = node.node.taints.iter().filter(|taint| &*taint.effect == "PreferNoSchedule");
    soft.filter(|taint| !state.pod.tolerates(taint)).count() as i64
}

fn queueing_hint(pod: &PodInfo, event: &ClusterEvent<'_>) -> QueueingHint {
    QueueingHint::queue_if(match event {
        ClusterEvent::NodeAdd(node) => tolerates_all(pod, node),
        ClusterEvent::NodeUpdate { old, new } => {
            !tolerates_all(pod, old) && tolerates_all(pod, new)
        }
        ClusterEvent::UnscheduledPodUpdate { old } => pod.tolerations != old.tolerations,
        _ => false,
    })
}
