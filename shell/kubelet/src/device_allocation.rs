//! The devices allocated to one Pod at admission: their preparation and status.

use std::collections::BTreeMap;

use knarr_kubelet_core::Rejection;
use knarr_kubelet_core::topology_manager::unexpected;
use knarr_typed_core::Pod;
use serde_json::Value;

use crate::agent::Node;
use crate::pod_workers::AdmittedPod;
use crate::pod_workers::has_ended;

/// How far they are.
#[derive(Default)]
pub(crate) struct DeviceAllocation {
    /// Whether their plugins were asked.
    is_done: bool,
    /// Why one of them does not make them ready.
    pub(crate) refused: Option<Rejection>,
    /// Whether others may have them by now.
    pub(crate) are_freed: bool,
    /// Whether they worked when the Pod still had them.
    health: BTreeMap<String, Vec<Value>>,
}

impl DeviceAllocation {
    /// Has plugins make the devices ready. Without them the Pod fails, before anything of it
    /// begins.
    pub(crate) async fn allocate(&mut self, node: &Node, admitted: &AdmittedPod) {
        let pod = &*admitted.pod;
        let is_going = pod.metadata.deletion_timestamp.is_some() || has_ended(pod);
        if self.is_done || is_going || admitted.rejection.is_some() {
            return;
        }
        self.refused = node.devices.allocate(pod).await.err().map(|why| unexpected(&why));
        self.is_done = true;
    }

    /// Whether the devices of containers work, by the containers' names, as their status says it.
    pub(crate) fn health(&mut self, node: &Node, pod: &Pod) -> BTreeMap<String, Vec<Value>> {
        if !self.are_freed {
            let uid = pod.metadata.uid.as_deref().unwrap_or_default();
            self.health = node.devices.manager().health(uid);
            for (container, own) in node.dra.health_of(pod) {
                self.health.entry(container).or_default().extend(own);
            }
        }
        self.health.clone()
    }
}
