//! The event history: every change after a floor revision, in order. A watcher is a cursor into it.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::mem;

use bytes::Bytes;

use crate::authors::{AuthoredEvent, ReverseBatch};
use crate::codec::encode_past;
use crate::keys::Key;
use crate::keyspace::Keyspace;
use crate::model::{Event, KeyRange, Revision};
use crate::past::Omitted;
use crate::version::{Version, weight};

/// The most events that one call scans, matching or not. This bounds how long a watcher of a quiet
/// range locks the keyspace.
const SCAN_LIMIT: usize = 65_536;
/// The most changes that one [`Piece`] spans, selected or not.
const PIECE_CHANGES: usize = 4096;

/// All changes above the floor revision. Leftover changes at the floor itself are never read.
#[derive(Clone, Debug)]
pub(crate) struct History {
    changes: VecDeque<Change>,
    /// The sequence number of the oldest change. Numbers start at 1.
    first: u64,
    floor: Revision,
    /// The floor must not rise above this revision.
    hold: Revision,
    /// Revisions pinned by readers. The floor must not rise above the lowest.
    readers: Vec<Revision>,
    /// The memory cost of the uncached changes, in bytes.
    bytes: usize,
    /// The number of cached changes: the oldest ones, which exceed the history budget.
    cached: usize,
    cached_bytes: usize,
}

/// One change. A key's changes are linked, latest first, so old versions are found from the current
/// one and trimming only drops the oldest changes.
#[derive(Clone, Debug)]
pub struct Change {
    revision: Revision,
    /// The new version, or a tombstone.
    pub(crate) new: Version,
    /// The version before this revision.
    old: Option<Version>,
    /// The sequence number of the key's previous change.
    before: u64,
}

/// A piece of history. It never splits one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventBatch {
    /// The changes, oldest first.
    pub events: Vec<Event>,
    /// The next cursor: everything up to it, inclusive, has been seen.
    pub next: Revision,
}

/// Which changes a [`Piece`] has. A renewal is a revision whose only change updates an existing key
/// under the given prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Selection<'a> {
    /// Every change.
    All,
    /// Every change but renewals.
    WithoutRenewals(&'a [u8]),
    /// Renewals only.
    Renewals(&'a [u8]),
}

/// The selected changes of consecutive revisions, in stored form. It never splits a revision.
#[derive(Debug)]
pub struct Piece<'a> {
    /// The selected changes, oldest first.
    pub changes: Vec<&'a Change>,
    /// The renewals that [`Selection::WithoutRenewals`] left out.
    pub omitted: Option<Omitted>,
    /// The first revision that it covers.
    pub first: Revision,
    /// The last revision that it covers.
    pub upto: Revision,
    /// The memory cost of all changes that it covers.
    pub weight: usize,
}

/// The requested history has been compacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the requested history is gone; the oldest readable revision is {}", .oldest.0)]
pub struct Compacted {
    /// The oldest revision at which a watch can start.
    pub oldest: Revision,
}

impl Keyspace {
    /// The changes of a range with `after < revision <= upto`, until they weigh `budget` bytes (at
    /// least one revision when there is one).
    ///
    /// # Errors
    /// [`Compacted`] when changes after `after` were forgotten.
    pub fn events(
        &self,
        range: &KeyRange,
        after: Revision,
        upto: Revision,
        budget: usize,
    ) -> Result<EventBatch, Compacted> {
        if after.0 + 1 < self.compacted.0 {
            return Err(self.gone());
        }
        self.retained_events(range, after, upto, budget)
    }

    /// Like [`Keyspace::events`], but ignores compaction and returns all that is still in memory.
    ///
    /// # Errors
    /// [`Compacted`] when changes after `after` were forgotten.
    pub fn retained_events(
        &self,
        range: &KeyRange,
        after: Revision,
        upto: Revision,
        budget: usize,
    ) -> Result<EventBatch, Compacted> {
        if after < self.history.floor {
            return Err(self.gone());
        }

        let upto = upto.min(self.revision);
        if after >= upto {
            return Ok(EventBatch { events: Vec::new(), next: after });
        }

        Ok(self.history.collect(range, after, upto, budget))
    }

    /// The newest changes of the selected keys up to a revision, ignoring compaction; `None` if
    /// that revision is not above the floor. An empty batch still moves the cursor.
    pub fn events_backwards(
        &self,
        upto: Revision,
        is_selected: &dyn Fn(&[u8]) -> bool,
    ) -> Option<ReverseBatch> {
        let History { changes, floor, .. } = &self.history;
        if upto <= *floor {
            return None;
        }

        let end = changes.partition_point(|change| change.revision <= upto);
        let start = end.checked_sub(PIECE_CHANGES);
        let next = start.map_or(*floor, |start| changes[start].revision.previous().max(*floor));

        let scanned = changes.range(..end).rev().take_while(|change| change.revision > next);
        let events = scanned
            .filter(|change| is_selected(change.new.key()))
            .map(|change| AuthoredEvent::new(change.event(), &self.authors, &self.marks));
        Some(ReverseBatch { events: events.collect(), next })
    }

