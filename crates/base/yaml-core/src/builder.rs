//! Builds the tree of one document from events, within limits.
//!
//! Request bodies are untrusted. The builder does not recurse or copy a collection, and it refuses
//! a tree that would be too deep or too large with its aliases expanded. Other code may therefore
//! recurse over any [`Node`], in time that is linear in the input and the limits.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::events::{Event, Scalar, decode_binary};
use crate::node::Content;
use crate::resolve::{Resolved, resolve, resolve_v2};
use crate::{Document, Duplicate, Error, Node, Position, Style};

/// The maximum nesting of sequences and mappings, with aliases expanded.
pub const MAX_DEPTH: usize = 255;
/// The maximum number of nodes that a document's aliases may expand to.
pub const MAX_ALIAS_NODES: usize = 500_000;
/// The maximum bytes of text that a document's aliases may expand to.
pub const MAX_ALIAS_BYTES: usize = 16 << 20;
/// Beyond the first [`FREE_ALIAS_NODES`], aliases may expand to this many nodes per literal node
/// before them, so that a short input cannot be expensive.
const ALIAS_RATIO: usize = 100;
const FREE_ALIAS_NODES: usize = 10_000;
/// The maximum number of duplicate keys reported.
const MAX_DUPLICATES: usize = 100;

/// The extent of a node with its aliases expanded.
#[derive(Clone, Copy, Default)]
struct Size {
    nodes: usize,
    bytes: usize,
    depth: usize,
}

impl Size {
    fn add_child(&mut self, child: Self) {
        self.nodes += child.nodes;
        self.bytes += child.bytes;
        self.depth = self.depth.max(child.depth + 1);
    }
}

/// A collection whose end has not been read.
struct Open {
    at: Position,
    is_map: bool,
    anchor: usize,
    size: Size,
    children: Vec<Node>,
}

#[derive(Default)]
struct Builder {
    open: Vec<Open>,
    anchors: BTreeMap<usize, (Node, Size)>,
    root: Option<Node>,
    duplicates: Vec<Duplicate>,
    written_nodes: usize,
    aliased: Size,
}

/// Consumes the events of the next document; `None` at the end of the text.
pub(crate) fn next_document(
    events: &mut impl Iterator<Item = Result<(Event, Position), Error>>,
) -> Result<Option<Document>, Error> {
    let mut builder = Builder::default();
    for event in events {
        match event? {
            (Event::DocumentEnd, _) => break,
            (Event::Scalar(scalar, anchor), position) => {
                builder.scalar(scalar, anchor, position)?
            }
            (Event::List(_, anchor), position) => builder.open(false, anchor, position)?,
            (Event::Map(_, anchor), position) => builder.open(true, anchor, position)?,
            (Event::End, _) => builder.close()?,
            (Event::Alias(anchor), position) => builder.expand_alias(anchor, position)?,
        }
    }

    let Builder { root, mut duplicates, .. } = builder;
    duplicates.sort_by_key(|duplicate| duplicate.at);
    Ok(root.map(|root| Document { root, duplicates }))
}

pub(crate) fn too_deep() -> String {
    format!("exceeded max depth of {MAX_DEPTH}")
}

impl Builder {
    fn scalar(&mut self, scalar: Scalar, anchor: usize, at: Position) -> Result<(), Error> {
        let size = Size { nodes: 1, bytes: scalar.text.len(), depth: 0 };
        let content = scalar_content(scalar).map_err(|why| Error::new(at, why))?;
        self.written_nodes += 1;
        self.add(Node { at, content }, size, anchor);
        Ok(())
    }

    fn open(&mut self, is_map: bool, anchor: usize, at: Position) -> Result<(), Error> {
        if self.open.len() >= MAX_DEPTH {
            return Err(Error::new(at, too_deep()));
        }
        self.written_nodes += 1;
        let size = Size { nodes: 1, bytes: 0, depth: 1 };
        self.open.push(Open { at, is_map, anchor, size, children: Vec::new() });
        Ok(())
    }

