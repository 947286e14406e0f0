//! The in-memory tail of the Raft log, and the membership entries in it.

use alloc::collections::VecDeque;
use alloc::vec;
use alloc::vec::Vec;

use crate::membership::Membership;
use crate::message::{Entry, Payload, Snapshot};
use crate::term::{Position, Term};

/// Entries after `before`. Only their end ever changes.
#[derive(Clone, Debug)]
pub(crate) struct Log {
    before: Position,
    entries: VecDeque<Entry>,
    /// Handed out to be written, up to this index.
    saved: u64,
    /// Durable up to this index.
    pub(crate) durable: u64,
    /// Counts truncations: what was durable before one says nothing about what came after.
    pub(crate) truncations: u64,
    /// Memberships by the index they came with, oldest first; the first one is that of `before`.
    memberships: Vec<(u64, Membership)>,
}

impl Log {
    /// A log that was read from a disk.
    pub(crate) fn restore(snapshot: Snapshot, entries: Vec<Entry>) -> Self {
        let mut log = Self {
            before: snapshot.position,
            entries: VecDeque::new(),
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

    /// Begins anew after a snapshot, which is still to be written.
    pub(crate) fn reset(&mut self, snapshot: Snapshot) {
        let truncations = self.truncations + 1;
        *self = Self { truncations, durable: 0, ..Self::restore(snapshot, Vec::new()) };
    }

    pub(crate) fn last(&self) -> Position {
        self.entries.back().map_or(self.before, |entry| entry.position)
    }

    /// The term of an entry, or of the one before the first.
    pub(crate) fn term(&self, index: u64) -> Option<Term> {
        if index == self.before.index {
            return Some(self.before.term);
        }
        self.get(index).map(|entry| entry.position.term)
    }

    pub(crate) fn position(&self, index: u64) -> Option<Position> {
        self.term(index).map(|term| Position { term, index })
    }

    pub(crate) fn holds(&self, position: Position) -> bool {
        self.term(position.index) == Some(position.term)
    }

    fn get(&self, index: u64) -> Option<&Entry> {
        let at = index.checked_sub(self.before.index + 1)?;
        self.entries.get(usize::try_from(at).ok()?)
    }

    /// Entries from one index to another, both among them: at least one, then up to `bytes`.
    pub(crate) fn slice(&self, from: u64, to: u64, mut bytes: usize) -> Vec<Entry> {
        let entries = (from..=to).map_while(|index| self.get(index));
        let fits = |entry: &&Entry| {
            let fits = entry.position.index == from || entry.payload.len() <= bytes;
            bytes = bytes.saturating_sub(entry.payload.len());
            fits
        };
        entries.take_while(fits).cloned().collect()
    }

    /// Adds an entry at the end.
    pub(crate) fn push(&mut self, entry: Entry) {
        debug_assert_eq!(entry.position.index, self.last().index + 1, "the log has no gap");
        if let Payload::Membership(membership) = &entry.payload {
            self.memberships.push((entry.position.index, membership.clone()));
        }
        self.entries.push_back(entry);
    }

    /// Adds a leader's entries, which begin after one that is here. What contradicts them goes;
    /// what is here already stays, as the message may be an old one.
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
        self.entries.truncate((from - self.before.index - 1) as usize);
        self.memberships.retain(|(index, _)| *index < from);
        self.saved = self.saved.min(from - 1);
        self.durable = self.durable.min(from - 1);
        self.truncations += 1;
    }

    /// Whether there are entries that nobody was told to write.
    pub(crate) fn has_unsaved(&self) -> bool {
        self.saved < self.last().index
    }

    /// Entries to write; each is given once.
    pub(crate) fn take_unsaved(&mut self) -> Vec<Entry> {
        let entries = self.slice(self.saved + 1, self.last().index, usize::MAX);
        self.saved = self.last().index;
        entries
    }

    /// Forgets entries up to an index.
    pub(crate) fn compact(&mut self, to: u64) {
        let Some(before) = self.position(to) else { return };
        let gone = (to - self.before.index) as usize;
        self.entries.drain(..gone);
        self.before = before;
        let newer = self.memberships.partition_point(|(index, _)| *index <= to);
        self.memberships.drain(..newer.saturating_sub(1));
    }

    /// The newest membership, which counts, and the index it came with.
    pub(crate) fn membership(&self) -> (u64, &Membership) {
        let (index, membership) = self.memberships.last().expect("there is always one");
        (*index, membership)
    }

    /// The memberships that may count for somebody: the last committed one, and those after it.
    pub(crate) fn open_memberships(&self, commit: u64) -> impl Iterator<Item = &Membership> {
        let settled = self.memberships.partition_point(|(index, _)| *index <= commit);
        self.memberships[settled.saturating_sub(1)..].iter().map(|(_, membership)| membership)
    }

    /// The snapshot that the state after an index is.
    pub(crate) fn snapshot(&self, index: u64) -> Option<Snapshot> {
        let position = self.position(index)?;
        let at = self.memberships.partition_point(|(since, _)| *since <= index).checked_sub(1)?;
        Some(Snapshot { position, membership: self.memberships[at].1.clone() })
    }

    /// The last position that may be in a log in which `limit` is the next to be tried: not after
    /// it, and not of a later term.
    pub(crate) fn last_up_to(&self, limit: Position) -> Position {
        let mut index = limit.index.min(self.last().index);
        while index > self.before.index && self.term(index) > Some(limit.term) {
            index -= 1;
        }
        self.position(index).unwrap_or(self.before)
    }
}
