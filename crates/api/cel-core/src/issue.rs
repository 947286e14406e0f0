//! Compilation errors with source positions, formatted as in cel-go.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

/// A compilation error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issue {
    /// The byte offset; `None` for the whole expression.
    pub offset: Option<usize>,
    /// The human-readable message.
    pub message: String,
}

impl Issue {
    pub(crate) fn new(offset: usize, message: impl Into<String>) -> Self {
        Self { offset: Some(offset), message: message.into() }
    }

    pub(crate) fn whole(message: impl Into<String>) -> Self {
        Self { offset: None, message: message.into() }
    }

    pub(crate) fn syntax(offset: usize, message: &str) -> Self {
        Self::new(offset, alloc::format!("Syntax error: {message}"))
    }
}

/// Why an expression cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct Issues {
    expression: String,
    issues: Vec<Issue>,
}

impl Issues {
    pub(crate) fn new(source: &str, mut issues: Vec<Issue>) -> Self {
        issues.sort_by_key(|issue| issue.offset);
        Self { expression: source.into(), issues }
    }

    /// The individual errors.
    pub fn iter(&self) -> impl Iterator<Item = &Issue> {
        self.issues.iter()
    }
}

impl fmt::Display for Issues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, issue) in self.issues.iter().enumerate() {
            if at > 0 {
                f.write_str("\n")?;
            }
            write(f, &self.expression, issue)?;
        }
        Ok(())
    }
}

/// Writes the message, the source line, and a marker under the error's position.
fn write(f: &mut fmt::Formatter<'_>, source: &str, issue: &Issue) -> fmt::Result {
    let Some(offset) = issue.offset else {
        return write!(f, "ERROR: <input>:-1:0: {}", issue.message);
    };

    let (before, after) = source.split_at(offset.min(source.len()));
    let line_start = before.rfind('\n').map_or(0, |newline| newline + 1);
    let before = &before[line_start..];
    let line_number = source[..line_start].matches('\n').count() + 1;
    let column = before.chars().count() + 1;
    write!(f, "ERROR: <input>:{line_number}:{column}: {}", issue.message)?;

    let after = after.split('\n').next().unwrap_or_default();
    if source.is_empty() {
        return Ok(());
    }
    write!(f, "\n | {}{}\n | ", before.replace('\t', " "), after.replace('\t', " "))?;

    // As in cel-go, a non-ASCII character gets a full-width dot or caret.
    for c in before.chars() {
        f.write_str(if c.is_ascii() { "." } else { "\u{ff0e}" })?;
    }
    f.write_str(if after.chars().next().is_none_or(|c| c.is_ascii()) { "^" } else { "\u{ff3e}" })
}
