//! Findings of `knarr why`, with their text and JSON output.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;

use knarr_json_core::{Value, json};

use crate::{Code, Role};

/// An object that a finding is about.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reference {
    /// The singular name that kubectl accepts, as in `pod/web`.
    pub kind: String,
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    /// Its name.
    pub name: String,
}

impl Reference {
    pub(crate) fn new(kind: &str, namespace: &str, name: &str) -> Self {
        Self { kind: kind.into(), namespace: namespace.into(), name: name.into() }
    }

    pub(crate) fn to_json(&self) -> Value {
        json!({"kind": self.kind, "namespace": self.namespace, "name": self.name})
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.kind, self.name)
    }
}

/// A finding with its causes and remedies.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    /// Its kind.
    pub code: Code,
    /// A sentence without its full stop.
    pub text: String,
    /// The objects that it is about; if there are none, those of the finding above it.
    pub objects: Vec<Reference>,
    /// The underlying causes.
    pub causes: Vec<Finding>,
    /// Commands or described changes, the smallest first.
    pub remedies: Vec<String>,
    /// The checks that were not possible.
    pub unchecked: Vec<String>,
    /// Whether it says that an object has no known problem.
    pub is_healthy: bool,
    /// Whether it may be intended or harmless, or rests only on causes that may be.
    pub is_suspicion: bool,
}

impl Finding {
    pub(crate) fn new(code: Code, text: impl Into<String>) -> Self {
        Self { code, text: text.into(), ..Self::default() }
    }

    pub(crate) fn detail(text: impl Into<String>) -> Self {
        Self::new(Code::Detail, text)
    }

    pub(crate) fn about(mut self, object: Reference) -> Self {
        self.objects.push(object);
        self
    }

    pub(crate) fn because(mut self, causes: impl IntoIterator<Item = Self>) -> Self {
        self.causes.extend(causes);
        self
    }

    pub(crate) fn remedy(mut self, remedy: impl Into<String>) -> Self {
        self.remedies.push(remedy.into());
        self
    }

    pub(crate) fn suspicion(self) -> Self {
        self.suspicion_if(true)
    }

    pub(crate) fn suspicion_if(mut self, is_uncertain: bool) -> Self {
        self.is_suspicion |= is_uncertain;
        self
    }

    /// The finding, if it has a cause. It is a suspicion if all of its causes are.
    pub(crate) fn if_caused(self) -> Option<Self> {
        let is_suspicion = self.causes.iter().all(|cause| cause.is_suspicion);
        (!self.causes.is_empty()).then(|| self.suspicion_if(is_suspicion))
    }

    /// The finding and all findings under it, depth first.
    pub(crate) fn flattened(&self) -> Vec<&Self> {
        [self].into_iter().chain(self.causes.iter().flat_map(Self::flattened)).collect()
    }

    /// Whether it or a finding under it has one of these codes.
    pub(crate) fn has(&self, codes: &[Code]) -> bool {
        codes.contains(&self.code) || self.causes.iter().any(|cause| cause.has(codes))
    }

    /// The deepest cause on the first branch, or else itself. An established finding does not
    /// descend into suspicions.
    pub fn cause(&self) -> &Self {
        self.first_cause().map_or(self, Self::cause)
    }

    /// Itself, and the findings on the way to [`Self::cause`].
    pub(crate) fn chain(&self) -> impl Iterator<Item = &Self> {
        core::iter::successors(Some(self), |it| it.first_cause())
    }

    /// The next finding on the way to [`Self::cause`].
    pub(crate) fn first_cause(&self) -> Option<&Self> {
        let mut next = self.causes.iter().filter(|it| it.code.role() != Role::Detail);
        next.find(|it| self.is_suspicion || !it.is_suspicion)
    }

    pub(crate) fn clear_remedies(&mut self) {
        self.remedies.clear();
        self.causes.iter_mut().for_each(Self::clear_remedies);
    }

    /// Whether the output labels it as a suspicion. A symptom only inherits that from its causes.
    pub fn is_labelled(&self) -> bool {
        self.is_suspicion && self.code.role() != Role::Symptom
    }

    /// The JSON output.
    pub fn to_json(&self) -> Value {
        self.to_json_under(&[])
    }

    fn to_json_under(&self, inherited: &[Reference]) -> Value {
        let objects = if self.objects.is_empty() { inherited } else { &self.objects };
        let causes: Vec<Value> = self.causes.iter().map(|it| it.to_json_under(objects)).collect();
        let objects: Vec<Value> = objects.iter().map(Reference::to_json).collect();
        let mut tree = json!({"code": self.code.name(), "text": self.text, "objects": objects,
            "suspicion": self.is_suspicion, "causes": causes, "remedies": self.remedies});
        if !self.unchecked.is_empty() {
            tree["unchecked"] = json!(self.unchecked);
        }
        tree
    }

    fn write(&self, f: &mut fmt::Formatter<'_>, depth: usize) -> fmt::Result {
        let indent = 2 * depth;
        let mut label = if self.is_labelled() { "suspicion: " } else { "" };
        for line in self.text.lines() {
            writeln!(f, "{:indent$}{}{}", "", core::mem::take(&mut label), visible(line))?;
        }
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
pub(crate) fn abbreviated_list(names: impl Iterator<Item = impl ToString>) -> String {
    const SHOWN: usize = 3;
    let names: Vec<String> = names.map(|name| name.to_string()).collect();
    let first = names[..names.len().min(SHOWN)].join(", ");
    match names.len().saturating_sub(SHOWN) {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

/// Replaces control characters, because some of the text comes from containers and users.
pub fn visible(text: &str) -> String {
    let shown = |c: char| match c {
        '\t' => ' ',
        // These change the direction of the text after them.
        '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => '\u{fffd}',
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
