//! Raft messages and log entries.

use alloc::vec::Vec;

use bytes::Bytes;

use crate::membership::{EpochStart, Membership};
use crate::term::{MemberId, Millis, Position, Term};

/// The content of a log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload {
    /// A command for the state machine. An empty one is a no-op, which each new leader appends.
    Command(Bytes),
    /// The membership from this entry on. The state machine skips it.
    Membership(Membership),
}

impl Payload {
    /// The size of the command, in bytes.
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Command(command) => command.len(),
            Self::Membership(_) => 0,
        }
    }
}

/// One entry of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The entry's term and index.
    pub position: Position,
    /// The content of a log entry.
    pub payload: Payload,
}

/// A message from one member to another. The shell encodes it, and may lose, repeat and reorder it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The sender.
    pub from: MemberId,
    /// The recipient.
    pub to: MemberId,
    /// The sender's term; of a pre-vote, the term it would campaign in.
    pub term: Term,
    /// The content of a message.
    pub body: Body,
}

/// Pre-vote or real election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Campaign {
    /// PreVote: polls the voters without changing any term.
    PreVote,
    /// A real election.
    Vote,
}

/// Identifies a heartbeat round. Responses echo it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Beat {
    /// Counts the leader's rounds.
    pub round: u64,
    /// The leader's clock when it was sent.
    pub sent_at: Millis,
    /// The number of transfers that the leader has abandoned. An earlier `TimeoutNow` is void.
    pub transfers: u64,
}

/// A piece of a snapshot's bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotPiece {
    /// The snapshot's metadata.
    pub snapshot: Snapshot,
    /// The chunk's offset in bytes.
    pub offset: u64,
    /// The bytes. They are empty when the message leaves the core: the shell reads them.
    pub data: Bytes,
    /// Whether this is the last chunk. Also set by the shell.
    pub is_last: bool,
}

/// Snapshot metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// The last entry included in the snapshot.
    pub position: Position,
    /// The membership at that position.
    pub membership: Membership,
}

/// The content of a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// Requests a vote or pre-vote.
    RequestVote {
        /// Pre-vote or real election.
        campaign: Campaign,
        /// The end of the candidate's log.
        last: Position,
        /// Set for a leadership transfer, to the number of transfers that the leader abandoned
        /// before. It releases voters from the leader's lease.
        transfer: Option<u64>,
    },
    /// The response to `RequestVote`.
    Vote {
        /// The campaign that this answers.
        campaign: Campaign,
        /// Whether the candidate has the vote.
        granted: bool,
    },
    /// AppendEntries.
    Append {
        /// The position that precedes `entries`.
        prev: Position,
        /// Empty in a probe, or to announce the commit index.
        entries: Vec<Entry>,
        /// The leader's commit index.
        commit: u64,
    },
    /// Sent to a witness instead of entries: the log's new end. The position is in the leader's own
    /// term, so it covers everything committed before.
    Advance {
        /// The new position.
        last: Position,
    },
    /// The log is durable, and equal to the leader's, up to this index.
    Matched {
        /// The follower's match index.
        index: u64,
    },
    /// The follower lacks the entry that precedes the sent ones.
    Rejected {
        /// The index that was tried.
        index: u64,
        /// The last position of the follower's log that may match.
        hint: Position,
    },
    /// A leader's heartbeat.
    Heartbeat {
        /// The heartbeat round.
        beat: Beat,
        /// The index up to which the receiver may commit.
        commit: u64,
        /// The leader's commit index.
        leader_commit: u64,
        /// The starts of the group's epochs.
        epochs: Vec<EpochStart>,
    },
    /// The response to `Heartbeat`.
    HeartbeatResponse {
        /// The heartbeat round.
        beat: Beat,
    },
    /// InstallSnapshot: one chunk, for a member that is behind the start of the log.
    Snapshot(SnapshotPiece),
    /// Acknowledges the durable part of a snapshot.
    SnapshotReceived {
        /// The snapshot's position.
        position: Position,
        /// The offset of the next byte needed.
        offset: u64,
    },
    /// The leader wants the receiver to campaign at once.
    TimeoutNow {
        /// The number of transfers that the leader abandoned before this one.
        transfers: u64,
    },
    /// A follower requests a read index for a linearizable read.
    ReadIndex {
        /// The request's id.
        context: u64,
    },
    /// The response to `ReadIndex`.
    ReadIndexResponse {
        /// The request's id.
        context: u64,
        /// The state after this index may be read.
        index: u64,
    },
}
