//! The Raft state machine of a data member: state, timers and message dispatch.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use knarr_random_core::Random;

use crate::ballot::Ballot;
use crate::config::Config;
use crate::epoch::Fence;
use crate::leader::Leadership;
use crate::log::Log;
use crate::membership::Membership;
use crate::message::{Body, Campaign, Entry, Message, Snapshot};
use crate::ready::{HardState, Outbox};
use crate::term::{MemberId, Millis, Position, Term};

/// The member's Raft state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// Replicates from a leader.
    Follower,
    /// Runs a pre-vote.
    PreCandidate,
    /// Runs an election.
    Candidate,
    /// Appends and replicates entries.
    Leader,
}

/// The persisted state at startup. The default is a new, empty member.
#[derive(Clone, Debug, Default)]
pub struct Restored {
    /// The last persisted hard state.
    pub hard_state: HardState,
    /// The latest complete snapshot. For a new group, its members at position 0.
    pub snapshot: Snapshot,
    /// The log entries after the snapshot.
    pub entries: Vec<Entry>,
    /// A snapshot that was being received.
    pub received: Option<Received>,
}

/// The progress of an incoming snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Received {
    /// The sender.
    pub from: MemberId,
    /// The snapshot's position.
    pub position: Position,
    /// The offset of the next byte needed.
    pub offset: u64,
}

/// A member of the group that holds the log. See the crate's documentation.
#[derive(Clone, Debug)]
pub struct Raft {
    pub(crate) config: Config,
    pub(crate) now: Millis,
    pub(crate) ballot: Ballot,
    /// The member's epoch. It is fenced once its term belongs to a later one.
    pub(crate) epoch: u32,
    pub(crate) fence: Option<Fence>,
    pub(crate) log: Log,
    pub(crate) commit: u64,
    /// The last index that was handed out for applying.
    pub(crate) applied: u64,
    pub(crate) state: State,
    pub(crate) votes: BTreeMap<MemberId, bool>,
    /// The election deadline.
    pub(crate) campaign_at: Millis,
    pub(crate) lead: Leadership,
    /// The latest durable snapshot, which is sent to members that are behind the start of the log.
    pub(crate) snapshot: Snapshot,
    pub(crate) received: Option<Received>,
    /// The highest commit index received from a leader.
    pub(crate) leader_commit: u64,
    pub(crate) outbox: Outbox,
    /// Members that should not lead; see [`Raft::avoid_as_leaders`].
    pub(crate) avoided: Vec<MemberId>,
    random: Random,
}

impl Raft {
    /// Starts a member from its persisted state. The state machine must be at the snapshot; later
    /// entries are delivered again.
    pub fn new(config: Config, restored: Restored, now: Millis) -> Self {
        let Restored { hard_state, snapshot, entries, received } = restored;
        let HardState { term, vote, commit, epoch } = hard_state;
        let applied = snapshot.position.index;
        let log = Log::restore(snapshot.clone(), entries);

        let mut raft = Self {
            now,
            ballot: Ballot::new(config.id, (term, vote), now, config.election_timeout),
            epoch,
            fence: None,
            commit: commit.clamp(applied, log.last().index),
            log,
            applied,
            state: State::Follower,
            votes: BTreeMap::new(),
            campaign_at: now,
            lead: Leadership::default(),
            snapshot,
            received,
            leader_commit: commit,
            outbox: Outbox::new(hard_state),
            avoided: Vec::new(),
            random: Random(config.seed),
            config,
        };

        // A sole voter campaigns at once.
        if !raft.is_alone() {
            raft.reset_election_timer();
        }
        raft
    }

    fn is_alone(&self) -> bool {
        self.membership().has_quorum(|id| id == self.config.id)
    }

    /// Resets the election deadline to a random time, one to two election timeouts from now.
    pub(crate) fn reset_election_timer(&mut self) {
        let timeout = self.config.election_timeout;
        self.campaign_at = self.now + timeout + self.random.below(timeout);
    }

    pub(crate) fn advance_time(&mut self, now: Millis) {
        self.now = self.now.max(now);
    }

