//! PodTopologySpread: keeps Pods evenly spread over the domains of a topology.
//!
//! The API server has already merged `matchLabelKeys` into the selectors. Pods without constraints
//! get the cluster defaults, with a selector derived from their Services or workloads, if any.

use alloc::borrow::Cow;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::LabelSelector;
use knarr_json_core::Value;

use crate::cache::{Cache, NodeIndex};
use crate::framework::{ClusterEvent, CycleState, MAX_NODE_SCORE, Plugin, QueueingHint, Status};
use crate::node_info::{HOSTNAME, Node, NodeInfo, ZONE};
use crate::plugins::taint_toleration::tolerates_all;
use crate::pod_index::{PodCount, PodsAlike};
use crate::pod_info::{PodInfo, PodMeta};

pub(super) const PLUGIN: Plugin = Plugin {
    cluster_filter: Some(filter),
    skips: |state| state.spread.domains.is_empty(),
    cluster_score: Some(score),
    queueing_hint,
    ..Plugin::new("PodTopologySpread")
};

static DEFAULT_CONSTRAINTS: [TopologySpreadConstraint; 2] = [
    TopologySpreadConstraint::by_default(HOSTNAME, 3),
    TopologySpreadConstraint::by_default(ZONE, 5),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum UnsatisfiableConstraintAction {
    DoNotSchedule,
    ScheduleAnyway,
}

/// Whether nodes that the Pod cannot run on count for spreading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NodeInclusionPolicy {
    Honor,
    Ignore,
}

impl NodeInclusionPolicy {
    fn read(policy: &Value, default: Self) -> Self {
        match policy.as_str() {
            Some("Honor") => Self::Honor,
            Some("Ignore") => Self::Ignore,
            _ => default,
        }
    }
}

#[derive(Debug)]
pub(crate) struct TopologySpreadConstraint {
    max_skew: i64,
    topology_key: Cow<'static, str>,
    when_unsatisfiable: UnsatisfiableConstraintAction,
    /// The label selector; `None` selects nothing.
    selector: Option<LabelSelector>,
    min_domains: usize,
    node_affinity_policy: NodeInclusionPolicy,
    node_taints_policy: NodeInclusionPolicy,
}

impl TopologySpreadConstraint {
    const fn by_default(topology_key: &'static str, max_skew: i64) -> Self {
        Self {
            max_skew,
            topology_key: Cow::Borrowed(topology_key),
            when_unsatisfiable: UnsatisfiableConstraintAction::ScheduleAnyway,
            selector: None,
            min_domains: 1,
            node_affinity_policy: NodeInclusionPolicy::Honor,
            node_taints_policy: NodeInclusionPolicy::Ignore,
        }
    }

    pub(crate) fn read(tree: &Value) -> Self {
        let affinity = &tree["nodeAffinityPolicy"];
        let taints = &tree["nodeTaintsPolicy"];

        Self {
            max_skew: tree["maxSkew"].as_i64().unwrap_or(1),
            topology_key: String::from(tree["topologyKey"].as_str().unwrap_or_default()).into(),
            when_unsatisfiable: match tree["whenUnsatisfiable"].as_str() {
                Some("ScheduleAnyway") => UnsatisfiableConstraintAction::ScheduleAnyway,
                _ => UnsatisfiableConstraintAction::DoNotSchedule,
            },
            selector: LabelSelector::from_object(&tree["labelSelector"]),
            min_domains: tree["minDomains"].as_u64().unwrap_or(1) as usize,
            node_affinity_policy: NodeInclusionPolicy::read(affinity, NodeInclusionPolicy::Honor),
            node_taints_policy: NodeInclusionPolicy::read(taints, NodeInclusionPolicy::Ignore),
        }
    }

    /// Parses a profile's default constraints, whose selectors come from Services and controllers.
    pub(crate) fn read_defaults(list: &Value) -> Result<Vec<Self>, String> {
        let mut constraints = Vec::new();
        for (index, tree) in list.as_array().into_iter().flatten().enumerate() {
            let invalid = |detail: &str| Err(format!("[{index}].{detail}"));
            let action = &tree["whenUnsatisfiable"];
            if action != "DoNotSchedule" && action != "ScheduleAnyway" {
                return invalid("whenUnsatisfiable: must be DoNotSchedule or ScheduleAnyway");
            }

            let constraint = Self::read(tree);
            if constraint.max_skew <= 0 {
                return invalid("maxSkew: must be greater than 0");
            }
            if constraint.topology_key.is_empty() {
                return invalid("topologyKey: can not be empty");
            }
            if constraint.selector.is_some() {
                return invalid(
                    "labelSelector: constraint must not define a selector, as they deduced for \
                             each pod",
                );
            }
            constraints.push(constraint);
        }
        Ok(constraints)
    }

