//! The schedule of the periodic resync, which limits the harm of a missed wake-up.
//!
//! A pass presents every cached object to the event handlers as if it were new, as a start does.
//! It proceeds in batches, so a large cluster makes it longer, not more intense.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use jiff::{SignedDuration, Timestamp};

use crate::controller::Key;
use crate::view::InformerCache;

/// The pause between two passes.
const PERIOD: SignedDuration = SignedDuration::from_mins(10);
/// The number of objects in a batch.
const BATCH_SIZE: usize = 100;
const BATCH_INTERVAL: SignedDuration = SignedDuration::from_secs(1);

/// The progress of the resync.
#[derive(Default)]
pub(crate) struct Resync {
    /// When the next batch is due; `None` before the first poll.
    pub(crate) deadline: Option<Timestamp>,
    /// The last object of the previous batch; `None` between passes.
    position: Option<Key>,
    /// The keys that other objects than their own have enqueued in this pass, by controller.
    enqueued: BTreeSet<(usize, Key)>,
}

impl Resync {
    /// The objects that are due.
    pub(crate) fn next_batch(&mut self, cache: &InformerCache, now: Timestamp) -> Vec<Key> {
        let after = |wait| now.saturating_add(wait).ok();
        let Some(deadline) = self.deadline else {
            // The first call starts the period.
            self.deadline = after(PERIOD);
            return Vec::new();
        };
        if now < deadline {
            return Vec::new();
        }

        let objects = cache.objects_after(self.position.take()).take(BATCH_SIZE);
        let batch: Vec<Key> =
            objects.map(|(resource, object)| Key::new(resource, object.key.clone())).collect();

        self.position = batch.last().cloned();
        if batch.is_empty() {
            self.enqueued.clear();
            self.deadline = after(PERIOD);
        } else {
            self.deadline = after(BATCH_INTERVAL);
        }
        batch
    }

    /// Whether to enqueue a key that `source` maps to. Without this, a Service would be reconciled
    /// once for each of its Pods.
    pub(crate) fn admits(&mut self, controller: usize, key: &Key, source: &Key) -> bool {
        key == source || self.enqueued.insert((controller, key.clone()))
    }
}
