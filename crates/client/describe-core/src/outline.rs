//! A description as lines with references to other objects, for callers that lay it out themselves.

use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::json::text;
use knarr_json_core::Value;

/// An object that a description names. It need not exist, nor be of a kind that is served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reference {
    /// Empty for the core group.
    pub group: String,
    /// `ConfigMap`.
    pub kind: String,
    /// Empty for the namespace of the described object, or for none.
    pub namespace: String,
    /// The name, as it appears in the line.
    pub name: String,
}

/// A line of a description.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// The text with its indentation. Tabs separate the cells that kubectl aligns.
    pub text: String,
    /// The objects that the text names.
    pub references: Vec<Reference>,
}

impl Reference {
    /// `kind` is `KIND` or `GROUP/KIND`. If it is empty, `holder` is a typed object reference.
    pub(crate) fn new(kind: &str, holder: &Value, name: &str) -> Self {
        let versioned = text(holder, "/apiVersion").split_once('/').map(|(group, _)| group);
        let (group, kind) = match kind {
            "" => (versioned.unwrap_or(text(holder, "/apiGroup")), text(holder, "/kind")),
            _ => kind.split_once('/').unwrap_or(("", kind)),
        };
        let [group, kind, namespace, name] =
            [group, kind, text(holder, "/namespace"), name].map(String::from);
        Self { group, kind, namespace, name }
    }
}

/// Splits a text into lines, and attaches each reference to the line with its index.
pub(crate) fn lines(text: &str, references: Vec<(usize, Reference)>) -> Vec<Line> {
    let lines = text.lines().map(|text| Line { text: text.into(), references: Vec::new() });
    let mut lines: Vec<Line> = lines.collect();
    for (index, reference) in references.into_iter().filter(|(_, it)| !it.name.is_empty()) {
        if let Some(line) = lines.get_mut(index) {
            line.references.push(reference);
        }
    }
    lines
}
