//! Store configuration.

use std::time::Duration;

use knarr_mvcc_core::HistoryLimits;
pub use knarr_mvcc_core::{AutoCompaction, HistoryCache};

use crate::memory;

/// The writer of a file, so that files of different clusters or members are never mixed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// The cluster ID, chosen randomly at creation.
    pub cluster: u64,
    /// The member ID.
    pub member: u64,
}

/// Sizes and bounds. Every size is in bytes.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// Given to a new data directory; an existing one keeps its own.
    pub identity: Identity,
    /// Size of a log segment, preallocated. Writes wait while one is zeroed, so it is not large; a
    /// command that needs more gets a larger one.
    pub segment_bytes: usize,
    /// A checkpoint is written after this much log.
    pub checkpoint_bytes: usize,
    /// The minimum log size before a checkpoint, as a percentage of the state's size, since a
    /// larger state costs more to write.
    pub checkpoint_percent: u64,
    /// The memory for the Raft log of a group's member.
    pub raft_log_bytes: usize,
    /// Recent history kept in memory for watchers and reads of older revisions.
    pub history_bytes: usize,
    /// Additional history that a large store keeps in memory.
    pub history_cache: HistoryCache,
    /// Writes waiting for the writer; beyond it callers wait.
    pub queue_bytes: usize,
    /// Whether the sending thread may commit a lone command itself, blocking on a disk that has
    /// recently been fast. For processes that have nothing else to do.
    pub senders_commit: bool,
    /// How often a member starts a corruption check while it leads, in milliseconds; 0 is never.
    pub corrupt_check_interval: u64,
    /// The largest encoded command.
    pub command_bytes: usize,
    /// The memory budget for state and history; writes that would exceed it are rejected.
    pub memory_bytes: usize,
    /// History on disk.
    pub archive: ArchiveConfig,
    /// The automatic compaction policy.
    pub auto_compaction: AutoCompaction,
    /// The maximum size of one watch batch (a single revision may exceed it).
    pub watch_batch_bytes: usize,
}

/// Retention of the history archive on disk. History in memory is not counted.
#[derive(Clone, Copy, Debug)]
pub struct ArchiveConfig {
    /// The maximum size in bytes (plus a sixteenth while a file fills up); 0 disables the archive.
    pub bytes: u64,
    /// The minimum retention, if the size allows; zero disables the archive.
    pub age: Duration,
    /// A shorter retention for keys that are rewritten all the time.
    pub renewals: Option<Renewals>,
    /// Whether the size limit first [trims](knarr_mvcc_core::Trim) the largest writers' values.
    pub trims_writers: bool,
}

/// The retention of renewals: updates of existing keys under a prefix. They take at most a quarter
/// of the archive. The creation and deletion of these keys is kept like other history.
#[derive(Clone, Copy, Debug)]
pub struct Renewals {
    /// The prefix of the keys.
    pub prefix: &'static str,
    /// The minimum retention, if the size allows.
    pub age: Duration,
}

impl Default for ArchiveConfig {
    /// One day, because after an incident people compare with the same time yesterday.
    fn default() -> Self {
        Self { bytes: 1 << 30, age: Duration::from_hours(24), ..Self::OFF }
    }
}

impl ArchiveConfig {
    /// Disables the archive.
    pub const OFF: Self =
        Self { bytes: 0, age: Duration::ZERO, renewals: None, trims_writers: false };

    /// The limits of the files that hold renewals.
    pub(crate) fn of_renewals(&self) -> Self {
        let age = self.renewals.map_or(self.age, |renewals| renewals.age.min(self.age));
        Self { bytes: self.bytes / 4, age, ..Self::OFF }
    }

    pub(crate) fn is_off(&self) -> bool {
        self.bytes == 0 || self.age.is_zero()
    }

    pub(crate) fn age_ms(&self) -> u64 {
        u64::try_from(self.age.as_millis()).unwrap_or(u64::MAX)
    }

    /// The size at which a new file is started. Retention removes whole files.
    pub(crate) fn file_bytes(&self) -> u64 {
        (self.bytes / 16).min(64 << 20)
    }

    pub(crate) fn file_age_ms(&self) -> u64 {
        self.age_ms() / 8
    }
}

impl StoreConfig {
    /// Limits the history to a quarter of the memory budget, so that deleting keys frees space.
    pub(crate) fn fitted(self) -> Self {
        Self { history_bytes: self.history_bytes.min(self.memory_bytes / 4), ..self }
    }

    pub(crate) fn history_limits(&self) -> HistoryLimits {
        HistoryLimits {
            budget: self.history_bytes,
            cache: self.history_cache,
            quota: self.memory_bytes,
        }
    }
}

impl Default for StoreConfig {
    fn default() -> Self {
        Self {
            identity: Identity::default(),
            segment_bytes: 4 << 20,
            checkpoint_bytes: 64 << 20,
            checkpoint_percent: 25,
            raft_log_bytes: 16 << 20,
            history_bytes: 4 << 20,
            history_cache: HistoryCache::OFF,
            queue_bytes: 32 << 20,
            senders_commit: false,
            corrupt_check_interval: 0,
            command_bytes: 8 << 20,
            memory_bytes: memory::default_budget(),
            archive: ArchiveConfig::default(),
            auto_compaction: AutoCompaction::Off,
            watch_batch_bytes: 1 << 20,
        }
    }
}
