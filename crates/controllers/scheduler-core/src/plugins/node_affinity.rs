//! NodeAffinity: enforces a Pod's `nodeSelector` and `affinity.nodeAffinity`.

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::Value;
use knarr_pod_api_core::placement::{NodeSelectorTerm, RequiredNodeAffinity};

use crate::framework::{ClusterEvent, CycleState, Plugin, QueueingHint, Status, normalize};
use crate::node_info::{Node, NodeInfo};
use crate::pod_info::{PodInfo, PodSpec};

pub(super) const PLUGIN: Plugin = Plugin {
    pre_filter: Some(|state| state.pod.node_constraints.node_names()),
    filter: Some(filter),
    score: Some(score),
    normalize_score: Some(normalize),
    queueing_hint,
    ..Plugin::new("NodeAffinity")
};

#[derive(Debug)]
struct PreferredSchedulingTerm {
    weight: i64,
    preference: NodeSelectorTerm,
}

/// A Pod's node selector and node affinity.
#[derive(Debug)]
pub(crate) struct NodeConstraints {
    required: RequiredNodeAffinity,
    preferred: Vec<PreferredSchedulingTerm>,
}

impl NodeConstraints {
    pub(crate) fn new(spec: &PodSpec) -> Self {
        let none = Value::Null;
        let affinity = spec.affinity.as_ref().map_or(&none, |affinity| &affinity.node_affinity);
        Self::read(spec.node_selector.as_ref().unwrap_or(&none), affinity)
    }

    /// From a `nodeSelector` and a `nodeAffinity`.
    pub(crate) fn read(selector: &Value, affinity: &Value) -> Self {
        let preferred = affinity["preferredDuringSchedulingIgnoredDuringExecution"].as_array();
        let preferred = preferred.into_iter().flatten().filter_map(|term| {
            let preference = NodeSelectorTerm::read(&term["preference"])?;
            Some(PreferredSchedulingTerm { weight: term["weight"].as_i64()?, preference })
        });
        let required = RequiredNodeAffinity::new(selector, affinity);
        Self { required, preferred: preferred.collect() }
    }

    /// The nodes that the terms select by name, if every term does.
    fn node_names(&self) -> Result<Option<BTreeSet<String>>, Status> {
        let Some(terms) = self.required.terms.as_ref().filter(|terms| !terms.is_empty()) else {
            return Ok(None);
        };
        let names: Option<Vec<_>> = terms.iter().map(NodeSelectorTerm::names).collect();
        let Some(names) = names else { return Ok(None) };

        let union: BTreeSet<String> = names.into_iter().flatten().cloned().collect();
        if union.is_empty() {
            return Err(Status::unresolvable("pod affinity terms conflict"));
        }
        Ok(Some(union))
    }

    pub(crate) fn matches(&self, node: &Node) -> bool {
        self.required.matches(&node.name, |key| node.label(key))
    }

    fn preference(&self, node: &Node) -> i64 {
        let held = self.preferred.iter();
        let held = held.filter(|term| term.preference.matches(&node.name, |key| node.label(key)));
        held.map(|term| term.weight).sum()
    }
}

fn score(state: &CycleState<'_>, node: &NodeInfo) -> i64 {
    let added = state.profile().added_affinity.as_ref();
    let added = added.map_or(0, |added| added.preference(&node.node));
    added + state.pod.node_constraints.preference(&node.node)
}

fn filter(state: &CycleState<'_>, node: &NodeInfo) -> Result<(), Status> {
    if state.profile().added_affinity.as_ref().is_some_and(|added| !added.matches(&node.node)) {
        return Err(Status::unresolvable("node(s) didn't match scheduler-enforced node affinity"));
    }
    if state.pod.node_constraints.matches(&node.node) {
        return Ok(());
    }
    Err(Status::unresolvable("node(s) didn't match Pod's node affinity/selector"))
}

fn queueing_hint(pod: &PodInfo, event: &ClusterEvent<'_>) -> QueueingHint {
    let constraints = &pod.node_constraints;
    // The profile's `addedAffinity` may have rejected the Pod, regardless of its own terms.
    QueueingHint::queue_if(match event {
        ClusterEvent::NodeAdd(node) => constraints.matches(node),
        ClusterEvent::NodeUpdate { old, new } if !old.labels().eq(new.labels()) => {
            constraints.matches(new)
        }
        ClusterEvent::NodeUpdate { old, new } => {
            !constraints.matches(old) && constraints.matches(new)
        }
        _ => false,
    })
}
