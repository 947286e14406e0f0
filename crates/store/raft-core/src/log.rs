//! The in-memory tail of the Raft log, and the membership entries in it.

use alloc::collections::VecDeque;
use alloc::vec;
use alloc::vec::Vec;

use crate::membership::Membership;
use crate::message::{Entry, Payload, Snapshot};
use crate::term::{Position, Term};

/// The log entries after position `before`. Only the tail changes.
#[derive(Clone, Debug)]
pub(crate) struct Log {
    before: Position,
    /// The last position of each term among the entries after `before` that were trimmed.
    trimmed: VecDeque<Position>,
    /// The entries after the trimmed ones.
    entries: VecDeque<Entry>,
    /// The sum of [`size`] over `entries`.
    bytes: usize,
    /// The last index that was handed out for persisting.
    saved: u64,
    /// The last index that is durable.
    pub(crate) durable: u64,
    /// The number of truncations. A write that completes across one does not advance `durable`.
    pub(crate) truncations: u64,
    /// Memberships with their log indexes, oldest first. The first is the one in force at `before`.
    memberships: Vec<(u64, Membership)>,
}

/// The memory that an entry uses.
fn size(entry: &Entry) -> usize {
    size_of::<Entry>() + entry.payload.len()
}

impl Log {
    /// Restores the log from persisted state.
    pub(crate) fn restore(snapshot: Snapshot, entries: Vec<Entry>) -> Self {
        let mut log = Self {
            before: snapshot.position,
            trimmed: VecDeque::new(),
            entries: VecDeque::new(),
            bytes: 0,
            saved: 0,
            durable: 0,
            truncations: 0,
            memberships: vec![(snapshot.position.index, snapshot.membership)],
        };

        entries.into_iter().for_each(|entry| log.push(entry));
        log.saved = log.last().index;
        log.durable = log.saved;
        log
    }

    /// Restarts the log after a snapshot that is not yet persisted.
    pub(crate) fn reset(&mut self, snapshot: Snapshot) {
        let truncations = self.truncations + 1;
        *self = Self { truncations, durable: 0, ..Self::restore(snapshot, Vec::new()) };
    }

    pub(crate) fn last(&self) -> Position {
        self.entries.back().map_or(self.start(), |entry| entry.position)
    }

    /// The position before the first entry in memory.
    fn start(&self) -> Position {
        self.trimmed.back().copied().unwrap_or(self.before)
    }

    /// The last index whose entry is not in memory.
    pub(crate) fn trimmed(&self) -> u64 {
        self.start().index
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The term at an index, including that of `before`.
    pub(crate) fn term(&self, index: u64) -> Option<Term> {
        if index == self.before.index {
            return Some(self.before.term);
        }
        let trimmed = self.trimmed.iter().filter(|_| index > self.before.index);
        let trimmed = || trimmed.copied().find(|last| last.index >= index);
        self.get(index).map(|entry| entry.position).or_else(trimmed).map(|position| position.term)
    }

    pub(crate) fn position(&self, index: u64) -> Option<Position> {
        self.term(index).map(|term| Position { term, index })
    }

    pub(crate) fn holds(&self, position: Position) -> bool {
        self.term(position.index) == Some(position.term)
    }

    fn get(&self, index: u64) -> Option<&Entry> {
        let at = index.checked_sub(self.trimmed() + 1)?;
        self.entries.get(usize::try_from(at).ok()?)
    }

    /// The index of the last non-empty command up to `to`; 0 if none is in memory.
    pub(crate) fn last_command(&self, to: u64) -> u64 {
        let mut entries = (0..=to).rev().map_while(|index| self.get(index));
        let last = entries
            .find(|entry| matches!(&entry.payload, Payload::Command(bytes) if !bytes.is_empty()));
        last.map_or(0, |entry| entry.position.index)
    }

    /// The entries in `from..=to` up to a total of `bytes`, but at least one.
    pub(crate) fn slice(&self, from: u64, to: u64, mut bytes: usize) -> Vec<Entry> {
        let entries = (from..=to).map_while(|index| self.get(index));
        let fits = |entry: &&Entry| {
            let fits = entry.position.index == from || entry.payload.len() <= bytes;
            bytes = bytes.saturating_sub(entry.payload.len());
            fits
        };
        entries.take_while(fits).cloned().collect()
    }

    pub(crate) fn push(&mut self, entry: Entry) {
        debug_assert_eq!(entry.position.index, self.last().index + 1, "the log has no gap");
        if let Payload::Membership(membership) = &entry.payload {
            self.memberships.push((entry.position.index, membership.clone()));
        }
        self.bytes += size(&entry);
        self.entries.push_back(entry);
    }

    /// Appends a leader's entries after a matching one. Conflicting entries are truncated. Matching
    /// ones stay, because the message may be stale.
    pub(crate) fn merge(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            if self.holds(entry.position) {
                continue;
            }
            if entry.position.index <= self.last().index {
                self.truncate(entry.position.index);
            }
            self.push(entry);
        }
    }

