//! The tree of a document, and its conversion to JSON as `sigs.k8s.io/yaml` does it.

use alloc::borrow::Cow;
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::ToString;
use alloc::sync::Arc;

use knarr_json_core::{Number, Value};
use knarr_jsonpath_core::go_format;

use crate::resolve::{Resolved, resolve_v2};
use crate::{Error, Position};

/// A scalar, sequence or mapping. An alias shares the children of its anchor.
#[derive(Clone)]
pub struct Node {
    pub(crate) at: Position,
    pub(crate) content: Content,
}

#[derive(Clone)]
pub(crate) enum Content {
    /// A scalar whose type follows from its text.
    Plain(Box<str>),
    /// A scalar that quotes, a block or a tag make a string.
    Str(Box<str>),
    List(Arc<[Node]>),
    /// Keys and values alternate. Keys are valid, and merge keys have mappings or null.
    Map(Arc<[Node]>),
}

/// The keys and values of a mapping, by the key's name in JSON.
pub(crate) type Members<'a> = BTreeMap<Cow<'a, str>, (&'a Node, &'a Node)>;

impl Node {
    pub(crate) fn null() -> Self {
        Self { at: Position::START, content: Content::Plain("".into()) }
    }

    /// Where the node starts.
    pub fn position(&self) -> Position {
        self.at
    }

    /// A scalar's literal text, without quotes: `01` and `no` are not converted.
    pub fn text(&self) -> Option<&str> {
        match &self.content {
            Content::Plain(text) | Content::Str(text) => Some(text),
            Content::List(_) | Content::Map(_) => None,
        }
    }

    /// The text of a scalar that has no quotes to make it a string.
    pub fn plain_text(&self) -> Option<&str> {
        if let Content::Plain(text) = &self.content { Some(text) } else { None }
    }

    /// Whether the node is omitted, `~` or `null`.
    pub fn is_null(&self) -> bool {
        self.plain_text().is_some_and(|text| resolve_v2(text) == Resolved::Null)
    }

    /// The items of a sequence.
    pub fn items(&self) -> Option<&[Node]> {
        if let Content::List(items) = &self.content { Some(items) } else { None }
    }

    /// The keys and values of a mapping, sorted by key, with merge keys expanded. Of a repeated
    /// key, the last counts.
    pub fn entries(&self) -> Option<impl Iterator<Item = (&Node, &Node)>> {
        matches!(self.content, Content::Map(_)).then(|| self.members().into_values())
    }

    /// The value of a key in a mapping.
    pub fn get(&self, key: &str) -> Option<&Node> {
        self.entries()?.find(|entry| entry.0.text() == Some(key)).map(|entry| entry.1)
    }

    /// Converts to JSON: `0644` is 420, `yes` is true and `1.0` is 1, also as keys.
    ///
    /// # Errors
    /// If a number is infinite or NaN.
    pub fn to_json(&self) -> Result<Value, Error> {
        match &self.content {
            Content::Str(text) => Ok(Value::from(&**text)),
            Content::Plain(text) => plain_to_json(text).ok_or_else(|| {
                Error::new(self.at, "JSON has no infinity or NaN; quote the value if it is text")
            }),
            Content::List(items) => items.iter().map(Self::to_json).collect(),
            Content::Map(_) => {
                let members = self.members().into_iter();
                members.map(|(name, (_, value))| Ok((name, value.to_json()?))).collect()
            }
        }
    }

    pub(crate) fn members(&self) -> Members<'_> {
        let mut members = Members::new();
        self.merge_into(&mut members);
        members
    }

    /// Collects a mapping's members. A merge key overrides the keys before it; among several merged
    /// mappings, the first wins.
    fn merge_into<'a>(&'a self, members: &mut Members<'a>) {
        match &self.content {
            Content::List(maps) => maps.iter().rev().for_each(|map| map.merge_into(members)),
            Content::Map(children) => {
                for [key, value] in children.as_chunks().0 {
                    if key.is_merge_key() {
                        value.merge_into(members);
                    } else if let Some(name) = key.key_name() {
                        members.insert(name, (key, value));
                    }
                }
            }
            Content::Plain(_) | Content::Str(_) => {}
        }
    }

    pub(crate) fn is_merge_key(&self) -> bool {
        self.plain_text() == Some("<<")
    }

    /// The node as a JSON key; `None` for null and for collections.
    pub(crate) fn key_name(&self) -> Option<Cow<'_, str>> {
        let Some(text) = self.plain_text() else { return self.text().map(Cow::Borrowed) };
        Some(match resolve_v2(text) {
            Resolved::Null => return None,
            Resolved::Bool(value) => value.to_string().into(),
            Resolved::Int(number) => number.to_string().into(),
            Resolved::Float(number) => float_key(number),
            Resolved::Str | Resolved::Timestamp(_) => text.into(),
        })
    }
}

fn plain_to_json(text: &str) -> Option<Value> {
    let integer = |number| Number::from_i128(number).map(Value::Number);
    match resolve_v2(text) {
        Resolved::Null => Some(Value::Null),
        Resolved::Bool(value) => Some(value.into()),
        Resolved::Int(number) => integer(number),
        // Go writes a whole float without a fraction, so that it decodes as an integer.
        Resolved::Float(number) => (number.to_string().parse().ok().and_then(integer))
            .or_else(|| Number::from_f64(number).map(Value::Number)),
        Resolved::Str | Resolved::Timestamp(_) => Some(text.into()),
    }
}

/// Formats a float key with 32-bit precision.
#[allow(clippy::cast_possible_truncation)]
fn float_key(number: f64) -> Cow<'static, str> {
    match format!("{:e}", number as f32).parse().unwrap_or(number) {
        f64::INFINITY => ".inf".into(),
        f64::NEG_INFINITY => "-.inf".into(),
        number if number.is_nan() => ".nan".into(),
        number => go_format::float(number).into(),
    }
}
