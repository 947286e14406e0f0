//! The Pod nominator: tracks the nominated node of each Pod that waits for preemption.
//!
//! Lower-priority Pods cannot take the room that is freed for a nominated Pod.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;

use knarr_api_core::ObjectKey;

use crate::cache::NodeIndex;
use crate::pod_info::PodInfo;

#[derive(Default)]
pub(crate) struct Nominator {
    nodes: BTreeMap<Arc<ObjectKey>, NodeIndex>,
    pods: BTreeMap<NodeIndex, BTreeMap<Arc<ObjectKey>, Arc<PodInfo>>>,
}

impl Nominator {
    pub(crate) fn add(&mut self, key: Arc<ObjectKey>, info: Arc<PodInfo>, node: NodeIndex) {
        self.nodes.insert(key.clone(), node);
        self.pods.entry(node).or_default().insert(key, info);
    }

    pub(crate) fn remove(&mut self, pod: &ObjectKey) -> Option<(NodeIndex, Arc<PodInfo>)> {
        let node = self.nodes.remove(pod)?;
        let pods = self.pods.get_mut(&node)?;
        let info = pods.remove(pod)?;
        if pods.is_empty() {
            self.pods.remove(&node);
        }
        Some((node, info))
    }

    pub(crate) fn node_of(&self, pod: &ObjectKey) -> Option<NodeIndex> {
        self.nodes.get(pod).copied()
    }

    pub(crate) fn on_node(
        &self,
        node: NodeIndex,
    ) -> impl Iterator<Item = (&Arc<ObjectKey>, &PodInfo)> {
        self.pods.get(&node).into_iter().flatten().map(|(key, info)| (key, &**info))
    }
}
