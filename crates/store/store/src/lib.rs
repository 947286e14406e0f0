//! The storage engine: a write-ahead log on disk, and the writer that applies it to the keyspace.
//!
//! One totally ordered log of commands is the source of truth. A command is appended, made durable
//! by an fdatasync shared with its batch, and only then applied to the keyspace, in log order. So
//! no revision is visible before it is durable, and a failed append leaves nothing to undo. A
//! transaction is evaluated at its position in the log, never against what its sender last read.
//! (Rejected: applying at append time and hiding the result until the sync. It answers no sooner,
//! needs an undo for a failed append, and does not work once a quorum has to agree.)
//!
//! Life of a write: [`Store::txn`] → bounded queue → the writer takes all pending commands as one
//! batch → `Log::append` → fdatasync → `Keyspace::apply` → replies and watchers. The writer has its
//! own thread; a lone command ([`Store::together`]) may be committed by the sending thread.
//!
//! * `disk`, `clock`, `spawn` – I/O abstractions; `sim` – their simulated implementations, for the
//!   tests of every crate.
//! * `record` – the encoding of file headers and records; `append` – direct I/O appends;
//!   `read_ahead` – reads at startup; `log` – segments; `items` – incremental iteration over the
//!   state; `checkpoint` – the state on disk; `recovery` – startup from these files; `archive` –
//!   history evicted from memory; `past` – reads across memory and archive.
//! * `engine` – the above as one deterministic machine; `queue`, `writer` – its driver; `store` –
//!   its handle; `watch` – cursors; `catch_up` – their reads of the history; `backup` – snapshots
//!   in etcd's format, and restore; `usage` – size accounting; `measure` – counters and disk
//!   latency.
//! * `group` – the replicated store, where Raft decides what is committed.
//! * `external` – the other backend: an external etcd, mirrored behind the same handle.
//!
//! Invariants: only this crate touches the data directory. Values are opaque here.

mod append;
mod archive;
mod backup;
mod catch_up;
mod checkpoint;
mod clock;
mod config;
mod disk;
mod engine;
mod error;
mod etcd_metrics;
pub mod external;
pub mod group;
mod io_throttle;
mod items;
mod log;
mod measure;
mod memory;
mod past;
mod purge;
mod queue;
mod read_ahead;
mod record;
mod recovery;
pub mod sim;
mod spawn;
mod store;
mod usage;
mod watch;
mod writer;

pub use archive::{ArchiveJob, ExpiredRenewals};
pub use backup::{EtcdSnapshot, HashCheck, advance_items, read_etcd_snapshot, restore};
pub use checkpoint::CheckpointJob;
pub use clock::{Clock, SystemClock};
pub use config::{ArchiveConfig, AutoCompaction, HistoryCache, Identity, Renewals, StoreConfig};
pub use disk::{Disk, DiskFile, ReadDisk, RealDisk};
pub use engine::{Engine, Entry};
pub use error::{BackupError, OpenError, PastError, RestoreError, StoreError, WatchError};
pub use items::Items;
pub use knarr_etcd_core as etcd;
pub use knarr_mvcc_core as mvcc;
pub use log::{Segment, SegmentJob};
pub use measure::{Counter, Histogram, Measures};
pub use past::{Past, PastState};
pub use purge::purge_history;
pub use store::Store;
pub use usage::Weights;
pub use watch::{Watch, WatchNotifier};