    /// The keys that changed after a revision, in order.
    ///
    /// # Errors
    /// [`Compacted`] when changes after it were forgotten.
    pub fn touched(
        &self,
        after: Revision,
    ) -> Result<impl Iterator<Item = (Revision, &[u8])>, Compacted> {
        if after < self.history.floor {
            return Err(self.gone());
        }
        Ok(self.history.after(after).map(|change| (change.revision, change.new.key())))
    }

    /// The selected changes after a revision, up to `bytes` in size; `None` if there are no later
    /// revisions or they were trimmed.
    pub fn piece(&self, after: Revision, bytes: usize, select: Selection<'_>) -> Option<Piece<'_>> {
        if after < self.history.floor || after >= self.revision {
            return None;
        }
        Some(self.history.piece(after, self.revision, bytes, select))
    }

    fn gone(&self) -> Compacted {
        Compacted { oldest: self.compacted.max(self.history.floor.next()) }
    }

    /// The held history begins after this revision.
    pub fn floor(&self) -> Revision {
        self.history.floor
    }

    /// The memory cost of the history in bytes, excluding the history cache.
    pub fn history_bytes(&self) -> usize {
        self.history.bytes
    }

    /// The memory cost of the history cache, in bytes.
    pub fn cached_bytes(&self) -> usize {
        self.history.cached_bytes
    }
}

impl Default for History {
    fn default() -> Self {
        let floor = Revision(0);
        let hold = Revision(u64::MAX);
        Self {
            changes: VecDeque::new(),
            first: 1,
            floor,
            hold,
            readers: Vec::new(),
            bytes: 0,
            cached: 0,
            cached_bytes: 0,
        }
    }
}

impl History {
    pub(crate) fn starting_at(floor: Revision) -> Self {
        Self { floor, ..Self::default() }
    }

    pub(crate) fn floor(&self) -> Revision {
        self.floor
    }

    pub(crate) fn newest(&self) -> Revision {
        self.changes.back().map_or(Revision(0), |change| change.revision)
    }

    /// The sequence number of the oldest change, or of the next one if there is none.
    pub(crate) fn first(&self) -> u64 {
        self.first
    }

    /// Appends a change and returns its sequence number. `before` is that of the key's previous
    /// change.
    pub(crate) fn push(&mut self, new: Version, old: Option<Version>, before: u64) -> u64 {
        let revision = new.revision();
        // Watchers see a revision atomically, so `old` is the version before the revision.
        let within = self.get(before).filter(|change| change.revision == revision);
        let old = within.map_or(old, |change| change.old.clone());
        let change = Change { revision, new, old, before };
        self.bytes += change.weight();
        self.changes.push_back(change);
        self.first + self.changes.len() as u64 - 1
    }

    fn get(&self, number: u64) -> Option<&Change> {
        self.changes.get(usize::try_from(number.checked_sub(self.first)?).ok()?)
    }

    /// A key's version at a retained revision; `None` if the key did not exist then.
    pub(crate) fn at<'a>(&'a self, key: &'a Key, at: Revision) -> Option<&'a Version> {
        let Some(mut change) = self.get(key.change) else { return key.live() };
        while change.revision > at {
            match self.get(change.before) {
                Some(before) => change = before,
                None => return change.old.as_ref(),
            }
        }
        Some(&change.new).filter(|version| version.is_live())
    }

    /// Whether the oldest uncached change should move to the cache: it is at or below `wanted` or
    /// the history exceeds `budget` bytes, and it is not pinned.
    pub(crate) fn due(&self, wanted: Revision, budget: usize) -> bool {
        let Some(oldest) = self.changes.get(self.cached) else { return false };
        let wanted = oldest.revision <= wanted || self.bytes > budget;
        let mut held = self.readers.iter().chain([&self.hold]);
        wanted && held.all(|held| oldest.revision <= *held)
    }

    /// The floor after trimming to `budget` bytes. It respects `hold`, but ignores `readers`.
    pub(crate) fn floor_within(&self, budget: usize) -> Revision {
        if budget >= self.bytes + self.cached_bytes {
            return self.floor;
        }
        let mut bytes = 0;
        let is_beyond = |change: &&Change| {
            bytes += change.weight();
            bytes > budget
        };
        let beyond = self.changes.iter().rev().find(is_beyond);
        beyond.map_or(self.floor, |change| change.revision.min(self.hold).max(self.floor))
    }

    /// Moves the next change to the cache if it is [due](Self::due). Returns true if it moved.
    pub(crate) fn release(&mut self, wanted: Revision, budget: usize) -> bool {
        let is_due = self.due(wanted, budget);
        if is_due {
            let weight = self.changes[self.cached].weight();
            self.bytes -= weight;
            self.cached_bytes += weight;
            self.cached += 1;
        }
        is_due
    }

    /// As [`Self::due`], for evicting the oldest change from the cache.
    pub(crate) fn is_evictable(&self, wanted: Revision, budget: usize) -> bool {
        let Some(oldest) = self.changes.front().filter(|_| self.cached > 0) else { return false };
        (oldest.revision <= wanted || self.cached_bytes > budget)
            && self.readers.iter().all(|held| oldest.revision <= *held)
    }

