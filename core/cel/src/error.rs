//! Evaluation errors.

use alloc::borrow::Cow;
use alloc::string::String;
use core::fmt;

/// An evaluation failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// No overload matches these argument types.
    NoSuchOverload,
    /// The cost limit was exceeded. Unlike other errors, `||` and `&&` do not absorb it.
    CostLimit,
    /// Anything else.
    Failed(Cow<'static, str>),
}

impl From<String> for Error {
    fn from(why: String) -> Self {
        Self::Failed(why.into())
    }
}

impl From<&'static str> for Error {
    fn from(why: &'static str) -> Self {
        Self::Failed(why.into())
    }
}

impl core::error::Error for Error {}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoSuchOverload => "no such overload",
            Self::CostLimit => "operation cancelled: actual cost limit exceeded",
            Self::Failed(why) => why,
        })
    }
}
