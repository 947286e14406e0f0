//! The MVCC store: a revisioned keyspace of opaque values, with etcd's data model.
//!
//! [`Keyspace::apply`] is a pure function from (state, command) to (state, outcome); time enters
//! through commands. The store shell makes each command durable in the log before applying it, and
//! replays the log through the same function after a crash, so members with the same log have the
//! same state.
//!
//! * `model` – data types; `command` – log commands and results; `codec` – their encoding.
//! * `check` – stateless validation; `txn` – transactions; `query` – range reads.
//! * `keyspace` – all versions of every key; `keys` – the key index; `version` – one version;
//!   `history` – the events that watchers read; `segment` – their index by key; `cache` – how
//!   many more of them a large store keeps.
//! * `mirror` – following another store; `lease` – leases; `settings` – metadata outside the
//!   keyspace; `snapshot` – the whole state as a stream of items.
//! * `time` – revision timestamps; `past` – reconstructing old states; `revert` – restoring them.
//! * `authors` – the author of each revision; `budget` – the storage quota; `compactor` –
//!   auto-compaction.
#![no_std]

extern crate alloc;

mod authors;
mod budget;
mod cache;
mod check;
mod codec;
mod command;
mod compactor;
mod history;
mod keys;
mod keyspace;
mod lease;
mod mirror;
mod model;
mod past;
mod query;
mod recovery;
mod revert;
mod segment;
mod settings;
mod snapshot;
mod time;
mod trim;
mod txn;
mod version;

pub use authors::{AuthorRun, AuthoredEvent, Authors, ReverseBatch};
pub use cache::{HistoryCache, HistoryLimits};
pub use check::MAX_TXN_DEPTH;
pub use codec::CodecError;
pub use command::{Answer, Command, MAX_LEASE_TTL_SECS, Outcome, Refusal};
pub use compactor::{AutoCompaction, Compactor};
pub use history::{Compacted, EventBatch, Piece, Selection};
pub use keyspace::{Keyspace, ReadError};
pub use lease::Lease;
pub use model::*;
pub use past::{Omitted, Undo};
pub use recovery::BUMP;
pub use revert::{Revert, RevertPolicy};
pub use segment::{KeyHash, Segment};
pub use settings::{Change, Settings};
pub use snapshot::{Item, Meta, Restore, RestoreError, Walk};
pub use time::{Mark, Marks};
pub use trim::{Tally, Trim};
pub use version::Version;
