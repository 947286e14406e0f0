//! The error of a diagnosis that cannot be made.

use alloc::string::String;

use knarr_api_core::Status;

/// Why there is no finding.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiagnosisError {
    /// The user may not read an object.
    #[error("{0}")]
    Forbidden(String),
    /// Another request failed.
    #[error("{0}")]
    Request(String),
    /// The question is malformed, or names an object that does not exist.
    #[error("{0}")]
    Invalid(String),
}

impl DiagnosisError {
    /// The text for the user.
    pub fn message(&self) -> &str {
        let (Self::Forbidden(message) | Self::Request(message) | Self::Invalid(message)) = self;
        message
    }

    /// The same kind of error with another text.
    #[must_use]
    pub fn with_message(&self, message: String) -> Self {
        match self {
            Self::Forbidden(_) => Self::Forbidden(message),
            Self::Request(_) => Self::Request(message),
            Self::Invalid(_) => Self::Invalid(message),
        }
    }
}

impl From<Status> for DiagnosisError {
    fn from(status: Status) -> Self {
        match status.code {
            403 => Self::Forbidden(status.message),
            _ => Self::Request(status.message),
        }
    }
}

impl From<String> for DiagnosisError {
    fn from(message: String) -> Self {
        Self::Invalid(message)
    }
}

impl From<&str> for DiagnosisError {
    fn from(message: &str) -> Self {
        Self::Invalid(message.into())
    }
}
