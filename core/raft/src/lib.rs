//! Consensus: one order of entries for a group of members, by the Raft algorithm, as a pure core.
//!
//! Messages, times and proposals go in; messages, writes, committed entries and reads come out.
//! Names are those of Ongaro's dissertation and of etcd's raft; "§" is the dissertation. The
//! simulator in `tests/` is the judge (`cargo xtask sim`), and a shell in small: `member.rs` and
//! `world.rs`.
//!
//! # What the caller does
//! 1. After each input ([`Raft::step`], [`Raft::handle_timeout`], [`Raft::propose`], …) it takes
//!    [`Raft::ready`] until that is empty, and calls [`Raft::handle_timeout`] at
//!    [`Raft::poll_timeout`].
//! 2. `messages` are sent at once, in any order; the network may lose, repeat and delay them. A
//!    [`Body::Snapshot`] leaves without bytes: the caller reads the piece at its offset from the
//!    snapshot that it names, or says [`Raft::snapshot_gone`].
//! 3. `hard_state`, `pieces` and `entries` are written in this order, behind those of every `Ready`
//!    before, and synced; then [`Raft::persisted`] is called with the number. Nothing has to wait
//!    for that: what depends on the disk leaves the core only afterwards. After a crash any
//!    beginning of what was not synced may be there. An entry replaces what the log has from its
//!    index on. The last piece of a snapshot replaces the log and the state.
//! 4. `committed` is applied in order, after `pieces`. They are durable here, too. The proposer's
//!    command succeeded if the entry at its index has its term, otherwise it is lost.
//! 5. A read is answered from the state once that has reached the read's index.
//! 6. Proposals and reads may vanish with their leader: callers have timeouts.
//! 7. Now and then a snapshot of the state is made durable, and [`Raft::compact`] told. One that is
//!    being sent stays readable, if that can be.
//! 8. A disk that failed or lost something that was synced is a lost member: it comes back under a
//!    new id. If the core notices first, [`Ready::amnesia`] says so.
//! 9. Messages are from members: the caller authenticates them.
//!
//! A [`Witness`] has one duty: [`Witness::state`] is durable before an answer leaves.
//!
//! # Which losses a group stands
//! *For a time* (a crash, a partition): any minority of the voters, witnesses among them.
//!
//! *For good* (the disk is gone): any minority too, as long as more voters have data, and are in
//! sync, than a minority has members. So two members and a witness lose nothing with either of
//! them. But once one of the two has been silent for an election timeout, the other goes on with
//! the witness alone, and what is written then lies on one disk. If that is lost before the first
//! one has caught up, those entries are lost, and the group stops rather than go on without them:
//! the witness knows that they existed. [`Raft::loss_of`] says at any moment what the loss of given
//! members would cost. `commit.rs` has the rule, and `docs/adr/consensus.md` why it is enough.
//!
//! *A whole city*: a member elsewhere is promoted by a person ([`Raft::promote`]). What it had not
//! received is lost, and [`Raft::members`] shows all the time how much that would be.
//! [`Restored::force`] does the same to a member that is not running.
#![no_std]

extern crate alloc;

mod addresses;
mod ballot;
mod commit;
mod config;
mod corruption;
mod election;
mod epoch;
mod follower;
mod leader;
mod log;
mod membership;
mod message;
mod progress;
mod propose;
mod raft;
mod read;
mod ready;
mod start;
mod term;
mod version;
mod witness;

pub use addresses::AddressBook;
pub use commit::{Loss, MemberStatus};
pub use config::{Config, ReadMode};
pub use corruption::{Alarm, CheckStatus, CorruptionCheck, HashReport};
pub use epoch::{Fence, PromoteError};
pub use membership::{Damaged, EpochStart, Member, Members, Membership, Role};
pub use message::{Beat, Body, Campaign, Entry, Message, Payload, Snapshot, SnapshotPiece};
pub use propose::ProposeError;
pub use raft::{Raft, Received, Restored, State};
pub use ready::{HardState, ReadState, Ready, ReceivedPiece};
pub use start::{DataDir, Start, StartOptions};
pub use term::{MemberId, Millis, Position, Term};
pub use version::{VersionError, Versions, next_version};
pub use witness::{Witness, WitnessState};
