//! The versions of every key, and reading them at a revision.

use alloc::vec::Vec;

use bytes::Bytes;

use crate::authors::Authors;
use crate::cache::{HistoryCache, HistoryLimits};
use crate::command::{Answer, Command, MAX_LEASE_TTL_SECS, Outcome, Refusal};
use crate::history::History;
use crate::keys::{FRAME, Key, Keys, Place};
use crate::lease::Leases;
use crate::model::{KeyRange, KeyValue, LeaseId, Query, RangeEnd, RangeResult, Revision};
use crate::settings::Settings;
use crate::time::{Mark, Marks};
use crate::version::{self, Version};

/// The state that results from applying the log.
///
/// Invariants: a revision is made by exactly one command; every key's versions ascend by revision;
/// what the history holds and what can be read at a past revision have the same floor.
#[derive(Clone, Debug)]
pub struct Keyspace {
    pub(crate) index: u64,
    pub(crate) revision: Revision,
    pub(crate) compacted: Revision,
    pub(crate) keys: Keys,
    pub(crate) history: History,
    pub(crate) leases: Leases,
    pub(crate) settings: Settings,
    pub(crate) marks: Marks,
    pub(crate) authors: Authors,
    /// The memory cost of the latest versions.
    pub(crate) live_bytes: usize,
    /// The number of times that the state was replaced by a snapshot.
    pub(crate) replaced: u64,
}

/// Why a revision cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", Refusal::from(*self))]
pub enum ReadError {
    /// The revision is compacted. Holds the oldest readable one.
    Compacted(Revision),
    /// The revision is in the future. Holds the current revision.
    FutureRevision(Revision),
}

impl Default for Keyspace {
    fn default() -> Self {
        Self::new()
    }
}

impl Keyspace {
    /// The empty keyspace: revision 1, nothing applied.
    pub fn new() -> Self {
        Self {
            index: 0,
            revision: Revision(1),
            compacted: Revision(0),
            keys: Keys::default(),
            history: History::default(),
            leases: Leases::default(),
            settings: Settings::default(),
            marks: Marks::default(),
            authors: Authors::default(),
            live_bytes: 0,
            replaced: 0,
        }
    }

    /// Replaces the state with a snapshot's, for a member that fell too far behind. Walks of the
    /// previous state panic.
    pub fn replace(&mut self, state: Self) {
        *self = Self { replaced: self.replaced + 1, ..state };
    }

    /// How often the state was [replaced](Self::replace). That invalidates history indexes.
    pub fn generation(&self) -> u64 {
        self.replaced
    }

    /// Applies the log entry at `index`. The same entries in the same order give the same state
    /// and the same outcomes, everywhere.
    pub fn apply(&mut self, index: u64, command: &Command) -> Outcome {
        self.index = index;
        command.check()?;

        match command {
            Command::Txn(txn) => self.run_txn(txn).map(Answer::Txn),
            Command::Authored { author, txn } => {
                let before = self.revision;
                let response = self.run_txn(txn)?;
                if self.revision > before {
                    self.authors.record(self.revision, author.clone());
                }
                Ok(Answer::Txn(response))
            }
            Command::Compact { revision } => self.compact(*revision),
            Command::LeaseGrant { id, ttl_secs, now } => self.grant(*id, *ttl_secs, *now),
            Command::LeaseRevoke { id } => self.revoke(*id),
            Command::Settings(change) => self.settings.apply(change).map(Answer::Settings),
            Command::Under { settings, command } => {
                self.settings.expect(*settings)?;
                self.apply(index, command)
            }
            Command::Time { wall_ms } => {
                self.marks.push(Mark { revision: self.revision, wall_ms: *wall_ms });
                Ok(Answer::Time)
            }
            Command::Advance { revision } => {
                if *revision > self.revision {
                    (self.revision, self.compacted) = (*revision, *revision);
                }
                Ok(Answer::Advance(self.revision))
            }
        }
    }

    /// The settings, which are stored apart from the keys.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The memory cost of the latest versions, in bytes.
    pub fn live_bytes(&self) -> usize {
        self.live_bytes
    }

    /// Index of the last applied log entry.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// The newest revision.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The revision of the last compaction, 0 when there was none.
    pub fn compacted(&self) -> Revision {
        self.compacted
    }

    /// The oldest revision that can be read here.
    pub fn oldest_readable(&self) -> Revision {
        self.compacted.max(self.history.floor())
    }

    /// The number of keys that exist now or in the retained history.
    pub fn held_keys(&self) -> usize {
        self.keys.len()
    }

    /// The key-value of `key` at revision `at` (0: the newest).
    ///
    /// # Errors
    /// [`ReadError`] when `at` is not held.
    pub fn get(&self, key: &[u8], at: Revision) -> Result<Option<KeyValue>, ReadError> {
        let at = self.resolve(at)?;
        Ok(self.keys.get(key).and_then(|key| self.history.at(key, at)).map(Version::kv))
    }

