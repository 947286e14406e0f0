//! A witness: a voter at a third site that counts towards quorum but stores no data.
//!
//! Invariant: a message never claims more than its sender's disk holds, and a witness learns of an
//! entry only after enough data members have it.

use crate::ballot::Ballot;
use crate::message::{Body, Message};
use crate::term::{MemberId, Millis, Position, Term};

/// A witness's complete persistent state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WitnessState {
    /// The current term.
    pub term: Term,
    /// The member that it voted for in that term.
    pub vote: Option<MemberId>,
    /// The last log position that the leader reported.
    pub last: Position,
}

/// A member that only responds. It has no timers, tracks no membership and never campaigns.
///
/// The position it keeps names a whole log (log matching), and only grows: a leader speaks of
/// positions of its own term only, which stand for everything committed before.
#[derive(Clone, Debug)]
pub struct Witness {
    now: Millis,
    ballot: Ballot,
    last: Position,
}

impl Witness {
    /// Starts a witness from its persisted state.
    pub fn new(id: MemberId, election_timeout: Millis, state: WitnessState, now: Millis) -> Self {
        let WitnessState { term, vote, last } = state;
        Self { now, ballot: Ballot::new(id, (term, vote), now, election_timeout), last }
    }

    /// The state to persist before responses are sent.
    pub fn state(&self) -> WitnessState {
        WitnessState { term: self.ballot.term, vote: self.ballot.vote, last: self.last }
    }

    /// Handles a message. If [`Witness::state`] changed, persist it before sending the response.
    pub fn step(&mut self, now: Millis, message: &Message) -> Option<Message> {
        self.now = self.now.max(now);
        let (body, transfers) = match message.body {
            _ if message.to != self.ballot.id => return None,
            Body::RequestVote { .. } => return self.ballot.answer(self.now, message, self.last),
            Body::Heartbeat { beat, .. } => {
                (Body::HeartbeatResponse { beat }, Some(beat.transfers))
            }
            Body::Advance { last } => (Body::Matched { index: last.index }, None),
            _ => return None,
        };

        if message.term > self.ballot.term {
            self.ballot.adopt(message.term);
        }
        if message.term == self.ballot.term {
            self.ballot.record_leader(self.now, message.from, transfers);
            if let Body::Advance { last } = message.body {
                self.last = self.last.max(last);
            }
        }

        // The term in the response makes a stale leader step down.
        Some(Message { from: self.ballot.id, to: message.from, term: self.ballot.term, body })
    }
}
