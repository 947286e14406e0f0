//! Measures how long an EndpointSlice change takes to reach every node.
//!
//! A watch delivers changes in order, so one revision per node says which changes it has. A change
//! is kept only until the slowest node has passed it.

use std::collections::BTreeMap;

use jiff::Timestamp;

/// Changes beyond this many are not measured while a node is stuck.
const MAX_CHANGES: usize = 1 << 16;

/// The times of one change.
#[derive(Debug, PartialEq)]
pub(crate) struct Delivery {
    /// When its writer sent it, if the object says so.
    pub(crate) sent: Option<Timestamp>,
    /// Its arrival at the first node.
    pub(crate) first: Timestamp,
    /// Its arrival at the latest node so far.
    pub(crate) last: Timestamp,
}

/// The changes that have not yet reached every node.
#[derive(Default)]
pub(crate) struct Propagation {
    /// The revision of each node that has listed, by its index.
    positions: BTreeMap<u32, u64>,
    by_revision: BTreeMap<u64, Delivery>,
}

impl Propagation {
    /// Records that a node received a change. `sent` is called only for the first node.
    pub(crate) fn arrive(
        &mut self,
        node: u32,
        revision: u64,
        now: Timestamp,
        sent: impl FnOnce() -> Option<Timestamp>,
    ) {
        if self.by_revision.len() < MAX_CHANGES {
            let delivery = || Delivery { sent: sent(), first: now, last: now };
            self.by_revision.entry(revision).or_insert_with(delivery);
        }
        self.advance(node, revision, now);
    }

    /// Records that a node has all changes up to a revision, as after a list.
    pub(crate) fn advance(&mut self, node: u32, revision: u64, now: Timestamp) {
        let before = self.positions.insert(node, revision).unwrap_or(revision);
        if before < revision {
            for (_, delivery) in self.by_revision.range_mut(before + 1..=revision) {
                delivery.last = now;
            }
        }
    }

    /// Removes and returns the changes that all nodes have.
    pub(crate) fn take_complete(&mut self) -> impl Iterator<Item = Delivery> + use<> {
        let slowest = self.positions.values().min().map_or(0, |revision| revision + 1);
        let incomplete = self.by_revision.split_off(&slowest);
        std::mem::replace(&mut self.by_revision, incomplete).into_values()
    }

    /// The start time of the oldest change that has not yet reached every node.
    pub(crate) fn oldest(&self) -> Option<Timestamp> {
        self.by_revision.values().next().map(|delivery| delivery.sent.unwrap_or(delivery.first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn propagation_completes_when_the_slowest_node_has_the_change() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let mut changes = Propagation::default();
        (0..3).for_each(|node| changes.advance(node, 5, at(0)));
        changes.arrive(0, 6, at(2), || Some(at(1)));
        changes.arrive(1, 6, at(3), || None);
        changes.arrive(1, 9, at(4), || None);
        assert_eq!((changes.take_complete().count(), changes.oldest()), (0, Some(at(1))));
        changes.advance(2, 10, at(7));
        let complete: Vec<_> = changes.take_complete().collect();
        assert_eq!(complete, [Delivery { sent: Some(at(1)), first: at(2), last: at(7) }]);
        assert_eq!(changes.oldest(), Some(at(4)));
    }
}
