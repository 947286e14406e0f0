//! JSONPath templates in client-go's dialect: `-o jsonpath`, custom columns, `--sort-by`, and the
//! printer columns of CRDs.
//!
//! A template is text with actions in braces: `{range .items[*]}{.metadata.name}{"\n"}{end}`.
//! Results and error texts are client-go's, including its quirks, with these exceptions:
//!
//! - Wildcards and `..` visit the members of an object by name. client-go's order is random.
//! - A template with `range` can be evaluated more than once. client-go truncates it on first use.
//! - Nesting is limited to [`MAX_DEPTH`], and one evaluation to [`DEFAULT_LIMIT`] values and
//!   [`MAX_OUTPUT_BYTES`] of text.
//!
//! Recursion over a document is as deep as the document, which serde_json limits to 128 levels.
#![no_std]

extern crate alloc;

mod evaluate;
pub mod go_format;
mod parse;

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::Value;

use crate::go_format::Layout;
use crate::parse::Step;

/// The deepest nesting of ranges, and of unions and filters.
pub const MAX_DEPTH: usize = 32;

/// How many values one evaluation may visit, unless [`JsonPath::with_limit`] sets a limit.
pub const DEFAULT_LIMIT: usize = 1 << 26;

/// The default limit of one evaluation's output: 1 GiB.
pub const MAX_OUTPUT_BYTES: usize = DEFAULT_LIMIT * BYTES_PER_VALUE;

const BYTES_PER_VALUE: usize = 16;

/// A parse or evaluation error. `Display` gives client-go's text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The template is malformed.
    #[error("{0}")]
    Syntax(String),
    /// No object has this member, under [`MissingKeys::Error`].
    #[error("{0} is not found")]
    NotFound(String),
    /// A step does not apply to its input, such as an index that is out of bounds.
    #[error("{0}")]
    Evaluation(String),
    /// The template nests deeper than [`MAX_DEPTH`].
    #[error("template nests deeper than {MAX_DEPTH} levels")]
    TooDeep,
    /// The evaluation exceeded its limit.
    #[error("template selects too many values")]
    TooManyValues,
    /// The rendered text exceeded its limit.
    #[error("template produces too much output")]
    TooMuchOutput,
}

/// The handling of absent members (`--allow-missing-template-keys`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MissingKeys {
    /// It selects nothing.
    #[default]
    Allow,
    /// It is an error.
    Error,
}

/// A parsed template.
#[derive(Clone, Debug)]
pub struct JsonPath {
    /// Text between actions is an action of one step.
    actions: Vec<Vec<Step>>,
    missing_keys: MissingKeys,
    limit: usize,
    /// The numbers 0 to 255, which a wildcard on a string selects; empty without a wildcard.
    bytes: Vec<Value>,
}

impl JsonPath {
    /// Parses a template. Missing keys are allowed.
    ///
    /// # Errors
    /// The template is malformed or nests too deeply.
    pub fn parse(template: &str) -> Result<Self, Error> {
        let actions = parse::parse_template(template, 0)?;
        let mut bytes = Vec::new();
        if template.contains('*') {
            bytes.extend((0..=u8::MAX).map(Value::from));
        }
        Ok(Self { actions, missing_keys: MissingKeys::Allow, limit: DEFAULT_LIMIT, bytes })
    }

    /// Sets the treatment of absent members.
    #[must_use]
    pub fn with_missing_keys(self, missing_keys: MissingKeys) -> Self {
        Self { missing_keys, ..self }
    }

    /// Sets how many values one evaluation may visit. The limit on its text changes in proportion.
    #[must_use]
    pub fn with_limit(self, limit: usize) -> Self {
        Self { limit, ..self }
    }

    /// The values of each action and each piece of text, in the order of output.
    ///
    /// # Errors
    /// A step does not apply to the document, or a limit is exceeded.
    pub fn find<'v>(&'v self, document: &'v Value) -> Result<Vec<Vec<&'v Value>>, Error> {
        evaluate::find(self, document)
    }

    /// The first value of the first action.
    ///
    /// # Errors
    /// As [`Self::find`].
    pub fn first<'v>(&'v self, document: &'v Value) -> Result<Option<&'v Value>, Error> {
        Ok(self.find(document)?.first().and_then(|values| values.first().copied()))
    }

    /// The output of `-o jsonpath`: the values of an action are separated by spaces.
    ///
    /// # Errors
    /// As [`Self::find`].
    pub fn render(&self, document: &Value) -> Result<String, Error> {
        let mut out = String::new();
        for values in self.find(document)? {
            for (at, value) in values.into_iter().enumerate() {
                out.extend((at > 0).then_some(' '));
                out += &to_text(value);
                self.check_size(&out)?;
            }
        }
        Ok(out)
    }

    /// The output of `-o jsonpath-as-json`: an indented array for each action.
    ///
    /// # Errors
    /// As [`Self::find`].
    pub fn render_json(&self, document: &Value) -> Result<String, Error> {
        let mut out = String::new();
        for values in self.find(document)? {
            for (at, value) in values.iter().enumerate() {
                out += if at == 0 { "[\n    " } else { ",\n    " };
                go_format::write_json(&mut out, value, Layout::Indented(1));
                self.check_size(&out)?;
            }
            out += if values.is_empty() { "[]\n" } else { "\n]\n" };
        }
        Ok(out)
    }

    fn check_size(&self, text: &str) -> Result<(), Error> {
        if text.len() / BYTES_PER_VALUE > self.limit { Err(Error::TooMuchOutput) } else { Ok(()) }
    }
}

/// A result as a template prints it: a string without quotes, a collection as JSON.
pub fn to_text(value: &Value) -> String {
    match value {
        Value::Null | Value::Array(_) | Value::Object(_) => go_format::json(value),
        scalar => go_format::display(scalar),
    }
}

/// Completes `a.b`, `.a.b` or `{a.b}` to the template `{.a.b}`. An empty path stays empty.
///
/// # Errors
/// The path has other braces than one pair around it.
pub fn complete(path: &str) -> Result<String, Error> {
    if path.is_empty() {
        return Ok(String::new());
    }
    let inner = path.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')).unwrap_or(path);
    if inner.is_empty() || inner.contains(['{', '}']) {
        let forms = "'name1.name2' or '.name1.name2' or '{name1.name2}' or '{.name1.name2}'";
        return Err(Error::Syntax(format!("unexpected path string, expected a {forms}")));
    }
    let fields = inner.strip_prefix('.').filter(|rest| !rest.is_empty()).unwrap_or(inner);
    Ok(format!("{{.{fields}}}"))
}
