//! Merges the topology hints of all resources into one.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use super::numa::NumaNodes;
use super::{Hints, TopologyHint, TopologyManager, TopologyManagerPolicy};

/// One resource's hints; a merge picks one per resource.
type ResourceHints = Vec<TopologyHint>;

/// A partial merge of one hint per resource. However many hints there are, the number of distinct
/// merges is bounded by the number of NUMA node sets.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Merged {
    /// The NUMA nodes that all merged hints allow.
    affinity: NumaNodes,
    /// Whether all merged hints are preferred and have the same affinity.
    preferred: bool,
    /// The affinity that later hints must equal to stay preferred; `None` until one has an
    /// affinity.
    same: Option<NumaNodes>,
}

impl Merged {
    fn with(self, hint: TopologyHint) -> Self {
        let is_same = self.same.is_none_or(|same| hint.affinity.is_none_or(|nodes| nodes == same));
        let preferred = self.preferred && hint.preferred && is_same;
        // A non-preferred merge never becomes preferred again, so it need not track `same`.
        let same = hint.affinity.or(self.same).filter(|_| preferred);
        let affinity = hint.affinity.map_or(self.affinity, |nodes| self.affinity.and(nodes));
        Self { affinity, preferred, same }
    }
}

/// The hints of all resources. A resource without a preference gets a hint for any NUMA node.
fn filtered(providers: &[Hints]) -> Vec<ResourceHints> {
    let any = |preferred| [TopologyHint { affinity: None, preferred }].to_vec();
    let of = |hints: &Option<ResourceHints>| match hints.as_deref() {
        None => any(true),
        Some([]) => any(false),
        Some(hints) => hints.to_vec(),
    };
    let of_provider = |hints: &Hints| match hints.is_empty() {
        true => [any(true)].to_vec(),
        false => hints.values().map(of).collect(),
    };
    providers.iter().flat_map(of_provider).collect()
}

impl TopologyManager {
    /// The best merged hint, and whether the policy admits it.
    pub(super) fn merge(&self, providers: &[Hints]) -> (TopologyHint, bool) {
        let mut hints = filtered(providers);
        let is_single = self.policy == TopologyManagerPolicy::SingleNumaNode;
        if is_single {
            let fits = |hint: &TopologyHint| {
                hint.preferred && hint.affinity.is_none_or(|nodes| nodes.len() == 1)
            };
            hints.iter_mut().for_each(|resource_hints| resource_hints.retain(fits));
        }

        let mut best = self.best(&hints);
        if is_single && best.affinity == Some(self.nodes()) {
            best.affinity = None;
        }
        (best, self.policy == TopologyManagerPolicy::BestEffort || best.preferred)
    }

    fn best(&self, hints: &[ResourceHints]) -> TopologyHint {
        let unconstrained = Merged { affinity: self.nodes(), preferred: true, same: None };
        let mut merged = BTreeSet::from([unconstrained]);
        // Build every combination of one hint per resource.
        for resource_hints in hints {
            let mut extended = BTreeSet::new();
            for candidate in &merged {
                extended.extend(resource_hints.iter().map(|hint| candidate.with(*hint)));
            }
            merged = extended;
        }

        let widest = widest_needed(hints);
        let candidates = merged.into_iter().filter(|candidate| !candidate.affinity.is_empty());
        match candidates.min_by_key(|candidate| self.rank(candidate, widest)) {
            Some(best) => TopologyHint { affinity: Some(best.affinity), preferred: best.preferred },
            None => TopologyHint { affinity: Some(self.nodes()), preferred: false },
        }
    }

    /// Ranks a merged hint. Preferred hints come first. Among the others, the best has as many NUMA
    /// nodes as the widest resource needs, then fewer, then more.
    fn rank(&self, one: &Merged, widest: usize) -> impl Ord + use<> {
        let count = one.affinity.len();
        let off = match (one.preferred, count > widest) {
            (true, _) => (false, 0),
            (false, true) => (true, count),
            (false, false) => (false, widest - count),
        };
        let (count, order) = one.affinity.width();
        (!one.preferred, off, count, self.distance(one.affinity), order)
    }

