//! All ResourceSlices, indexed by node and by pool.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};

use crate::device::{NodeSelection, PoolId, ResourceSlice};

/// The ResourceSlices of a cluster.
#[derive(Debug, Default)]
pub struct ResourceSlices {
    by_name: BTreeMap<Box<str>, ResourceSlice>,
    /// Slice names by node. Slices that are not for a single node are under the empty name.
    by_node: BTreeMap<Box<str>, BTreeSet<Box<str>>>,
    by_pool: BTreeMap<PoolId, BTreeSet<Box<str>>>,
}

fn node_of(slice: &ResourceSlice) -> &str {
    match &slice.nodes {
        // A slice with counters is needed on every node that uses the pool.
        NodeSelection::Name(name) if slice.shared_counters.is_empty() => name,
        _ => "",
    }
}

fn remove<K: Ord>(index: &mut BTreeMap<K, BTreeSet<Box<str>>>, key: &K, name: &str) {
    if let Some(names) = index.get_mut(key) {
        names.remove(name);
        if names.is_empty() {
            index.remove(key);
        }
    }
}

impl ResourceSlices {
    /// Adds a slice, replacing any with the same name.
    pub fn insert(&mut self, slice: ResourceSlice) {
        self.remove(&slice.name);
        let name = &slice.name;
        self.by_node.entry(node_of(&slice).into()).or_default().insert(name.clone());
        self.by_pool.entry(slice.pool.clone()).or_default().insert(name.clone());
        self.by_name.insert(name.clone(), slice);
    }

    /// Removes a slice.
    pub fn remove(&mut self, name: &str) {
        if let Some(slice) = self.by_name.remove(name) {
            remove(&mut self.by_node, &node_of(&slice).into(), name);
            remove(&mut self.by_pool, &slice.pool, name);
        }
    }

    /// Their names.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.by_name.keys().map(|name| &**name)
    }

    fn named<'a>(
        &'a self,
        names: Option<&'a BTreeSet<Box<str>>>,
    ) -> impl Iterator<Item = &'a ResourceSlice> {
        names.into_iter().flatten().filter_map(|name| self.by_name.get(name))
    }

    /// The slices that may be accessible from a node.
    pub(crate) fn near(&self, node: &str) -> impl Iterator<Item = &ResourceSlice> {
        self.named(self.by_node.get(node)).chain(self.named(self.by_node.get("")))
    }

    /// The slices of a pool.
    pub(crate) fn of_pool(&self, pool: &PoolId) -> impl Iterator<Item = &ResourceSlice> {
        self.named(self.by_pool.get(pool))
    }
}
