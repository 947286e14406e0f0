//! The node IPAM controller: assigns each node the next free /24 (or /64) Pod CIDR. It cycles
//! through them, because the Pods of a deleted Node may still run with their addresses.
//!
//! All nodes share one key, so two reconciles cannot assign the same range. The search descends
//! from the cluster CIDR through sixteen subranges per level and skips full ones.
//!
//! A patch that timed out may still be applied. So the soft state reserves a node's ranges, by its
//! UID, for as long as the cache shows the node without any. It is a pair: the ranges that were
//! assigned last, and those reservations.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::iter;
use core::net::IpAddr;

use knarr_api_core::ObjectKey;
use knarr_api_core::ip::{Cidr, Family};
use knarr_api_core::json::elements;
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{
    Controller, Ctx, Delta, Event, EventKind, Index, InformerCache, Key, Plan, Wake, Watch, Write,
};

use crate::facts::Node;
use crate::fields::NODES;

/// The number of prefix bits per level of the index.
const STEP: u8 = 4;
const DEPTH: u8 = 16;

/// Finds nodes by their Pod CIDRs and by the larger ranges around them. Nodes without one are under
/// the empty string.
const BY_RANGE: Index = Index {
    name: "range",
    values: |node| match &Node::of(node).pod_cidrs[..] {
        [] if node.meta.deleting() => Vec::new(),
        [] => Vec::from([String::new()]),
        ranges => {
            ranges.iter().filter_map(|range| range.parse().ok()).flat_map(index_values).collect()
        }
    },
};

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "node-ipam-controller",
        user: "system:serviceaccount:kube-system:node-controller",
        watches: Vec::from([
            Watch::new(NODES, Wake::With(key_if_ranges_change)).with_indexes(&[BY_RANGE])
        ]),
        reconcile,
    }
}

/// Also when no node waits, so that the highest ranges are known before their node is deleted.
fn key_if_ranges_change(_: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let wakes = delta.differs(|node| &Node::of(node).pod_cidrs);
    if wakes { Vec::from([Key::new(NODES, ObjectKey::default())]) } else { Vec::new() }
}

fn reconcile(cache: &InformerCache, _: &Key, ctx: &Ctx<'_>) -> Plan {
    let mut reservations = reservations(cache, ctx);
    let reserved: BTreeSet<String> = reservations.values().flatten().cloned().collect();
    let mut last = last_ranges(cache, ctx);
    let unreserved = |cluster_cidr: Cidr| {
        let last =
            last.iter().filter(|it| cluster_cidr.contains(it.network())).map(|it| it.last()).max();
        let later = free_in(cache, cluster_cidr, last);
        let earlier =
            free_in(cache, cluster_cidr, None).take_while(move |it| Some(it.last()) <= last);
        let ranges = later.chain(earlier).map(|range| range.to_string());
        ranges.filter(|range| !reserved.contains(range))
    };
    let cidrs = ctx.config.cluster_cidrs.iter().filter_map(|text| text.parse().ok());
    // One lazy sequence of free ranges per cluster CIDR. A node needs a range from each.
    let mut free: Vec<_> = cidrs.map(unreserved).collect();

    let mut writes = Vec::new();
    let mut first_unserved = None;
    for node in cache.by_index(NODES, &BY_RANGE, "") {
        let allocate = || {
            let ranges: Vec<String> = free.iter_mut().map(Iterator::next).collect::<Option<_>>()?;
            last = ranges.iter().filter_map(|range| range.parse().ok()).collect();
            Some(ranges)
        };
        let Some(ranges) = reservations.remove(&*node.meta.uid).or_else(allocate) else {
            first_unserved.get_or_insert(node);
            continue;
        };

        let spec = json!({"podCIDR": ranges.first(), "podCIDRs": ranges});
        writes.push(Write::patch_exact(NODES, node, json!({"spec": spec})));
        reservations.insert(&node.meta.uid, ranges);
    }

    let mut plan = Plan::writes(writes);
    let last: Vec<String> = last.iter().map(ToString::to_string).collect();
    plan.soft_state = Some(json!([last, reservations]));
    if let Some(node) = first_unserved {
        let reason = "CIDRNotAvailable";
        let message = format!("Node {} status is now: {reason}", node.key.name);
        plan.events.push(Event::about(node, "v1", "Node", EventKind::Normal, reason, message));
    }
    plan
}