    /// The total distance between the NUMA nodes of a set, for `prefer-closest-numa-nodes`.
    fn distance(&self, nodes: NumaNodes) -> u64 {
        if !self.prefer_closest || self.policy == TopologyManagerPolicy::SingleNumaNode {
            return 0;
        }
        let between = |from: u32| {
            let distances = self.distances.get(&from);
            nodes
                .iter()
                .map(move |to| distances.and_then(|by_node| by_node.get(&to)).copied().unwrap_or(0))
        };
        nodes.iter().flat_map(between).sum()
    }
}

/// The largest number of NUMA nodes that any one resource needs.
fn widest_needed(hints: &[ResourceHints]) -> usize {
    let narrowest = |resource: &ResourceHints| {
        resource.iter().filter_map(|hint| hint.affinity).map(NumaNodes::len).min()
    };
    hints.iter().filter_map(narrowest).max().unwrap_or(0)
}

/// Distances between NUMA nodes, by ID.
pub(super) type Distances = BTreeMap<u32, BTreeMap<u32, u64>>;

#[cfg(test)]
mod tests {
    use alloc::format;
    use alloc::string::String;

    use super::super::{NumaNode, TopologyManagerConfig};
    use super::*;

    /// Distances of upstream's `commonNUMAInfoEightNodes`; the first four rows and columns are
    /// those of `commonNUMAInfoFourNodes`.
    const DISTANCES: [[u64; 8]; 8] = [
        [10, 11, 12, 12, 30, 30, 30, 30],
        [11, 10, 12, 12, 30, 30, 30, 30],
        [12, 12, 10, 11, 30, 30, 30, 30],
        [12, 12, 11, 10, 30, 30, 30, 30],
        [30, 30, 30, 30, 10, 11, 12, 12],
        [30, 30, 30, 30, 11, 10, 12, 12],
        [30, 30, 30, 30, 12, 12, 10, 11],
        [30, 30, 30, 30, 12, 12, 13, 10],
    ];

    /// A manager with four nodes, or eight with `prefer-closest-numa-nodes`.
    fn manager(policy: &str, is_closest: bool) -> TopologyManager {
        let count = if is_closest { 8 } else { 4 };
        let node = |id: usize| {
            let distances = (0..).zip(DISTANCES[id][..count].iter().copied()).collect();
            NumaNode { id: id as u32, distances, ..NumaNode::default() }
        };
        let nodes: Vec<NumaNode> = (0..count).map(node).collect();

        let option = ("prefer-closest-numa-nodes".into(), format!("{is_closest}"));
        let config = TopologyManagerConfig {
            policy: policy.parse().expect("a policy"),
            options: [option].into(),
            ..TopologyManagerConfig::default()
        };
        TopologyManager::new(&config, &nodes).expect("a machine")
    }

    /// Parses a hint: `01+` is NUMA nodes 0 and 1, preferred; `any-` is any node, not preferred.
    fn hint(text: &str) -> TopologyHint {
        let (nodes, preferred) = text.split_at(text.len() - 1);
        let ids = nodes.chars().filter_map(|id| id.to_digit(10));
        let affinity = (nodes != "any").then(|| ids.collect());
        TopologyHint { affinity, preferred: preferred == "+" }
    }

    /// Providers are separated by `|`, and their resources by `/`.
    fn hints(text: &str) -> Vec<Hints> {
        let resource = |(index, text): (usize, &str)| {
            let hints = match text.trim() {
                "no preference" => None,
                "impossible" => Some(Vec::new()),
                text => Some(text.split_whitespace().map(hint).collect()),
            };
            (format!("resource{index}"), hints)
        };

        let provider = |text: &str| match text.trim() {
            "" => Hints::new(),
            text => text.split('/').enumerate().map(resource).collect(),
        };
        text.split('|').map(provider).collect()
    }

    fn shown(hint: TopologyHint) -> String {
        let nodes = match hint.affinity {
            None => "any".into(),
            Some(nodes) => nodes.iter().map(|id| format!("{id}")).collect::<String>(),
        };
        format!("{nodes}{}", if hint.preferred { '+' } else { '-' })
    }

