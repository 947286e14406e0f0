//! Raft messages and log entries.

use alloc::vec::Vec;

use bytes::Bytes;

use crate::membership::{EpochStart, Membership};
use crate::term::{MemberId, Millis, Position, Term};

/// What an entry says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload {
    /// A command for the state machine. An empty one does nothing: each leader begins with it.
    Command(Bytes),
    /// Who the members are from here on. The state machine passes it over.
    Membership(Membership),
}

impl Payload {
    /// Bytes of a command.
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
    /// Where it stands.
    pub position: Position,
    /// What it says.
    pub payload: Payload,
}

/// A message from one member to another. The shell encodes it, and may lose, repeat and reorder it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// Who sends it.
    pub from: MemberId,
    /// Whom it is for.
    pub to: MemberId,
    /// The sender's term; of a pre-vote, the term it would campaign in.
    pub term: Term,
    /// What it says.
    pub body: Body,
}

/// Whether a campaign is one yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Campaign {
    /// Asks who would vote. Nobody's term moves.
    PreVote,
    /// Asks for votes.
    Vote,
}

/// Names a round of heartbeats. Who answers gives it back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Beat {
    /// Counts the leader's rounds.
    pub round: u64,
    /// The leader's clock when it was sent.
    pub sent_at: Millis,
    /// How many transfers the leader has given up. A `TimeoutNow` from before that is void.
    pub transfers: u64,
}

/// A piece of a snapshot's bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotPiece {
    /// Which snapshot.
    pub snapshot: Snapshot,
    /// Where the piece begins.
    pub offset: u64,
    /// The bytes. They are empty when the message leaves the core: the shell reads them.
    pub data: Bytes,
    /// Whether nothing comes after it; the shell says so too.
    pub is_last: bool,
}

/// What a snapshot stands for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// The last entry that is applied in it.
    pub position: Position,
    /// Who the members were then.
    pub membership: Membership,
}

/// What a message says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// Asks for a vote.
    RequestVote {
        /// Whether it counts.
        campaign: Campaign,
        /// The end of the candidate's log.
        last: Position,
        /// The leader asked for this campaign, after giving up so many transfers: voters are not
        /// bound to it.
        transfer: Option<u64>,
    },
    /// Answers it.
    Vote {
        /// What was asked.
        campaign: Campaign,
        /// Whether the candidate has the vote.
        granted: bool,
    },
    /// Entries for a log.
    Append {
        /// The entry before them.
        prev: Position,
        /// May be none: a probe, or news of the commit index.
        entries: Vec<Entry>,
        /// The leader's commit index.
        commit: u64,
    },
    /// To a witness instead of entries: the log now reaches so far. The position is of the
    /// leader's own term, so it stands for everything committed before.
    Advance {
        /// The new position.
        last: Position,
    },
    /// The log is durable, and equal to the leader's, up to this index.
    Matched {
        /// That index.
        index: u64,
    },
    /// The entry before the sent ones is not there.
    Rejected {
        /// The index that was tried.
        index: u64,
        /// The last position of the follower's log that may match.
        hint: Position,
    },
    /// The leader lives.
    Heartbeat {
        /// Which round.
        beat: Beat,
        /// What the receiver may commit.
        commit: u64,
        /// What the leader has committed.
        leader_commit: u64,
        /// Where the group's epochs began.
        epochs: Vec<EpochStart>,
    },
    /// Answers it.
    HeartbeatResponse {
        /// Which round.
        beat: Beat,
    },
    /// A piece of a snapshot, for who is behind the log.
    Snapshot(SnapshotPiece),
    /// So much of a snapshot is durable.
    SnapshotReceived {
        /// Which one.
        position: Position,
        /// The next byte that is wanted.
        offset: u64,
    },
    /// The leader wants the receiver to campaign at once.
    TimeoutNow {
        /// How many transfers the leader had given up before.
        transfers: u64,
    },
    /// A follower asks for a linearizable read.
    ReadIndex {
        /// Names the request.
        context: u64,
    },
    /// Answers it.
    ReadIndexResponse {
        /// Names the request.
        context: u64,
        /// The state after this index may be read.
        index: u64,
    },
}
