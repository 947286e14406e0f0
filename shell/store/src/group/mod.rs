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

pub use epoch::{
    BUMP, KNOWS_ADVANCE, KNOWS_HASHES, LEAVING, MEMBERS, VERSION, agreed, former_members,
    promoted_after, recorded_ids,
};
pub(crate) use member::Member;
pub(crate) use purge::committed;
pub(crate) use raft_loop::Input;
pub use rejoin::{Kept, keep_shared};
pub(crate) use restore::read;
pub use restore::{Owner, owner};
pub use start::{ForcePreview, plan_start, prepare_start, preview_force};
pub(crate) use waiting::{Asker, Question, Told};
pub use witness::{WitnessInbox, WitnessStore};

/// The way to other members.
pub trait Network: Debug + Send + Sync + 'static {
    /// Sends a frame, which goes to [`crate::Store::deliver`] there. It may be lost, and must not
    /// wait; but none comes twice, and what comes was sent by a member. Whether it is on its way:
    /// if not, it never comes.
    fn send(&self, to: MemberId, frame: Bytes) -> bool;
}

/// What a member of a group is told.
#[derive(Clone, Debug)]
pub struct GroupConfig {
    /// Who begins a new group; nobody for a member that joins one. Only looked at when the
    /// directory is new.
    pub members: Members,
    /// Without a leader for so many milliseconds, and up to twice as many, a member campaigns.
    pub election_timeout: u64,
    /// How often a leader is heard of, in milliseconds.
    pub heartbeat_interval: u64,
    /// How it knows that it still leads when it answers a read.
    pub reads: ReadMode,
    /// The versions of a group that it takes part in.
    pub versions: Versions,
    /// A random number, another one at each start.
    pub seed: u64,
    /// The way to the others.
    pub network: Arc<dyn Network>,
}

/// What a member knows of its group. Who watches it is not told of each entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupStatus {
    /// The newest term.
    pub term: u64,
    /// Who leads.
    pub leader: Option<MemberId>,
    /// The last entry that is known to be committed.
    pub commit: u64,
    /// The last one that is applied here.
    pub applied: u64,
    /// Who belongs to it. A learner with a priority is to be a voter once it has caught up.
    pub members: Members,
    /// Where it went on without most of its members, each time.
    pub epochs: Vec<EpochStart>,
    /// The version of the store's settings, where members say who they are.
    pub settings: u64,
    /// The newest entry that the leader is known to have committed.
    pub heard: u64,
    /// When this member last had everything up to there, by the store's clock; `None` if it has not
    /// since it was started.
    pub synced_at: Option<u64>,
    /// A newer group began without this member, which has stopped.
    pub is_superseded: bool,
}

impl GroupStatus {
    /// How many entries are committed, as far as this member heard, that it has not applied.
    pub fn entries_behind(&self) -> u64 {
        self.heard.saturating_sub(self.applied)
    }

    /// How many milliseconds ago it had everything.
    pub fn behind_since(&self, now: u64) -> Option<u64> {
        self.synced_at.map(|at| now.saturating_sub(at))
    }
}

/// How a group stands, as its leader knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterStatus {
    /// Who leads.
    pub leader: MemberId,
    /// The last committed entry.
    pub commit: u64,
    /// How everybody keeps up.
    pub members: Vec<MemberStatus>,
    /// What it would cost to lose each of the sets of members that were asked about.
    pub losses: Vec<Loss>,
}
