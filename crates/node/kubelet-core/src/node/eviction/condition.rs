//! Node pressure conditions (MemoryPressure, DiskPressure, PIDPressure) and admission under them.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;

use knarr_pod_api_core::placement::Toleration;
use knarr_typed_core::Pod;

use super::{REASON, is_critical};
use crate::pod::{Rejection, used_volumes};

/// The taint of a node with `DiskPressure`.
pub const DISK_PRESSURE_TAINT: &str = "node.kubernetes.io/disk-pressure";
const MEMORY_PRESSURE_TAINT: &str = "node.kubernetes.io/memory-pressure";

/// A node pressure condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeConditionType {
    /// `MemoryPressure`
    MemoryPressure,
    /// `DiskPressure`
    DiskPressure,
    /// `PIDPressure`
    PidPressure,
}

/// A pressure condition for the Node's status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeCondition {
    /// Its type.
    pub name: &'static str,
    /// Whether it holds.
    pub holds: bool,
    /// Its reason; that of the event is the same with `Node` for `Kubelet`.
    pub reason: &'static str,
    /// The human-readable message.
    pub message: &'static str,
}

/// A condition's type and name, with its reason and message when true and when false.
type Row = (NodeConditionType, &'static str, [(&'static str, &'static str); 2]);

const ROWS: [Row; 3] = [
    (
        NodeConditionType::MemoryPressure,
        "MemoryPressure",
        [
            ("KubeletHasInsufficientMemory", "kubelet has insufficient memory available"),
            ("KubeletHasSufficientMemory", "kubelet has sufficient memory available"),
        ],
    ),
    (
        NodeConditionType::DiskPressure,
        "DiskPressure",
        [
            ("KubeletHasDiskPressure", "kubelet has disk pressure"),
            ("KubeletHasNoDiskPressure", "kubelet has no disk pressure"),
        ],
    ),
    (
        NodeConditionType::PidPressure,
        "PIDPressure",
        [
            ("KubeletHasInsufficientPID", "kubelet has insufficient PID available"),
            ("KubeletHasSufficientPID", "kubelet has sufficient PID available"),
        ],
    ),
];

/// All three pressure conditions, given those that are true.
#[must_use]
pub fn node_conditions(held: &BTreeSet<NodeConditionType>) -> [NodeCondition; 3] {
    ROWS.map(|(kind, name, [yes, no])| {
        let holds = held.contains(&kind);
        let (reason, message) = if holds { yes } else { no };
        NodeCondition { name, holds, reason, message }
    })
}

/// Admission under node pressure. Critical Pods are always admitted. If the sole pressure is on
/// memory, so are those that are not BestEffort or tolerate it; if it is on the disk, cleanup Pods.
///
/// # Errors
/// The reason for rejecting the Pod.
pub fn admit(pod: &Pod, conditions: &BTreeSet<NodeConditionType>) -> Result<(), Rejection> {
    let is_best_effort = || {
        let class = pod.status.as_ref().and_then(|status| status.qos_class.as_deref());
        class == Some("BestEffort")
    };

    let is_tolerated = match Vec::from_iter(conditions)[..] {
        [] => true,
        [NodeConditionType::MemoryPressure] => {
            !is_best_effort() || tolerates(pod, MEMORY_PRESSURE_TAINT)
        }
        [NodeConditionType::DiskPressure] => is_cleanup_pod(pod),
        _ => false,
    };
    if is_critical(pod) || is_tolerated {
        return Ok(());
    }

    let names =
        ROWS.iter().filter(|(kind, ..)| conditions.contains(kind)).map(|(_, name, _)| *name);
    let names = names.collect::<Vec<_>>().join(" ");
    Err(Rejection {
        reason: REASON.into(),
        message: format!("The node had condition: [{names}]. "),
    })
}

/// Whether a Pod may start on a full disk, so that its user can delete the files of a claim. It has
/// no controller, so nothing replaces it if it is evicted.
#[must_use]
pub fn is_cleanup_pod(pod: &Pod) -> bool {
    let mut owners = pod.metadata.owner_references.iter().flatten();
    !owners.any(|owner| owner.controller == Some(true))
        && used_volumes(pod).any(|volume| volume.persistent_volume_claim.is_some())
        && tolerates(pod, DISK_PRESSURE_TAINT)
}

fn tolerates(pod: &Pod, taint: &str) -> bool {
    let tolerations = pod.spec.iter().flat_map(|spec| spec.tolerations.iter().flatten());
    let mut tolerations = tolerations.filter_map(|toleration| {
        knarr_json_core::from_value::<Toleration>(knarr_json_core::to_value(toleration).ok()?).ok()
    });
    tolerations.any(|one| one.tolerates(taint, "", "NoSchedule"))
}
