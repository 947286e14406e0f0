//! InterPodAffinity: Pod affinity and anti-affinity within topology domains, for the incoming Pod
//! and for existing Pods.
//!
//! The API server has already merged `matchLabelKeys` and `mismatchLabelKeys` into the selectors.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::LabelSelector;
use knarr_json_core::Value;

use crate::cache::{Cache, NodeIndex};
use crate::framework::{ClusterEvent, CycleState, MAX_NODE_SCORE, Plugin, QueueingHint, Status};
use crate::listers::Listers;
use crate::node_info::{Node, NodeInfo};
use crate::pod_index::PodCount;
use crate::pod_info::{Affinity, PodInfo, PodMeta};

pub(super) const PLUGIN: Plugin = Plugin {
    cluster_filter: Some(filter),
    skips: |state| state.affinity.0.is_empty() && state.pod.affinity.required.is_empty(),
    cluster_score: Some(score),
    queueing_hint,
    ..Plugin::new("InterPodAffinity")
};

/// A Pod affinity term: its selectors and its topology key.
struct AffinityTerm {
    topology_key: String,
    namespaces: BTreeSet<String>,
    namespace_selector: Option<LabelSelector>,
    /// The label selector; `None` selects nothing.
    selector: Option<LabelSelector>,
}

impl AffinityTerm {
    fn read(term: &Value, own_namespace: &str) -> Self {
        let named = term["namespaces"].as_array().into_iter().flatten();
        let mut namespaces: BTreeSet<String> =
            named.filter_map(|name| name.as_str().map(String::from)).collect();
        let namespace_selector = LabelSelector::from_object(&term["namespaceSelector"]);
        if namespaces.is_empty() && namespace_selector.is_none() {
            namespaces.insert(own_namespace.into());
        }

        Self {
            topology_key: term["topologyKey"].as_str().unwrap_or_default().into(),
            namespaces,
            namespace_selector,
            selector: LabelSelector::from_object(&term["labelSelector"]),
        }
    }

    fn selects(&self, pod: &PodMeta) -> bool {
        self.selector.as_ref().is_some_and(|selector| selector.matches_map(&pod.labels))
    }

    fn matches(&self, pod: &PodMeta, listers: &Listers) -> bool {
        let selected = |selector| listers.selects_namespace(selector, &pod.namespace);
        self.selects(pod)
            && (self.namespaces.contains(&pod.namespace)
                || self.namespace_selector.as_ref().is_some_and(selected))
    }

    /// Whether the term matches a Pod, assuming that its namespace selector does.
    fn may_match(&self, pod: &PodMeta) -> bool {
        self.selects(pod)
            && (self.namespaces.contains(&pod.namespace) || self.namespace_selector.is_some())
    }
}

struct WeightedAffinityTerm {
    /// Negative if the Pods are to be avoided.
    weight: i64,
    term: AffinityTerm,
}

/// A Pod's affinity and anti-affinity terms.
pub(crate) struct PodAffinity {
    required: Vec<AffinityTerm>,
    required_anti: Vec<AffinityTerm>,
    preferred: Vec<WeightedAffinityTerm>,
}

impl PodAffinity {
    pub(crate) fn new(affinity: Option<&Affinity>, namespace: &str) -> Self {
        let none = Value::Null;
        let pod_affinity = affinity.map_or(&none, |affinity| &affinity.pod_affinity);
        let anti_affinity = affinity.map_or(&none, |affinity| &affinity.pod_anti_affinity);
        let required = |part: &Value| {
            let terms = part["requiredDuringSchedulingIgnoredDuringExecution"].as_array();
            terms.into_iter().flatten().map(|term| AffinityTerm::read(term, namespace)).collect()
        };

        let mut weighted = Vec::new();
        for (part, sign) in [(pod_affinity, 1), (anti_affinity, -1)] {
            let terms = part["preferredDuringSchedulingIgnoredDuringExecution"].as_array();
            for term in terms.into_iter().flatten() {
                weighted.push(WeightedAffinityTerm {
                    weight: sign * term["weight"].as_i64().unwrap_or(0),
                    term: AffinityTerm::read(&term["podAffinityTerm"], namespace),
                });
            }
        }

        Self {
            required: required(pod_affinity),
            required_anti: required(anti_affinity),
            preferred: weighted,
        }
    }

