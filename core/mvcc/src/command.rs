//! The commands in the log, and the results of applying them.

use alloc::boxed::Box;
use core::fmt;

use crate::model::{LeaseId, Revision, Txn, TxnResponse};
use crate::settings::Change;

/// The maximum lease TTL, in seconds (etcd's limit).
pub const MAX_LEASE_TTL_SECS: i64 = 9_000_000_000;

/// One entry of the replicated log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Compare, then write and read.
    Txn(Txn),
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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// A key is empty.
    EmptyKey,
    /// One transaction writes a key twice (or puts what it also deletes).
    DuplicateKey,
    /// Transactions are nested deeper than [`crate::MAX_TXN_DEPTH`].
    TooDeep,
    /// The lease does not exist.
    LeaseNotFound,
    /// The lease exists already.
    LeaseExists,
    /// The time to live is over [`MAX_LEASE_TTL_SECS`].
    LeaseTtlTooLarge,
    /// The revision is compacted away already; the compaction revision.
    Compacted(Revision),
    /// The revision is in the future. Holds the current revision.
    FutureRevision(Revision),
    /// The key to amend does not exist.
    KeyNotFound,
    /// The settings changed since the command was authorized. Holds their version; authorize again.
    SettingsChanged(u64),
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::EmptyKey => f.write_str("key is not provided"),
            Self::DuplicateKey => f.write_str("duplicate key given in txn request"),
            Self::TooDeep => f.write_str("transactions are nested too deep"),
            Self::LeaseNotFound => f.write_str("requested lease not found"),
            Self::LeaseExists => f.write_str("lease already exists"),
            Self::LeaseTtlTooLarge => f.write_str("too large lease TTL"),
            Self::KeyNotFound => f.write_str("key not found"),
            Self::SettingsChanged(now) => write!(f, "the settings changed (now at {now})"),
            Self::Compacted(at) => {
                write!(f, "required revision has been compacted (compacted at {})", at.0)
            }
            Self::FutureRevision(at) => {
                write!(f, "required revision is a future revision (current is {})", at.0)
            }
        }
    }
}

impl core::error::Error for Refusal {}
