//! The scheduling algorithm: filter, then score, on as many nodes as upstream considers.
//!
//! Plugin results for a node are cached per Pod signature until the node changes. The second Pod of
//! a template thus re-evaluates only the node chosen for the first, and reuses the other scores.
//! The outcome is identical to running all plugins each time (`tests/reference.rs`). Results that
//! depend on other nodes are not cached.

#[cfg(test)]
mod upstream;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_random_core::Random;

use crate::cache::{Cache, NodeIndex};
use crate::diagnosis::{FitError, histogram};
use crate::dry_run::DryRun;
use crate::extender::{ExtenderResponses, Interruption};
use crate::framework::{
    Code, CycleState, Nomination, PluginSet, PostFilterResult, Rejection, Status, run_filters,
};
use crate::plugins::{PLUGINS, dynamic_resources};
use crate::pod_info::PodInfo;

/// Upstream's minimum number of feasible nodes to find. In smaller clusters all nodes are scored.
const MIN_FEASIBLE_NODES: usize = 100;
const MIN_FEASIBLE_NODES_PERCENTAGE: usize = 5;
/// The number of Pod signatures with cached results. A few templates make up most of a backlog.
const MAX_SIGNATURES: usize = 16;

const SCORES: usize = count_scores();

const fn count_scores() -> usize {
    let mut at = 0;
    let mut count = 0;
    while at < PLUGINS.len() {
        count += PLUGINS[at].score.is_some() as usize;
        at += 1;
    }
    count
}

/// The cached plugin results for a node: raw scores, or the rejection.
struct NodeResult {
    generation: u64,
    verdict: Result<[i64; SCORES], Rejection>,
}

impl NodeResult {
    const UNKNOWN: Self = Self { generation: 0, verdict: Ok([0; SCORES]) };
}

/// Why no node was chosen.
pub(crate) enum Unplaced {
    /// No node is feasible.
    Unfit(Arc<FitError>),
    /// An extender must be called, or has failed.
    Interrupted(Interruption),
}

/// The plugin index that stands for an extender's rejection.
const EXTENDER: usize = PLUGINS.len();

/// A cached scheduling failure. It holds for all identical Pods until the cluster changes.
struct Failure {
    info: u64,
    generation: u64,
    error: Arc<FitError>,
}

/// The cached node results for all Pods with one signature.
#[derive(Default)]
struct SharedResults {
    epoch: u64,
    last_used: u64,
    nodes: Vec<NodeResult>,
    failure: Option<Failure>,
}

impl SharedResults {
    /// Runs the filter plugins on a node, unless the cached result is current.
    fn feasible(&mut self, state: &CycleState<'_>, at: NodeIndex) -> bool {
        let generation = state.cache.generation_of(at);
        let result = &mut self.nodes[at];
        if result.generation != generation {
            *result = NodeResult { generation, verdict: run_plugins(state, at) };
        }
        result.verdict.is_ok()
    }

    fn score(&self, at: NodeIndex, plugin: usize) -> i64 {
        self.nodes[at].verdict.as_ref().map_or(0, |scores| scores[plugin])
    }
}

fn run_plugins(state: &CycleState<'_>, index: NodeIndex) -> Result<[i64; SCORES], Rejection> {
    let node = state.cache.node(index);
    run_filters(state, node, |plugin| plugin.filter)?;

    let mut scores = [0; SCORES];
    let scorers = PLUGINS.iter().filter_map(|plugin| plugin.score);
    scores.iter_mut().zip(scorers).for_each(|(to, score)| *to = score(state, node));
    Ok(scores)
}

/// The number of feasible nodes to find. The percentage falls as the cluster grows.
fn num_feasible_nodes_to_find(nodes: usize, percentage: Option<u64>) -> usize {
    let percentage = match percentage {
        Some(percentage @ 1..) => percentage.min(100) as usize,
        _ => 50_usize.saturating_sub(nodes / 125).max(MIN_FEASIBLE_NODES_PERCENTAGE),
    };
    (nodes * percentage / 100).max(MIN_FEASIBLE_NODES).min(nodes)
}

pub(crate) struct SchedulingAlgorithm {
    shared: BTreeMap<u64, SharedResults>,
    cycles: u64,
    /// The node at which the next search starts (round-robin).
    next_start: usize,
    random: Random,
}

impl SchedulingAlgorithm {
    pub(crate) fn new(seed: u64) -> Self {
        Self { shared: BTreeMap::new(), cycles: 0, next_start: 0, random: Random(seed) }
    }

