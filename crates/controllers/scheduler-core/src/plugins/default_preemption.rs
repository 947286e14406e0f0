//! DefaultPreemption: evicts lower-priority Pods to make room for an unschedulable Pod.
//!
//! On each node, all lower-priority Pods are removed and as many as possible are reprieved,
//! starting with those whose PodDisruptionBudget allows no eviction. The candidate node with the
//! least disruption wins.

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Reverse;

use knarr_api_core::ObjectKey;

use crate::cache::{CachedPod, NodeIndex};
use crate::diagnosis::histogram;
use crate::dry_run::DryRun;
use crate::extender::NodeVictims;
use crate::framework::{Candidate, Code, CycleState, Nomination, Plugin, PostFilterResult, Status};
use crate::pod_info::Termination;

pub(super) const PLUGIN: Plugin =
    Plugin { post_filter: Some(post_filter), ..Plugin::new("DefaultPreemption") };

fn post_filter(
    state: &CycleState<'_>,
    nodes: &[(NodeIndex, Code)],
    random: u64,
) -> PostFilterResult {
    let refused = |cause: &str| PostFilterResult {
        nomination: Nomination::Unchanged,
        message: alloc::format!("preemption: not eligible due to {cause}"),
    };
    if !state.pod.meta.preempts {
        return refused("preemptionPolicy=Never.");
    }
    if waits_for_victims(state, nodes) {
        return refused("a terminating pod on the nominated node.");
    }

    let resolvable = nodes.iter().filter(|(_, code)| *code == Code::Unschedulable);
    let resolvable: Vec<NodeIndex> = resolvable.map(|(node, _)| *node).collect();
    match find_candidate(state, &resolvable, random) {
        Ok(Victims { node, pods, .. }) => {
            let victims = pods.into_iter().map(|(key, _)| key.clone()).collect();
            let nomination = Nomination::Candidate(Candidate { node, victims });
            PostFilterResult { nomination, message: String::new() }
        }
        Err(statuses) => no_candidate(&statuses, state.cache.len()),
    }
}

/// Summarizes why preemption helps on no node. `statuses` are those of the nodes that were tried.
fn no_candidate(statuses: &[Status], node_count: usize) -> PostFilterResult {
    let untried_nodes = node_count - statuses.len();
    let unhelpful = core::iter::repeat_n("Preemption is not helpful for scheduling", untried_nodes);
    let reasons = statuses.iter().flat_map(|status| &status.reasons);
    let reasons = reasons.map(|reason| &**reason).chain(unhelpful);

    let cause = histogram(reasons);
    let message = alloc::format!("preemption: 0/{node_count} nodes are available: {cause}");
    PostFilterResult { nomination: Nomination::None, message }
}

/// Whether there will be room on the nominated node once its victims are gone.
fn waits_for_victims(state: &CycleState<'_>, nodes: &[(NodeIndex, Code)]) -> bool {
    let Some(nominated) = state.cache.nominated_node(state.key) else { return false };
    let victim = |(_, pod): (_, &CachedPod)| {
        pod.termination == Termination::Preempted && is_less_important(state, pod)
    };
    nodes.contains(&(nominated, Code::Unschedulable)) && state.cache.pods_on(nominated).any(victim)
}

fn is_less_important(state: &CycleState<'_>, pod: &CachedPod) -> bool {
    pod.info.meta.priority < state.pod.meta.priority
}

type PodOnNode<'a> = (&'a Arc<ObjectKey>, &'a CachedPod);

/// The sort key that puts the most important Pod first: by priority, then by age.
fn importance((_, pod): &PodOnNode<'_>) -> impl Ord + use<> {
    (Reverse(pod.info.meta.priority), pod.started)
}

/// The Pods to evict from a node, the most important first. Never empty.
struct Victims<'a> {
    node: NodeIndex,
    pods: Vec<PodOnNode<'a>>,
    /// The number of evictions that violate a PodDisruptionBudget.
    violations: usize,
}

impl Victims<'_> {
    /// The ordering key of candidates. The lowest is chosen.
    fn loss(&self) -> impl Ord + use<> {
        let priorities = || self.pods.iter().map(|(_, pod)| pod.info.meta.priority);
        let highest = priorities().next();
        // The offset makes every priority positive, so that each victim adds to the sum.
        let sum: i64 = priorities().map(|priority| priority + (1 << 31)).sum();
        let important = self.pods.iter().filter(|(_, p)| Some(p.info.meta.priority) == highest);
        let oldest = important.map(|(_, pod)| pod.started).min();
        (self.violations, highest, sum, self.pods.len(), Reverse(oldest))
    }
}

