//! The commit rule (quorum with witnesses), and the effect of losing members.
//!
//! Raft commits an entry once a majority of voters has it. With a witness that is not enough: two
//! members and a witness could commit an entry that is on one disk. An entry therefore needs:
//!
//! 1. a majority of voters, including witnesses (Raft's own rule), and
//! 2. a quorum's worth of *data* voters or, if fewer are in sync, all that are, always including
//!    the leader.
//!
//! A witness learns a position only once (2) holds for it, so it is never ahead of the data
//! members. Otherwise it would refuse to vote for those behind it, and for anyone at all once the
//! only disk with that entry was lost.
//!
//! A voter is in sync while it has every entry that the log had an election timeout ago. The leader
//! proceeds without one that is not, which [`Raft::loss_of`] then reports.

use alloc::vec::Vec;
use core::cmp::Reverse;
use core::fmt;

use crate::membership::{Members, Role, data_voters, quorum, voters};
use crate::message::Payload;
use crate::progress::{Progress, ProgressState};
use crate::raft::{Raft, State};
use crate::term::{MemberId, Millis};

/// The effect of losing some members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// No effect: the remaining members continue.
    None,
    /// No data is lost, but the group is unavailable until enough of them return with their disks.
    Availability,
    /// Committed entries are lost if those members' disks are lost too.
    Entries {
        /// The last index that the remaining members have.
        after: u64,
    },
}

/// The replication status of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// The member's id.
    pub id: MemberId,
    /// The member's role.
    pub role: Role,
    /// The highest index known to be replicated on it.
    pub match_index: u64,
    /// The time since it was last fully caught up; `None` if it never was.
    pub lag: Option<Millis>,
    /// Whether that is longer than allowed: an election timeout for voters, and
    /// [`crate::Config::learner_lag`] for learners.
    pub is_late: bool,
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("nothing is lost"),
            Self::Availability => f.write_str("writes are blocked until they are back"),
            Self::Entries { after } => write!(f, "entries after {after} are lost"),
        }
    }
}

impl Raft {
    fn matched(&self, id: MemberId) -> u64 {
        self.lead.progress.get(&id).map_or(0, |progress| progress.match_index)
    }

    /// Whether a member is in sync. Time is measured up to the last contact with a quorum, so that
    /// a partitioned leader considers no member lost.
    pub(crate) fn is_synced(&self, id: MemberId) -> bool {
        let limit = self.last_quorum_contact().saturating_sub(self.config.election_timeout);
        self.lead.progress.get(&id).is_some_and(|progress| {
            let is_whole =
                progress.match_index == self.log.last().index && self.has_recent_contact(id);
            is_whole || progress.synced_at.is_some_and(|at| at > limit)
        })
    }

    /// The time of the last contact with a quorum.
    pub(crate) fn last_quorum_contact(&self) -> Millis {
        self.quorum_value(|progress| progress.last_contact_at)
    }

    pub(crate) fn has_recent_contact(&self, id: MemberId) -> bool {
        let timeout = self.config.election_timeout;
        let is_heard = |peer: &Progress| peer.last_contact_at + timeout > self.now;
        id == self.config.id || self.lead.progress.get(&id).is_some_and(is_heard)
    }

    /// Whether a member has recently responded to this leader.
    pub(crate) fn is_responsive(&self, id: MemberId) -> bool {
        let has_answered = |peer: &Progress| peer.beat.round > 0;
        let answered = self.lead.progress.get(&id).is_some_and(has_answered);
        id == self.config.id || answered && self.has_recent_contact(id)
    }

    /// The highest value that at least `count` of the given members have reached.
    fn reached(
        &self,
        members: impl Iterator<Item = MemberId>,
        count: usize,
        value: impl Fn(&Progress) -> u64,
    ) -> u64 {
        let value = |id| self.lead.progress.get(&id).map_or(0, &value);
        let mut values: Vec<u64> = members.map(value).collect();
        values.sort_unstable_by_key(|value| Reverse(*value));
        count.checked_sub(1).and_then(|last| values.get(last).copied()).unwrap_or(0)
    }

    /// The highest value that a quorum has reached.
    fn quorum_value(&self, value: impl Fn(&Progress) -> u64) -> u64 {
        let agreed = |half| self.reached(voters(half), quorum(half), &value);
        self.membership().halves().map(agreed).min().unwrap_or(0)
    }

