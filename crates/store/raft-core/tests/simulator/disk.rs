//! A member's disk: what is durable, and what a crash may lose or tear.

use std::collections::VecDeque;

use knarr_raft_core::{
    Entry, HardState, Membership, Message, Payload, Position, Received, ReceivedPiece, Restored,
    Snapshot, WitnessState,
};
use knarr_random_core::{Random, mix};

/// The state machine: a count and a digest of the applied entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Machine {
    pub index: u64,
    pub digest: u64,
}

impl Machine {
    pub fn apply(&mut self, entry: &Entry) {
        assert_eq!(entry.position.index, self.index + 1, "entries are applied in order, once");
        self.index += 1;
        self.digest = digest(self.digest ^ mix(entry.position.term.0), &bytes(entry));
    }

    /// Encodes a snapshot. Each word depends on both fields, so that mixed-up chunks are detected.
    pub fn encode(&self) -> Vec<u8> {
        let filler = (0..6).map(|at| mix(self.index ^ self.digest.rotate_left(at)));
        [self.index, self.digest].into_iter().chain(filler).flat_map(u64::to_le_bytes).collect()
    }

    pub fn decode(bytes: &[u8]) -> Self {
        let (words, _) = bytes.as_chunks::<8>();
        let [index, digest] = [0, 1].map(|at| u64::from_le_bytes(words[at]));
        let machine = Self { index, digest };
        assert_eq!(bytes, machine.encode(), "a snapshot's pieces belong together");
        machine
    }
}

/// An entry's encoded payload.
pub fn bytes(entry: &Entry) -> Vec<u8> {
    match &entry.payload {
        Payload::Command(command) => command.to_vec(),
        Payload::Membership(membership) => {
            let bytes = membership.encode();
            assert_eq!(Membership::decode(&bytes).as_ref(), Ok(membership));
            assert!(Membership::decode(&bytes[1..]).is_err(), "a part is no whole");
            bytes
        }
    }
}

/// The durable state of a member.
#[derive(Clone, Debug, Default)]
pub struct Stored {
    pub hard_state: HardState,
    /// The snapshots, newest last. The previous one may still be in transfer.
    pub snapshots: Vec<(Snapshot, Machine)>,
    pub entries: Vec<Entry>,
    pub received: Option<(Received, Vec<u8>)>,
    pub witness: WitnessState,
}

/// A record that is written atomically.
#[derive(Clone, Debug)]
pub enum Part {
    HardState(HardState),
    Piece(ReceivedPiece),
    Entry(Entry),
    Snapshot(Snapshot, Machine),
    Witness(WitnessState),
}

/// Records that are synced together, and the replies that wait for them.
#[derive(Clone, Debug, Default)]
pub struct Write {
    pub number: u64,
    pub parts: Vec<Part>,
    pub replies: Vec<Message>,
}

#[derive(Clone, Debug, Default)]
pub struct Disk {
    pub stored: Stored,
    pub pending: VecDeque<Write>,
    /// The maximum latency of a write.
    pub latency: u64,
    /// Whether the disk is full, so that no write completes.
    pub is_full: bool,
}

impl Stored {
    pub fn snapshot(&self) -> (Snapshot, Machine) {
        self.snapshots.last().cloned().unwrap_or_default()
    }

    fn apply_part(&mut self, part: Part) {
        match part {
            Part::HardState(hard_state) => self.hard_state = hard_state,
            Part::Witness(witness) => self.witness = witness,
            Part::Snapshot(snapshot, machine) => {
                let position = snapshot.position;
                if position.index > self.snapshot().0.position.index {
                    self.entries.retain(|entry| entry.position.index > position.index);
                    self.snapshots.push((snapshot, machine));
                    self.snapshots.drain(..self.snapshots.len().saturating_sub(2));
                }
            }
            Part::Entry(entry) => {
                let index = entry.position.index;
                let first = self.snapshot().0.position.index + 1;
                if index >= first {
                    self.entries.truncate((index - first) as usize);
                    assert_eq!(self.entries.len() as u64, index - first, "the log has no gap");
                    self.entries.push(entry);
                }
            }
            Part::Piece(received) => self.take_piece(received),
        }
    }

    fn take_piece(&mut self, ReceivedPiece { from, piece }: ReceivedPiece) {
        let position = piece.snapshot.position;
        let partial = self.received.take().filter(|(partial, _)| {
            (partial.from, partial.position, partial.offset) == (from, position, piece.offset)
        });
        let mut bytes = partial.map(|(_, bytes)| bytes).unwrap_or_default();
        assert_eq!(bytes.len() as u64, piece.offset, "pieces come in order");
        bytes.extend_from_slice(&piece.data);

        if piece.is_last {
            self.entries.clear();
            self.snapshots = vec![(piece.snapshot, Machine::decode(&bytes))];
        } else {
            let offset = bytes.len() as u64;
            self.received = Some((Received { from, position, offset }, bytes));
        }
    }

    pub fn restored(&self) -> Restored {
        let (snapshot, _) = self.snapshot();
        let received = self.received.as_ref().map(|(received, _)| *received);
        Restored { hard_state: self.hard_state, snapshot, entries: self.entries.clone(), received }
    }
}

impl Disk {
    /// The state of the newest snapshot, durable or not.
    pub fn newest_snapshot(&self) -> Machine {
        let mut stored = self.stored.clone();
        let parts = self.pending.iter().flat_map(|write| write.parts.iter().cloned());
        parts.for_each(|part| stored.apply_part(part));
        stored.snapshot().1
    }

    /// Completes the oldest pending write.
    pub fn finish(&mut self) -> Option<Write> {
        let write = self.pending.pop_front()?;
        write.parts.iter().cloned().for_each(|part| self.stored.apply_part(part));
        Some(write)
    }

    /// A power cut: a random prefix of the unsynced records is persisted.
    pub fn crash(&mut self, random: &mut Random) {
        let parts = self.pending.drain(..).flat_map(|write| write.parts).collect::<Vec<_>>();
        let kept = random.below(parts.len() as u64 + 1) as usize;
        parts.into_iter().take(kept).for_each(|part| self.stored.apply_part(part));
    }

    /// A torn write: only the first pending record is persisted.
    pub fn tear(&mut self) {
        let first = self.pending.drain(..).flat_map(|write| write.parts).next();
        first.into_iter().for_each(|part| self.stored.apply_part(part));
    }

    /// The rest of a snapshot from an offset.
    pub fn read_snapshot(&self, position: Position, offset: u64) -> Option<Vec<u8>> {
        let of = |(snapshot, _): &&(Snapshot, Machine)| snapshot.position == position;
        let (_, machine) = self.stored.snapshots.iter().find(of)?;
        Some(machine.encode().split_off(offset as usize))
    }
}

/// Extends the digest `from` with more bytes.
pub fn digest(from: u64, bytes: &[u8]) -> u64 {
    bytes.iter().fold(mix(from + 1), |sum, byte| mix(sum ^ u64::from(*byte)))
}
