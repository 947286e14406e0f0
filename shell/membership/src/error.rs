//! The crate's error type.

use std::{fmt, io};

use knarr_client::ClientError;
use knarr_etcd::{TlsError, TokenError};
use knarr_pki::PkiError;
use knarr_store::OpenError;

/// Why a member could not start or join, or a token could not be used.
#[derive(Debug)]
pub enum Error {
    /// The configuration is invalid or unsafe.
    Config(String),
    /// The data directory is unusable, or does not fit the configuration.
    DataDir(String),
    /// No member admitted this one.
    Join(String),
    /// A join token is missing, malformed or rejected.
    Token(String),
    /// A forced start was declined by the operator or by a safety check.
    Cancelled(String),
    /// A listener, the random number generator or the cipher failed.
    System(String),
    /// An I/O error, unchanged.
    Io(io::Error),
    /// An error of the store, the API client or the PKI, unchanged.
    Source(Box<dyn std::error::Error + Send + Sync>),
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Config(why)
            | Self::DataDir(why)
            | Self::Join(why)
            | Self::Token(why)
            | Self::Cancelled(why)
            | Self::System(why) => f.write_str(why),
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
    OpenError,
    ClientError,
    PkiError,
    TlsError,
    TokenError,
    knarr_backup::Error,
    serde_json::Error,
    base64::DecodeError
);
