//! Disaster recovery: promotes a member at another site after the group is lost, and fences the old
//! group if it survived.
//!
//! A lost site cannot be told from a partitioned one, so an operator decides. The promoted member
//! starts a new epoch: a group of one, with terms higher than any the old group can reach. An old
//! member that sees such a term stops by Raft's own rule and propagates it. It cannot join the new
//! epoch until it has discarded what only the old group committed.

use alloc::vec::Vec;

use crate::config::Config;
use crate::membership::{EpochStart, Member, Members, Membership, Role};
use crate::message::{Beat, Body, Entry, Payload, Snapshot};
use crate::raft::{Raft, Restored, State};
use crate::ready::HardState;
use crate::term::{MemberId, Millis, Position, Term};

/// A newer epoch began without this member. To rejoin, it must roll its state back to `fork` and
/// start with [`Fence::restored`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fence {
    /// The last entry that both have committed and this member applied. Position 0 if the log
    /// begins after it: then everything has to be copied.
    pub fork: Position,
    /// The new epoch never received this member's entries after this index. Up to it, the logs are
    /// identical and valid in the new epoch, so a caller that rebuilds its state from the log may
    /// use it as the fork.
    pub received: u64,
    /// The new epoch's term.
    pub term: Term,
}

/// Why a member cannot be promoted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PromoteError {
    /// It is not a member, or a newer epoch has fenced it.
    #[error("only a member of the group can be promoted")]
    NotMember,
    /// It is the leader, or heard from the leader recently.
    #[error("the group has a leader")]
    LeaderLives,
}

impl Fence {
    /// The initial state of a member that was rolled back to the fork. Its membership is empty
    /// until it receives one.
    pub fn restored(&self) -> Restored {
        let Self { fork, term, .. } = *self;
        let hard_state = HardState { term, vote: None, commit: fork.index, epoch: term.epoch() };
        let snapshot = Snapshot { position: fork, membership: Membership::default() };
        Restored { hard_state, snapshot, ..Restored::default() }
    }
}

impl Restored {
    /// The newest membership.
    pub fn membership(&self) -> &Membership {
        let in_log = self.entries.iter().rev().find_map(|entry| match &entry.payload {
            Payload::Membership(membership) => Some(membership),
            Payload::Command(_) => None,
        });
        in_log.unwrap_or(&self.snapshot.membership)
    }

    /// The members that must be stopped before [`Restored::force`]; `None` if there is nothing to
    /// force. `former` lists those that left the membership without being removed.
    pub fn rivals(&self, local_id: MemberId, former: Vec<MemberId>) -> Option<Vec<MemberId>> {
        let membership = self.membership();
        if !membership.is_only(local_id) {
            return Some(membership.other_voters(local_id));
        }

        let epoch = membership.epochs.last().map_or(0, |start| start.term.epoch());
        let is_fenced = self.hard_state.term.epoch() != epoch;
        // Earlier releases forced a member without a new epoch.
        (is_fenced || epoch == 0 && !former.is_empty()).then_some(former)
    }

    /// The writes of [`Raft::promote`] for a member that is not running, to be persisted
    /// atomically. It never fails, even for a removed or fenced member.
    pub fn force(self, local_id: MemberId) -> (HardState, Entry) {
        let mut raft = Raft::new(Config::new(local_id, 0), self, 0);
        // After a forced start without a new epoch, equal positions may name different entries, so
        // the other members must discard their whole logs.
        match raft.membership().is_only(local_id) && raft.membership().epochs.is_empty() {
            true => raft.begin_epoch(0, Position::default()),
            false => raft.begin_epoch(raft.commit, raft.log.last()),
        }

        let mut ready = raft.ready();
        ready.hard_state.zip(ready.entries.pop()).expect("an epoch begins with a term and an entry")
    }
}

impl Raft {
    /// Whether it has stopped because a newer epoch began without it.
    pub fn is_fenced(&self) -> bool {
        self.term().epoch() != self.epoch
    }

