//! Findings of `knarr why`, with their text and JSON output.

use alloc::string::String;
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

    /// For programs.
    pub fn to_json(&self) -> Value {
        let causes: Vec<Value> = self.causes.iter().map(Self::to_json).collect();
        json!({"text": self.text, "causes": causes, "remedies": self.remedies})
    }

    fn write(&self, f: &mut fmt::Formatter<'_>, depth: usize) -> fmt::Result {
        let indent = 2 * depth;
        let lines = self.text.lines();
        lines.map(visible).try_for_each(|line| writeln!(f, "{:indent$}{line}", ""))?;
        self.causes.iter().try_for_each(|cause| cause.write(f, depth + 1))?;
        let mut remedies = self.remedies.iter().map(|remedy| visible(remedy));
        remedies.try_for_each(|remedy| writeln!(f, "{:indent$}  try: {remedy}", ""))
    }
}

/// Text without what a terminal would obey: containers and users have written some of it.
fn visible(text: &str) -> String {
    let shown = |c: char| if c.is_control() { '\u{fffd}' } else { c };
    text.chars().map(shown).collect()
}

/// A line each, causes further in than what comes of them.
impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write(f, 0)
    }
}
