//! Errors of loading and using a client configuration.

use alloc::string::String;
use alloc::vec::Vec;

/// A configuration error, which no retry resolves. The texts are upstream's, and never quote a
/// secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// No file, flag or Pod environment names a server.
    #[error("invalid configuration: no configuration has been provided")]
    Empty,
    /// The selected cluster, user or context breaks these rules. kubectl prints them as a list.
    #[error("invalid configuration: {}", aggregate(.0))]
    Invalid(Vec<String>),
    /// The selected context does not exist, and no other rule is broken. Holds the message.
    #[error("invalid configuration: {0}")]
    MissingContext(String),
    /// A file cannot be read or parsed, or a name or value is wrong.
    #[error("{0}")]
    Other(String),
}

impl From<String> for Error {
    fn from(text: String) -> Self {
        Self::Other(text)
    }
}

/// Why a request has no credentials. Only [`CredentialError::Failed`] is worth a retry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub enum CredentialError {
    /// The plugin cannot run as configured: it is missing, not allowed, or needs a terminal.
    Config(String),
    /// The plugin ran and failed, as when its identity provider is unreachable.
    Failed(String),
    /// The plugin's output is malformed.
    Invalid(String),
    /// The token or the certificate was obtained, but cannot be used in a request.
    Unusable(String),
}

impl CredentialError {
    /// Prefixes the message with the operation that failed.
    #[must_use]
    pub fn context(mut self, operation: &str) -> Self {
        let (Self::Config(why) | Self::Failed(why) | Self::Invalid(why) | Self::Unusable(why)) =
            &mut self;
        *why = alloc::format!("{operation}: {why}");
        self
    }
}

/// Joins messages as upstream's aggregate error does.
pub(crate) fn aggregate(messages: &[String]) -> String {
    match messages {
        [only] => only.clone(),
        _ => alloc::format!("[{}]", messages.join(", ")),
    }
}
