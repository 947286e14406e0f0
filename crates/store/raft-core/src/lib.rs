//! The Raft consensus algorithm, without IO.
//!
//! The inputs are messages, time and proposals; the outputs are messages, writes, committed entries
//! and reads. Names follow Ongaro's dissertation ("§") and etcd's raft. The simulator in `tests/`
//! checks correctness (`cargo xtask sim`); its `member.rs` and `world.rs` are a minimal example of
//! a caller.
//!
//! # The caller's duties
//! 1. After each input ([`Raft::step`], [`Raft::handle_timeout`], [`Raft::propose`], …), take
//!    [`Raft::ready`] until it is empty. Call [`Raft::handle_timeout`] at [`Raft::poll_timeout`].
//! 2. Send `messages` immediately, in any order; the network may drop, duplicate and delay them. A
//!    [`Body::Snapshot`] has no data: read the chunk at its offset from the named snapshot, or call
//!    [`Raft::snapshot_gone`].
//! 3. Write `hard_state`, `pieces` and `entries` in that order, after those of earlier `Ready`s.
//!    Sync them, then call [`Raft::persisted`] with the number. Nothing has to block on this: the
//!    core withholds output that depends on the disk. After a crash, any prefix of the unsynced
//!    writes may survive. An entry truncates the log from its index. The last chunk of a snapshot
//!    replaces the log and the state.
//! 4. Apply `committed` in order, after `pieces`. These entries are also durable locally. A
//!    proposal succeeded if the entry at its index has its term; otherwise it is lost.
//! 5. Answer a read once the applied index has reached the read index.
//! 6. Use timeouts: proposals and reads may be lost with their leader.
//! 7. Periodically make a snapshot durable and call [`Raft::compact`]; also when
//!    [`Raft::needs_snapshot`]. The snapshot must include the last applied non-empty command. If
//!    possible, keep it readable while it is being sent.
//! 8. Treat a disk that failed or lost synced data as a lost member, which rejoins under a new id.
//!    If the core detects this first, it sets [`Ready::amnesia`].
//! 9. Authenticate messages: the core assumes that they come from members.
//!
//! For a [`Witness`], make [`Witness::state`] durable before sending a response.
//!
//! # Fault tolerance
//! *Temporary failures* (crash, partition): any minority of the voters, including witnesses.
//!
//! *Permanent failures* (disk loss): also any minority, as long as the in-sync data voters
//! outnumber a minority. Two members and a witness thus survive the loss of either member. But once
//! one has been unreachable for an election timeout, the other continues with the witness, and new
//! writes are on one disk. If that disk is lost before the first member catches up, those entries
//! are lost. The group then stops rather than continue without them, because the witness knows that
//! they existed. [`Raft::loss_of`] reports what losing given members would cost. The rule is in
//! `commit.rs` and its justification in `docs/adr/consensus.md`.
//!
//! *Loss of a site*: an operator promotes a member elsewhere ([`Raft::promote`]). Entries that it
//! had not received are lost; [`Raft::members`] reports that lag continuously. [`Restored::force`]
//! promotes a member that is not running.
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
mod trim;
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
