//! Limits the log in memory. Applied entries beyond [`crate::Config::log_bytes`] are dropped
//! without waiting for a snapshot, since the disk has them. A follower that needs one of them gets
//! a snapshot instead, which the caller takes on demand.
//!
//! That snapshot may end at the last applied command, so later entries are never dropped: a
//! follower could not get them, and the next command may need that follower for its quorum.

use crate::progress::{Progress, ProgressState};
use crate::raft::{Raft, State};

/// A leader keeps the entries for a member that has been silent for fewer election timeouts.
const SILENT_TIMEOUTS: u64 = 10;
/// The same for a member that receives a snapshot, which is silent while it loads that.
const SNAPSHOT_SILENT_TIMEOUTS: u64 = 600;

impl Raft {
    /// The memory that the log's entries use.
    pub fn log_bytes(&self) -> usize {
        self.log.bytes()
    }

    /// Whether a follower waits for a newer snapshot, because entries after the last one have been
    /// dropped.
    pub fn needs_snapshot(&self) -> bool {
        let is_behind = |follower: &Progress| follower.next_index <= self.log.trimmed();
        self.is_snapshot_stale() && self.live_followers().any(is_behind)
    }

    /// Whether the log in memory cannot continue from the last snapshot.
    pub(crate) fn is_snapshot_stale(&self) -> bool {
        self.snapshot.position.index < self.log.trimmed()
    }

    pub(crate) fn trim(&mut self) {
        if self.log.bytes() > self.config.log_bytes {
            let needed = self.live_followers().map(|follower| follower.match_index);
            let covered = self.log.last_command(self.applied);
            self.log.trim(needed.fold(covered, u64::min), self.config.log_bytes);
        }
    }

    /// The members that this leader replicates entries to, and that have responded lately.
    fn live_followers(&self) -> impl Iterator<Item = &Progress> {
        let others = self.lead.progress.iter().filter(|(id, _)| **id != self.config.id);
        others.map(|(_, progress)| progress).filter(|progress| {
            let timeouts = match progress.state {
                _ if self.state != State::Leader => return false,
                ProgressState::Witness { .. } => return false,
                ProgressState::Snapshot { .. } => SNAPSHOT_SILENT_TIMEOUTS,
                _ => SILENT_TIMEOUTS,
            };
            self.now < progress.last_contact_at + timeouts * self.config.election_timeout
        })
    }
}