    /// The member's current epoch.
    pub fn epoch(&self) -> u32 {
        self.epoch
    }

    /// The last membership before the newest epoch; `None` in the first, or once it is compacted.
    pub fn membership_before_epoch(&self) -> Option<&Membership> {
        let epochs = &self.membership().epochs;
        self.log.open_memberships(0).take_while(|membership| membership.epochs != *epochs).last()
    }

    /// An empty member adopts the epoch of the first message that it receives.
    pub(crate) fn join_epoch(&mut self) {
        if self.log.last().index == 0 && self.membership().members.is_empty() {
            self.epoch = self.term().epoch();
        }
    }

    /// Finds the index at which the newer epoch diverged from this member's log.
    pub(crate) fn learn_fence(&mut self, epochs: &[EpochStart]) {
        let local_epochs = &self.membership().epochs;
        let unknown_epochs = epochs.iter().filter(|start| !local_epochs.contains(start));
        let remote_forks = unknown_epochs.map(|start| {
            // Without the entry that the epoch began from, only committed ones are surely shared.
            if self.log.holds(start.last) {
                start.last.index
            } else {
                start.committed.min(self.commit)
            }
        });

        // After two concurrent promotions, this member's own epoch may have diverged earlier.
        let local_forks = local_epochs
            .iter()
            .filter(|start| !epochs.contains(start))
            .map(|start| start.committed);
        let earliest_fork = remote_forks.chain(local_forks).min().unwrap_or(0);
        let shared = earliest_fork.min(self.log.last().index);

        let fork_index = shared.min(self.applied);
        let fork = self.log.position(fork_index).unwrap_or_default();
        let fence = Fence { fork, received: shared, term: self.term() };
        if self.fence.replace(fence) != Some(fence) {
            self.outbox.fence = Some(fence);
        }
    }

    /// Makes this member a single-member group in a new epoch. Entries that the lost group
    /// committed but did not send are lost; [`Raft::last`] and [`Raft::leader_commit`] show how
    /// many, as far as this member knows. The caller must ensure that the old group is stopped and
    /// that only one member is promoted.
    ///
    /// # Errors
    /// [`PromoteError`].
    pub fn promote(&mut self, now: Millis) -> Result<(), PromoteError> {
        self.advance_time(now);
        let id = self.config.id;
        if self.membership().role(id).is_none() || self.is_fenced() {
            return Err(PromoteError::NotMember);
        }
        let is_led = self.now < self.ballot.last_contact_at + self.config.election_timeout;
        if is_led || self.state == State::Leader {
            return Err(PromoteError::LeaderLives);
        }
        self.begin_epoch(self.commit, self.log.last());
        Ok(())
    }

    /// Leads a group of one in a new epoch, which shares the log up to `last` with the old one.
    fn begin_epoch(&mut self, committed: u64, last: Position) {
        let id = self.config.id;
        let term = self.term().promoted(id);
        let start = EpochStart { term, committed, last };
        let mut epochs: Vec<EpochStart> = self.membership().epochs.clone();
        epochs.push(start);
        let members = Members::from([(id, Member { role: Role::Voter, priority: 0 })]);
        let membership = Membership { epochs, ..Membership::new(members) };
        self.ballot.adopt(term);
        self.ballot.vote = Some(id);
        self.epoch = term.epoch();
        self.become_leader(Payload::Membership(membership));
    }

    /// Sends this member's term to a member of an earlier epoch, which stops it. A learner or
    /// another promoted member initiates no contact and would otherwise never find out.
    pub fn fence(&mut self, former: MemberId) {
        self.reply(former, Body::HeartbeatResponse { beat: Beat::default() });
    }

    /// The highest commit index that it has received.
    pub fn leader_commit(&self) -> u64 {
        self.leader_commit.max(self.commit)
    }
}