    /// Whether it is `DoNotSchedule`.
    pub(crate) fn is_hard(&self) -> bool {
        self.when_unsatisfiable == UnsatisfiableConstraintAction::DoNotSchedule
    }

    fn selects(&self, pod: &PodMeta) -> bool {
        self.selector.as_ref().is_some_and(|selector| selector.matches_map(&pod.labels))
    }

    /// Whether another Pod counts towards the constraint.
    fn counts(&self, pod: &PodMeta, other: &PodMeta) -> bool {
        pod.namespace == other.namespace && self.selects(other)
    }

    /// Whether the node inclusion policies include this node.
    fn includes(&self, pod: &PodInfo, node: &Node) -> bool {
        (self.node_affinity_policy == NodeInclusionPolicy::Ignore
            || pod.node_constraints.matches(node))
            && (self.node_taints_policy == NodeInclusionPolicy::Ignore || tolerates_all(pod, node))
    }
}

/// A Pod's hard or soft constraints: its own, or else its profile's defaults.
struct Constraints<'a> {
    list: Vec<&'a TopologySpreadConstraint>,
    /// For default constraints: the selectors that a counted Pod must all match.
    selectors: Option<Vec<&'a LabelSelector>>,
}

impl<'a> Constraints<'a> {
    fn new(pod: &'a PodInfo, cache: &'a Cache, action: UnsatisfiableConstraintAction) -> Self {
        let with_action = |list: &'a [TopologySpreadConstraint]| {
            list.iter().filter(|constraint| constraint.when_unsatisfiable == action).collect()
        };
        if !pod.spread.is_empty() {
            return Self { list: with_action(&pod.spread), selectors: None };
        }

        let defaults = cache.profiles.get(pod.meta.profile).spread.as_deref();
        let mut list: Vec<_> = with_action(defaults.unwrap_or(&DEFAULT_CONSTRAINTS));
        let selectors = match list.is_empty() {
            true => Vec::new(),
            false => cache.listers.default_selector(&pod.meta),
        };
        // The defaults apply only to Pods that a Service or a controller selects.
        if selectors.is_empty() {
            list.clear();
        }
        Self { list, selectors: Some(selectors) }
    }
}

fn matches_all(selectors: &[&LabelSelector], pod: &PodMeta) -> bool {
    selectors.iter().all(|selector| selector.matches_map(&pod.labels))
}

/// A Pod's own hard constraints.
fn hard(pod: &PodInfo) -> impl Iterator<Item = &TopologySpreadConstraint> + Clone {
    pod.spread.iter().filter(|constraint| constraint.is_hard())
}

fn has_all_keys<'a>(
    node: &Node,
    mut constraints: impl Iterator<Item = &'a TopologySpreadConstraint>,
) -> bool {
    constraints.all(|constraint| node.label(&constraint.topology_key).is_some())
}

/// The Pods that a constraint counts, by the value of its topology key.
#[derive(Clone)]
struct Domains<'a> {
    constraint: &'a TopologySpreadConstraint,
    pods: BTreeMap<&'a str, i64>,
    /// The lowest count of any domain, against which the skew is measured.
    global_minimum: i64,
}

impl Domains<'_> {
    fn refresh(&mut self) {
        let enough = self.pods.len() >= self.constraint.min_domains;
        let least = self.pods.values().copied().min().filter(|_| enough);
        self.global_minimum = least.unwrap_or(0);
    }
}

/// The counts for the hard constraints.
#[derive(Clone, Default)]
pub(crate) struct PreFilterState<'a> {
    domains: Vec<Domains<'a>>,
    /// See [`Constraints`].
    selectors: Option<Vec<&'a LabelSelector>>,
}

impl<'a> PreFilterState<'a> {
    pub(crate) fn new(pod: &'a PodInfo, cache: &'a Cache) -> Self {
        let hard = Constraints::new(pod, cache, UnsatisfiableConstraintAction::DoNotSchedule);
        let mut state = Self { domains: Vec::new(), selectors: hard.selectors };
        if hard.list.is_empty() {
            return state;
        }

        // List the empty domains too, since they determine the global minimum.
        for constraint in hard.list.iter().copied() {
            let nodes = cache.order().iter().map(|index| &*cache.node(*index).node);
            let nodes = nodes.filter(|node| has_all_keys(node, hard.list.iter().copied()));
            let nodes = nodes.filter(|node| constraint.includes(pod, node));
            let values = nodes.filter_map(|node| node.label(&constraint.topology_key));
            let pods = values.map(|value| (value, 0)).collect();
            state.domains.push(Domains { constraint, pods, global_minimum: 0 });
        }

        for group in cache.pod_index.in_namespace(&pod.meta.namespace) {
            for (index, count) in &group.nodes {
                state.count(pod, &group.info, &cache.node(*index).node, *count);
            }
        }
        state.domains.iter_mut().for_each(Domains::refresh);
        state
    }

