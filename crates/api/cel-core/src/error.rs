//! Evaluation errors.

use alloc::borrow::Cow;
use alloc::string::String;

/// An evaluation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// No overload matches these argument types.
    #[error("no such overload")]
    NoSuchOverload,
    /// The same for a function, not an operator. Holds the call with its argument types.
    #[error("no such overload: {0}")]
    NoSuchFunctionOverload(alloc::boxed::Box<str>),
    /// The cost limit was exceeded. Unlike other errors, `||` and `&&` do not absorb it.
    #[error("operation cancelled: actual cost limit exceeded")]
    CostLimit,
    /// Anything else.
    #[error("{0}")]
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
