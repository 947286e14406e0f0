//! Rate limiting of evictions from NotReady nodes (upstream's `--node-eviction-rate`).
//!
//! If many nodes stop reporting at once, a network partition is the likely cause. Nodes in a zone
//! are therefore evicted one at a time, more slowly or not at all if most of the zone is unhealthy,
//! and never while no node in the cluster reports.
//!
//! There is no state: the taints record the time of the last eviction.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::time::Duration;

use jiff::{SignedDuration, Timestamp};
use knarr_reconcile_core::{CachedObject, Ctx, Index, InformerCache};

use crate::facts::Node;
use crate::fields::{NODES, timestamp};

/// Finds nodes by zone and health. Not-ready nodes are further split into those awaiting eviction
/// and those evicted, by time. The nodes that count are also indexed by health across all zones.
pub(crate) const BY_HEALTH: Index = Index {
    name: "health",
    values: |cached_node| {
        let node = Node::of(cached_node);
        let zone = zone_of(cached_node);
        let is_counted = !cached_node.meta.labels.contains_key(EXCLUDE_DISRUPTION);
        let state = match node.eviction() {
            _ if node.ready && !is_counted => return Vec::new(),
            _ if node.ready => return Vec::from([READY.to_string(), zone]),
            None => format!("{zone} {WAITING}"),
            Some(taint) => {
                format!("{zone} {EVICTED} {}", taint.time_added.map(timestamp).unwrap_or_default())
            }
        };
        match is_counted {
            true => Vec::from([state, SILENT.to_string(), format!("{zone} {SILENT}"), zone]),
            false => Vec::from([state]),
        }
    },
};
/// A node with this label does not count towards the health of its zone.
const EXCLUDE_DISRUPTION: &str = "node.kubernetes.io/exclude-disruption";
const READY: &str = "ready";
const SILENT: &str = "silent";
const WAITING: &str = "waiting";
const EVICTED: &str = "evicted";

/// The interval between the evictions of two nodes in a zone.
const INTERVAL: SignedDuration = SignedDuration::from_secs(10);
/// The interval in a large unhealthy zone.
const SLOW_INTERVAL: SignedDuration = SignedDuration::from_secs(100);
/// Zones with more nodes than this are large.
const LARGE_ZONE: usize = 50;
/// A zone is unhealthy if more than `FEW` and at least `UNHEALTHY_PERCENT` of its nodes, but not
/// all, are not ready.
const FEW: usize = 2;
const UNHEALTHY_PERCENT: usize = 55;

/// Whether a NotReady node may get its NoExecute taint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Eviction {
    /// The node may be tainted now, or already is.
    Now,
    /// Check again after this delay.
    Wait(Duration),
    /// No node is ready, so nothing is evicted and existing taints are removed.
    Cancelled,
}

/// Applies the zone's rate limit to a NotReady node.
pub(crate) fn eviction(cache: &InformerCache, node: &CachedObject, ctx: &Ctx<'_>) -> Eviction {
    let count = |value: &str| cache.count(NODES, &BY_HEALTH, value);
    // If no node is Ready, the fault is more likely the control plane's.
    if count(READY) == 0 && count(SILENT) > 0 {
        return Eviction::Cancelled;
    }
    if Node::of(node).eviction().is_some() {
        return Eviction::Now;
    }

    let zone = zone_of(node);
    let total = count(&zone);
    let silent = count(&format!("{zone} {SILENT}"));
    let mostly_silent = silent > FEW && silent < total && silent * 100 >= total * UNHEALTHY_PERCENT;
    if mostly_silent && total <= LARGE_ZONE {
        return Eviction::Wait(INTERVAL.unsigned_abs());
    }
    let interval = if mostly_silent { SLOW_INTERVAL } else { INTERVAL };

    // Only the first waiting node by name proceeds, so that concurrent reconciles keep the rate.
    let first = cache.by_index(NODES, &BY_HEALTH, &format!("{zone} {WAITING}")).next();
    if first.is_some_and(|first| first.key < node.key) {
        return Eviction::Wait(INTERVAL.unsigned_abs());
    }

    // The index orders evicted nodes by time, and `~` sorts after every timestamp.
    let from = format!("{zone} {EVICTED} ");
    let to = format!("{from}~");
    let last = cache.by_index_range(NODES, &BY_HEALTH, &from..=&to).next_back();
    let last = last.and_then(|last| Node::of(last).eviction()?.time_added);
    let allowed_at = last.map_or(ctx.now, |last| later(last, interval));
    match Duration::try_from(allowed_at.duration_since(ctx.now)) {
        // Recheck at the normal interval: if the zone loses its last Ready node, that rate applies.
        Ok(wait) if !wait.is_zero() => Eviction::Wait(wait.min(INTERVAL.unsigned_abs())),
        _ => Eviction::Now,
    }
}

fn later(at: Timestamp, by: SignedDuration) -> Timestamp {
    at.saturating_add(by).unwrap_or(Timestamp::MAX)
}

/// Region and zone.
fn zone_of(node: &CachedObject) -> String {
    let label = |name| node.meta.labels.get(name).map_or("", String::as_str);
    let region = label("topology.kubernetes.io/region");
    format!("{region}/{}", label("topology.kubernetes.io/zone"))
}
