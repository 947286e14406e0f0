//! Scale-down order: the Pods whose loss costs least are deleted first.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::cmp::Reverse;

use jiff::Timestamp;

use super::Pod;
use crate::facts::Phase;

/// Selects `surplus` Pods to delete. `nodes` lists the nodes of all related Pods; Pods on nodes
/// with many of them are deleted first.
pub(super) fn pods_to_delete<'a>(
    pods: Vec<&Pod<'a>>,
    nodes: &[&str],
    now: Timestamp,
    surplus: usize,
) -> Vec<Pod<'a>> {
    let mut ranked: Vec<Pod<'a>> = pods.into_iter().copied().collect();
    if surplus >= ranked.len() {
        return ranked;
    }

    let mut pods_per_node = BTreeMap::new();
    nodes.iter().for_each(|node| *pods_per_node.entry(*node).or_default() += 1);
    let colocated = |node: &str| pods_per_node.get(node).copied().unwrap_or_default();
    ranked.sort_by_cached_key(|pod| rank(pod, colocated(&pod.facts.node), now));
    ranked.truncate(surplus);
    ranked
}

/// The order of deletion: unscheduled, pending, not ready, low deletion cost, colocated, recently
/// ready, often restarted, young.
type Rank = (bool, Phase, bool, i32, Reverse<usize>, i64, Reverse<[i32; 2]>, i64, Box<str>);

fn rank(pod: &Pod<'_>, colocated: usize, now: Timestamp) -> Rank {
    let Pod { object, facts } = pod;
    (
        !facts.node.is_empty(),
        facts.phase,
        facts.ready.is_some(),
        facts.deletion_cost,
        Reverse(colocated),
        facts.ready.map_or(0, |ready| age(ready.since, now)),
        Reverse(facts.restarts),
        age(object.meta.creation_timestamp, now),
        object.meta.uid.clone(),
    )
}

/// The base-2 logarithm of an age. Pods of similar age rank equally, so that the youngest is not
/// always deleted. Upstream compares UIDs as soon as two ages are similar, which is not a total
/// order when some are exactly equal, so here the UID comes last.
fn age(at: Option<Timestamp>, now: Timestamp) -> i64 {
    match at.map(|at| now.duration_since(at).as_nanos()) {
        None => -2,
        Some(nanos) if nanos <= 0 => -1,
        Some(nanos) => nanos.ilog2().into(),
    }
}
