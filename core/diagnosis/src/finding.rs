//! Findings of `knarr why`, with their text and JSON output.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;

use serde_json::{Value, json};

/// A finding with its causes and remedies.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    /// A sentence without its full stop.
    pub text: String,
    /// The underlying causes.
    pub causes: Vec<Finding>,
    /// Commands or described changes, the smallest first.
    pub remedies: Vec<String>,
    /// The checks that were not possible, if no problem was found.
    pub unchecked: Vec<String>,
    /// Whether it says that an object has no known problem.
    pub is_healthy: bool,
}

impl Finding {
    pub(crate) fn new(text: impl Into<String>) -> Self {
        Self { text: text.into(), ..Self::default() }
    }

    pub(crate) fn because(mut self, causes: impl IntoIterator<Item = Self>) -> Self {
        self.causes.extend(causes);
        self
    }

    pub(crate) fn remedy(mut self, remedy: impl Into<String>) -> Self {
        self.remedies.push(remedy.into());
        self
    }

    /// The finding, if it has a cause.
    pub(crate) fn if_caused(self) -> Option<Self> {
        (!self.causes.is_empty()).then_some(self)
    }

    /// The JSON output.
    pub fn to_json(&self) -> Value {
        let causes: Vec<Value> = self.causes.iter().map(Self::to_json).collect();
        let mut tree = json!({"text": self.text, "causes": causes, "remedies": self.remedies});
        if !self.unchecked.is_empty() {
            tree["unchecked"] = json!(self.unchecked);
        }
        tree
    }

    fn write(&self, f: &mut fmt::Formatter<'_>, depth: usize) -> fmt::Result {
        let indent = 2 * depth;
        let lines = self.text.lines();
        lines.map(visible).try_for_each(|line| writeln!(f, "{:indent$}{line}", ""))?;
        self.causes.iter().try_for_each(|cause| cause.write(f, depth + 1))?;
        for (label, lines) in [("try", &self.remedies), ("not checked", &self.unchecked)] {
            for line in lines {
                writeln!(f, "{:indent$}  {label}: {}", "", visible(line))?;
            }
        }
        Ok(())
    }
}

/// The prefixes of remedies that consist of a caveat and a command.
const CAVEATS: [&str; 4] = ["only if ", "review it, ", "to offer it, ", "tolerate the taint, "];

/// Splits a remedy into its prose and its command, either of which may be empty. Other prose may
/// quote a tenant's text, so what looks like a command in it is not one.
pub fn split_remedy(remedy: &str) -> (&str, String) {
    if ["kubectl ", "knarr "].iter().any(|program| remedy.starts_with(program)) {
        return ("", visible(remedy));
    }
    let has_caveat = CAVEATS.iter().any(|start| remedy.starts_with(start));
    match remedy.find(": kubectl ").filter(|_| has_caveat) {
        Some(at) => (&remedy[..=at], visible(&remedy[at + 2..])),
        None => (remedy, String::new()),
    }
}

/// Quotes a word of a suggested command for the shell.
pub fn quoted(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.:/=@,".contains(c);
    match word.chars().all(is_plain) {
        true => word.to_string(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}

/// Joins the first few names, and counts the rest.
pub(crate) fn some(names: impl Iterator<Item = impl ToString>) -> String {
    const SHOWN: usize = 3;
    let names: Vec<String> = names.map(|name| name.to_string()).collect();
    let first = names[..names.len().min(SHOWN)].join(", ");
    match names.len().saturating_sub(SHOWN) {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

/// Replaces control characters, because some of the text comes from containers and users.
pub(crate) fn visible(text: &str) -> String {
    let shown = |c: char| match c {
        '\t' => ' ',
        _ if c.is_control() => '\u{fffd}',
        _ => c,
    };
    text.chars().map(shown).collect()
}

/// One line per finding, with its causes indented.
impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write(f, 0)
    }
}