    /// The key-values of a range at revision `at` (0 for the latest), in key order. They share
    /// memory with the keyspace.
    ///
    /// # Errors
    /// [`ReadError`] when `at` is not held.
    pub fn iter(
        &self,
        range: &KeyRange,
        at: Revision,
    ) -> Result<impl DoubleEndedIterator<Item = KeyValue> + use<'_>, ReadError> {
        let at = self.resolve(at)?;
        Ok(self.versions_at(range, at).map(Version::kv))
    }

    /// Reads a range at revision `at` (0: the newest): at most `limit` key-values (0: all).
    ///
    /// # Errors
    /// [`ReadError`] when `at` is not held.
    pub fn range(
        &self,
        range: &KeyRange,
        at: Revision,
        limit: usize,
    ) -> Result<RangeResult, ReadError> {
        self.query(&Query { at, limit, ..Query::of(range.clone()) })
    }

    /// Answers a query.
    ///
    /// # Errors
    /// [`ReadError`] when its revision is not held.
    pub fn query(&self, query: &Query) -> Result<RangeResult, ReadError> {
        let at = self.resolve(query.at)?;
        Ok(query.answer_with(self.versions_at(&query.range, at), Version::kv))
    }

    /// How many keys a range holds at revision `at` (0: the newest).
    ///
    /// # Errors
    /// [`ReadError`] when `at` is not held.
    pub fn count(&self, range: &KeyRange, at: Revision) -> Result<usize, ReadError> {
        let at = self.resolve(at)?;
        Ok(self.versions_at(range, at).count())
    }

    /// As [`Keyspace::count`] for at most `limit` keys; also returns the next key, if there is one.
    ///
    /// # Errors
    /// [`ReadError`] when `at` is not held.
    pub fn count_some(
        &self,
        range: &KeyRange,
        at: Revision,
        limit: usize,
    ) -> Result<(usize, Option<Bytes>), ReadError> {
        let mut versions = self.versions_at(range, self.resolve(at)?);
        let count = versions.by_ref().take(limit).count();
        Ok((count, versions.next().map(|next| next.kv().key)))
    }

    pub(crate) fn resolve(&self, at: Revision) -> Result<Revision, ReadError> {
        self.meta().resolve(at)
    }

    /// Scans up to `limit` keys after `after`. Returns their versions at `at`, which must be
    /// retained, and the last key scanned.
    pub(crate) fn part(
        &self,
        after: Option<&Bytes>,
        at: Revision,
        limit: usize,
    ) -> (Vec<Version>, Option<Bytes>) {
        let from = after.map_or(Place::FIRST, |key| self.keys.after(key));
        let mut last = None;
        let found = self.keys.between(from, self.keys.end()).take(limit);
        let found = found.inspect(|key| last = Some(*key));
        let found = found.filter_map(|key| self.history.at(key, at)).cloned().collect();
        (found, last.map(|key| Bytes::copy_from_slice(key.newest.key())))
    }

    /// The first `limit` key-values of a range at a revision not below [`Keyspace::floor`],
    /// ignoring compaction.
    pub fn held_at(&self, range: &KeyRange, at: Revision, limit: usize) -> Vec<KeyValue> {
        self.versions_at(range, at).take(limit).map(Version::kv).collect()
    }

    /// The keys of a range. An inverted range is empty.
    fn keys_of(&self, range: &KeyRange) -> impl DoubleEndedIterator<Item = &Key> + use<'_> {
        let start: &[u8] = &range.start;
        let (from, to) = match (&range.end, self.keys.find(start)) {
            (RangeEnd::Single, Ok(place)) => (place, place.next()),
            (RangeEnd::Before(end), Ok(from) | Err(from)) if start < &end[..] => {
                (from, self.keys.from(end))
            }
            (RangeEnd::Unbounded, Ok(from) | Err(from)) => (from, self.keys.end()),
            (_, Ok(place) | Err(place)) => (place, place),
        };
        self.keys.between(from, to)
    }

    /// The versions of a range at a revision, which must be retained.
    pub(crate) fn versions_at(
        &self,
        range: &KeyRange,
        at: Revision,
    ) -> impl DoubleEndedIterator<Item = &Version> + use<'_> {
        self.keys_of(range).filter_map(move |key| self.history.at(key, at))
    }

    /// The latest versions in a range, including the writes of the command being applied.
    pub(crate) fn live(&self, range: &KeyRange) -> impl Iterator<Item = &Version> + use<'_> {
        self.keys_of(range).filter_map(Key::live)
    }

    /// The latest version of a key, including the writes of the command being applied.
    pub(crate) fn live_key(&self, key: &[u8]) -> Option<&Version> {
        self.keys.get(key).and_then(Key::live)
    }

    /// The only function that changes a key: it updates the key, its lease and the history
    /// together. `make` maps the live version to the new one. Returns the previous version.
    pub(crate) fn write(
        &mut self,
        key: &[u8],
        make: impl FnOnce(Option<&Version>) -> Version,
    ) -> Option<Version> {
        // One lookup only: it dominates the cost of a write in a large keyspace.
        let (new, old) = match self.keys.find(key) {
            Ok(place) => {
                let key = self.keys.at_mut(place);
                let old = key.live().cloned();
                let new = make(old.as_ref());
                key.newest = new.clone();
                key.change = self.history.push(new.clone(), old.clone(), key.change);
                (new, old)
            }
            Err(place) => {
                let new = make(None);
                let change = self.history.push(new.clone(), None, 0);
                self.keys.insert(place, Key { newest: new.clone(), change });
                (new, None)
            }
        };

        if let Some(old) = &old {
            self.live_bytes -= weight(old);
            self.leases.detach(old.lease(), key);
        }
        if new.is_live() {
            self.live_bytes += weight(&new);
            self.leases.attach(new.lease(), key);
        }

        old
    }

    /// Inserts a key's version at the floor revision.
    pub(crate) fn begin_with(&mut self, version: Version) {
        self.leases.attach(version.lease(), version.key());
        self.live_bytes += weight(&version);
        match self.keys.find(version.key()) {
            Ok(place) => self.keys.at_mut(place).newest = version,
            Err(place) => self.keys.insert(place, Key { newest: version, change: 0 }),
        }
    }

    fn compact(&mut self, revision: Revision) -> Outcome {
        if revision <= self.compacted {
            return Err(Refusal::Compacted(self.compacted));
        }
        if revision > self.revision {
            return Err(Refusal::FutureRevision(self.revision));
        }
        self.compacted = revision;
        Ok(Answer::Compact(self.revision))
    }

    /// Trims up to `limit` changes that are compacted or exceed `budget` bytes, oldest first.
    /// Returns whether more remain. Reads of trimmed history fail as compacted. Trimming is local
    /// memory policy, not replicated state.
    pub fn forget(&mut self, budget: usize, limit: usize) -> bool {
        self.forget_within(HistoryLimits { budget, cache: HistoryCache::OFF, quota: 0 }, limit)
    }

    /// As [`Keyspace::forget`], with a history cache.
    pub fn forget_within(&mut self, limits: HistoryLimits, limit: usize) -> bool {
        // A watcher may still start at the compaction revision itself, as with etcd.
        let releasable = Revision(self.compacted.0.saturating_sub(1));
        for _ in 0..limit {
            if !self.history.release(releasable, limits.budget) {
                break;
            }
        }

        // First the changes are released, then evicted from the cache.
        let (cache_bytes, expired) = self.cache_limits(limits);
        let expired = expired.max(releasable);
        for _ in 0..limit {
            let Some(change) = self.history.evict(expired, cache_bytes) else { break };
            // Drop a tombstone once its deletion has left the history.
            if !change.new.is_live()
                && let Ok(place) = self.keys.find(change.new.key())
                && self.keys.at_mut(place).change < self.history.first()
            {
                self.keys.remove(place);
            }
        }

        self.marks.forget(self.history.floor());
        self.authors.forget(self.history.floor());
        self.history.due(releasable, limits.budget)
            || self.history.is_evictable(expired, cache_bytes)
    }

    /// Runs [`Keyspace::forget`] until nothing is left to trim.
    pub fn trim(&mut self, budget: usize) {
        self.forget(budget, usize::MAX);
    }

    /// Pins the history above `revision`, which a reader still has to copy.
    pub fn retain_history_above(&mut self, revision: Revision) {
        self.history.retain_history_above(revision);
    }

    /// Whether everything not pinned by [`Keyspace::retain_history_above`] has been trimmed.
    pub fn is_at_hold(&self) -> bool {
        self.history.is_at_hold()
    }

    fn grant(&mut self, id: LeaseId, ttl_secs: i64, now: u64) -> Outcome {
        if ttl_secs > MAX_LEASE_TTL_SECS {
            return Err(Refusal::LeaseTtlTooLarge);
        }
        let ttl_secs = ttl_secs.max(1);
        let id = self.leases.grant(id, ttl_secs, now, self.index)?;
        Ok(Answer::LeaseGrant { id, ttl_secs })
    }

    fn revoke(&mut self, id: LeaseId) -> Outcome {
        let lease = self.leases.remove(id).ok_or(Refusal::LeaseNotFound)?;
        if !lease.keys.is_empty() {
            self.revision.0 += 1;
        }
        for key in lease.keys {
            let gone = Version::gone(self.revision, &key);
            self.write(&key, |_| gone);
        }
        Ok(Answer::LeaseRevoke(self.revision))
    }
}

/// The memory cost of a key with this latest version.
pub(crate) fn weight(version: &Version) -> usize {
    FRAME + version.weight()
}

/// The memory cost of a key ([`weight`]), computed from the lengths of the key and the value.
pub(crate) fn weight_of(key: usize, value: usize) -> usize {
    FRAME + version::weight(key, value)
}

impl From<ReadError> for Refusal {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Compacted(at) => Self::Compacted(at),
            ReadError::FutureRevision(at) => Self::FutureRevision(at),
        }
    }
}
