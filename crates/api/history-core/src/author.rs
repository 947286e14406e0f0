//! The author of a write, as the store records it.
//!
//! The stored form has up to three lines: the user, the impersonated user, and `status`. Readers
//! ignore further lines.

use alloc::string::String;
use alloc::sync::Arc;
use core::fmt;

/// Longer names are cut, in bytes. An impersonated name is the client's input.
const MAX_NAME: usize = 512;
const STATUS: &str = "status";

/// The author of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Author<'a> {
    /// The authenticated user.
    pub user: &'a str,
    /// The user of `Impersonate-User`.
    pub impersonated: Option<&'a str>,
    /// Whether it wrote the `status` subresource. A timeline skips those without parsing them.
    pub is_status: bool,
}

impl<'a> Author<'a> {
    /// The stored form.
    pub fn encode(&self) -> Arc<str> {
        let mut text = String::with_capacity(self.user.len() + STATUS.len() + 2);
        for name in [self.user, self.impersonated.unwrap_or_default()] {
            let name = &name[..name.floor_char_boundary(MAX_NAME)];
            text.extend(name.chars().map(|c| if c.is_control() { '\u{fffd}' } else { c }));
            text.push('\n');
        }

        if self.is_status {
            text.push_str(STATUS);
        }
        text.trim_end_matches('\n').into()
    }

    /// Reads the stored form.
    pub fn parse(text: &'a str) -> Self {
        let mut lines = text.split('\n');
        Self {
            user: lines.next().unwrap_or_default(),
            impersonated: lines.next().filter(|name| !name.is_empty()),
            is_status: lines.next() == Some(STATUS),
        }
    }
}

/// `admin`, or `admin as jane`.
impl fmt::Display for Author<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.user)?;
        self.impersonated.map_or(Ok(()), |name| write!(f, " as {name}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_form_is_stable() {
        for (stored, impersonated, is_status) in [
            ("admin", None, false),
            ("admin\njane", Some("jane"), false),
            ("admin\n\nstatus", None, true),
        ] {
            let author = Author { user: "admin", impersonated, is_status };
            assert_eq!(&*author.encode(), stored);
            assert_eq!(Author::parse(stored), author);
        }
    }

    #[test]
    fn name_with_line_breaks_is_not_read_as_a_status_update() {
        let author = Author { user: "a\n\nstatus", impersonated: None, is_status: false };
        assert!(!Author::parse(&author.encode()).is_status);
    }
}
