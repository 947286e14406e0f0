//! Builds nodes from the events of the YAML parser, and expands aliases and merge keys.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_yaml_core::events::{self, Event, decode_binary, events};
use knarr_yaml_core::with_repairs;

use super::{Kind, Layout, Node, Scalar, Style, Tag};
use crate::error::{Cause, Error, Result, fail};
use crate::limits::{MAX_ALIAS_BYTES, MAX_DEPTH};

/// The first document of a text; null if there is none.
pub(crate) fn parse(text: &str) -> Result<Node> {
    parse_first(text, &mut 0)
}

/// One node for each part between `---` lines, also for empty parts. Line numbers in errors count
/// from the start of the part.
pub(crate) fn parse_documents(text: &str) -> Result<Vec<Node>> {
    let text = text.replace("\r\n", "\n");
    let mut parts = Vec::new();
    let mut rest = text.as_str();
    while let Some(newline) = rest.find("\n---")
        && let Some((separator, after)) = rest[newline + 1..].split_once('\n')
    {
        let trailer = separator["---".len()..].trim();
        if !trailer.is_empty() && !trailer.starts_with('#') {
            fail!("invalid document separator: {}", separator.trim());
        }
        parts.push(&rest[..=newline]);
        rest = after;
    }
    parts.push(rest);

    let mut alias_bytes = 0;
    let nodes = parts.into_iter().map(|part| parse_first(part, &mut alias_bytes));
    nodes.collect::<Result<_>>().map_err(|error| match error.cause {
        Cause::MalformedYaml => error.prefixed("MalformedYAMLError"),
        _ => error,
    })
}

fn parse_first(text: &str, alias_bytes: &mut usize) -> Result<Node> {
    with_repairs(text, |text| build_tree(text, alias_bytes))
}

fn build_tree(text: &str, alias_bytes: &mut usize) -> Result<Node> {
    let mut tree =
        Tree { open: Vec::new(), anchors: BTreeMap::new(), root: Node::null(), alias_bytes };

    for event in events(text) {
        let (event, _) = event.map_err(|error| {
            let message = format!("yaml: line {}: {}", error.at.line, error.message);
            Error::with_cause(Cause::MalformedYaml, message)
        })?;
        match event {
            Event::DocumentEnd => break,
            Event::Alias(anchor) => tree.add_alias(anchor)?,
            Event::Scalar(value, anchor) => tree.add(Node::Scalar(scalar(value)?), anchor)?,
            Event::List(layout, anchor) => tree.open(Kind::List, layout, anchor)?,
            Event::Map(layout, anchor) => tree.open(Kind::Map, layout, anchor)?,
            Event::End => tree.close()?,
        }
    }

    tree.root.check_depth()?;
    Ok(tree.root)
}

fn scalar(events::Scalar { text, style, tag }: events::Scalar) -> Result<Scalar> {
    let Some(tag) = tag else {
        let tag = if style == Style::Plain { Tag::of(&text) } else { Tag::Str };
        return Ok(Scalar { text, tag, style, link: None });
    };

    let quoted =
        |text: String| Scalar { style: Style::DoubleQuoted, ..Scalar::new(text, Tag::Str) };
    Ok(match tag.as_str() {
        "null" => Scalar::new(text, Tag::Null),
        "bool" => Scalar::new(text, Tag::Bool),
        "int" => Scalar::new(text, Tag::Int),
        "float" => Scalar::new(text, Tag::Float),
        "timestamp" => Scalar::new(text, Tag::Timestamp),
        "merge" => Scalar::new(text, Tag::Str),
        "binary" => match decode_binary(&text) {
            Some(text) => quoted(text),
            None => fail!("yaml: !!binary value contains invalid base64 data"),
        },
        _ => quoted(text),
    })
}

/// A collection whose end has not been read. The children of a map alternate keys and values.
struct Open {
    kind: Kind,
    layout: Layout,
    anchor: usize,
    children: Vec<Node>,
}

struct Tree<'a> {
    open: Vec<Open>,
    anchors: BTreeMap<usize, Node>,
    root: Node,
    alias_bytes: &'a mut usize,
}

impl Tree<'_> {
    fn open(&mut self, kind: Kind, layout: Layout, anchor: usize) -> Result<()> {
        if self.open.len() >= MAX_DEPTH {
            fail!("yaml: exceeded max depth of {MAX_DEPTH}");
        }
        self.open.push(Open { kind, layout, anchor, children: Vec::new() });
        Ok(())
    }

    fn close(&mut self) -> Result<()> {
        let Some(Open { kind, layout, anchor, children }) = self.open.pop() else { return Ok(()) };
        match kind {
            Kind::Map => self.add(Node::Map(entries(children)?, layout), anchor),
            _ => self.add(Node::List(children, layout), anchor),
        }
    }

    fn add_alias(&mut self, anchor: usize) -> Result<()> {
        let Some(node) = self.anchors.get(&anchor).cloned() else {
            fail!("yaml: an anchor's value contains itself");
        };
        self.count_copy(&node)?;
        self.add(node, 0)
    }

    /// Adds a finished node. `anchor` is 0 if it has none.
    fn add(&mut self, node: Node, anchor: usize) -> Result<()> {
        if anchor != 0 {
            node.check_depth()?;
            self.count_copy(&node)?;
            self.anchors.insert(anchor, node.clone());
        }
        match self.open.last_mut() {
            Some(parent) => parent.children.push(node),
            None => self.root = node,
        }
        Ok(())
    }

    fn count_copy(&mut self, node: &Node) -> Result<()> {
        *self.alias_bytes += node.size();
        if *self.alias_bytes > MAX_ALIAS_BYTES {
            fail!("yaml: document contains excessive aliasing");
        }
        Ok(())
    }
}

/// Builds a map's entries and expands merge keys (`<<`). Explicit keys win over merged ones, and an
/// earlier merged map over a later one.
fn entries(children: Vec<Node>) -> Result<Vec<(Scalar, Node)>> {
    let mut entries = Vec::new();
    let mut merged = None;
    let mut children = children.into_iter();
    while let (Some(key), Some(value)) = (children.next(), children.next()) {
        let Node::Scalar(key) = key else { fail!("yaml: invalid map key: not a scalar") };
        if key.text != "<<" || key.style != Style::Plain {
            entries.push((key, value));
        } else if merged.replace(value).is_some() {
            fail!("duplicate merge key");
        }
    }

    let maps = match merged {
        None => return Ok(entries),
        Some(Node::List(maps, _)) => maps,
        Some(map) => Vec::from([map]),
    };

    let mut keys = BTreeSet::from_iter(entries.iter().map(|(key, _)| key.text.clone()));
    for map in maps {
        let Node::Map(merged_entries, _) = map else {
            fail!("map merge requires map or sequence of maps as the value");
        };
        entries.extend(merged_entries.into_iter().filter(|(key, _)| keys.insert(key.text.clone())));
    }
    Ok(entries)
}
