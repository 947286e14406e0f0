//! The crate's error type.

use std::{fmt, io};

use knarr_store::mvcc::RestoreError;
use knarr_store::{BackupError, PastError, StoreError};

/// Why a backup, a restore or a history query failed.
#[derive(Debug)]
pub enum Error {
    /// An encryption key or passphrase is unusable.
    Key(String),
    /// The S3 URL, endpoint or credentials are unusable.
    S3(String),
    /// The store is unreadable, or does not cover the requested point in time.
    History(String),
    /// An in-place restore was refused or is incomplete.
    Restore(String),
    /// An I/O error, unchanged.
    Io(io::Error),
    /// An error of the store or the cipher, unchanged.
    Source(Box<dyn std::error::Error + Send + Sync>),
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Key(why) | Self::S3(why) | Self::History(why) | Self::Restore(why) => {
                f.write_str(why)
            }
            Self::Io(error) => error.fmt(f),
            Self::Source(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Io(error) => error.source(),
            Self::Source(error) => error.source(),
            _ => None,
        }
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

macro_rules! from_source {
    ($($source:ty),*) => {$(
        impl From<$source> for Error {
            fn from(error: $source) -> Self {
                Self::Source(Box::new(error))
            }
        }
    )*};
}

from_source!(
    StoreError,
    PastError,
    BackupError,
    RestoreError,
    age::EncryptError,
    tokio::task::JoinError
);
