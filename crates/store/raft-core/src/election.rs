//! Leader election, on the candidate's and the voter's side.

use bytes::Bytes;

use crate::leader::Leadership;
use crate::message::{Body, Campaign, Message, Payload};
use crate::raft::{Raft, State};
use crate::term::MemberId;

impl Raft {
    /// Whether this member may campaign: it is not fenced, and is a voter in the last committed
    /// membership or a later one. A member that an uncommitted change removes may have to lead
    /// until the change is committed (§4.2.2).
    pub(crate) fn may_campaign(&self) -> bool {
        let epoch = self.membership().epochs.last().map_or(0, |start| start.term.epoch());
        let mut open = self.log.open_memberships(self.commit);
        open.any(|membership| membership.may_lead(self.config.id)) && epoch == self.term().epoch()
    }

    /// Votes for itself, and sends a vote request to every other member.
    pub(crate) fn campaign(&mut self, campaign: Campaign, transfer: Option<u64>) {
        self.reset_election_timer();
        self.votes.clear();

        let next_term = self.term().next();
        match campaign {
            Campaign::PreVote => {
                self.state = State::PreCandidate;
                self.ballot.leader = None;
            }
            Campaign::Vote => {
                self.state = State::Candidate;
                self.ballot.adopt(next_term);
                self.ballot.vote = Some(self.config.id);
            }
        }

        let request = Body::RequestVote { campaign, last: self.log.last(), transfer };
        let voters = self.others();
        for to in voters {
            let request = Message { term: next_term, ..self.message(to, request.clone()) };
            // The term must be durable first, or after a crash the candidate could vote twice in
            // it.
            match campaign {
                Campaign::PreVote => self.send(request),
                Campaign::Vote => self.send_durable(request),
            }
        }

        // Its own real vote also counts only once it is durable, so it is sent as a reply.
        match campaign {
            Campaign::PreVote => self.count_vote(self.config.id, campaign, true),
            Campaign::Vote => self.reply(self.config.id, Body::Vote { campaign, granted: true }),
        }
    }

    /// Answers a vote request.
    pub(crate) fn answer_request(&mut self, request: &Message) {
        if self.state == State::Leader {
            // A leader is bound by its own lease.
            self.ballot.record_leader(self.now, self.config.id, Some(self.lead.transfers));
        }

        let term = self.term();
        let answer = self.ballot.answer(self.now, request, self.log.last());
        if self.term() > term {
            self.step_down();
        }

        if let Some(answer) = answer {
            if matches!(answer.body, Body::Vote { campaign: Campaign::Vote, granted: true }) {
                self.reset_election_timer();
            }
            self.send_durable(answer);
        }
    }

    pub(crate) fn count_vote(&mut self, from: MemberId, campaign: Campaign, granted: bool) {
        let current_campaign = match self.state {
            State::PreCandidate => Campaign::PreVote,
            State::Candidate => Campaign::Vote,
            State::Follower | State::Leader => return,
        };
        if current_campaign != campaign {
            return;
        }

        self.votes.insert(from, granted);
        let votes = &self.votes;
        if !self.membership().has_quorum(|id| votes.get(&id) == Some(&true)) {
            return;
        }

        match campaign {
            Campaign::PreVote => self.campaign(Campaign::Vote, None),
            Campaign::Vote => self.become_leader(Payload::Command(Bytes::new())),
        }
    }

    /// Handles `TimeoutNow`: campaigns at once, unless the transfer was abandoned.
    pub(crate) fn take_over(&mut self, transfers: u64) {
        let is_void = self.ballot.is_bound(self.now, self.term().next(), Some(transfers));
        if self.state == State::Follower && self.may_campaign() && !is_void {
            self.campaign(Campaign::Vote, Some(transfers));
        }
    }

    /// Becomes the leader and appends an entry at once: entries of earlier terms commit only
    /// through one of the current term.
    pub(crate) fn become_leader(&mut self, first: Payload) {
        let previous = (self.ballot.last_contact_from, self.ballot.last_contact_at);
        self.state = State::Leader;
        self.ballot.record_leader(self.now, self.config.id, Some(0));
        self.lead = Leadership::default();
        self.append_own(first);
        self.sync_progress(previous);
        self.tick();
        self.broadcast();
    }
}
