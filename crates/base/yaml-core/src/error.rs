//! Errors with a line and a column. They may name a key, and never quote a value: files hold
//! tokens and encryption keys, and errors reach logs.

use alloc::format;
use alloc::string::{String, ToString};
use core::fmt;

use knarr_gostd_core::spelling::nearest;

/// A place in a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// Counts from 1.
    pub line: u32,
    /// Counts characters, from 1.
    pub column: u32,
}

impl Position {
    pub(crate) const START: Self = Self { line: 1, column: 1 };

    pub(crate) fn new(line: usize, column: usize) -> Self {
        let [line, column] = [line, column].map(|it| u32::try_from(it).unwrap_or(u32::MAX));
        Self { line, column }
    }

    /// The position of the character that follows `text`.
    pub fn after(text: &str) -> Self {
        let last_line = text.rsplit('\n').next().unwrap_or_default();
        Self::new(text.matches('\n').count() + 1, last_line.chars().count() + 1)
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}, column {}", self.line, self.column)
    }
}

/// Why a text cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[error("{at}: {message}")]
pub struct Error {
    /// Where the problem is.
    pub at: Position,
    /// The problem, and its remedy if there is one.
    pub message: String,
}

impl Error {
    /// An error at a position.
    pub fn new(at: Position, message: impl Into<String>) -> Self {
        Self { at, message: message.into() }
    }

    /// A key that is none of the `known` ones. Suggests the nearest.
    pub fn unknown_key<'a>(
        at: Position,
        key: &str,
        known: impl IntoIterator<Item = &'a str>,
    ) -> Self {
        // In `token=secret:` and `{token:secret}`, the value is part of the key.
        let is_name = |c: char| c.is_alphanumeric() || "-_.+/".contains(c);
        let name: String = key.chars().take_while(|c| is_name(*c)).take(100).collect();
        let ellipsis = if name == key { "" } else { "..." };

        let remedy = match nearest(&name, known) {
            Some(known) => format!("did you mean `{known}`?"),
            None => "remove it".into(),
        };
        Self::new(at, format!("unknown field `{name}{ellipsis}`; {remedy}"))
    }
}

impl From<Error> for String {
    fn from(error: Error) -> Self {
        error.to_string()
    }
}
