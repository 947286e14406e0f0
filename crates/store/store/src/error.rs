//! The store's error types, one per API boundary.

use std::io;
use std::path::Path;
use std::sync::Arc;

use knarr_mvcc_core::{Compacted, Refusal, Revision};

/// Why a store cannot be opened. Nothing on disk was changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process holds the data directory.
    #[error(
        "another knarr is running on {dir}{}",
        .pid.map(|pid| format!(" (pid {pid})")).unwrap_or_default()
    )]
    Locked {
        /// The data directory.
        dir: String,
        /// The holder's process id, where it is known.
        pid: Option<u32>,
    },
    /// The files contradict acknowledged writes: they were damaged or modified.
    #[error("{file} is damaged at offset {offset}: {what}")]
    Corrupt {
        /// The file name.
        file: String,
        /// The offset in the file, in bytes.
        offset: u64,
        /// The kind of damage.
        what: String,
    },
    /// The files were written by a newer knarr that says this one must not read them.
    #[error("{file} needs a knarr that reads format {oldest_reader} or newer")]
    TooNew {
        /// The file name.
        file: String,
        /// The oldest format version that may read it.
        oldest_reader: u32,
    },
    /// The files are intact, but cannot be used by this build or in this mode; holds the reason.
    #[error("{0}")]
    Unusable(String),
    /// The state is intact, but exceeds the memory budget.
    #[error(
        "{file} needs more than the memory budget of {budget} bytes for state and history: start \
         it with a larger budget, then reduce its size"
    )]
    TooLarge {
        /// The file name.
        file: String,
        /// The memory budget for state and history, in bytes.
        budget: usize,
    },
    /// The disk failed.
    #[error("{file}: {source}")]
    Io {
        /// Which file or directory.
        file: String,
        /// The cause.
        source: io::Error,
    },
}

/// Why a write did not happen, or may not have.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StoreError {
    /// The keyspace refused it; a retry gets the same.
    #[error("{0}")]
    Refused(#[source] Refusal),
    /// The command is larger than the limit; its size and the limit in bytes.
    #[error("request of {0} bytes is over the limit of {1}")]
    TooLarge(usize, usize),
    /// No space on the disk that has this directory. Nothing was written; later writes succeed once
    /// there is space.
    #[error("{}: No space left on device", .0.display())]
    Full(Arc<Path>),
    /// The write would exceed the memory budget for state and history. Nothing was written;
    /// deletions and compactions are still accepted, and later writes succeed once there is room.
    #[error("mvcc: database space exceeded")]
    NoSpace,
    /// The disk failed earlier. Whether the write survives shows after a restart.
    #[error("the store stopped after a disk failure: {0}")]
    Failed(Arc<str>),
    /// The store is closed; nothing was written.
    #[error("the store is closed")]
    Closed,
    /// The group has had no leader for a while; nothing was written.
    #[error("no leader")]
    NoLeader,
    /// A majority of the group disagrees with this member's state; nothing was read or written.
    #[error(
        "this member's state differs from the majority's: use another server, and see `knarr \
         sites`"
    )]
    Corrupt,
    /// The servers' shared state does not allow the change, as of the membership or the leader.
    #[error("{0}")]
    Group(Arc<str>),
    /// Encryption failed; the value is never written unencrypted.
    #[error("encryption at rest: {0}")]
    Encryption(Arc<str>),
    /// The external etcd rejected it with this message; nothing was written.
    #[error("etcd: {0}")]
    Etcd(Arc<str>),
    /// The external etcd's user lacks a permission; nothing was written.
    #[error("etcd: {0}")]
    EtcdPermissionDenied(Arc<str>),
    /// The external etcd is unreachable; nothing was written.
    #[error("etcd is unreachable: {0}")]
    Unreachable(Arc<str>),
    /// The outcome is unknown, as after a broken connection to etcd: the write may have been
    /// applied, or may still be.
    #[error("the outcome of the write is unknown: {0}")]
    Unknown(Arc<str>),
}

/// Why a file is not a valid etcd snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    /// It does not end with a sha256.
    #[error("the file has no sha256 trailer: it is truncated, or not a snapshot")]
    NoSum,
    /// Its sha256 does not match.
    #[error("sha256 mismatch: the file is damaged")]
    Sum,
    /// Its content is damaged, or not etcd's.
    #[error("{0}")]
    Content(knarr_etcd_core::ReadError),
}

