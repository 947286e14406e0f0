//! The commands in the log, and the results of applying them.

use alloc::boxed::Box;
use alloc::sync::Arc;

use crate::model::{LeaseId, Revision, Txn, TxnResponse};
use crate::settings::Change;

/// The maximum lease TTL, in seconds (etcd's limit).
pub const MAX_LEASE_TTL_SECS: i64 = 9_000_000_000;

/// One entry of the replicated log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Compare, then write and read.
    Txn(Txn),
    /// A transaction whose author is recorded if it writes.
    Authored {
        /// Opaque to the store.
        author: Arc<str>,
        /// The transaction.
        txn: Txn,
    },
    /// Forgets versions that were superseded before `revision`.
    Compact {
        /// The oldest revision that stays readable.
        revision: Revision,
    },
    /// Grants a lease.
    LeaseGrant {
        /// The wanted id; 0 lets the keyspace choose one.
        id: LeaseId,
        /// Time to live in seconds.
        ttl_secs: i64,
        /// The store's clock in milliseconds. The lease first expires at `now + ttl`.
        now: u64,
    },
    /// Revokes a lease and deletes its keys. The store also sends this on expiry.
    LeaseRevoke {
        /// The lease id.
        id: LeaseId,
    },
    /// Changes the settings.
    Settings(Change),
    /// A command that applies only if the settings are still at the version that authorized it.
    Under {
        /// The expected settings version.
        settings: u64,
        /// The guarded command; not another `Under`.
        command: Box<Command>,
    },
    /// The wall-clock time before the next command.
    Time {
        /// Milliseconds since 1970.
        wall_ms: u64,
    },
    /// Bumps the revision and marks everything before it compacted, because clients may have seen
    /// those revisions from another state.
    Advance {
        /// The newest revision from then on.
        revision: Revision,
    },
}

/// The result of an applied command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The transaction ran.
    Txn(TxnResponse),
    /// The keyspace is compacted; the revision did not move.
    Compact(Revision),
    /// The lease was granted.
    LeaseGrant {
        /// Its id.
        id: LeaseId,
        /// Its time to live in seconds.
        ttl_secs: i64,
    },
    /// The lease and its keys were deleted. Holds the resulting revision.
    LeaseRevoke(Revision),
    /// The settings were changed. Holds their new version.
    Settings(u64),
    /// The time was recorded.
    Time,
    /// The revision was advanced to this one.
    Advance(Revision),
}

/// An answer, or why the command changed nothing.
pub type Outcome = Result<Answer, Refusal>;

/// Why a command changed nothing. All are the caller's fault and final: a retry gets the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// A key is empty.
    #[error("key is not provided")]
    EmptyKey,
    /// One transaction writes a key twice (or puts what it also deletes).
    #[error("duplicate key given in txn request")]
    DuplicateKey,
    /// Transactions are nested deeper than [`crate::MAX_TXN_DEPTH`].
    #[error("transactions are nested too deep")]
    TooDeep,
    /// The lease does not exist.
    #[error("requested lease not found")]
    LeaseNotFound,
    /// The lease exists already.
    #[error("lease already exists")]
    LeaseExists,
    /// The time to live is over [`MAX_LEASE_TTL_SECS`].
    #[error("too large lease TTL")]
    LeaseTtlTooLarge,
    /// The revision is compacted away already; the compaction revision.
    #[error("required revision has been compacted (compacted at {})", .0.0)]
    Compacted(Revision),
    /// The revision is in the future. Holds the current revision.
    #[error("required revision is a future revision (current is {})", .0.0)]
    FutureRevision(Revision),
    /// The key to amend does not exist.
    #[error("key not found")]
    KeyNotFound,
    /// The settings changed since the command was authorized. Holds their version; authorize again.
    #[error("the settings changed (now at {0})")]
    SettingsChanged(u64),
}
