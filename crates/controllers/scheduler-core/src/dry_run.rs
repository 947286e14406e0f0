//! Simulates a node with Pods added or removed.

use crate::cache::{CachedPod, NodeIndex};
use crate::framework::{CycleState, Rejection, run_filters};
use crate::node_info::NodeInfo;
use crate::pod_index::PodCount;
use crate::pod_info::{PodInfo, Termination};

#[derive(Clone)]
pub(crate) struct DryRun<'a> {
    state: CycleState<'a>,
    at: NodeIndex,
    node: NodeInfo,
}

impl<'a> DryRun<'a> {
    pub(crate) fn new(state: &CycleState<'a>, at: NodeIndex) -> Self {
        Self { state: state.clone(), at, node: state.cache.node(at).clone() }
    }

    pub(crate) fn add_pod(&mut self, pod: &'a CachedPod) {
        self.add(&pod.info, pod.termination);
    }

    fn add(&mut self, pod: &'a PodInfo, termination: Termination) {
        self.node.add_pod(pod);
        let node = &self.state.cache.node(self.at).node;
        self.state.count_pod(pod, node, PodCount::one(termination));
    }

    pub(crate) fn remove_pod(&mut self, pod: &'a CachedPod) {
        self.node.remove_pod(&pod.info);
        let node = &self.state.cache.node(self.at).node;
        self.state.count_pod(&pod.info, node, PodCount::one(pod.termination).negated());
    }

    /// Runs the filters twice: with the nominated Pods of equal or higher priority, and without
    /// them, because the Pod's affinity may depend on one that never arrives.
    pub(crate) fn filter(&self) -> Result<(), Rejection> {
        let CycleState { key, pod, cache, .. } = self.state;
        let nominated = cache
            .nominator
            .on_node(self.at)
            .filter(|(other, info)| ***other != *key && info.meta.priority >= pod.meta.priority);
        let mut nominated = nominated.peekable();
        if nominated.peek().is_some() {
            let mut with = self.clone();
            nominated.for_each(|(_, info)| with.add(info, Termination::None));
            with.run()?;
        }
        self.run()
    }

    fn run(&self) -> Result<(), Rejection> {
        run_filters(&self.state, &self.node, |plugin| plugin.filter.or(plugin.cluster_filter))
    }
}
