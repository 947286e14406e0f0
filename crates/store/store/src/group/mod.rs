//! The replicated store: a member of a Raft group, where consensus decides what is committed and in
//! which order.
//!
//! Its log holds Raft records instead of commands ([`record`]); checkpoints, history and everything
//! else are as in a standalone store. The writer thread drives `knarr_raft_core`: it takes input
//! from callers and peers, persists what Raft requires, applies committed entries, and replies.
//! Every member accepts writes and forwards them to the leader.
//!
//! * `member` – the Raft core and its I/O; `raft_loop` – the writer's loop for a member; `waiting`
//!   – pending requests; `snapshots` – checkpoint transfer between members;
//! * `witness` – a member that only votes, without a store;
//! * `record` – log records; `frame` – peer messages; `codec` – the encoding of both; `restore` –
//!   recovery at startup; `rejoin` – the state that a member keeps after another site's promotion;
//!   `epoch` – the first commands after a promotion;
//! * `start` – bootstrapping a group, and forcing a new epoch; `marker` – facts that outlive a
//!   restart.
//!
//! Invariant: a command is never proposed to a leader while it may be in the log of another one.

mod codec;
mod epoch;
mod frame;
mod marker;
mod member;
mod purge;
mod raft_loop;
mod record;
mod rejoin;
mod restore;
mod snapshots;
mod start;
mod waiting;
mod witness;

use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;
pub use knarr_raft_core as consensus;
use knarr_raft_core::{EpochStart, Loss, MemberId, MemberStatus, Members, ReadMode, Versions};

pub(crate) use epoch::is_promotion_record;
pub use epoch::{
    KNOWS_ADVANCE, KNOWS_AUTHORS, KNOWS_HASHES, KNOWS_KUBERNETES_VERSION, LEAVING, MEMBERS,
    VERSION, agreed, former_members, promoted_after, recorded_ids, setting_key,
};
pub(crate) use member::Member;
pub(crate) use purge::committed;
pub(crate) use raft_loop::Input;
pub use rejoin::{RetainedState, copy_shared_state};
pub(crate) use restore::read;
pub use restore::{Owner, owner};
pub use start::{ForcePreview, plan_start, prepare_start, preview_force};
pub(crate) use waiting::{LeaderResponse, Question, ReplyChannel};
pub use witness::{WitnessInbox, WitnessStore};

/// etcd's error for an unknown member ID.
pub const MEMBER_NOT_FOUND: &str = "member not found";

/// The transport to other members.
pub trait Network: Debug + Send + Sync + 'static {
    /// Sends a frame, which the peer passes to [`crate::Store::deliver`]. Must not block. Frames
    /// may be lost, but are never duplicated, and only come from members. Returns false if the
    /// frame will certainly not arrive.
    fn send(&self, to: MemberId, frame: Bytes) -> bool;
}

/// A member's Raft configuration.
#[derive(Clone, Debug)]
pub struct GroupConfig {
    /// The initial members of a new group; empty when joining one. Used only if the directory is
    /// new.
    pub members: Members,
    /// The election timeout in milliseconds; a member campaigns after between one and two times
    /// this without a leader.
    pub election_timeout: u64,
    /// The leader's heartbeat interval, in milliseconds.
    pub heartbeat_interval: u64,
    /// How the leader confirms its leadership for a read.
    pub reads: ReadMode,
    /// The cluster versions that this member supports.
    pub versions: Versions,
    /// A random seed, different at each start.
    pub seed: u64,
    /// The transport to the other members.
    pub network: Arc<dyn Network>,
}

/// The group's status as seen by this member. Watchers are not notified for every entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupStatus {
    /// The newest term.
    pub term: u64,
    /// The current leader.
    pub leader: Option<MemberId>,
    /// The last entry that is known to be committed.
    pub commit: u64,
    /// The last one that is applied here.
    pub applied: u64,
    /// The memory that the Raft log uses.
    pub log_bytes: usize,
    /// The membership. A learner with a priority is promoted to voter once it has caught up.
    pub members: Members,
    /// The start of each epoch, where the group continued without a majority of its members.
    pub epochs: Vec<EpochStart>,
    /// The version of the store's settings, which hold the members' attributes.
    pub settings: u64,
    /// The newest entry that the leader is known to have committed.
    pub leader_commit: u64,
    /// When this member was last caught up with that entry, by the store's clock; `None` if not
    /// since it started.
    pub synced_at: Option<u64>,
    /// On the leader: when the others will have replaced it unless it runs again, by the store's
    /// clock.
    pub leads_until: Option<u64>,
    /// A newer group began without this member, which has stopped.
    pub is_superseded: bool,
}

impl GroupStatus {
    /// The number of entries known to be committed but not yet applied here.
    pub fn entries_behind(&self) -> u64 {
        self.leader_commit.saturating_sub(self.applied)
    }

    /// Milliseconds since this member was last caught up.
    pub fn behind_since(&self, now: u64) -> Option<u64> {
        self.synced_at.map(|at| now.saturating_sub(at))
    }
}

/// The cluster's status as seen by its leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterStatus {
    /// The current leader.
    pub leader: MemberId,
    /// The last committed entry.
    pub commit: u64,
    /// Each member's replication progress.
    pub members: Vec<MemberStatus>,
    /// The effect of losing each of the requested sets of members.
    pub losses: Vec<Loss>,
}