    pub(crate) fn evict(&mut self, wanted: Revision, budget: usize) -> Option<Change> {
        let change = self.is_evictable(wanted, budget).then(|| self.changes.pop_front())??;
        self.cached_bytes -= change.weight();
        self.cached -= 1;
        self.floor = change.revision;
        self.first += 1;
        Some(change)
    }

    /// The changes above a revision.
    fn after(&self, after: Revision) -> impl Iterator<Item = &Change> {
        let first = self.changes.partition_point(|change| change.revision <= after);
        self.changes.range(first..)
    }

    fn piece(
        &self,
        after: Revision,
        newest: Revision,
        max_bytes: usize,
        select: Selection<'_>,
    ) -> Piece<'_> {
        let mut changes = self.after(after).enumerate().peekable();
        let first = changes.peek().map_or(newest, |(_, change)| change.revision);
        let mut piece = Piece { changes: Vec::new(), omitted: None, first, upto: after, weight: 0 };
        let mut piece_bytes = 0;

        while let Some((scanned, change)) = changes.next() {
            let revision = change.revision;
            let starts_revision = revision > piece.upto;
            // A piece ends only between two revisions.
            if starts_revision && (piece_bytes >= max_bytes || scanned >= PIECE_CHANGES) {
                return piece;
            }

            piece.upto = revision;
            piece.weight += change.weight();

            let is_only_change_of_revision =
                starts_revision && changes.peek().is_none_or(|(_, it)| it.revision > revision);
            let is_renewal = |prefix| is_only_change_of_revision && change.updates(prefix);
            match select {
                Selection::WithoutRenewals(prefix) if is_renewal(prefix) => {
                    let omitted = piece.omitted.get_or_insert_with(|| Omitted {
                        prefix: Bytes::copy_from_slice(prefix),
                        first: revision,
                        last: revision,
                    });
                    omitted.last = revision;
                }
                Selection::Renewals(prefix) if !is_renewal(prefix) => {}
                _ => {
                    piece_bytes += change.weight() + change.new.value().len();
                    piece.changes.push(change);
                }
            }
        }

        Piece { upto: newest, ..piece }
    }

    pub(crate) fn retain_history_above(&mut self, revision: Revision) {
        self.hold = revision;
    }

    pub(crate) fn is_at_hold(&self) -> bool {
        let newest_cached = self.cached.checked_sub(1).map(|at| self.changes[at].revision);
        newest_cached.unwrap_or(self.floor) >= self.hold
    }

    pub(crate) fn enter(&mut self, reader: Revision) {
        self.readers.push(reader);
    }

    pub(crate) fn leave(&mut self, reader: Revision) {
        if let Some(at) = self.readers.iter().position(|held| *held == reader) {
            self.readers.swap_remove(at);
        }
    }

    fn collect(
        &self,
        range: &KeyRange,
        after: Revision,
        upto: Revision,
        budget: usize,
    ) -> EventBatch {
        let mut batch = EventBatch { events: Vec::new(), next: upto };
        let mut bytes = 0;
        let mut last_revision = after;

        for (scanned, change) in self.after(after).enumerate() {
            if change.revision > upto {
                break;
            }

            let is_full = bytes >= budget || scanned >= SCAN_LIMIT;
            // A batch holds whole revisions, and at least one.
            let starts_later_revision = scanned > 0 && change.revision > last_revision;
            if is_full && starts_later_revision {
                batch.next = last_revision;
                break;
            }

            last_revision = change.revision;
            if range.contains(change.new.key()) {
                bytes += mem::size_of::<Event>() + change.weight() + change.new.value().len();
                batch.events.push(change.event());
            }
        }

        batch
    }
}

impl Change {
    /// The revision that made it.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    fn event(&self) -> Event {
        let kv = self.new.kv();
        let key = kv.key.clone();
        let new = self.new.is_live().then_some(kv);
        Event { revision: self.revision, key, new, old: self.old.as_ref().map(Version::kv) }
    }

    /// Whether the change updates an existing key under a prefix.
    fn updates(&self, prefix: &[u8]) -> bool {
        self.old.is_some() && self.new.is_live() && self.new.key().starts_with(prefix)
    }

    /// Appends its encoding as a [`crate::Item::Past`].
    pub fn encode_to(&self, out: &mut Vec<u8>) {
        encode_past(out, self.revision, &self.new, self.old.as_ref());
    }

    fn weight(&self) -> usize {
        let old = self.old.as_ref().map(|old| old.value().len());
        weight_of(self.new.key().len(), self.new.is_live(), old)
    }
}

impl Event {
    /// Its memory cost beyond the latest versions, in bytes.
    pub fn weight(&self) -> usize {
        let old = self.old.as_ref().map(|old| old.value.len());
        weight_of(self.key.len(), self.new.is_some(), old)
    }
}

/// The memory cost of a change that superseded a value of length `old`.
fn weight_of(key: usize, live: bool, old: Option<usize>) -> usize {
    let gone = if live { 0 } else { weight(key, 0) };
    mem::size_of::<Change>() + gone + old.map_or(0, |value| weight(key, value))
}
