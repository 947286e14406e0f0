//! Sets of NUMA nodes, and the resources of each node.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

/// NUMA nodes by the kernel's numbers (upstream's `bitmask`).
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct NumaNodes(u64);

/// The highest node ID that the mask can hold.
pub(crate) const MAX_ID: u32 = u64::BITS - 1;

impl FromIterator<u32> for NumaNodes {
    fn from_iter<I: IntoIterator<Item = u32>>(ids: I) -> Self {
        let bit = |id: u32| 1_u64.checked_shl(id).unwrap_or(0);
        Self(ids.into_iter().fold(0, |mask, id| mask | bit(id)))
    }
}

impl NumaNodes {
    /// The number of NUMA nodes.
    #[must_use]
    pub fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    /// Whether the set is empty.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Whether a node is among them.
    #[must_use]
    pub fn contains(self, id: u32) -> bool {
        id <= MAX_ID && self.0 & (1 << id) != 0
    }

    /// The intersection with another set.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// The nodes in their order.
    pub fn iter(self) -> impl Iterator<Item = u32> + Clone {
        (0..=MAX_ID).filter(move |id| self.contains(*id))
    }

    /// The sort key of a set: fewer NUMA nodes first, then lower IDs.
    pub(crate) fn width(self) -> (usize, u64) {
        (self.len(), self.0)
    }

    /// All subsets, smallest first.
    pub(crate) fn subsets(self) -> impl Iterator<Item = Self> {
        let ids: Vec<u32> = self.iter().collect();
        (1..=ids.len())
            .flat_map(move |size| combinations(&ids, size).collect::<Vec<_>>())
            .map(|ids| ids.into_iter().collect())
    }
}

/// All combinations of `size` items, in lexicographic order.
pub(crate) fn combinations<T: Copy>(items: &[T], size: usize) -> impl Iterator<Item = Vec<T>> {
    let mut next = (size <= items.len()).then(|| (0..size).collect::<Vec<usize>>());
    core::iter::from_fn(move || {
        let places = next.take()?;
        let chosen = places.iter().map(|at| items[*at]).collect();
        next = successor(places, items.len());
        Some(chosen)
    })
}

/// The indexes of the next combination out of `count` items.
fn successor(mut indexes: Vec<usize>, count: usize) -> Option<Vec<usize>> {
    let size = indexes.len();
    let position = (0..size).rev().find(|position| indexes[*position] < count - size + position)?;
    let first = indexes[position] + 1;
    indexes[position..].iter_mut().zip(first..).for_each(|(slot, index)| *slot = index);
    Some(indexes)
}

/// The resources of one NUMA node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NumaNode {
    /// The kernel's number.
    pub id: u32,
    /// Bytes of memory, huge pages among them.
    pub memory: u64,
    /// Bytes of huge pages by their resource, such as `hugepages-2Mi`.
    pub huge_pages: BTreeMap<String, u64>,
    /// How far other nodes are, by their numbers.
    pub distances: BTreeMap<u32, u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numa_node_subsets_are_enumerated_by_size() {
        let sets = NumaNodes::from_iter([0, 1, 3]).subsets();
        let sets: Vec<Vec<u32>> = sets.map(|set| set.iter().collect()).collect();
        let expected: [&[u32]; 7] = [&[0], &[1], &[3], &[0, 1], &[0, 3], &[1, 3], &[0, 1, 3]];
        assert_eq!(sets, expected);
        assert!(NumaNodes::from_iter([64]).is_empty(), "it has no place");
    }
}