    /// The best node for a Pod, or why there is none.
    pub(crate) fn schedule(
        &mut self,
        key: &ObjectKey,
        pod: &PodInfo,
        cache: &Cache,
        extender_responses: &ExtenderResponses,
    ) -> Result<NodeIndex, Unplaced> {
        let start = self.next_start;
        let result = self.find(key, pod, cache, extender_responses);
        if let Some(interruption) = extender_responses.interruption() {
            // The next attempt must consider the same nodes.
            self.next_start = start;
            return Err(Unplaced::Interrupted(interruption));
        }
        result.map_err(Unplaced::Unfit)
    }

    fn find(
        &mut self,
        key: &ObjectKey,
        pod: &PodInfo,
        cache: &Cache,
        extender_responses: &ExtenderResponses,
    ) -> Result<NodeIndex, Arc<FitError>> {
        if cache.len() == 0 {
            return Err(Arc::new(FitError::no_nodes()));
        }

        let mut shared = self.take_shared(pod, cache);
        let generation = cache.generation();
        let cached_failure = shared.failure.as_ref().filter(|failure| {
            let same = failure.info == pod.id && failure.generation == generation;
            same && cache.nominated_node(key).is_none()
        });
        let result = match cached_failure {
            Some(failure) => Err(failure.error.clone()),
            None => {
                let mut state = CycleState::new(key, pod, cache);
                let has_extenders = !cache.extenders.is_empty();
                state.extender_responses = has_extenders.then_some(extender_responses);
                self.search(&state, &mut shared)
            }
        };

        if let Err(error) = &result {
            let failure = Failure { info: pod.id, generation, error: error.clone() };
            // A result with a nomination or victims is specific to this Pod.
            let shareable =
                matches!(error.nomination, Nomination::None) && cache.extenders.is_empty();
            shared.failure = shareable.then_some(failure);
        }
        self.shared.insert(pod.meta.signature, shared);
        result
    }

    fn take_shared(&mut self, pod: &PodInfo, cache: &Cache) -> SharedResults {
        self.cycles += 1;
        let mut shared = self.shared.remove(&pod.meta.signature).unwrap_or_default();
        if self.shared.len() >= MAX_SIGNATURES {
            let oldest = self.shared.iter().min_by_key(|(_, shared)| shared.last_used);
            let oldest = oldest.map(|(signature, _)| *signature);
            if let Some(signature) = oldest {
                self.shared.remove(&signature);
            }
        }

        shared.last_used = self.cycles;
        if core::mem::replace(&mut shared.epoch, cache.epoch()) != cache.epoch() {
            shared.nodes.clear();
        }
        shared.nodes.resize_with(cache.slots(), || NodeResult::UNKNOWN);
        shared
    }

    fn search(
        &mut self,
        state: &CycleState<'_>,
        shared: &mut SharedResults,
    ) -> Result<NodeIndex, Arc<FitError>> {
        let named =
            pre_filter(state).map_err(|rejection| self.pre_filter_error(state, rejection))?;

        let candidates: Vec<NodeIndex>;
        let nodes = match &named {
            Some(named) => {
                let known = named.names.iter().filter_map(|name| state.cache.find(name));
                candidates = known.collect();
                &candidates
            }
            None => state.cache.order(),
        };

        let mut search = Search::new(state, shared);
        // Try the nominated node first: it is most likely the only one that fits.
        let nominated = state.cache.nominated_node(state.key);
        if let Some(node) = nominated.filter(|node| nodes.contains(node) && search.feasible(*node))
            && !search.pass_extenders(Vec::from([node]), true).is_empty()
        {
            return Ok(node);
        }

        let feasible = self.find_feasible(&mut search, nodes);
        let feasible = search.pass_extenders(feasible, false);
        if feasible.is_empty() {
            return Err(Arc::new(self.diagnose(&search, nodes, named.as_ref())));
        }
        Ok(self.select_host(state, shared, &feasible))
    }

    fn pre_filter_error(&mut self, state: &CycleState<'_>, rejection: Rejection) -> Arc<FitError> {
        let Rejection { plugin, status } = rejection;
        let message = alloc::format!("{}.", status.reasons.join(", "));
        // Preemption cannot help. Only DynamicResources has a PostFilter to run.
        let post_filter = match PLUGINS[plugin].name {
            "DynamicResources" => self.post_filter(state, &[]),
            _ => PostFilterResult { nomination: Nomination::Unchanged, message: String::new() },
        };
        Arc::new(FitError::new(state.cache.len(), &message, PluginSet::of(plugin), post_filter))
    }

