//! Proposals: commands and membership changes.

use core::fmt;
use core::mem;

use alloc::vec::Vec;

use bytes::Bytes;

use crate::membership::{Member, Members, Membership, Role};
use crate::message::Payload;
use crate::raft::{Raft, State};
use crate::term::{MemberId, Millis, Position};

/// Why a proposal was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This member is not the leader. Holds the leader, if known.
    #[error(fmt = write_leader)]
    NotLeader(Option<MemberId>),
    /// A leadership transfer is in progress: retry shortly.
    #[error("a leadership transfer is in progress")]
    Transferring,
    /// Too much is uncommitted: try again later.
    #[error("too many requests")]
    Busy,
    /// A membership change is in progress, or the leader is new: retry later.
    #[error("a membership change is under way")]
    Changing,
    /// This new voter must first join as a learner and catch up.
    #[error("can only promote a learner member which is in sync with leader")]
    NotCaughtUp(MemberId),
    /// The change would leave no responsive voter with data.
    #[error("no voting member with data")]
    NoVoter,
    /// A majority of the new members is not responding.
    #[error("unhealthy cluster")]
    Unhealthy,
    /// A member cannot change between witness and data member under the same id.
    #[error("{0:x} needs a new id to change its kind")]
    OtherKind(MemberId),
}

impl Raft {
    fn check_leads(&self) -> Result<(), ProposeError> {
        match (self.state, self.lead.transfer) {
            (State::Leader, None) => Ok(()),
            (State::Leader, Some(_)) => Err(ProposeError::Transferring),
            _ => Err(ProposeError::NotLeader(self.leader())),
        }
    }

    /// Appends commands and returns the position of the last one. A command succeeded if it is
    /// committed at its position, and is lost if another entry is committed at its index.
    ///
    /// # Errors
    /// [`ProposeError`]; nothing was appended.
    pub fn propose(&mut self, now: Millis, commands: Vec<Bytes>) -> Result<Position, ProposeError> {
        self.advance_time(now);
        self.check_leads()?;
        let bytes: usize = commands.iter().map(Bytes::len).sum();
        let waiting = self.lead.uncommitted_bytes;
        if waiting > 0 && waiting + bytes > self.config.uncommitted_bytes {
            return Err(ProposeError::Busy);
        }
        commands.into_iter().for_each(|command| self.append_own(Payload::Command(command)));
        self.broadcast();
        Ok(self.log.last())
    }

    /// Changes the membership. A change of voters uses joint consensus: both majorities decide
    /// until it is committed, and the leader then leaves the joint state automatically.
    ///
    /// # Errors
    /// [`ProposeError`]; nothing was appended.
    pub fn change_membership(
        &mut self,
        now: Millis,
        members: Members,
    ) -> Result<Position, ProposeError> {
        self.advance_time(now);
        self.check_leads()?;
        self.check_change(&members)?;

        let mut membership = self.membership().clone();
        let is_joint = membership.needs_joint(&members);
        let outgoing = mem::replace(&mut membership.members, members);
        membership.outgoing = if is_joint { outgoing } else { Members::new() };

        self.append_own(Payload::Membership(membership));
        self.sync_progress((None, 0));
        self.broadcast();
        Ok(self.log.last())
    }

    /// Whether the newest membership is committed, and no change is under way.
    pub fn is_settled(&self) -> bool {
        let (since, membership) = self.log.membership();
        // Until it commits an entry of its own term, the leader may not know of a change that an
        // earlier leader committed, and two quorums might not intersect.
        let knows = self.log.term(self.commit) == Some(self.term());
        knows && since <= self.commit && !membership.is_joint()
    }

    fn check_change(&self, members: &Members) -> Result<(), ProposeError> {
        let current = &self.membership().members;
        if !self.is_settled() {
            return Err(ProposeError::Changing);
        }

        let can_lead =
            |(id, member): (&_, &Member)| member.role == Role::Voter && self.is_responsive(*id);
        if !members.iter().any(can_lead) {
            return Err(ProposeError::NoVoter);
        }
        if !Membership::new(members.clone()).has_quorum(|id| self.is_responsive(id)) {
            return Err(ProposeError::Unhealthy);
        }

        for (id, member) in members {
            let old_role = current.get(id).map(|member| member.role);
            let is_witness = |role| role == Role::Witness;
            if old_role.is_some_and(|role| is_witness(role) != is_witness(member.role)) {
                return Err(ProposeError::OtherKind(*id));
            }

            let is_new_voter = member.role == Role::Voter && old_role != Some(Role::Voter);
            if is_new_voter && !self.is_synced(*id) {
                return Err(ProposeError::NotCaughtUp(*id));
            }
        }
        Ok(())
    }
}

fn write_leader(leader: &Option<MemberId>, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match leader {
        Some(leader) => write!(f, "the leader is {leader:x}"),
        None => f.write_str("no leader"),
    }
}
