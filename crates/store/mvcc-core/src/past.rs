//! Reconstructs the state at a revision that is no longer in memory, by undoing later changes.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use bytes::Bytes;

use crate::model::{Event, KeyRange, KeyValue, Revision};

/// Records that a run of archived changes lacks the renewals of the keys under a prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Omitted {
    /// The prefix of the keys.
    pub prefix: Bytes,
    /// The revision of the first omitted change.
    pub first: Revision,
    /// The revision of the last omitted change.
    pub last: Revision,
}

impl Omitted {
    /// Whether a change of a range with `after < revision <= upto` may be among them.
    pub fn affects(&self, range: &KeyRange, after: Revision, upto: Revision) -> bool {
        self.last > after && self.first <= upto && range.overlaps_prefix(&self.prefix)
    }
}

/// Reconstructs a range's state before a sequence of changes. If updates are missing from the
/// sequence, the keys are still right, and exactly the wrong versions have a later `mod_revision`.
#[derive(Clone, Debug)]
pub struct Undo {
    range: KeyRange,
    /// For each key, the version that its first change replaced.
    before: BTreeMap<Bytes, Option<KeyValue>>,
}

impl Undo {
    /// Starts without changes.
    pub fn new(range: KeyRange) -> Self {
        Self { range, before: BTreeMap::new() }
    }

    /// Adds the next change, oldest first.
    pub fn push(&mut self, event: Event) {
        if self.range.contains(&event.key) {
            self.before.entry(event.key).or_insert(event.old);
        }
    }

    /// Given the key-values after all the changes, returns those before them; both in key order.
    pub fn finish(self, after: impl IntoIterator<Item = KeyValue>) -> Vec<KeyValue> {
        overlay(after, self.before)
    }

    /// As [`Undo::finish`] for the start of the range, up to the last key of `after`.
    pub fn page(&self, after: Vec<KeyValue>) -> Vec<KeyValue> {
        let Some(last) = after.last().map(|kv| kv.key.clone()) else { return after };
        overlay(after, self.before.range(..=last).map(|(key, kv)| (key.clone(), kv.clone())))
    }
}

/// Merges two sequences in key order.
fn overlay(
    current: impl IntoIterator<Item = KeyValue>,
    old_versions: impl IntoIterator<Item = (Bytes, Option<KeyValue>)>,
) -> Vec<KeyValue> {
    let mut state = Vec::new();
    let mut old_versions = old_versions.into_iter().peekable();

    for kv in current {
        let mut is_changed = false;
        while let Some((key, old)) = old_versions.next_if(|(key, _)| *key <= kv.key) {
            is_changed = key == kv.key;
            state.extend(old);
        }
        if !is_changed {
            state.push(kv);
        }
    }

    state.extend(old_versions.filter_map(|(_, old)| old));
    state
}