    fn truncate(&mut self, from: u64) {
        let kept = (from - self.trimmed() - 1) as usize;
        self.bytes -= self.entries.drain(kept..).map(|entry| size(&entry)).sum::<usize>();
        self.memberships.retain(|(index, _)| *index < from);
        self.saved = self.saved.min(from - 1);
        self.durable = self.durable.min(from - 1);
        self.truncations += 1;
    }

    /// Whether some entries were not yet handed out for persisting.
    pub(crate) fn has_unsaved(&self) -> bool {
        self.saved < self.last().index
    }

    /// Returns the entries to persist, each only once.
    pub(crate) fn take_unsaved(&mut self) -> Vec<Entry> {
        let entries = self.slice(self.saved + 1, self.last().index, usize::MAX);
        self.saved = self.last().index;
        entries
    }

    /// Discards the entries up to an index.
    pub(crate) fn compact(&mut self, to: u64) {
        let Some(before) = self.position(to) else { return };
        self.trim(to, 0);
        self.trimmed.retain(|last| last.index > to);
        self.before = before;
        let newer = self.memberships.partition_point(|(index, _)| *index <= to);
        self.memberships.drain(..newer.saturating_sub(1));
    }

    /// Drops entries up to an index until at most `bytes` are left. Their terms stay known.
    pub(crate) fn trim(&mut self, to: u64, bytes: usize) {
        while self.bytes > bytes
            && let Some(entry) = self.entries.pop_front_if(|entry| entry.position.index <= to)
        {
            self.bytes -= size(&entry);
            self.trimmed.pop_back_if(|last| last.term == entry.position.term);
            self.trimmed.push_back(entry.position);
        }
    }

    /// The latest membership, which is in force even if uncommitted, and its log index.
    pub(crate) fn membership(&self) -> (u64, &Membership) {
        let (index, membership) = self.memberships.last().expect("there is always one");
        (*index, membership)
    }

    /// The memberships that some member may be using: the last committed one and all later ones.
    pub(crate) fn open_memberships(&self, commit: u64) -> impl Iterator<Item = &Membership> {
        let settled = self.memberships.partition_point(|(index, _)| *index <= commit);
        self.memberships[settled.saturating_sub(1)..].iter().map(|(_, membership)| membership)
    }

    /// The snapshot metadata for the state after an index.
    pub(crate) fn snapshot(&self, index: u64) -> Option<Snapshot> {
        let position = self.position(index)?;
        let at = self.memberships.partition_point(|(since, _)| *since <= index).checked_sub(1)?;
        Some(Snapshot { position, membership: self.memberships[at].1.clone() })
    }

    /// The last position whose index and term do not exceed `limit`'s: the best candidate for a
    /// match.
    pub(crate) fn last_up_to(&self, limit: Position) -> Position {
        let mut index = limit.index.min(self.last().index);
        while index > self.before.index && self.term(index) > Some(limit.term) {
            index -= 1;
        }
        self.position(index).unwrap_or(self.before)
    }
}