    /// When to call [`Raft::handle_timeout`] next. A message may change it.
    pub fn poll_timeout(&self) -> Millis {
        if self.state == State::Leader { self.lead.heartbeat_at } else { self.campaign_at }
    }

    /// Runs the timers that are due.
    pub fn handle_timeout(&mut self, now: Millis) {
        self.advance_time(now);
        if self.now < self.poll_timeout() {
        } else if self.state == State::Leader {
            self.tick();
        } else if self.may_campaign() {
            self.campaign(Campaign::PreVote, None);
        } else {
            // The leader has timed out.
            self.ballot.leader = None;
            self.reset_election_timer();
        }
    }

    /// Handles a message from another member.
    pub fn step(&mut self, now: Millis, message: Message) {
        self.advance_time(now);
        if message.to != self.config.id {
            return;
        }

        if let Body::RequestVote { .. } = message.body {
            return self.answer_request(&message);
        }
        // A granted pre-vote carries a hypothetical term, which must not be adopted.
        if is_pre_vote(&message) {
            if message.term == self.term().next() {
                self.count_vote(message.from, Campaign::PreVote, true);
            }
            return;
        }

        if message.term > self.term() {
            self.follow(message.term);
        } else if message.term < self.term() {
            return self.reject_stale_message(&message);
        }

        match &message.body {
            Body::Append { .. } | Body::Heartbeat { .. } | Body::Snapshot(_) => {
                self.handle_leader_message(message)
            }
            Body::TimeoutNow { transfers } => self.take_over(*transfers),
            Body::Vote { campaign, granted } => self.count_vote(message.from, *campaign, *granted),
            Body::ReadIndexResponse { context, index } => self.read_from_leader(*context, *index),
            _ if self.state == State::Leader => self.handle_follower_message(message),
            _ => {}
        }
    }

    /// Enters a later term as a follower.
    pub(crate) fn follow(&mut self, term: Term) {
        self.ballot.adopt(term);
        self.step_down();
    }

    /// Becomes a follower in the same term.
    pub(crate) fn step_down(&mut self) {
        self.state = State::Follower;
        self.lead = Leadership::default();
        self.reset_election_timer();
    }

    /// A message with the current term.
    pub(crate) fn message(&self, to: MemberId, body: Body) -> Message {
        Message { from: self.config.id, to, term: self.term(), body }
    }

    /// Sends a response once the current state is durable.
    pub(crate) fn reply(&mut self, to: MemberId, body: Body) {
        let message = self.message(to, body);
        self.send_durable(message);
    }

    /// The metadata for a snapshot taken after applying the entry at `index`.
    pub fn snapshot(&self, index: u64) -> Option<Snapshot> {
        self.log.snapshot(index).filter(|_| index <= self.applied)
    }

    /// Records a durable snapshot and drops log entries up to `to`. Keep `to` below the snapshot's
    /// index, so that a slightly lagging follower needs no snapshot.
    pub fn compact(&mut self, snapshot: Snapshot, to: u64) {
        if snapshot.position.index > self.snapshot.position.index {
            self.log.compact(to.min(snapshot.position.index));
            self.snapshot = snapshot;
        }
    }

    /// This member's id.
    pub fn id(&self) -> MemberId {
        self.config.id
    }

    /// The member's Raft state.
    pub fn state(&self) -> State {
        self.state
    }

    /// Its term.
    pub fn term(&self) -> Term {
        self.ballot.term
    }

    /// The current leader, if known.
    pub fn leader(&self) -> Option<MemberId> {
        self.ballot.leader
    }

    /// The end of its log, durable or not.
    pub fn last(&self) -> Position {
        self.log.last()
    }

    /// The position of an entry, unless the log begins after it.
    pub fn position(&self, index: u64) -> Option<Position> {
        self.log.position(index)
    }

    /// Everything up to this index is committed.
    pub fn commit(&self) -> u64 {
        self.commit
    }

    /// The newest membership in its log.
    pub fn membership(&self) -> &Membership {
        self.log.membership().1
    }
}

/// Whether a message is a granted pre-vote. Its term is hypothetical, so it must not be adopted.
fn is_pre_vote(message: &Message) -> bool {
    matches!(message.body, Body::Vote { campaign: Campaign::PreVote, granted: true })
}
