//! The history cache: changes beyond the fixed history budget that a large store keeps in memory
//! for a while, so that paged lists and resumed watches rarely read the archive.
//!
//! Cached changes are already archived and can be dropped at any time. They therefore never delay
//! or reject a write, and checkpoints leave them out.

use crate::keyspace::Keyspace;
use crate::model::Revision;

/// The limits of the history cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryCache {
    /// The size of all history in memory, as a percentage of the current state's size.
    pub percent: usize,
    /// The maximum age of a cached change in milliseconds, by the time marks if there are any.
    pub age_ms: u64,
}

impl HistoryCache {
    /// Nothing is cached.
    pub const OFF: Self = Self { percent: 0, age_ms: 0 };
    /// For an API server: as long as a paged list may take.
    pub const API_SERVER: Self = Self { percent: 25, age_ms: 5 * 60_000 };
}

/// The memory limits of the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryLimits {
    /// The bytes of history that every store keeps.
    pub budget: usize,
    /// Additional history that a large store keeps.
    pub cache: HistoryCache,
    /// The store's memory quota. The cache takes at most half of what is free.
    pub quota: usize,
}

impl Keyspace {
    /// The cache's size limit in bytes, and the newest revision that is too old to be cached.
    pub(crate) fn cache_limits(&self, limits: HistoryLimits) -> (usize, Revision) {
        let HistoryLimits { budget, cache, quota } = limits;
        let share = (self.live_bytes() / 100).saturating_mul(cache.percent).saturating_sub(budget);
        let bytes = share.min(quota.saturating_sub(self.held_bytes()) / 2);
        let cutoff = self.marks.newest().and_then(|mark| mark.wall_ms.checked_sub(cache.age_ms));
        (bytes, cutoff.and_then(|cutoff| self.marks.before(cutoff)).unwrap_or_default())
    }
}