    fn count(&mut self, pod: &PodInfo, other: &PodInfo, node: &Node, change: PodCount) {
        if pod.meta.namespace != other.meta.namespace
            || !has_all_keys(node, self.domains.iter().map(|domains| domains.constraint))
        {
            return;
        }

        for domains in &mut self.domains {
            let constraint = domains.constraint;
            let is_counted = match &self.selectors {
                Some(selectors) => matches_all(selectors, &other.meta),
                None => constraint.counts(&pod.meta, &other.meta),
            };
            if is_counted
                && constraint.includes(pod, node)
                && let Some(value) = node.label(&constraint.topology_key)
                && let Some(count) = domains.pods.get_mut(value)
            {
                *count += change.staying;
            }
        }
    }

    pub(crate) fn count_pod(
        &mut self,
        pod: &PodInfo,
        other: &PodInfo,
        node: &Node,
        change: PodCount,
    ) {
        self.count(pod, other, node, change);
        self.domains.iter_mut().for_each(Domains::refresh);
    }
}

fn filter(state: &CycleState<'_>, node: &NodeInfo) -> Result<(), Status> {
    let PreFilterState { domains, selectors } = &state.spread;
    for Domains { constraint, pods, global_minimum } in domains {
        let Some(value) = node.node.label(&constraint.topology_key) else {
            return Err(Status::unresolvable(
                "node(s) didn't match pod topology spread constraints (missing required label)",
            ));
        };

        let present = pods.get(value).copied().unwrap_or(0);
        let is_counted = match selectors {
            Some(selectors) => matches_all(selectors, &state.pod.meta),
            None => constraint.selects(&state.pod.meta),
        };
        let skew = present + i64::from(is_counted) - global_minimum;
        if skew > constraint.max_skew {
            let reason = "node(s) didn't match pod topology spread constraints";
            return Err(Status::unschedulable(reason));
        }
    }
    Ok(())
}

/// A `ScheduleAnyway` constraint, and the Pods that it counts.
struct SoftConstraint<'a> {
    constraint: &'a TopologySpreadConstraint,
    pods: Vec<&'a PodsAlike>,
}

fn soft<'a>(state: &CycleState<'a>) -> Vec<SoftConstraint<'a>> {
    let pod = state.pod;
    let cache = state.cache;
    let others = || cache.pod_index.in_namespace(&pod.meta.namespace);
    let Constraints { list, selectors } =
        Constraints::new(pod, cache, UnsatisfiableConstraintAction::ScheduleAnyway);
    if list.is_empty() {
        return Vec::new();
    }

    match selectors {
        // Each of the Pod's own constraints has its own selector.
        None => {
            let constraints = list.into_iter().map(|constraint| {
                let counted =
                    others().filter(|other| constraint.counts(&pod.meta, &other.info.meta));
                SoftConstraint { constraint, pods: counted.collect() }
            });
            constraints.collect()
        }
        // The default constraints all count the same Pods.
        Some(selectors) => {
            let alike = others().filter(|other| matches_all(&selectors, &other.info.meta));
            let pods: Vec<&PodsAlike> = alike.collect();
            list.into_iter()
                .map(|constraint| SoftConstraint { constraint, pods: pods.clone() })
                .collect()
        }
    }
}

impl SoftConstraint<'_> {
    /// How many Pods share each node's domain (`None` for a node without the label), and how many
    /// domains these nodes are in.
    fn count(
        &self,
        state: &CycleState<'_>,
        nodes: &[NodeIndex],
        is_counted: &impl Fn(NodeIndex) -> bool,
    ) -> (Vec<Option<i64>>, usize) {
        let node = |index: NodeIndex| &*state.cache.node(index).node;
        let domain_of = |index| node(index).label(&self.constraint.topology_key);

        // Each node is a domain of its own.
        if self.constraint.topology_key == HOSTNAME {
            let pods_on = |index: &NodeIndex| {
                let counts = self.pods.iter().filter_map(|alike| alike.nodes.get(index));
                domain_of(*index).map(|_| counts.map(|count| count.staying).sum())
            };
            return (nodes.iter().map(pods_on).collect(), nodes.len());
        }

        let values: Vec<Option<&str>> = nodes.iter().map(|index| domain_of(*index)).collect();
        let mut domains: BTreeMap<&str, i64> = BTreeMap::new();
        domains.extend(values.iter().map(|value| (value.unwrap_or_default(), 0)));

        for (index, count) in self.pods.iter().flat_map(|alike| &alike.nodes) {
            if is_counted(*index)
                && self.constraint.includes(state.pod, node(*index))
                && let Some(sum) = domains.get_mut(domain_of(*index).unwrap_or_default())
            {
                *sum += count.staying;
            }
        }
        let counts = values.iter().map(|value| value.map(|domain| domains[domain])).collect();
        (counts, domains.len())
    }
}