/// The ranges that were assigned last. After a start, the highest that nodes have.
fn last_ranges(cache: &InformerCache, ctx: &Ctx<'_>) -> Vec<Cidr> {
    if let Some(state) = ctx.soft_state {
        return elements(&state[0]).filter_map(|range| range.as_str()?.parse().ok()).collect();
    }

    let texts = cache.all(NODES).flat_map(|node| Node::of(node).pod_cidrs.iter());
    let ranges: Vec<Cidr> = texts.filter_map(|text| text.parse().ok()).collect();
    let highest_in = |cluster_cidr: Cidr| {
        let inside = ranges.iter().filter(|range| cluster_cidr.contains(range.network()));
        inside.copied().max_by_key(|range| range.last())
    };
    ctx.config.cluster_cidrs.iter().filter_map(|text| highest_in(text.parse().ok()?)).collect()
}

/// The ranges that the last plan chose for nodes that still have none, by UID.
fn reservations<'a>(cache: &'a InformerCache, ctx: &Ctx<'_>) -> BTreeMap<&'a str, Vec<String>> {
    let Some(chosen) = ctx.soft_state.map(|state| &state[1]) else { return BTreeMap::new() };

    // A node may have registered with such a range since.
    let if_free = |range: &Value| {
        let range: Cidr = range.as_str()?.parse().ok()?;
        is_free(cache, range).then(|| range.to_string())
    };
    let reservations = cache.by_index(NODES, &BY_RANGE, "").filter_map(|node| {
        let uid = &*node.meta.uid;
        let ranges: Option<Vec<String>> = chosen[uid].as_array()?.iter().map(if_free).collect();
        Some((uid, ranges?))
    });
    reservations.collect()
}

/// Whether no node's Pod CIDR overlaps a node-sized range.
fn is_free(cache: &InformerCache, range: Cidr) -> bool {
    prefixes(range.family())
        .filter_map(|prefix| Cidr::new(range.network(), prefix))
        .all(|level| cache.count(NODES, &BY_RANGE, &taken(&level.to_string())) == 0)
}

/// The prefix length of a node's Pod CIDR.
fn node_prefix(family: Family) -> u8 {
    match family {
        Family::V4 => 24,
        Family::V6 => 64,
    }
}

/// The prefix lengths of the index levels, shortest first.
fn prefixes(family: Family) -> impl Iterator<Item = u8> {
    let last = node_prefix(family);
    (last - DEPTH..=last).step_by(STEP.into())
}

/// The index values for a node's Pod CIDR: the ranges that contain it and those that it covers.
fn index_values(range: Cidr) -> Vec<String> {
    let family = range.family();
    let level = prefixes(family).find(|prefix| *prefix >= range.prefix());
    let level = level.unwrap_or(node_prefix(family));
    let larger = prefixes(family).take_while(|prefix| *prefix < level);
    let larger = larger.filter_map(|prefix| Cidr::new(range.network(), prefix));
    let larger = larger.map(|range| range.to_string());
    larger.chain(parts(range, level).map(|part| taken(&part.to_string()))).collect()
}

fn taken(range: &str) -> String {
    format!("{range} taken")
}

/// The ranges of this prefix length that overlap a range.
fn parts(range: Cidr, prefix: u8) -> impl Iterator<Item = Cidr> {
    let size = 1_u128 << (range.family().bits() - prefix);
    (0..).map_while(move |at: u128| Cidr::new(range.nth(at * size)?, prefix))
}

/// The free node-sized ranges that end after an address, lowest first.
fn free_in(
    cache: &InformerCache,
    range: Cidr,
    after: Option<IpAddr>,
) -> Box<dyn Iterator<Item = Cidr> + '_> {
    if Some(range.last()) <= after {
        return Box::new(iter::empty());
    }

    let prefix = node_prefix(range.family());
    let Some(more) = prefix.checked_sub(range.prefix()) else { return Box::new(iter::empty()) };
    let name = range.to_string();
    let capacity = 1_usize.checked_shl(more.into());
    let count = |value: &str| cache.count(NODES, &BY_RANGE, value);
    if count(&taken(&name)) > 0 || capacity.is_some_and(|capacity| count(&name) >= capacity) {
        return Box::new(iter::empty());
    }
    match prefixes(range.family()).find(|next| *next > range.prefix()) {
        Some(next) => {
            Box::new(parts(range, next).flat_map(move |part| free_in(cache, part, after)))
        }
        None => Box::new(iter::once(range)),
    }
}
