//! The pools that a node can use, each in its newest generation.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use knarr_api_core::quantity::Quantity;

use crate::allocated::AllocatedState;
use crate::device::{Counters, Device, Node, NodeSelection, PoolId, ResourceSlice};
use crate::slices::ResourceSlices;

/// Counter values, by set name and counter name.
pub(crate) type CounterSets<'a> = BTreeMap<(&'a str, &'a str), Quantity>;

/// Whether devices of a pool can be allocated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PoolState {
    Ready,
    /// Its driver is replacing its slices.
    Incomplete,
    /// Its slices contradict each other.
    Invalid,
}

/// A resource pool as seen from one node.
#[derive(Debug)]
pub(crate) struct Pool<'a> {
    pub(crate) id: &'a PoolId,
    pub(crate) state: PoolState,
    /// The slices with devices that the node may use, sorted by name.
    pub(crate) slices: Vec<&'a ResourceSlice>,
    /// The remaining shared counters.
    pub(crate) counters: CounterSets<'a>,
}

/// A device's consumption of shared counters.
pub(crate) fn consumption(device: &Device) -> impl Iterator<Item = ((&str, &str), &Quantity)> {
    device.fields.consumes_counters.iter().flat_map(amounts)
}

fn amounts(set: &Counters) -> impl Iterator<Item = ((&str, &str), &Quantity)> {
    set.counters.iter().map(|(name, counter)| ((&*set.name, &**name), &counter.value))
}

fn is_relevant(slice: &ResourceSlice, node: &Node<'_>) -> bool {
    match &slice.nodes {
        _ if !slice.shared_counters.is_empty() => true,
        NodeSelection::PerDevice => slice.devices.iter().any(|device| device.nodes.matches(node)),
        nodes => nodes.matches(node),
    }
}

/// The pools that a node can use, in the order in which they are tried: those whose devices take
/// time to be bound come last.
pub(crate) fn gather_pools<'a>(
    slices: &'a ResourceSlices,
    node: &Node<'_>,
    allocated: &AllocatedState,
) -> Vec<Pool<'a>> {
    // Only the slices of a pool's newest generation count.
    let mut pools: BTreeMap<&PoolId, Vec<&ResourceSlice>> = BTreeMap::new();
    for slice in slices.near(node.name).filter(|slice| is_relevant(slice, node)) {
        let newest = pools.entry(&slice.pool).or_default();
        let generation = newest.first().map_or(i64::MIN, |first| first.generation);
        if slice.generation > generation {
            newest.clear();
        }
        if slice.generation >= generation {
            newest.push(slice);
        }
    }

    let mut immediate = Vec::new();
    let mut delayed = Vec::new();
    for (id, mut node_slices) in pools {
        node_slices.sort_unstable_by_key(|slice| &slice.name);
        let Some(pool) = Pool::new(id, node_slices, slices, allocated) else { continue };
        if has_binding_conditions(&pool) {
            delayed.push(pool);
        } else {
            immediate.push(pool);
        }
    }

    immediate.extend(delayed);
    immediate
}

fn has_binding_conditions(pool: &Pool<'_>) -> bool {
    let mut devices = pool.slices.iter().flat_map(|slice| &slice.devices);
    devices.any(|device| !device.fields.binding_conditions.is_empty())
}

impl<'a> Pool<'a> {
    /// `None` if the driver has moved to a generation without devices for the node.
    fn new(
        id: &'a PoolId,
        node_slices: Vec<&'a ResourceSlice>,
        slices: &'a ResourceSlices,
        allocated: &AllocatedState,
    ) -> Option<Self> {
        let generation = node_slices[0].generation;
        let slice_count = node_slices[0].slice_count;

        // The pool may also have slices for other nodes.
        let mut pool_slices = node_slices.clone();
        if node_slices.len() as i64 != slice_count {
            if slices.of_pool(id).any(|slice| slice.generation > generation) {
                return None;
            }
            pool_slices =
                slices.of_pool(id).filter(|slice| slice.generation == generation).collect();
        }

        let unusable = |state| Pool { id, state, slices: Vec::new(), counters: BTreeMap::new() };
        if pool_slices.len() as i64 != slice_count {
            return Some(unusable(PoolState::Incomplete));
        }

        let with_devices = node_slices.into_iter().filter(|slice| slice.shared_counters.is_empty());
        let with_devices: Vec<_> = with_devices.collect();
        Some(match counters(&pool_slices, allocated) {
            Some(counters) if has_unique_names(&with_devices) => {
                Self { id, state: PoolState::Ready, slices: with_devices, counters }
            }
            _ => unusable(PoolState::Invalid),
        })
    }
}

fn has_unique_names(slices: &[&ResourceSlice]) -> bool {
    let mut names = BTreeSet::new();
    slices.iter().flat_map(|slice| &slice.devices).all(|device| names.insert(&device.id.device))
}

/// The shared counters that remain after existing allocations. `None` if a set is duplicated, or a
/// device consumes an unknown counter.
fn counters<'a>(
    slices: &[&'a ResourceSlice],
    allocated: &AllocatedState,
) -> Option<CounterSets<'a>> {
    let mut names = BTreeSet::<&Box<str>>::new();
    let mut remaining = CounterSets::new();
    for set in slices.iter().flat_map(|slice| &slice.shared_counters) {
        if !names.insert(&set.name) {
            return None;
        }
        remaining.extend(amounts(set).map(|(counter, amount)| (counter, amount.clone())));
    }

    for device in slices.iter().flat_map(|slice| &slice.devices) {
        let consumed = &device.fields.consumes_counters;
        if !consumed.iter().all(|set| names.contains(&set.name)) {
            return None;
        }

        let is_used = !consumed.is_empty() && allocated.uses(&device.id);
        for (counter, amount) in consumption(device) {
            let available = remaining.get_mut(&counter)?;
            if is_used {
                *available = &*available - amount;
            }
        }
    }
    Some(remaining)
}
