//! NodePorts: filters out nodes where a requested host port is in use.

use crate::framework::{ClusterEvent, CycleState, Plugin, QueueingHint, Status};
use crate::node_info::NodeInfo;
use crate::pod_info::{HostPort, PodInfo};

pub(super) const PLUGIN: Plugin =
    Plugin { filter: Some(filter), queueing_hint, ..Plugin::new("NodePorts") };

fn conflict(wanted: &[HostPort], used: &[HostPort]) -> bool {
    wanted.iter().any(|port| used.iter().any(|taken| port.conflicts(taken)))
}

fn filter(state: &CycleState<'_>, node: &NodeInfo) -> Result<(), Status> {
    if !conflict(&state.pod.host_ports, &node.used_ports) {
        return Ok(());
    }
    Err(Status::unschedulable("node(s) didn't have free ports for the requested pod ports"))
}

fn queueing_hint(pod: &PodInfo, event: &ClusterEvent<'_>) -> QueueingHint {
    QueueingHint::queue_if(match event {
        ClusterEvent::NodeAdd(_) => true,
        ClusterEvent::AssignedPodDelete(gone) => conflict(&pod.host_ports, &gone.host_ports),
        _ => false,
    })
}
