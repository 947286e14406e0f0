//! The store's memory and disk usage, and its count of rejected writes.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use crate::store::Store;

/// Usage counters, updated by the writer.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    refused: AtomicU64,
    /// The store's size at the last refusal.
    refused_at: AtomicUsize,
    disk_full: AtomicBool,
    /// The store's size when another member reported that it is full; otherwise 0.
    crowded_at: AtomicUsize,
}

impl Usage {
    /// The size limit that other members impose.
    pub(crate) fn limit(&self) -> usize {
        match self.crowded_at.load(Ordering::Relaxed) {
            0 => usize::MAX,
            held => held,
        }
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
    /// Sets whether another member is out of space. While it is, this member rejects writes that
    /// the other could not hold.
    pub fn set_crowded(&self, is_crowded: bool) {
        let (_, Some(usage)) = self.budget() else { return };
        if is_crowded != (usage.limit() < usize::MAX) {
            let held = self.read(|keyspace, _| keyspace.held_bytes());
            usage.crowded_at.store(if is_crowded { held.max(1) } else { 0 }, Ordering::Relaxed);
        }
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
