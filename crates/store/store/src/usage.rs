//! The store's memory and disk usage, and its count of rejected writes.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use knarr_mvcc_core::Keyspace;
use knarr_os::sync::lock;

use crate::store::Store;

/// Usage counters, updated by the writer.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    refused: AtomicU64,
    /// The store's size at the last refusal.
    refused_at: AtomicUsize,
    disk_full: AtomicBool,
    /// The keys of the settings in which other members report that they are full, and the store's
    /// size when the first did.
    alarms: Mutex<(Vec<Bytes>, usize)>,
}

impl Usage {
    /// The size limit that other members impose. It ends as soon as their alarms are deleted.
    pub(crate) fn limit(&self, keyspace: &Keyspace) -> usize {
        let (alarms, held) = &*lock(&self.alarms);
        let is_raised = alarms.iter().any(|key| keyspace.settings().get(key).is_some());
        if is_raised { *held } else { usize::MAX }
    }

    pub(crate) fn refuse(&self, held: usize) {
        self.refused_at.store(held, Ordering::Relaxed);
        self.refused.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the previous value.
    pub(crate) fn set_disk_full(&self, full: bool) -> bool {
        self.disk_full.swap(full, Ordering::Relaxed)
    }

    pub(crate) fn disk_full(&self) -> bool {
        self.disk_full.load(Ordering::Relaxed)
    }
}

/// A store's memory and disk usage, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Weights {
    /// Current versions, in memory.
    pub live: usize,
    /// Recent history, in memory.
    pub history: usize,
    /// The history cache, in memory. It shrinks before a write is refused.
    pub cached: usize,
    /// The budget for these together.
    pub budget: usize,
    /// Archived history, on disk.
    pub archive: u64,
    /// Writes refused so far because they would have gone over the budget.
    pub refused: u64,
    /// Memory usage at the last rejected write.
    pub refused_at: usize,
    /// Whether the disk was full at the last write attempt.
    pub disk_full: bool,
}

impl Weights {
    /// Whether usage exceeds the budget, or has not dropped since a write was last rejected.
    pub fn is_full(&self) -> bool {
        let held = self.live + self.history;
        held > self.budget || self.refused > 0 && held >= self.refused_at
    }
}

impl Store {
    /// Sets the keys of the settings in which other members report that they are out of space.
    /// While one exists, this member rejects writes that the other could not hold.
    pub fn set_alarms(&self, keys: Vec<Bytes>) {
        let (_, Some(usage)) = self.budget() else { return };
        let held = self.read(|keyspace, _| keyspace.held_bytes());
        let mut alarms = lock(&usage.alarms);
        let limit = if alarms.0.is_empty() { held } else { alarms.1 };
        *alarms = (keys, limit);
    }

    /// Clears the record of a rejected write; the next write that does not fit sets it again.
    pub fn disarm(&self) {
        if let (_, Some(usage)) = self.budget() {
            usage.refused_at.store(usize::MAX, Ordering::Relaxed);
        }
    }

    /// The current usage.
    pub fn weights(&self) -> Weights {
        let (budget, usage) = self.budget();
        let past = self.past();
        let (live, history, cached) = self.read(|keyspace, _| {
            (keyspace.live_bytes(), keyspace.history_bytes(), keyspace.cached_bytes())
        });
        let archive = past.archive.as_ref().map_or(0, |archive| archive.bytes());
        let refused = usage.map_or(0, |usage| usage.refused.load(Ordering::Relaxed));
        let refused_at = usage.map_or(0, |usage| usage.refused_at.load(Ordering::Relaxed));
        let disk_full = usage.is_some_and(Usage::disk_full);
        Weights { live, history, cached, budget, archive, refused, refused_at, disk_full }
    }
}
