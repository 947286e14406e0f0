//! The binary encoding of Raft log records and peer messages: 8-byte little-endian integers, and
//! length-prefixed byte strings and lists.

use bytes::{Buf as _, Bytes};
use knarr_raft_core::{Entry, Membership, Payload, Position, Snapshot, Term};

/// An encoder.
#[derive(Debug, Default)]
pub(super) struct Output(pub(super) Vec<u8>);

/// A decoder. Its methods return `None` for malformed input.
#[derive(Debug)]
pub(super) struct Input(pub(super) Bytes);

impl Output {
    pub(super) fn numbers(&mut self, numbers: &[u64]) -> &mut Self {
        numbers.iter().for_each(|number| self.0.extend_from_slice(&number.to_le_bytes()));
        self
    }

    pub(super) fn string(&mut self, bytes: &[u8]) -> &mut Self {
        self.numbers(&[bytes.len() as u64]);
        self.0.extend_from_slice(bytes);
        self
    }

    pub(super) fn list<T>(&mut self, items: &[T], mut put: impl FnMut(&mut Self, &T)) -> &mut Self {
        self.numbers(&[items.len() as u64]);
        items.iter().for_each(|item| put(self, item));
        self
    }

    pub(super) fn position(&mut self, position: Position) -> &mut Self {
        self.numbers(&[position.term.0, position.index])
    }

    pub(super) fn snapshot(&mut self, snapshot: &Snapshot) -> &mut Self {
        self.position(snapshot.position).string(&snapshot.membership.encode())
    }

    pub(super) fn entry(&mut self, entry: &Entry) -> &mut Self {
        self.position(entry.position);
        match &entry.payload {
            Payload::Command(command) => self.numbers(&[0]).string(command),
            Payload::Membership(membership) => self.numbers(&[1]).string(&membership.encode()),
        }
    }
}

impl Input {
    pub(super) fn number(&mut self) -> Option<u64> {
        self.0.try_get_u64_le().ok()
    }

    pub(super) fn flag(&mut self) -> Option<bool> {
        match self.number()? {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        }
    }

    /// Does not copy: the result shares the input buffer.
    pub(super) fn string(&mut self) -> Option<Bytes> {
        let len = usize::try_from(self.number()?).ok()?;
        (len <= self.0.len()).then(|| self.0.split_to(len))
    }

    pub(super) fn list<T>(
        &mut self,
        mut take: impl FnMut(&mut Self) -> Option<T>,
    ) -> Option<Vec<T>> {
        // No preallocation, because the count is untrusted. Each item takes at least a byte.
        let mut items = Vec::new();
        for _ in 0..self.number()? {
            items.push(take(self)?);
        }
        Some(items)
    }

    pub(super) fn position(&mut self) -> Option<Position> {
        Some(Position { term: Term(self.number()?), index: self.number()? })
    }

    pub(super) fn membership(&mut self) -> Option<Membership> {
        Membership::decode(&self.string()?).ok()
    }

    pub(super) fn snapshot(&mut self) -> Option<Snapshot> {
        Some(Snapshot { position: self.position()?, membership: self.membership()? })
    }

    pub(super) fn entry(&mut self) -> Option<Entry> {
        let position = self.position()?;
        let payload = match self.number()? {
            0 => Payload::Command(self.string()?),
            1 => Payload::Membership(self.membership()?),
            _ => return None,
        };
        Some(Entry { position, payload })
    }

    /// Returns the value only if the input is exhausted.
    pub(super) fn finish<T>(self, value: T) -> Option<T> {
        self.0.is_empty().then_some(value)
    }
}