    fn check(manager: &TopologyManager, cases: &[(&str, &str)]) {
        for (text, expected) in cases {
            let all_nodes =
                shown(TopologyHint { affinity: Some(manager.nodes()), preferred: true });
            let expected = expected.replace("all", all_nodes.trim_end_matches('+'));
            let (merged, is_allowed) = manager.merge(&hints(text));
            assert_eq!(shown(merged), expected, "{text:?} by {manager:?}");
            let is_best_effort = manager.policy == TopologyManagerPolicy::BestEffort;
            assert_eq!(is_allowed, merged.preferred || is_best_effort, "{text:?}");
        }
    }

    /// Upstream's `commonPolicyMergeTestCases`.
    const COMMON: [(&str, &str); 9] = [
        ("0+ | 0+", "0+"),
        ("1+ | 1+", "1+"),
        (" | 0+", "0+"),
        (" | 1+", "1+"),
        ("0+ 1+ | 0+", "0+"),
        ("0+ 1+ | 1+", "1+"),
        ("0+ 1+ | 0+ 01-", "0+"),
        ("1+ 01- | 0+ 1+ 01-", "1+"),
        ("1+ 01- / 0+ 1+ 01-", "1+"),
    ];
    /// The cases of `bestEffortPolicy`, which `restrictedPolicy` shares.
    const BEST_EFFORT: [(&str, &str); 15] = [
        ("01+ 02+ | 01+ 02+", "01+"),
        ("", "all+"),
        ("no preference", "all+"),
        ("impossible", "all-"),
        ("any+", "all+"),
        ("any-", "all-"),
        ("0+ | 1+", "all-"),
        ("0+ | 0-", "0-"),
        ("1+ | 1-", "1-"),
        ("0+ | 01+", "0-"),
        ("0+ 1+ | 01-", "0-"),
        ("0123- 01- | 01-", "01-"),
        ("0123- 01- | 03-", "03-"),
        ("0123- 01- | 12-", "12-"),
        ("0123- 01- | 23-", "23-"),
    ];

    #[test]
    fn topology_hints_are_merged_like_upstream() {
        for policy in ["best-effort", "restricted"] {
            let four = manager(policy, false);
            check(&four, &COMMON);
            check(&four, &BEST_EFFORT);
            check(
                &four,
                &[("0123- 01- | 12- 23-", "12-"), ("0123- 01- | 123- 12- 13- 23-", "12-")],
            );

            let eight = manager(policy, true);
            check(&eight, &COMMON);
            check(&eight, &BEST_EFFORT);
            check(
                &eight,
                &[
                    ("04+ 02+ | 04+ 02+", "02+"),
                    ("4+ 02+ | 4+ 02+", "4+"),
                    ("0123- 01- | 12- 23-", "23-"),
                    ("0123- 01- | 123- 12- 13- 23-", "23-"),
                ],
            );
        }

        let single = manager("single-numa-node", false);
        check(&single, &COMMON);
        check(
            &single,
            &[
                ("", "any+"),
                ("no preference", "any+"),
                ("impossible", "any-"),
                ("any+", "any+"),
                ("any-", "any-"),
                ("0+ | 1+", "any-"),
                ("0+ | 0-", "any-"),
                ("1+ | 1-", "any-"),
                ("0+ 1+ | 01-", "any-"),
                ("01+ / 0+ 1+ 01-", "any-"),
                ("0+ 1+ 01- | ", "0+"),
            ],
        );
    }

    /// Ten resources with a hint for every subset of eight nodes: too many combinations to
    /// enumerate.
    #[test]
    fn merging_many_hints_avoids_combinatorial_explosion() {
        let eight = manager("restricted", true);
        let subsets: Vec<_> = eight.nodes().subsets().collect();
        let hint = |nodes: &NumaNodes| TopologyHint { affinity: Some(*nodes), preferred: false };
        let hints = Some(subsets.iter().map(hint).collect::<Vec<_>>());
        let provider: Hints = (0..10).map(|at| (format!("{at}"), hints.clone())).collect();
        assert_eq!(shown(eight.merge(&[provider]).0), "0-");
    }
}