    fn close(&mut self) -> Result<(), Error> {
        let Some(Open { at, is_map, anchor, size, children }) = self.open.pop() else {
            return Ok(());
        };
        let content = if is_map {
            self.check_keys(&children)?;
            Content::Map(children.into())
        } else {
            Content::List(children.into())
        };
        self.add(Node { at, content }, size, anchor);
        Ok(())
    }

    fn expand_alias(&mut self, anchor: usize, at: Position) -> Result<(), Error> {
        let Some((node, size)) = self.anchors.get(&anchor) else {
            return Err(Error::new(at, "an anchor's value contains itself"));
        };
        if self.open.len() + size.depth > MAX_DEPTH {
            return Err(Error::new(at, too_deep()));
        }

        self.aliased.add_child(*size);
        let max_nodes = MAX_ALIAS_NODES.min(FREE_ALIAS_NODES + ALIAS_RATIO * self.written_nodes);
        if self.aliased.nodes > max_nodes || self.aliased.bytes > MAX_ALIAS_BYTES {
            return Err(Error::new(at, "document contains excessive aliasing"));
        }

        self.written_nodes += 1;
        self.add(Node { at, content: node.content.clone() }, *size, 0);
        Ok(())
    }

    fn add(&mut self, node: Node, size: Size, anchor: usize) {
        if anchor != 0 {
            self.anchors.insert(anchor, (node.clone(), size));
        }
        match self.open.last_mut() {
            Some(parent) => {
                parent.size.add_child(size);
                parent.children.push(node);
            }
            None => self.root = Some(node),
        }
    }

    /// Validates a mapping's keys and records duplicates. Overriding a merged key is not a
    /// duplicate.
    fn check_keys(&mut self, children: &[Node]) -> Result<(), Error> {
        let mut names = BTreeSet::new();
        for [key, value] in children.as_chunks().0 {
            if key.is_merge_key() {
                check_merged(value)?;
                continue;
            }

            let name = key.key_name().ok_or_else(|| {
                Error::new(key.at, "invalid map key: it is null, a sequence or a mapping")
            })?;
            if let Some(name) = names.replace(name)
                && self.duplicates.len() < MAX_DUPLICATES
            {
                self.duplicates.push(Duplicate { at: key.at, key: name.into_owned() });
            }
        }
        Ok(())
    }
}

/// Validates the value of a merge key (`<<`). Unlike go-yaml it allows null, which release 0.1
/// accepted.
fn check_merged(value: &Node) -> Result<(), Error> {
    let maps = value.items().unwrap_or(core::slice::from_ref(value));
    match maps.iter().find(|map| !matches!(map.content, Content::Map(_)) && !map.is_null()) {
        Some(other) => Err(Error::new(other.at, "<< takes a mapping or a sequence of mappings")),
        None => Ok(()),
    }
}

fn scalar_content(Scalar { text, style, tag }: Scalar) -> Result<Content, String> {
    let tag = match tag {
        Some(tag) => tag,
        None if style == Style::Plain => return Ok(Content::Plain(text.into())),
        None => return Ok(Content::Str(text.into())),
    };

    match (tag.as_str(), resolve_v2(&text)) {
        ("binary", _) => (decode_binary(&text).map(|text| Content::Str(text.into())))
            .ok_or_else(|| "!!binary value contains invalid base64 data".into()),
        ("null", Resolved::Null)
        | ("bool", Resolved::Bool(_))
        | ("int" | "float", Resolved::Int(_))
        | ("float", Resolved::Float(_)) => Ok(Content::Plain(text.into())),
        ("merge", _) if text == "<<" => Ok(Content::Plain(text.into())),
        ("timestamp", _) if matches!(resolve(&text), Resolved::Timestamp(_)) => {
            Ok(Content::Str(text.into()))
        }
        ("null" | "bool" | "int" | "float" | "timestamp", _) => {
            Err(format!("the value does not have the type of its tag !!{tag}"))
        }
        _ => Ok(Content::Str(text.into())),
    }
}
