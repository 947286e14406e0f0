//! The node IPAM controller: assigns each node the lowest free /24 (or /64) Pod CIDR.
//!
//! All nodes share one key, so two reconciles cannot assign the same range. The search descends
//! from the cluster CIDR through sixteen subranges per level and skips full ones.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::iter;

use knarr_api_core::ObjectKey;
use knarr_api_core::ip::{Cidr, Family};
use knarr_json_core::json;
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
        ranges => ranges.iter().filter_map(|range| range.parse().ok()).flat_map(around).collect(),
    },
};

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "node-ipam-controller",
        user: "system:serviceaccount:kube-system:node-controller",
        watches: Vec::from([
            Watch::new(NODES, Wake::With(some_node_waits)).with_indexes(&[BY_RANGE])
        ]),
        reconcile,
    }
}

/// Queues allocation for a node without a Pod CIDR, or when a deleted node frees one.
fn some_node_waits(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let matters = delta.differs(|node| &Node::of(node).pod_cidrs);
    let wakes = matters && view.count(NODES, &BY_RANGE, "") > 0;
    if wakes { Vec::from([Key::new(NODES, ObjectKey::default())]) } else { Vec::new() }
}

fn reconcile(view: &InformerCache, _: &Key, ctx: &Ctx<'_>) -> Plan {
    let cidrs = ctx.config.cluster_cidrs.iter().filter_map(|text| text.parse().ok());
    let mut free: Vec<_> = cidrs.map(|cidr| free_in(view, cidr)).collect();
    let mut writes = Vec::new();
    for row in view.by_index(NODES, &BY_RANGE, "") {
        let given: Option<Vec<String>> =
            free.iter_mut().map(|free| Some(free.next()?.to_string())).collect();
        let Some(given) = given else {
            let message = format!("Node {} status is now: CIDRNotAvailable", row.key.name);
            let kind = EventKind::Normal;
            let event = Event::about(row, "v1", "Node", kind, "CIDRNotAvailable", message);
            return Plan::writes(writes).with_event(event);
        };
        let spec = json!({"podCIDR": given.first(), "podCIDRs": given});
        writes.push(Write::patch_exact(NODES, row, json!({"spec": spec})));
    }
    Plan::writes(writes)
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
fn around(range: Cidr) -> Vec<String> {
    let family = range.family();
    let own = prefixes(family).find(|prefix| *prefix >= range.prefix());
    let own = own.unwrap_or(node_prefix(family));
    let larger = prefixes(family).take_while(|prefix| *prefix < own);
    let larger = larger.filter_map(|prefix| Cidr::new(range.network(), prefix));
    let larger = larger.map(|range| range.to_string());
    larger.chain(parts(range, own).map(|part| taken(&part.to_string()))).collect()
}

fn taken(range: &str) -> String {
    format!("{range} taken")
}

/// The ranges of this prefix length that overlap a range.
fn parts(range: Cidr, prefix: u8) -> impl Iterator<Item = Cidr> {
    let size = 1_u128 << (range.family().bits() - prefix);
    (0..).map_while(move |at: u128| Cidr::new(range.nth(at * size)?, prefix))
}

/// The free node-sized ranges, lowest first.
fn free_in(view: &InformerCache, range: Cidr) -> Box<dyn Iterator<Item = Cidr> + '_> {
    let prefix = node_prefix(range.family());
    let Some(more) = prefix.checked_sub(range.prefix()) else { return Box::new(iter::empty()) };
    let (name, capacity) = (range.to_string(), 1_usize.checked_shl(more.into()));
    let count = |value: &str| view.count(NODES, &BY_RANGE, value);
    if count(&taken(&name)) > 0 || capacity.is_some_and(|capacity| count(&name) >= capacity) {
        return Box::new(iter::empty());
    }
    match prefixes(range.family()).find(|next| *next > range.prefix()) {
        Some(next) => Box::new(parts(range, next).flat_map(|part| free_in(view, part))),
        None => Box::new(iter::once(range)),
    }
}