    /// The namespaces of all terms. The empty name stands for a namespace selector.
    pub(crate) fn namespaces(&self) -> impl Iterator<Item = &str> {
        let preferred = self.preferred.iter().map(|weighted| &weighted.term);
        let terms = self.required.iter().chain(&self.required_anti).chain(preferred);
        terms.flat_map(|term| {
            let any = term.namespace_selector.as_ref().map(|_| "");
            term.namespaces.iter().map(String::as_str).chain(any)
        })
    }

    /// Whether a Pod matches all required affinity terms.
    fn is_satisfied_by(&self, pod: &PodMeta, listers: &Listers) -> bool {
        !self.required.is_empty() && self.required.iter().all(|term| term.matches(pod, listers))
    }
}

/// The relation of an existing Pod to the incoming one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Relation {
    Affinity,
    AntiAffinity,
    /// The existing Pod's anti-affinity matches the incoming Pod.
    ExistingAntiAffinity,
}

fn relations<'a>(
    pod: &'a PodInfo,
    other: &'a PodInfo,
    listers: &Listers,
) -> Vec<(Relation, &'a str)> {
    let mut relations = Vec::new();
    let incoming = &pod.affinity;
    let existing = &other.affinity;

    if incoming.is_satisfied_by(&other.meta, listers) {
        relations
            .extend(incoming.required.iter().map(|term| (Relation::Affinity, &*term.topology_key)));
    }
    let anti = incoming.required_anti.iter().filter(|term| term.matches(&other.meta, listers));
    relations.extend(anti.map(|term| (Relation::AntiAffinity, &*term.topology_key)));

    let anti = existing.required_anti.iter().filter(|term| term.matches(&pod.meta, listers));
    relations.extend(anti.map(|term| (Relation::ExistingAntiAffinity, &*term.topology_key)));
    relations
}

/// The number of Pods per relation, topology key and value.
#[derive(Clone, Default)]
pub(crate) struct PreFilterState<'a>(BTreeMap<(Relation, &'a str, &'a str), i64>);

impl<'a> PreFilterState<'a> {
    pub(crate) fn new(pod: &'a PodInfo, cache: &'a Cache) -> Self {
        let mut state = Self::default();
        for alike in cache.pod_index.related(pod) {
            let relations = relations(pod, &alike.info, &cache.listers);
            if !relations.is_empty() {
                for (at, count) in &alike.nodes {
                    state.count(&relations, &cache.node(*at).node, count.total);
                }
            }
        }
        state
    }

    pub(crate) fn count_pod(
        &mut self,
        pod: &'a PodInfo,
        other: &'a PodInfo,
        node: &'a Node,
        change: PodCount,
        listers: &Listers,
    ) {
        self.count(&relations(pod, other, listers), node, change.total);
    }

