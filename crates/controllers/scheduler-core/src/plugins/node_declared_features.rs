//! NodeDeclaredFeatures: filters out nodes whose kubelet lacks a feature that the Pod needs.

use crate::framework::{ClusterEvent, CycleState, Plugin, QueueingHint, Status};
use crate::node_info::{Node, NodeInfo};
use crate::pod_info::PodInfo;

pub(super) const PLUGIN: Plugin = Plugin {
    // Runs after the other filters, as upstream.
    cluster_filter: Some(filter),
    skips: |state| !state.pod.restarts_all_containers,
    queueing_hint,
    ..Plugin::new("NodeDeclaredFeatures")
};

const RESTART_ALL_CONTAINERS: &str = "RestartAllContainersOnContainerExits";

fn suits(pod: &PodInfo, node: &Node) -> bool {
    let mut declared = node.declared_features.iter();
    !pod.restarts_all_containers || declared.any(|feature| **feature == *RESTART_ALL_CONTAINERS)
}

fn filter(state: &CycleState<'_>, node: &NodeInfo) -> Result<(), Status> {
    match suits(state.pod, &node.node) {
        true => Ok(()),
        false => Err(Status::unresolvable("node(s) didn't match Pod's required features")),
    }
}

fn queueing_hint(pod: &PodInfo, event: &ClusterEvent<'_>) -> QueueingHint {
    QueueingHint::queue_if(match event {
        ClusterEvent::NodeAdd(node) => suits(pod, node),
        ClusterEvent::NodeUpdate { old, new } => !suits(pod, old) && suits(pod, new),
        _ => false,
    })
}