    /// The highest index that enough data voters have persisted. The leader always counts as in
    /// sync: an entry that it lacks may be on a single member, whose loss could go unnoticed.
    pub(crate) fn replicated_index(&self) -> u64 {
        let copied = |half: &Members| {
            let is_synced = |id: &MemberId| *id == self.config.id || self.is_synced(*id);
            let synced = || data_voters(half).filter(is_synced);
            let needed = synced().count().min(quorum(half));
            self.reached(synced(), needed, |progress| progress.match_index)
        };
        self.membership().halves().map(copied).min().unwrap_or(0)
    }

    /// Advances the commit index, and runs the work that waited for it.
    pub(crate) fn advance_commit(&mut self) {
        let index = self.quorum_value(|progress| progress.match_index).min(self.replicated_index());
        // An entry of an earlier term may still be overwritten, even if a quorum has it (§3.6.2).
        if index > self.commit && self.log.term(index) == Some(self.term()) {
            let committed = self.log.slice(self.commit + 1, index, usize::MAX);
            let bytes = committed.iter().map(|entry| entry.payload.len()).sum();
            self.lead.uncommitted_bytes = self.lead.uncommitted_bytes.saturating_sub(bytes);
            self.commit = index;

            self.leave_joint();
            for to in self.others() {
                self.send_entries(to, true);
            }
        }

        self.advance_witnesses();
    }

    /// Leaves joint consensus once the change is committed. A leader that is no longer a voter then
    /// transfers leadership (see [`Raft::tick`]).
    fn leave_joint(&mut self) {
        let (since, membership) = self.log.membership();
        if since <= self.commit && membership.is_joint() {
            let outgoing = crate::membership::Members::new();
            let membership = crate::Membership { outgoing, ..membership.clone() };
            self.append_own(Payload::Membership(membership));
            self.sync_progress((None, 0));
        }
    }

    /// The effect of losing these members now, in addition to the unresponsive ones. `None` unless
    /// this member is the leader.
    pub fn loss_of(&self, lost: &[MemberId]) -> Option<Loss> {
        if self.state != State::Leader {
            return None;
        }

        let membership = self.membership();
        let remaining = membership.ids().filter(|id| !lost.contains(id));
        let data_members = remaining.filter(|id| membership.role(*id) != Some(Role::Witness));
        let after = data_members.map(|id| self.matched(id)).max().unwrap_or(0);

        if after < self.commit {
            Some(Loss::Entries { after })
        } else if self.can_elect_without(lost) {
            Some(Loss::None)
        } else {
            Some(Loss::Availability)
        }
    }

    /// Whether the responsive members other than `lost` could elect a leader.
    fn can_elect_without(&self, lost: &[MemberId]) -> bool {
        let membership = self.membership();
        let responsive =
            || membership.ids().filter(|id| !lost.contains(id) && self.is_responsive(*id));
        let candidates = responsive().filter(|id| membership.may_lead(*id));
        let best_index = candidates.map(|id| self.matched(id)).max().unwrap_or(0);

        // Only an entry of the current term beats every stale entry in an election.
        if best_index < self.commit || self.log.term(best_index) != Some(self.term()) {
            return false;
        }

        let agrees =
            |id| responsive().any(|other| other == id) && self.would_vote_for(id, best_index);
        let mut open = self.log.open_memberships(self.commit);
        open.all(|membership| membership.has_quorum(agrees))
    }

    fn would_vote_for(&self, voter: MemberId, candidate_index: u64) -> bool {
        match self.lead.progress.get(&voter).map(|peer| &peer.state) {
            Some(ProgressState::Witness { sent_index, .. }) => {
                self.matched(voter) > 0 && *sent_index <= candidate_index
            }
            _ => true,
        }
    }

    /// The replication status of all members; empty unless this member is the leader.
    pub fn members(&self) -> Vec<MemberStatus> {
        self.lead.progress.keys().filter_map(|id| self.replication_status_of(*id)).collect()
    }

    fn replication_status_of(&self, id: MemberId) -> Option<MemberStatus> {
        let role = self.membership().role(id)?;
        let progress = self.lead.progress.get(&id)?;

        let is_caught_up = role == Role::Witness || progress.match_index == self.log.last().index;
        let lag = if is_caught_up && self.has_recent_contact(id) {
            Some(0)
        } else {
            progress.synced_at.map(|at| self.now.saturating_sub(at))
        };

        let limit = match role {
            Role::Learner => self.config.learner_lag,
            Role::Voter | Role::Witness => self.config.election_timeout,
        };
        let is_late = lag.is_none_or(|lag| lag > limit);
        Some(MemberStatus { id, role, match_index: self.matched(id), lag, is_late })
    }
}
