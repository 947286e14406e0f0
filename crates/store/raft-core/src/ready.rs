//! `Ready`, the output of the Raft core. Output that depends on a disk write is held until the
//! write is durable.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::mem;

use crate::epoch::Fence;
use crate::message::{Body, Entry, Message, SnapshotPiece};
use crate::raft::Raft;
use crate::term::{MemberId, Millis, Position, Term};

/// The state that must be persisted in addition to the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The current term.
    pub term: Term,
    /// The member that it voted for in that term.
    pub vote: Option<MemberId>,
    /// The commit index. A stale value is harmless.
    pub commit: u64,
    /// The member's epoch; see [`Fence`].
    pub epoch: u32,
}

/// A read that may be answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadState {
    /// The request's id.
    pub context: u64,
    /// The read index: answer from a state that has applied at least this.
    pub index: u64,
}

/// A piece of a snapshot to be written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReceivedPiece {
    /// The sender. Two members' snapshots of one position may differ in their bytes.
    pub from: MemberId,
    /// The piece.
    pub piece: SnapshotPiece,
}

/// A batch of work for the caller. See the crate documentation for the order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ready {
    /// Pass this to [`Raft::persisted`], if there is something to persist.
    pub number: u64,
    /// To be persisted, first.
    pub hard_state: Option<HardState>,
    /// To be persisted. After the last piece the snapshot replaces state and log.
    pub pieces: Vec<ReceivedPiece>,
    /// Entries to persist. They replace the log from the first one's index on.
    pub entries: Vec<Entry>,
    /// To be sent, without waiting for the disk.
    pub messages: Vec<Message>,
    /// To be applied, in order. They are durable.
    pub committed: Vec<Entry>,
    /// Reads that may be answered.
    pub reads: Vec<ReadState>,
    /// A newer epoch began without this member, which has stopped.
    pub fence: Option<Fence>,
    /// The disk lost entries up to this index that this member had acknowledged. It must stop and
    /// rejoin under a new id.
    pub amnesia: Option<u64>,
}

impl Ready {
    /// Whether it has writes, which must be reported to [`Raft::persisted`] once durable.
    pub fn must_persist(&self) -> bool {
        self.hard_state.is_some() || !self.pieces.is_empty() || !self.entries.is_empty()
    }

    /// Whether it contains no work.
    pub fn is_empty(&self) -> bool {
        *self == Self { number: self.number, ..Self::default() }
    }
}

/// Outgoing messages and pending writes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outbox {
    messages: Vec<Message>,
    /// Messages that must wait for the disk, each with the number of its [`Ready`].
    held: VecDeque<(u64, Message)>,
    pub(crate) pieces: Vec<ReceivedPiece>,
    pub(crate) reads: Vec<ReadState>,
    pub(crate) fence: Option<Fence>,
    pub(crate) amnesia: Option<u64>,
    /// The numbers of the last [`Ready`] with writes, and of the last durable one.
    number: u64,
    persisted: u64,
    /// For each pending write: its [`Ready`] number, the last log position and the truncation
    /// count.
    writes: VecDeque<(u64, Position, u64)>,
    saved: HardState,
}

impl Outbox {
    /// An empty outbox; `saved` is the persisted hard state.
    pub(crate) fn new(saved: HardState) -> Self {
        Self { saved, ..Self::default() }
    }
}

impl Raft {
    /// Sends a message at once.
    pub(crate) fn send(&mut self, message: Message) {
        self.outbox.messages.push(message);
    }

    /// Sends a message once the current state is durable. The member counts its own vote and its
    /// own log through messages to itself.
    pub(crate) fn send_durable(&mut self, message: Message) {
        let waits_for = self.outbox.number + u64::from(self.is_dirty());
        // A full disk may hold messages back for days, so keep only the latest heartbeat response.
        let is_beat = |body: &Body| matches!(body, Body::HeartbeatResponse { .. });
        let is_older = |(since, held): &mut (u64, Message)| {
            (*since, held.to) == (waits_for, message.to)
                && is_beat(&held.body)
                && is_beat(&message.body)
        };
        self.outbox.held.pop_back_if(is_older);
        self.outbox.held.push_back((waits_for, message));
    }

    fn hard_state(&self) -> HardState {
        let term = self.ballot.term;
        let vote = self.ballot.vote;
        // A power cut may persist the hard state without the entries written with it. The commit
        // index would then cover the old entries that they were to replace.
        let commit = self.commit.min(self.log.durable);
        HardState { term, vote, commit, epoch: self.epoch }
    }

    fn is_dirty(&self) -> bool {
        let commit = self.outbox.saved.commit;
        self.outbox.saved != HardState { commit, ..self.hard_state() }
            || self.log.has_unsaved()
            || !self.outbox.pieces.is_empty()
    }

    /// Takes the pending work. Call it after every input until the result is empty.
    pub fn ready(&mut self) -> Ready {
        let mut ready = Ready::default();
        if self.is_dirty() {
            self.outbox.number += 1;
            let write = (self.outbox.number, self.log.last(), self.log.truncations);
            self.outbox.writes.push_back(write);

            let hard_state = self.hard_state();
            if mem::replace(&mut self.outbox.saved, hard_state) != hard_state {
                ready.hard_state = Some(hard_state);
            }
            ready.pieces = mem::take(&mut self.outbox.pieces);
            ready.entries = self.log.take_unsaved();
        }

        self.release();
        ready.number = self.outbox.number;
        ready.messages = mem::take(&mut self.outbox.messages);
        ready.reads = mem::take(&mut self.outbox.reads);
        ready.fence = self.outbox.fence.take();
        ready.amnesia = self.outbox.amnesia.take();

        self.trim();
        ready.committed = self.take_committed();
        ready
    }

    /// Everything up to the [`Ready`] of this number is durable.
    pub fn persisted(&mut self, now: Millis, number: u64) {
        self.advance_time(now);
        self.outbox.persisted = self.outbox.persisted.max(number);
        while let Some((_, last, truncations)) =
            self.outbox.writes.pop_front_if(|(write, ..)| *write <= number)
        {
            if truncations == self.log.truncations {
                self.log.durable = self.log.durable.max(last.index);
            }
        }
        self.release();
    }

    /// Sends the held messages whose writes are durable.
    fn release(&mut self) {
        let persisted = self.outbox.persisted;
        while let Some((_, message)) =
            self.outbox.held.pop_front_if(|(waits_for, _)| *waits_for <= persisted)
        {
            if message.to == self.config.id {
                self.step(self.now, message);
            } else {
                self.send(message);
            }
        }
    }

    fn take_committed(&mut self) -> Vec<Entry> {
        let to = self.commit.min(self.log.durable);
        let entries = self.log.slice(self.applied + 1, to, self.config.message_bytes);
        self.applied = entries.last().map_or(self.applied, |entry| entry.position.index);
        entries
    }
}
