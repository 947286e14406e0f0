//! YAML nodes that keep the text, type and quoting of their scalars.

mod json;
mod parse;

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

pub(crate) use json::{Source, config_to_json};
pub(crate) use knarr_yaml_core::events::has_presentation;
use knarr_yaml_core::resolve::{self, Resolved};
pub(crate) use knarr_yaml_core::{Layout, Style, to_string as to_yaml};
use knarr_yaml_core::{Tree, View};
pub(crate) use parse::{parse, parse_documents};

use crate::error::{Cause, Error, Result, fail};
use crate::limits::MAX_DEPTH;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Node {
    Scalar(Scalar),
    List(Vec<Node>, Layout),
    Map(Vec<(Scalar, Node)>, Layout),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Scalar,
    List,
    Map,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Scalar {
    pub text: String,
    pub tag: Tag,
    pub style: Style,
    pub link: Option<Link>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tag {
    /// Written by a transformer: the type follows from the text and the style.
    Untagged,
    Null,
    Bool,
    Int,
    Float,
    Timestamp,
    Str,
}

/// Joins the copies of a label or annotation that one transformer added to one object.
///
/// Upstream inserts a single node in all places, so a later change of the label also changes the
/// selector. [`Node::sync_links`] reproduces that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Link {
    pub id: usize,
    pub changed: bool,
}

impl Tag {
    /// The type of a plain scalar.
    pub fn of(text: &str) -> Self {
        match resolve::resolve(text) {
            Resolved::Null => Self::Null,
            Resolved::Bool(_) => Self::Bool,
            Resolved::Int(_) => Self::Int,
            Resolved::Float(_) => Self::Float,
            Resolved::Timestamp(_) => Self::Timestamp,
            Resolved::Str => Self::Str,
        }
    }

    pub fn name(self) -> String {
        format!("!!{self:?}").to_lowercase()
    }
}

impl Scalar {
    pub fn new(text: impl Into<String>, tag: Tag) -> Self {
        Self { text: text.into(), tag, style: Style::Plain, link: None }
    }

    pub fn is_string(&self) -> bool {
        matches!(self.tag, Tag::Str | Tag::Untagged)
    }

    /// Changes the text, and keeps the type and the style.
    pub fn set_text(&mut self, text: String) {
        self.text = text;
        if let Some(link) = &mut self.link {
            link.changed = true;
        }
    }

    /// Quotes a string that YAML 1.1 would read as another type.
    pub fn quote_if_ambiguous(&mut self) {
        let is_plain = self.is_string() && self.style == Style::Plain && !self.text.is_empty();
        if is_plain && resolve::is_ambiguous(&self.text) {
            self.style = Style::DoubleQuoted;
        }
    }

    /// The scalar for the YAML writer, with quotes or a tag if its plain text would have another
    /// type.
    fn view(&self) -> knarr_yaml_core::Scalar<'_> {
        let is_mistyped = self.tag != Tag::Untagged && self.tag != Tag::of(&self.text);
        let needs_quotes = is_mistyped && self.is_string() && self.style == Style::Plain;
        knarr_yaml_core::Scalar {
            text: self.text.as_str().into(),
            style: if needs_quotes { Style::DoubleQuoted } else { self.style },
            tag: (is_mistyped && !self.is_string()).then(|| self.tag.name()),
        }
    }
}

impl Tree for Node {
    fn view(&self) -> View<'_, Self> {
        match self {
            Self::Scalar(scalar) => View::Scalar(scalar.view()),
            Self::List(items, layout) => View::List(items, *layout),
            Self::Map(entries, layout) => {
                View::Map(entries.iter().map(|(key, value)| (key.view(), value)).collect(), *layout)
            }
        }
    }
}

impl Node {
    /// The node in its own order and styles, without wrapping.
    pub fn to_text(&self) -> String {
        knarr_yaml_core::to_unwrapped_string(self)
    }

    pub fn scalar(text: impl Into<String>, tag: Tag) -> Self {
        Self::Scalar(Scalar::new(text, tag))
    }