    fn find_feasible(&mut self, search: &mut Search<'_>, nodes: &[NodeIndex]) -> Vec<NodeIndex> {
        let percentage = search.state.profile().percentage_of_nodes;
        let enough = num_feasible_nodes_to_find(nodes.len(), percentage);
        let mut feasible = Vec::with_capacity(enough);

        // Resume where the last search stopped, so that every node gets a chance.
        let (before, after) = nodes.split_at(self.next_start % nodes.len().max(1));
        for node in after.iter().chain(before) {
            self.next_start += 1;
            if search.feasible(*node) {
                feasible.push(*node);
                if feasible.len() == enough {
                    break;
                }
            }
        }

        self.next_start %= search.state.cache.len();
        feasible
    }

    /// One of the nodes with the highest score.
    fn select_host(
        &mut self,
        state: &CycleState<'_>,
        shared: &SharedResults,
        feasible: &[NodeIndex],
    ) -> NodeIndex {
        if let [only] = feasible {
            return *only;
        }

        let totals = total_scores(state, shared, feasible);

        // Ties are broken at random.
        let best = totals.iter().copied().max().unwrap_or(0);
        let ties = totals.iter().filter(|total| **total == best).count() as u64;
        let chosen = (self.random.draw() % ties.max(1)) as usize;
        let mut winners = feasible.iter().zip(&totals).filter(|(_, total)| **total == best);
        winners.nth(chosen).map_or(feasible[0], |(node, _)| *node)
    }

    fn diagnose(
        &mut self,
        search: &Search<'_>,
        nodes: &[NodeIndex],
        named: Option<&NamedNodes>,
    ) -> FitError {
        let node_count = search.state.cache.len();
        let rejections = nodes.iter().filter_map(|node| Some((*node, search.rejection(*node)?)));
        let rejections: Vec<(NodeIndex, &Rejection)> = rejections.collect();

        let mut plugins = PluginSet::default();
        for (_, rejection) in &rejections {
            match rejection.plugin {
                // Any event might change an extender's answer.
                EXTENDER => plugins = PluginSet::ALL,
                plugin => plugins.insert(plugin),
            }
        }

        let mut statuses: Vec<&Status> =
            rejections.iter().map(|(_, rejection)| &rejection.status).collect();

        // The nodes that a PreFilter excluded were never tried, and share one status.
        let excluded;
        if let Some(NamedNodes { plugin, .. }) = named {
            plugins.insert(*plugin);
            let name = PLUGINS[*plugin].name;
            excluded =
                Status::unresolvable(alloc::format!("node(s) didn't satisfy plugin(s) [{name}]"));
            statuses.resize(node_count, &excluded);
        }

        let codes: Vec<_> =
            rejections.iter().map(|(node, rejection)| (*node, rejection.status.code)).collect();
        let post_filter = self.post_filter(search.state, &codes);
        let reasons = statuses.iter().flat_map(|status| &status.reasons).map(|reason| &**reason);
        let deallocation = dynamic_resources::deallocation(search.state);
        FitError {
            deallocation,
            ..FitError::new(node_count, &histogram(reasons), plugins, post_filter)
        }
    }

    fn post_filter(
        &mut self,
        state: &CycleState<'_>,
        nodes: &[(NodeIndex, Code)],
    ) -> PostFilterResult {
        let random = self.random.draw();
        if !state.profile().preempts {
            return PostFilterResult { nomination: Nomination::None, message: String::new() };
        }

        let mut post_filters = PLUGINS.iter().filter_map(|plugin| plugin.post_filter);
        let post_filter = post_filters.next().expect("DefaultPreemption is one");
        let mut result = post_filter(state, nodes, random);
        if !result.message.is_empty() {
            let claims_message = dynamic_resources::post_filter(state);
            result.message = alloc::format!("{claims_message}, {}", result.message);
        }
        result
    }

    /// A random uid (RFC 9562, version 4).
    pub(crate) fn next_uuid(&mut self) -> String {
        let random = u128::from(self.random.draw()) << 64 | u128::from(self.random.draw());
        let random = random & !(0xf << 76 | 0b11 << 62) | 4 << 76 | 0b10 << 62;
        let digits = alloc::format!("{random:032x}");
        let parts = [&digits[..8], &digits[8..12], &digits[12..16], &digits[16..20], &digits[20..]];
        parts.join("-")
    }
}

