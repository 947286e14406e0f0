//! The error of IO that was done for a core crate, which has no `std::io::Error`.

use alloc::string::String;

/// A file, a program or a remote call failed. The core crate reports the text, and decides nothing
/// by it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct IoError(pub String);

impl From<String> for IoError {
    fn from(message: String) -> Self {
        Self(message)
    }
}

impl From<&str> for IoError {
    fn from(message: &str) -> Self {
        Self(message.into())
    }
}

impl From<&IoError> for IoError {
    fn from(error: &IoError) -> Self {
        error.clone()
    }
}

impl From<IoError> for String {
    fn from(error: IoError) -> Self {
        error.0
    }
}
