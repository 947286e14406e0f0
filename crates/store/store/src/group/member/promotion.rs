//! The member side of a promotion: starts the new epoch, skips the lost revisions, and fences the
//! old members.

use knarr_mvcc_core::{Command, Revision};

use super::Member;
use crate::engine::Engine;
use crate::error::StoreError;
use crate::group::epoch::{self, KNOWS_ADVANCE};
use crate::store::read_lock;

/// The interval at which former members are fenced, in milliseconds.
const FENCE_INTERVAL: u64 = 500;

impl Member {
    /// Promotes this member to a group of one, on an operator's request. Returns the last revision
    /// known to be committed; later ones may differ from the old group's.
    pub(crate) fn begin_epoch(
        &mut self,
        now: u64,
        engine: &Engine,
    ) -> Result<Revision, StoreError> {
        if self.versions.newest < KNOWS_ADVANCE {
            let message = format!(
                "lost revisions are skipped from version {KNOWS_ADVANCE} on: start this member \
                 without --group-version"
            );
            return Err(StoreError::Group(message.into()));
        }

        let revision = engine.revision();
        let promoted = self.raft.promote(now);
        promoted.map_err(|error| StoreError::Group(error.to_string().into()))?;

        // The pending requests were meant for the old group.
        self.questions.fail_waiters(u64::MAX, &StoreError::NoLeader);
        tracing::warn!(
            term = %self.raft.term(),
            "promoted this member; continuing without the other members"
        );
        Ok(revision)
    }

    /// The commands to apply after a promotion, before any client is served or any member joins.
    pub(super) fn first_commands(&self, engine: &Engine) -> Vec<Command> {
        let membership = self.raft.membership();
        let is_alone = || membership.is_only(self.raft.id());

        match membership.epochs.last() {
            Some(start) if is_alone() && self.versions.newest >= KNOWS_ADVANCE => {
                epoch::first_commands(
                    &read_lock(&engine.keyspace()),
                    start,
                    self.raft.membership_before_epoch(),
                    self.shared,
                    self.wall_ms,
                )
            }
            _ => Vec::new(),
        }
    }

    /// Proposes the epoch's first commands if they are still due and nothing is in flight. This
    /// happens mid-term when a group promoted by an older build shrinks to one member.
    pub(super) fn finish_promotion(&mut self, now: u64, engine: &Engine) {
        if self.leads() && self.applied.index == self.raft.last().index {
            let first = self.first_commands(engine);
            if !first.is_empty() {
                self.propose(now, &first);
            }
        }
    }

    /// As the leader of a new epoch, stops the former members that can be reached.
    pub(super) fn fence_former(&mut self, now: u64, engine: &Engine) {
        if now < self.fence_at || self.raft.epoch() == 0 || !self.leads() {
            return;
        }
        self.fence_at = now + FENCE_INTERVAL;
        let members = &self.raft.membership().members;
        let former = epoch::former_members(&read_lock(&engine.keyspace()), members);
        former.into_iter().for_each(|id| self.raft.fence(id));
    }
}
