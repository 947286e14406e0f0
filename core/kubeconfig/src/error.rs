//! Errors of loading and using a client configuration.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

/// A configuration error, which no retry resolves. The texts are upstream's, and never quote a
/// secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// No file, flag or Pod environment names a server.
    Empty,
    /// The selected cluster, user or context breaks these rules. kubectl prints them as a list.
    Invalid(Vec<String>),
    /// A file cannot be read or parsed, or a name or value is wrong.
    Other(String),
}

impl From<String> for Error {
    fn from(text: String) -> Self {
        Self::Other(text)
    }
}

impl core::error::Error for Error {}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Empty => f.write_str("invalid configuration: no configuration has been provided"),
            Self::Invalid(problems) => write!(f, "invalid configuration: {}", aggregate(problems)),
            Self::Other(text) => f.write_str(text),
        }
    }
}

/// Why a request has no credentials. Only [`CredentialError::Failed`] is worth a retry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CredentialError {
    /// The plugin cannot run as configured: it is missing, not allowed, or needs a terminal.
    Config(String),
    /// The plugin ran and failed, as when its identity provider is unreachable.
    Failed(String),
    /// The plugin's output, the token or the certificate is malformed.
    Invalid(String),
}

impl CredentialError {
    /// Prefixes the message with the operation that failed.
    #[must_use]
    pub fn context(mut self, operation: &str) -> Self {
        let (Self::Config(why) | Self::Failed(why) | Self::Invalid(why)) = &mut self;
        *why = alloc::format!("{operation}: {why}");
        self
    }
}

impl core::error::Error for CredentialError {}

impl fmt::Display for CredentialError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Config(why) | Self::Failed(why) | Self::Invalid(why)) = self;
        f.write_str(why)
    }
}

/// Joins messages as upstream's aggregate error does.
pub(crate) fn aggregate(messages: &[String]) -> String {
    match messages {
        [only] => only.clone(),
        _ => alloc::format!("[{}]", messages.join(", ")),
    }
}
