//! NodeUnschedulable: a cordoned node takes only Pods that tolerate it.

use crate::framework::{ClusterEvent, CycleState, Plugin, QueueingHint, Status};
use crate::node_info::NodeInfo;
use crate::pod_info::PodInfo;

pub(super) const PLUGIN: Plugin =
    Plugin { filter: Some(filter), queueing_hint, ..Plugin::new("NodeUnschedulable") };

fn tolerates_cordon(pod: &PodInfo) -> bool {
    let cordon = "node.kubernetes.io/unschedulable";
    pod.tolerations.iter().any(|toleration| toleration.tolerates(cordon, "", "NoSchedule"))
}

fn filter(state: &CycleState<'_>, node: &NodeInfo) -> Result<(), Status> {
    if !node.node.unschedulable || tolerates_cordon(state.pod) {
        return Ok(());
    }
    Err(Status::unresolvable("node(s) were unschedulable"))
}

fn queueing_hint(pod: &PodInfo, event: &ClusterEvent<'_>) -> QueueingHint {
    QueueingHint::queue_if(match event {
        ClusterEvent::NodeAdd(node) => !node.unschedulable,
        ClusterEvent::NodeUpdate { old, new } => old.unschedulable && !new.unschedulable,
        ClusterEvent::UnscheduledPodUpdate { old } => {
            tolerates_cordon(pod) && !tolerates_cordon(old)
        }
        _ => false,
    })
}