/// For each node, the sum of the plugins' weighted scores and of the extenders' scores.
fn total_scores(
    state: &CycleState<'_>,
    shared: &SharedResults,
    feasible: &[NodeIndex],
) -> Vec<i64> {
    let mut totals = alloc::vec![0; feasible.len()];
    run_scores(state, shared, feasible, |plugin, scores| {
        let weight = state.profile().weights[plugin];
        for (total, score) in totals.iter_mut().zip(scores) {
            *total += weight * score;
        }
    });

    if let Some(responses) = state.extender_responses {
        let extender_scores = responses.prioritize(state, feasible);
        for (total, score) in totals.iter_mut().zip(extender_scores) {
            *total += score;
        }
    }
    totals
}

/// Calls `report` with each plugin's scores for the feasible nodes, in 0..=100.
fn run_scores(
    state: &CycleState<'_>,
    shared: &SharedResults,
    feasible: &[NodeIndex],
    mut report: impl FnMut(usize, &[i64]),
) {
    let mut scores = Vec::with_capacity(feasible.len());
    // Per-node scores are cached, in one column for each plugin that scores.
    let scorers = PLUGINS.iter().enumerate().filter(|(_, hooks)| hooks.score.is_some());
    for (column, (plugin, hooks)) in scorers.enumerate() {
        scores.clear();
        scores.extend(feasible.iter().map(|node| shared.score(*node, column)));
        if let Some(normalize) = hooks.normalize_score {
            normalize(&mut scores);
        }
        report(plugin, &scores);
    }

    for (plugin, hooks) in PLUGINS.iter().enumerate() {
        if state.profile().weights[plugin] > 0
            && let Some(scores) = hooks.cluster_score.and_then(|score| score(state, feasible))
        {
            report(plugin, &scores);
        }
    }
}

/// One Pod's search for nodes.
struct Search<'a> {
    state: &'a CycleState<'a>,
    shared: &'a mut SharedResults,
    has_cluster_filters: bool,
    /// Nodes rejected only because of Pods on other nodes, or of nominated Pods.
    rejected: BTreeMap<NodeIndex, Rejection>,
}

impl<'a> Search<'a> {
    fn new(state: &'a CycleState<'a>, shared: &'a mut SharedResults) -> Self {
        let has_cluster_filters =
            PLUGINS.iter().any(|plugin| plugin.cluster_filter.is_some() && !(plugin.skips)(state));
        Self { state, shared, has_cluster_filters, rejected: BTreeMap::new() }
    }

    fn feasible(&mut self, node: NodeIndex) -> bool {
        let cache = self.state.cache;
        let feasible = self.shared.feasible(self.state, node);
        let verdict = match cache.nominator.on_node(node).next() {
            Some(_) => DryRun::new(self.state, node).filter(),
            None if !feasible || !self.has_cluster_filters => return feasible,
            None => run_filters(self.state, cache.node(node), |plugin| plugin.cluster_filter),
        };
        verdict.map_err(|rejection| self.rejected.insert(node, rejection)).is_ok()
    }

    /// Filters the nodes through the extenders.
    fn pass_extenders(&mut self, nodes: Vec<NodeIndex>, is_nominated: bool) -> Vec<NodeIndex> {
        let Some(conversation) = self.state.extender_responses else { return nodes };
        let statuses = conversation.filter(self.state, &nodes, is_nominated);
        let left = nodes.into_iter().zip(statuses).filter_map(|(at, status)| {
            let Some(status) = status else { return Some(at) };
            self.rejected.insert(at, Rejection { plugin: EXTENDER, status });
            None
        });
        left.collect()
    }

    fn rejection(&self, at: NodeIndex) -> Option<&Rejection> {
        self.rejected.get(&at).or(self.shared.nodes[at].verdict.as_ref().err())
    }
}

/// The candidate nodes that PreFilter plugins named, and those plugins.
pub(crate) struct NamedNodes {
    pub(crate) names: BTreeSet<String>,
    pub(crate) plugin: usize,
}

pub(crate) fn pre_filter(state: &CycleState<'_>) -> Result<Option<NamedNodes>, Rejection> {
    let mut allowed: Option<NamedNodes> = None;
    for (plugin, hooks) in PLUGINS.iter().enumerate() {
        let Some(pre_filter) = hooks.pre_filter else { continue };
        if !state.profile().filters.contains(plugin) {
            continue;
        }

        let names = pre_filter(state).map_err(|status| Rejection { plugin, status })?;
        allowed = match (allowed, names) {
            (Some(allowed), Some(names)) => {
                Some(NamedNodes { names: &allowed.names & &names, plugin })
            }
            (None, Some(names)) => Some(NamedNodes { names, plugin }),
            (allowed, None) => allowed,
        };
    }
    Ok(allowed)
}