/// Why a snapshot could not be restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// There are files already; none was touched.
    #[error("a complete or partial store already exists")]
    NotEmpty,
    /// The items are not a valid snapshot.
    #[error("{0}")]
    Items(knarr_mvcc_core::RestoreError),
    /// The disk failed.
    #[error("{0}")]
    Io(io::Error),
    /// The restored store cannot be opened.
    #[error("failed to open the restored store: {0}")]
    Open(OpenError),
    /// The restored store does not match the snapshot.
    #[error("the restored store does not match the snapshot")]
    Differs,
}

/// Why a watch ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    /// It asked for history that is gone: read the present, then watch from there.
    #[error("{0}")]
    Compacted(Compacted),
    /// The history that it asked for cannot be read back.
    #[error("{0}")]
    Past(PastError),
    /// The store is closed.
    #[error("the store is closed")]
    Closed,
}

/// Why a historical read failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PastError {
    /// The request is older than the retained history.
    #[error(
        "history begins at revision {}{}",
        .oldest.0,
        .since.map(|ms| format!(", {}", wall(ms))).unwrap_or_default()
    )]
    Gone {
        /// The oldest available revision.
        oldest: Revision,
        /// When that revision was superseded, in milliseconds since 1970, if known.
        since: Option<u64>,
    },
    /// The request needs [renewals](crate::Renewals) that are past their retention.
    #[error("the history of Lease renewals begins at revision {}", .oldest.0)]
    RenewalsExpired {
        /// All renewals after this revision are available.
        oldest: Revision,
    },
    /// The request needs a value that the archive's size limit has removed.
    #[error(
        "the history no longer has that version of {key}: its namespace or kind has \
         written the most, and was trimmed to stay within --history-size"
    )]
    Trimmed {
        /// The key.
        key: String,
        /// No earlier read of that key is sure to succeed.
        oldest: Revision,
    },
    /// The revision was compacted, and the read honours compaction; holds the oldest remaining
    /// revision.
    #[error("{}", Refusal::Compacted(*.0))]
    Compacted(Revision),
    /// The revision is in the future; holds the newest revision.
    #[error("{}", Refusal::FutureRevision(*.0))]
    Future(Revision),
    /// A time cannot be mapped to a revision, because the history is dated in the future.
    #[error(
        "the revisions after {} are dated {} or later, which is in the future: a server's clock \
         was ahead, or this one is behind; use a revision instead of a time",
        .after.0,
        wall(*.dated)
    )]
    ClockWasAhead {
        /// The last revision whose time is usable.
        after: Revision,
        /// The time of the next one, in milliseconds since 1970.
        dated: u64,
    },
    /// A history archive file is damaged.
    #[error("{file} is damaged at offset {offset}")]
    Damaged {
        /// The file name.
        file: String,
        /// The offset in the file, in bytes.
        offset: u64,
    },
    /// A history archive file, or an external etcd, cannot be read.
    #[error("{file}: {why}")]
    Io {
        /// The file name.
        file: String,
        /// The cause.
        why: String,
    },
}

impl PastError {
    pub(crate) fn trimmed(key: &[u8], oldest: Revision) -> Self {
        Self::Trimmed { key: String::from_utf8_lossy(key).into_owned(), oldest }
    }

    pub(crate) fn io(file: &str, error: &io::Error) -> Self {
        Self::Io { file: file.into(), why: error.to_string() }
    }
}

impl From<PastError> for WatchError {
    fn from(error: PastError) -> Self {
        match error {
            // The changes that led to the oldest known state are not retained.
            PastError::Gone { oldest, .. }
            | PastError::RenewalsExpired { oldest }
            | PastError::Trimmed { oldest, .. } => {
                Self::Compacted(Compacted { oldest: oldest.next() })
            }
            PastError::Compacted(oldest) => Self::Compacted(Compacted { oldest }),
            error => Self::Past(error),
        }
    }
}

/// Formats a time as RFC 3339.
fn wall(ms: u64) -> String {
    let moment = i64::try_from(ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    moment.map_or_else(|| format!("{ms} ms after 1970"), |moment| moment.to_string())
}