    fn count(&mut self, relations: &[(Relation, &'a str)], node: &'a Node, change: i64) {
        for (relation, key) in relations {
            let Some(value) = node.label(key) else { continue };
            let count = self.0.entry((*relation, key, value)).or_default();
            *count += change;
            if *count == 0 {
                self.0.remove(&(*relation, key, value));
            }
        }
    }

    fn any(&self, relation: Relation) -> bool {
        let first = self.0.range((relation, "", "")..).next();
        first.is_some_and(|((found, ..), _)| *found == relation)
    }

    /// Whether the node's topology domain has a Pod with this relation.
    fn near(&self, relation: Relation, node: &Node, key: &str) -> bool {
        node.label(key).is_some_and(|value| self.0.contains_key(&(relation, key, value)))
    }
}

/// Whether the Pod is the first of a group with affinity to itself, which may go anywhere.
fn is_first(state: &CycleState<'_>) -> bool {
    !state.affinity.any(Relation::Affinity)
        && state.pod.affinity.is_satisfied_by(&state.pod.meta, &state.cache.listers)
}

fn filter(state: &CycleState<'_>, node: &NodeInfo) -> Result<(), Status> {
    let PodAffinity { required, required_anti, .. } = &state.pod.affinity;
    let counts = &state.affinity;
    let node = &*node.node;
    let near = |relation, term: &AffinityTerm| counts.near(relation, node, &term.topology_key);

    let has_keys = required.iter().all(|term| node.label(&term.topology_key).is_some());
    let is_satisfied = required.iter().all(|term| near(Relation::Affinity, term));
    // The first Pod of a self-affine group has no neighbour to match yet.
    if !has_keys || !(is_satisfied || is_first(state)) {
        return Err(Status::unresolvable("node(s) didn't match pod affinity rules"));
    }

    if required_anti.iter().any(|term| near(Relation::AntiAffinity, term)) {
        return Err(Status::unschedulable("node(s) didn't match pod anti-affinity rules"));
    }
    let unwanted = |(key, _)| counts.near(Relation::ExistingAntiAffinity, node, key);
    if counts.any(Relation::ExistingAntiAffinity) && node.labels().any(unwanted) {
        let reason = "node(s) didn't satisfy existing pods anti-affinity rules";
        return Err(Status::unschedulable(reason));
    }
    Ok(())
}

/// The score weights between the Pod and an existing one, by topology key.
fn weights<'a>(
    pod: &'a PodInfo,
    other: &'a PodInfo,
    listers: &Listers,
    hard_weight: i64,
) -> impl Iterator<Item = (i64, &'a str)> {
    let preferred = |of: &'a PodInfo| of.affinity.preferred.iter().map(|t| (t.weight, &t.term));
    let required = other.affinity.required.iter().map(move |term| (hard_weight, term));

    let incoming = preferred(pod).filter(|(_, term)| term.matches(&other.meta, listers));
    let existing = required.chain(preferred(other));
    let existing = existing.filter(|(_, term)| term.matches(&pod.meta, listers));
    incoming.chain(existing).map(|(weight, term)| (weight, &*term.topology_key))
}

fn score(state: &CycleState<'_>, nodes: &[NodeIndex]) -> Option<Vec<i64>> {
    let pod = state.pod;
    let cache = state.cache;
    let profile = state.profile();
    if profile.ignores_preferences_of_others && pod.affinity.preferred.is_empty() {
        return None;
    }

    let hard_weight = profile.hard_pod_affinity_weight;
    // Sum the weights per topology domain, which is a label's key and value.
    let mut domains: BTreeMap<(&str, &str), i64> = BTreeMap::new();
    for group in cache.pod_index.related(pod) {
        for (weight, key) in weights(pod, &group.info, &cache.listers, hard_weight) {
            for (index, count) in &group.nodes {
                if let Some(value) = cache.node(*index).node.label(key) {
                    *domains.entry((key, value)).or_default() += weight * count.total;
                }
            }
        }
    }
    if domains.is_empty() {
        return None;
    }

    let sum = |index: &NodeIndex| {
        cache.node(*index).node.labels().filter_map(|pair| domains.get(&pair)).sum()
    };
    let sums: Vec<i64> = nodes.iter().map(sum).collect();

    // Scale the sums linearly to 0..=MAX_NODE_SCORE.
    let min = sums.iter().min()?;
    let max = sums.iter().max()?;
    let share = |sum: &i64| MAX_NODE_SCORE as f64 * ((sum - min) as f64 / (max - min) as f64);
    Some(sums.iter().map(|sum| if max > min { share(sum) as i64 } else { 0 }).collect())
}

fn queueing_hint(pod: &PodInfo, event: &ClusterEvent<'_>) -> QueueingHint {
    let PodAffinity { required, required_anti, .. } = &pod.affinity;
    QueueingHint::queue_if(match event {
        ClusterEvent::NodeAdd(_) => true,
        ClusterEvent::NodeUpdate { old, new } => !old.labels().eq(new.labels()),
        // The Pod may now be the first of its self-affine group.
        ClusterEvent::NodeDelete(_) => !required.is_empty(),
        ClusterEvent::AssignedPodAdd(new) => required.iter().any(|term| term.may_match(&new.meta)),
        ClusterEvent::AssignedPodDelete(gone) => {
            let mut terms = required.iter().chain(required_anti);
            terms.any(|term| term.may_match(&gone.meta))
                || gone.affinity.required_anti.iter().any(|term| term.may_match(&pod.meta))
        }
        ClusterEvent::UnscheduledPodUpdate { old } => old.meta.labels != pod.meta.labels,
        ClusterEvent::AssignedPodTerminating(_)
        | ClusterEvent::VolumeUpdate(_)
        | ClusterEvent::VolumeAttachmentDelete
        | ClusterEvent::DeviceUpdate
        | ClusterEvent::ResourceClaimUpdate { .. } => false,
    })
}
