//! The error of a build. It is text, because users and scripts see upstream's chain of messages.

use alloc::format;
use alloc::string::String;
use core::fmt;

pub(crate) type Result<T> = core::result::Result<T, Error>;

/// A build error. kubectl prints it after `error: ` and exits with 1.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    pub(crate) cause: Cause,
    pub(crate) message: String,
}

/// The causes that a caller inside the crate treats specially.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    HttpStatus,
    MalformedYaml,
    WrongNodeKind,
    Other,
}

impl Error {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self::with_cause(Cause::Other, message)
    }

    pub(crate) fn with_cause(cause: Cause, message: impl Into<String>) -> Self {
        Self { cause, message: message.into() }
    }

    /// Names the file if the cause is its syntax.
    pub(crate) fn in_file(mut self, path: &str) -> Self {
        if self.cause == Cause::MalformedYaml {
            self.message += &format!(" in File: {path}");
        }
        self
    }

    pub(crate) fn prefixed(self, prefix: impl fmt::Display) -> Self {
        Self { cause: self.cause, message: format!("{prefix}: {}", self.message) }
    }
}

/// Returns an error with a formatted message.
macro_rules! fail {
    ($($argument:tt)*) => {
        return Err($crate::error::Error::new(alloc::format!($($argument)*)))
    };
}
pub(crate) use fail;
