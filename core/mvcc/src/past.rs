//! Reconstructs the state at a revision that is no longer in memory, by undoing later changes.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use bytes::Bytes;

use crate::model::{Event, KeyRange, KeyValue};

/// Reconstructs a range's state before a sequence of changes.
#[derive(Clone, Debug)]
pub struct Undo {
    range: KeyRange,
    /// Of each key what its first change replaced.
    before: BTreeMap<Bytes, Option<KeyValue>>,
}

impl Undo {
    /// Nothing seen yet.
    pub fn new(range: KeyRange) -> Self {
        Self { range, before: BTreeMap::new() }
    }

    /// Adds the next change, oldest first.
    pub fn push(&mut self, event: Event) {
        if self.range.contains(&event.key) {
            self.before.entry(event.key).or_insert(event.old);
        }
    }

    /// Given the key-values after all the changes, returns those before them, in key order.
    pub fn finish(self, after: impl IntoIterator<Item = KeyValue>) -> Vec<KeyValue> {
        let mut state: BTreeMap<Bytes, Option<KeyValue>> =
            after.into_iter().map(|kv| (kv.key.clone(), Some(kv))).collect();
        state.extend(self.before);
        state.into_values().flatten().collect()
    }
}