    pub fn string(text: impl Into<String>) -> Self {
        Self::scalar(text, Tag::Str)
    }

    pub fn untagged(text: impl Into<String>) -> Self {
        Self::scalar(text, Tag::Untagged)
    }

    pub fn null() -> Self {
        Self::scalar("", Tag::Null)
    }

    pub fn empty(kind: Kind) -> Self {
        match kind {
            Kind::Scalar => Self::untagged(""),
            Kind::List => Self::List(Vec::new(), Layout::Block),
            Kind::Map => Self::Map(Vec::new(), Layout::Block),
        }
    }

    pub fn string_map(map: &BTreeMap<String, String>) -> Self {
        let entries = map.iter().map(|(key, value)| {
            let mut value = Scalar::new(value.as_str(), Tag::Str);
            value.quote_if_ambiguous();
            (Scalar::new(key.as_str(), Tag::Untagged), Self::Scalar(value))
        });
        Self::Map(entries.collect(), Layout::Block)
    }

    pub fn kind(&self) -> Kind {
        match self {
            Self::Scalar(_) => Kind::Scalar,
            Self::List(..) => Kind::List,
            Self::Map(..) => Kind::Map,
        }
    }

    pub fn is_null(&self) -> bool {
        matches!(self, Self::Scalar(scalar) if scalar.tag == Tag::Null)
    }

    /// Whether this is null, `[]` or `{}`.
    pub fn is_empty(&self) -> bool {
        match self {
            Self::Scalar(_) => self.is_null(),
            Self::List(items, _) => items.is_empty(),
            Self::Map(entries, _) => entries.is_empty(),
        }
    }

    /// The text of a scalar as it was written; empty for a collection.
    pub fn text(&self) -> &str {
        if let Self::Scalar(scalar) = self { &scalar.text } else { "" }
    }

    /// Like [`Self::text`], but empty for null.
    pub fn value(&self) -> &str {
        if self.is_null() { "" } else { self.text() }
    }

    pub fn items(&self) -> &[Node] {
        if let Self::List(items, _) = self { items } else { &[] }
    }

    pub fn entries(&self) -> &[(Scalar, Node)] {
        if let Self::Map(entries, _) = self { entries } else { &[] }
    }

    /// The items of a list; none for null, and an error otherwise.
    pub fn items_mut(&mut self) -> Result<&mut [Node]> {
        self.expect_kind(Kind::List)?;
        Ok(if let Self::List(items, _) = self { items.as_mut_slice() } else { &mut [] })
    }

    pub fn get(&self, key: &str) -> Option<&Node> {
        self.entries().iter().find(|entry| entry.0.text == key).map(|entry| &entry.1)
    }

    pub fn get_mut(&mut self, key: &str) -> Option<&mut Node> {
        let Self::Map(entries, _) = self else { return None };
        entries.iter_mut().find(|entry| entry.0.text == key).map(|entry| &mut entry.1)
    }

    /// The value of a scalar field, or empty.
    pub fn field(&self, key: &str) -> &str {
        self.get(key).map_or("", Node::value)
    }

    pub fn remove(&mut self, key: &str) -> Option<Node> {
        let Self::Map(entries, _) = self else { return None };
        let at = entries.iter().position(|entry| entry.0.text == key)?;
        Some(entries.remove(at).1)
    }

    /// Sets a field of a map, and does nothing to other nodes.
    pub fn set(&mut self, key: &str, value: Node) {
        self.set_entry(self.entries().iter().position(|entry| entry.0.text == key), key, value);
    }

    /// As [`Self::set`], given the position of the field if it exists.
    pub fn set_entry(&mut self, at: Option<usize>, key: &str, mut value: Node) {
        if let Self::Scalar(scalar) = &mut value {
            scalar.quote_if_ambiguous();
        }
        if let Some(old) = self.entry_mut(at) {
            old.overwrite(value);
        } else if let Self::Map(entries, _) = self {
            entries.push((Scalar::new(key, Tag::Untagged), value));
        }
    }