/// The best preemption candidate, or the reason why preemption fails on each node.
fn find_candidate<'a>(
    state: &CycleState<'a>,
    nodes: &[NodeIndex],
    random: u64,
) -> Result<Victims<'a>, Vec<Status>> {
    let [percentage, minimum] = state.profile().candidates;
    let enough = (nodes.len() * percentage / 100).max(minimum);
    let (before, after) = nodes.split_at(random as usize % nodes.len().max(1));

    let mut candidates = Vec::new();
    let mut statuses = Vec::new();
    for node in after.iter().chain(before) {
        match select_victims_on_node(state, *node) {
            Ok(victims) => candidates.push(victims),
            Err(status) => statuses.push(status),
        }
        if candidates.len() >= enough && candidates.iter().any(|victims| victims.violations == 0) {
            break;
        }
    }

    let candidates = filter_by_extenders(state, candidates);
    candidates.into_iter().min_by_key(Victims::loss).ok_or(statuses)
}

/// Lets the extenders narrow the candidates and their victims.
fn filter_by_extenders<'a>(state: &CycleState<'a>, found: Vec<Victims<'a>>) -> Vec<Victims<'a>> {
    let Some(responses) = state.extender_responses else { return found };
    let candidates = found.iter().map(|Victims { node, pods, violations }| {
        let pods = pods.iter().map(|(key, pod)| ((***key).clone(), pod.uid.clone())).collect();
        let victims = NodeVictims { pods, violations: *violations as i64 };
        (state.cache.node(*node).node.name.to_string(), victims)
    });

    let remaining = responses.preempt(state, candidates.collect());
    let victims = remaining.into_iter().filter_map(|(name, NodeVictims { pods, violations })| {
        let node = state.cache.find(&name)?;
        let is_victim = |pod: &CachedPod| pods.iter().any(|(_, uid)| *uid == pod.uid);
        let mut cached: Vec<PodOnNode<'a>> =
            state.cache.pods_on(node).filter(|(_, pod)| is_victim(pod)).collect();
        cached.sort_by_key(importance);
        Some(Victims { node, pods: cached, violations: violations.max(0) as usize })
    });
    victims.collect()
}

fn select_victims_on_node<'a>(
    state: &CycleState<'a>,
    node: NodeIndex,
) -> Result<Victims<'a>, Status> {
    let on_node = state.cache.pods_on(node);
    let mut potential: Vec<PodOnNode<'a>> =
        on_node.filter(|(_, pod)| is_less_important(state, pod)).collect();
    if potential.is_empty() {
        return Err(Status::unresolvable("No preemption victims found for incoming pod"));
    }

    let mut dry_run = DryRun::new(state, node);
    potential.iter().for_each(|(_, pod)| dry_run.remove_pod(pod));
    dry_run.filter().map_err(|rejection| rejection.status)?;

    potential.sort_by_key(importance);
    let (violating, others) = by_disruption_budgets(state, potential);
    let mut victims = Victims { node, pods: Vec::new(), violations: 0 };

    // Add the Pods back, most important first. Those that no longer fit are the victims.
    for (pods, violates_budget) in [(violating, true), (others, false)] {
        for (key, pod) in pods {
            dry_run.add_pod(pod);
            if dry_run.filter().is_err() {
                dry_run.remove_pod(pod);
                victims.pods.push((key, pod));
                victims.violations += usize::from(violates_budget);
            }
        }
    }

    if victims.pods.is_empty() {
        // An extender rejected the node regardless of its Pods.
        let name = &state.cache.node(node).node.name;
        let message = alloc::format!("expected at least one victim pod on node {name:?}");
        return Err(Status::unresolvable(message));
    }

    victims.pods.sort_by_key(importance);
    Ok(victims)
}

/// Splits Pods into those whose eviction, in order, violates a PodDisruptionBudget, and the rest.
fn by_disruption_budgets<'a>(
    state: &CycleState<'a>,
    pods: Vec<PodOnNode<'a>>,
) -> (Vec<PodOnNode<'a>>, Vec<PodOnNode<'a>>) {
    let mut charged: BTreeMap<&ObjectKey, i64> = BTreeMap::new();
    pods.into_iter().partition(|(key, pod)| {
        let mut violates = false;
        for (name, budget) in state.cache.listers.budgets(key, &pod.info.meta.labels) {
            let evictions = charged.entry(name).or_default();
            *evictions += 1;
            violates |= *evictions > budget.allowed;
        }
        violates
    })
}
