//! The follower: handles AppendEntries, heartbeats and InstallSnapshot.

use alloc::vec::Vec;

use crate::message::{Beat, Body, Entry, Message, SnapshotPiece};
use crate::raft::{Raft, Received, State};
use crate::ready::ReceivedPiece;
use crate::term::{MemberId, Position};

impl Raft {
    /// Handles a message that only the leader of this term can send.
    pub(crate) fn handle_leader_message(&mut self, message: Message) {
        let from = message.from;
        let transfers = match &message.body {
            Body::Heartbeat { beat, .. } => Some(beat.transfers),
            _ => None,
        };

        debug_assert!(self.state != State::Leader, "a term has one leader");
        self.state = State::Follower;
        self.ballot.record_leader(self.now, from, transfers);
        self.reset_election_timer();
        self.join_epoch();

        if self.is_fenced() {
            if let Body::Heartbeat { epochs, .. } = message.body {
                self.learn_fence(&epochs);
            }
            return;
        }

        match message.body {
            Body::Append { prev, entries, commit } => self.append(from, prev, entries, commit),
            Body::Heartbeat { commit, .. } if commit > self.log.last().index => {
                // This member has lost entries that it had acknowledged.
                self.outbox.amnesia = Some(commit);
            }
            Body::Heartbeat { beat, commit, leader_commit, .. } => {
                self.leader_commit = self.leader_commit.max(leader_commit);
                self.commit_to(commit);
                self.reply(from, Body::HeartbeatResponse { beat });
            }
            Body::Snapshot(piece) => self.receive_snapshot_chunk(from, piece),
            _ => {}
        }
    }

    fn append(&mut self, from: MemberId, prev: Position, entries: Vec<Entry>, commit: u64) {
        self.leader_commit = self.leader_commit.max(commit);
        let index = entries.last().map_or(prev.index, |entry| entry.position.index);

        if prev.index < self.commit {
            // A stale message: committed entries are never compared again.
            return self.reply(from, Body::Matched { index: self.commit });
        }
        if !self.log.holds(prev) {
            let hint = self.log.last_up_to(prev);
            return self.reply(from, Body::Rejected { index: prev.index, hint });
        }

        self.log.merge(entries);
        self.commit_to(commit.min(index));
        self.reply(from, Body::Matched { index });
    }

    fn commit_to(&mut self, index: u64) {
        self.commit = self.commit.max(index);
    }

    /// Accepts a snapshot chunk if it is the next one, and replies with the offset to send next.
    fn receive_snapshot_chunk(&mut self, from: MemberId, piece: SnapshotPiece) {
        let position = piece.snapshot.position;
        if position.index <= self.commit {
            return self.reply(from, Body::Matched { index: self.commit });
        }
        if self.log.holds(position) {
            self.commit_to(position.index);
            return self.reply(from, Body::Matched { index: position.index });
        }

        let expected_offset = match self.received {
            Some(received) if (received.from, received.position) == (from, position) => {
                received.offset
            }
            _ => 0,
        };
        let makes_progress = !piece.data.is_empty() || piece.is_last;
        if piece.offset != expected_offset || !makes_progress {
            return self.reply(from, Body::SnapshotReceived { position, offset: expected_offset });
        }

        let next_offset = expected_offset + piece.data.len() as u64;
        self.received = Some(Received { from, position, offset: next_offset });
        let is_last = piece.is_last;
        if is_last {
            self.install(&piece);
        }
        self.outbox.pieces.push(ReceivedPiece { from, piece });

        let response = if is_last {
            Body::Matched { index: position.index }
        } else {
            Body::SnapshotReceived { position, offset: next_offset }
        };
        self.reply(from, response);
    }

    /// Replaces the log with a completely received snapshot.
    fn install(&mut self, piece: &SnapshotPiece) {
        let index = piece.snapshot.position.index;
        self.received = None;
        self.log.reset(piece.snapshot.clone());
        self.snapshot = piece.snapshot.clone();
        (self.commit, self.applied) = (index, index);
    }

    /// Answers a leader of an earlier term with the current term, so that it steps down.
    pub(crate) fn reject_stale_message(&mut self, message: &Message) {
        if matches!(message.body, Body::Append { .. } | Body::Heartbeat { .. } | Body::Snapshot(_))
        {
            self.reply(message.from, Body::HeartbeatResponse { beat: Beat::default() });
        }
    }
}
