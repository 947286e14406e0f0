//! Errors, as kubectl prints them. All of them end the process with exit code 1.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;

use knarr_kubeconfig_core::Error as ConfigError;

const NO_CONFIGURATION: &str = "Missing or incomplete configuration info.  Please point to an \
existing, complete config file:


  1. Via the command-line flag --kubeconfig
  2. Via the KUBECONFIG environment variable
  3. In your home directory as ~/.kube/config

To view or setup config directly use the 'config' command.";

/// The result of a step of a command.
pub type Result<T> = core::result::Result<T, Error>;

/// Why a command fails. `Display` gives the text for standard error, without the last newline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// Printed after `error: `.
    Message(String),
    /// Printed as it is.
    Verbatim(String),
    /// A type or kind that discovery does not list. The caller refreshes a cached discovery once.
    NoMatch(String),
}

impl Error {
    /// Fails with `message` if `is_wrong`.
    pub(crate) fn when(is_wrong: bool, message: &str) -> Result<()> {
        if is_wrong { Err(message.into()) } else { Ok(()) }
    }

    /// Fails if there are messages. Upstream prints several without a prefix, one per line.
    pub fn any(mut messages: Vec<String>) -> Result<()> {
        match messages.len() {
            0 => Ok(()),
            1 => Err(Self::Message(messages.remove(0))),
            _ => Err(Self::Verbatim(messages.join("\n"))),
        }
    }
}

impl From<String> for Error {
    fn from(message: String) -> Self {
        Self::Message(message)
    }
}

impl From<&str> for Error {
    fn from(message: &str) -> Self {
        Self::Message(message.to_string())
    }
}

impl From<ConfigError> for Error {
    fn from(error: ConfigError) -> Self {
        const PREFIX: &str = "Error in configuration:";
        match error {
            ConfigError::Empty => NO_CONFIGURATION.into(),
            ConfigError::Other(message) => message.into(),
            ConfigError::Invalid(problems) => match problems.as_slice() {
                [only] if only.starts_with("context was not found") => {
                    Self::Verbatim(format!("{PREFIX} {only}"))
                }
                [only] => only.as_str().into(),
                all => Self::Verbatim(format!("{PREFIX} \n* {}", all.join("\n* "))),
            },
        }
    }
}

impl core::error::Error for Error {}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Message(text) | Self::NoMatch(text) => {
                write!(f, "error: {}", text.strip_prefix("error: ").unwrap_or(text))
            }
            Self::Verbatim(text) => f.write_str(text),
        }
    }
}
