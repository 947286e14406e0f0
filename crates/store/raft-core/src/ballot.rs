//! A voter's persistent term and vote, shared by data members and witnesses.
//!
//! A voter grants one vote per term, and none within an election timeout of the last heartbeat. The
//! second rule makes leader leases safe and keeps a partitioned member from disrupting the group.
//! Only a leadership transfer lifts it, and only until the transfer is abandoned.

use crate::message::{Body, Campaign, Message};
use crate::term::{MemberId, Millis, Position, Term};

/// A voter's election state.
#[derive(Clone, Debug)]
pub(crate) struct Ballot {
    pub(crate) id: MemberId,
    pub(crate) term: Term,
    /// The candidate that it voted for in this term.
    pub(crate) vote: Option<MemberId>,
    /// The leader of this term, if known.
    pub(crate) leader: Option<MemberId>,
    /// The time of the last message from a leader, and that leader.
    pub(crate) last_contact_at: Millis,
    pub(crate) last_contact_from: Option<MemberId>,
    /// The term of the last leader heard from, and its number of abandoned leadership transfers.
    heard_of: (Term, u64),
    election_timeout: Millis,
}

impl Ballot {
    /// A voter at startup. It may have granted a lease before the restart, so it acts as if it had
    /// just heard from a leader.
    pub(crate) fn new(
        id: MemberId,
        (term, vote): (Term, Option<MemberId>),
        now: Millis,
        election_timeout: Millis,
    ) -> Self {
        let heard_of = (term, u64::MAX);
        Self {
            id,
            term,
            vote,
            leader: None,
            last_contact_at: now,
            last_contact_from: None,
            heard_of,
            election_timeout,
        }
    }

    /// Enters a later term.
    pub(crate) fn adopt(&mut self, term: Term) {
        debug_assert!(term > self.term, "terms only grow");
        (self.term, self.vote, self.leader) = (term, None, None);
    }

    /// Records a message from this term's leader.
    pub(crate) fn record_leader(&mut self, now: Millis, leader: MemberId, transfers: Option<u64>) {
        (self.leader, self.last_contact_from) = (Some(leader), Some(leader));
        self.last_contact_at = now;
        let before = if self.heard_of.0 == self.term { self.heard_of.1 } else { 0 };
        self.heard_of = (self.term, transfers.unwrap_or(before));
    }

    /// Whether the lease granted to a leader forbids a vote.
    pub(crate) fn is_bound(&self, now: Millis, term: Term, transfer: Option<u64>) -> bool {
        let (led, transfers) = self.heard_of;
        let is_released = transfer.is_some_and(|given_up| {
            term > led.next() || term == led.next() && given_up >= transfers
        });
        now < self.last_contact_at + self.election_timeout && !is_released
    }

    /// Answers a vote request. `last` is the end of the voter's log. A granted vote must be durable
    /// before the response is sent.
    pub(crate) fn answer(
        &mut self,
        now: Millis,
        request: &Message,
        last: Position,
    ) -> Option<Message> {
        let Body::RequestVote { campaign, last: candidate_last, transfer } = request.body else {
            return None;
        };

        let is_stale = request.term < self.term;
        if !is_stale && self.is_bound(now, request.term, transfer) {
            return None;
        }
        if campaign == Campaign::Vote && request.term > self.term {
            self.adopt(request.term);
        }

        let can_vote = match campaign {
            Campaign::PreVote => request.term > self.term,
            Campaign::Vote if is_stale => false,
            Campaign::Vote => {
                self.vote.map_or(self.leader.is_none(), |voted| voted == request.from)
            }
        };
        let granted = can_vote && candidate_last >= last;
        if granted && campaign == Campaign::Vote {
            self.vote = Some(request.from);
        }

        // A granted pre-vote echoes the hypothetical term; a rejection carries the current one.
        let term = if granted { request.term } else { self.term };
        Some(Message {
            from: self.id,
            to: request.from,
            term,
            body: Body::Vote { campaign, granted },
        })
    }
}