fn score(state: &CycleState<'_>, nodes: &[NodeIndex]) -> Option<Vec<i64>> {
    let soft = soft(state);
    if soft.is_empty() {
        return None;
    }

    let node = |index: NodeIndex| &*state.cache.node(index).node;
    // The system defaults also score nodes without the topology key; a profile's defaults do not.
    let needs_no_key = state.pod.spread.is_empty() && state.profile().spread.is_none();
    let is_scored = |index: NodeIndex| {
        needs_no_key || has_all_keys(node(index), soft.iter().map(|s| s.constraint))
    };
    let candidates: Vec<NodeIndex> =
        nodes.iter().copied().filter(|index| is_scored(*index)).collect();

    let mut sums = alloc::vec![0.0; candidates.len()];
    for constraint in &soft {
        let (counts, domains) = constraint.count(state, &candidates, &is_scored);
        // Upstream's `topologyNormalizingWeight`: a Pod weighs more if there are more domains.
        let weight = ln(domains as f64 + 2.0);
        let max_skew = constraint.constraint.max_skew;
        for (sum, count) in sums.iter_mut().zip(counts) {
            *sum += count.map_or(0.0, |count| count as f64 * weight + (max_skew - 1) as f64);
        }
    }

    let rounded = sums.iter().map(|sum| (sum + 0.5) as i64).collect();
    // There is one score per candidate, in the order of `nodes`.
    let mut scores = normalize(rounded).into_iter();
    let score = |index: &NodeIndex| if is_scored(*index) { scores.next().unwrap_or(0) } else { 0 };
    Some(nodes.iter().map(score).collect())
}

/// Lower sums get higher scores.
fn normalize(sums: Vec<i64>) -> Vec<i64> {
    let least = sums.iter().copied().min().unwrap_or(0);
    let most = sums.iter().copied().max().unwrap_or(0);
    let score = |sum| match most {
        0 => MAX_NODE_SCORE,
        most => MAX_NODE_SCORE * (most + least - sum) / most,
    };
    sums.into_iter().map(score).collect()
}

/// The natural logarithm of a number of at least 1. `core` has none.
fn ln(mut x: f64) -> f64 {
    let mut doublings = 0.0;
    while x >= 2.0 {
        (x, doublings) = (x / 2.0, doublings + 1.0);
    }
    let t = (x - 1.0) / (x + 1.0);
    let mut power = t;
    let mut sum = 0.0;
    for odd in (1..40).step_by(2) {
        sum += power / f64::from(odd);
        power *= t * t;
    }
    doublings * core::f64::consts::LN_2 + 2.0 * sum
}

fn queueing_hint(pod: &PodInfo, event: &ClusterEvent<'_>) -> QueueingHint {
    // The profile's default constraints and their selectors are not available here.
    let uses_defaults = pod.spread.is_empty();
    let has_keys = |node: &Node| has_all_keys(node, hard(pod));
    let moved = |old: &Node, new: &Node| {
        hard(pod).any(|c| old.label(&c.topology_key) != new.label(&c.topology_key))
    };

    QueueingHint::queue_if(match event {
        ClusterEvent::NodeAdd(node) | ClusterEvent::NodeDelete(node) => has_keys(node),
        ClusterEvent::NodeUpdate { old, new } => {
            uses_defaults && old.labels().ne(new.labels())
                || (has_keys(old) || has_keys(new)) && (moved(old, new) || old.taints != new.taints)
        }
        ClusterEvent::AssignedPodAdd(other)
        | ClusterEvent::AssignedPodTerminating(other)
        | ClusterEvent::AssignedPodDelete(other) => {
            uses_defaults && pod.meta.namespace == other.meta.namespace
                || hard(pod).any(|constraint| constraint.counts(&pod.meta, &other.meta))
        }
        ClusterEvent::UnscheduledPodUpdate { old } => {
            old.meta.labels != pod.meta.labels || old.tolerations != pod.tolerations
        }
        ClusterEvent::VolumeUpdate(_)
        | ClusterEvent::VolumeAttachmentDelete
        | ClusterEvent::DeviceUpdate
        | ClusterEvent::ResourceClaimUpdate { .. } => false,
    })
}