    /// The value of a map's field by its position.
    pub fn entry_mut(&mut self, at: Option<usize>) -> Option<&mut Node> {
        let Self::Map(entries, _) = self else { return None };
        entries.get_mut(at?).map(|entry| &mut entry.1)
    }

    /// A field of a map, added as an empty node if it is missing.
    pub fn get_or_create(&mut self, key: &str, kind: Kind) -> Option<&mut Node> {
        if self.get(key).is_none() {
            self.set(key, Self::empty(kind));
        }
        self.get_mut(key)
    }

    /// Replaces the content but keeps the style, so a number written over a quoted scalar becomes a
    /// string.
    fn overwrite(&mut self, new: Node) {
        match (self, new) {
            (Self::Scalar(old), Self::Scalar(new)) => {
                old.tag = new.tag;
                old.set_text(new.text);
            }
            (Self::List(old, _), Self::List(new, _)) => *old = new,
            (Self::Map(old, _), Self::Map(new, _)) => *old = new,
            (old, new) => *old = new,
        }
    }

    /// Overwrites a scalar or null.
    pub fn set_scalar(&mut self, text: impl Into<String>, tag: Tag) -> Result<()> {
        self.expect_kind(Kind::Scalar)?;
        self.overwrite(Self::scalar(text, tag));
        Ok(())
    }

    /// Null is accepted as any kind.
    pub fn expect_kind(&self, expected: Kind) -> Result<()> {
        if self.is_null() || self.kind() == expected {
            return Ok(());
        }

        let go_name = |kind: Kind| match kind {
            Kind::Scalar => "ScalarNode",
            Kind::List => "SequenceNode",
            Kind::Map => "MappingNode",
        };
        let expected = go_name(expected);
        let actual = go_name(self.kind());

        let contents = self.to_text();
        let message = format!(
            "wrong node kind: expected {expected} but got {actual}: node contents:\n{contents}"
        );
        Err(Error::with_cause(Cause::WrongNodeKind, message))
    }

    /// The approximate memory of the tree, in bytes.
    pub fn size(&self) -> usize {
        let entries = self.entries().iter().map(|(key, value)| key.text.len() + value.size());
        let children: usize = self.items().iter().map(Node::size).chain(entries).sum();
        size_of::<(Scalar, Node)>() + self.text().len() + children
    }

    fn depth(&self) -> usize {
        let children = self.items().iter().chain(self.entries().iter().map(|entry| &entry.1));
        children.map(|child| child.depth() + 1).max().unwrap_or(0)
    }

    pub fn check_depth(&self) -> Result<()> {
        if self.depth() > MAX_DEPTH {
            fail!("the object is nested deeper than {MAX_DEPTH} levels");
        }
        Ok(())
    }

    /// A copy whose scalars do not follow changes of the original.
    pub fn unlinked(&self) -> Node {
        let mut copy = self.clone();
        copy.for_each_scalar(&mut |scalar| scalar.link = None);
        copy
    }

    /// Copies each changed scalar to those that are linked with it.
    pub fn sync_links(&mut self) {
        let mut changes = BTreeMap::new();
        self.for_each_scalar(&mut |scalar| {
            if let Some(Link { id, changed: true }) = scalar.link {
                scalar.link = Some(Link { id, changed: false });
                changes.insert(id, scalar.clone());
            }
        });
        if changes.is_empty() {
            return;
        }

        self.for_each_scalar(&mut |scalar| {
            if let Some(change) = scalar.link.and_then(|link| changes.get(&link.id)) {
                scalar.clone_from(change);
            }
        });
    }

    fn for_each_scalar(&mut self, visit: &mut dyn FnMut(&mut Scalar)) {
        match self {
            Self::Scalar(scalar) => visit(scalar),
            Self::List(items, _) => items.iter_mut().for_each(|item| item.for_each_scalar(visit)),
            Self::Map(entries, _) => entries.iter_mut().for_each(|e| e.1.for_each_scalar(visit)),
        }
    }
}
