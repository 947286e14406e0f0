//! Field sets (upstream's `fieldpath.Set`), kept in the JSON form of FieldsV1. Stored sets need no
//! conversion, so the cost of a write is proportional to what it changes.
//!
//! A node is an object from path elements (`f:spec`, `k:{"name":"a"}`, `v:1`) to nodes. A field is
//! a member of the set when its node is empty or has a `.`.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::{Map, Str, Value};

/// One level of a set.
pub(crate) type Node = Map;

/// Marks a node with children as a member itself. Leaves also have it while they are built, until
/// [`put`] normalizes them.
pub(crate) const SELF: &str = ".";

pub(crate) fn children(node: &Node) -> impl Iterator<Item = (&Str, &Node)> {
    let below = node.iter().filter(|(element, _)| *element != SELF);
    below.filter_map(|(element, child)| Some((element, child.as_object()?)))
}

pub(crate) fn is_member(node: &Node) -> bool {
    node.is_empty() || node.contains_key(SELF)
}

pub(crate) fn mark(node: &mut Node) {
    node.insert(SELF, Value::Object(Node::new()));
}

/// Normalizes a node and adds it to its parent, unless it has no members.
pub(crate) fn put(parent: &mut Node, element: impl Into<Str>, mut node: Node) {
    if node.is_empty() {
        return;
    }
    if node.len() == 1 {
        node.remove(SELF);
    }
    parent.insert(element, Value::Object(node));
}

/// Edits an element, if it exists. `change` gets whether it is a member and its children, and
/// returns whether it stays a member.
pub(crate) fn edit(parent: &mut Node, element: &str, change: impl FnOnce(bool, &mut Node) -> bool) {
    let Some(Value::Object(node)) = parent.get_mut(element) else { return };
    let member = node.is_empty() || node.remove(SELF).is_some();
    match (change(member, node), node.is_empty()) {
        (false, true) => drop(parent.remove(element)),
        (true, false) => mark(node),
        _ => {}
    }
}

/// Adds the members of another set.
pub(crate) fn union(into: &mut Node, other: &Node) {
    for (element, theirs) in children(other) {
        if !into.contains_key(element) {
            into.insert(element.clone(), Value::Object(theirs.clone()));
            continue;
        }
        edit(into, element, |member, ours| {
            union(ours, theirs);
            member || is_member(theirs)
        });
    }
}

/// Removes the members of another set, but not their descendants.
pub(crate) fn subtract(from: &mut Node, other: &Node) {
    for (element, theirs) in children(other) {
        edit(from, element, |member, ours| {
            subtract(ours, theirs);
            member && !is_member(theirs)
        });
    }
}

/// The members that are in both.
pub(crate) fn intersection(one: &Node, other: &Node) -> Node {
    let mut out = Node::new();
    for (element, theirs) in children(other) {
        let Some(Value::Object(ours)) = one.get(element) else { continue };
        let mut both = intersection(ours, theirs);
        if is_member(ours) && is_member(theirs) {
            mark(&mut both);
        }
        put(&mut out, element.clone(), both);
    }
    out
}

/// Removes a field and its descendants. `path` is dot-separated.
pub(crate) fn remove_below(node: &mut Node, path: &str) {
    let (name, rest) = path.split_once('.').unwrap_or((path, ""));
    edit(node, &crate::typed::field_element(name), |member, below| {
        if rest.is_empty() {
            below.clear();
            return false;
        }
        remove_below(below, rest);
        member
    });
}

/// The part of a set under a path, with the members along it. `*` matches any element.
pub(crate) fn only_below(node: &Node, path: &str) -> Node {
    let (name, rest) = path.split_once('.').unwrap_or((path, ""));
    let mut out = Node::new();
    for (element, nested) in children(node) {
        if name != "*" && element.strip_prefix("f:") != Some(name) {
            continue;
        }

        let mut subset = if rest.is_empty() { nested.clone() } else { only_below(nested, rest) };
        if is_member(nested) {
            mark(&mut subset);
        }
        put(&mut out, element.clone(), subset);
    }
    out
}

/// Whether the field at a path is a member.
pub(crate) fn has(node: &Node, path: &[&str]) -> bool {
    let found = path.iter().try_fold(node, |at, name| at.get(&format!("f:{name}"))?.as_object());
    found.is_some_and(is_member)
}

/// Every member as messages show it (`.spec.ports[port=80].name`), each level before its
/// descendants.
pub(crate) fn paths(node: &Node) -> Vec<String> {
    let mut out = Vec::new();
    add_paths(node, "", &mut out);
    out
}

fn add_paths(node: &Node, at: &str, out: &mut Vec<String>) {
    let members = children(node).filter(|(_, below)| is_member(below));
    out.extend(members.map(|(element, _)| format!("{at}{}", shown(element))));
    for (element, below) in children(node) {
        add_paths(below, &format!("{at}{}", shown(element)), out);
    }
}

/// A path element as messages show it.
pub(crate) fn shown(element: &str) -> String {
    let (kind, text) = element.split_once(':').unwrap_or_default();
    match (kind, serde_json::from_str(text)) {
        ("f", _) => format!(".{text}"),
        ("k", Ok(Value::Object(keys))) => {
            let keys: Vec<String> =
                keys.iter().map(|(name, value)| format!("{name}={}", go_value(value))).collect();
            format!("[{}]", keys.join(","))
        }
        ("v", Ok(value)) => format!("[={}]", go_value(&value)),
        _ => format!("[{text}]"),
    }
}

fn go_value(value: &Value) -> String {
    value.as_str().map_or_else(|| scalar(value), |text| format!("{text:?}"))
}

/// JSON as Go encodes it, so that stored keys are the same from any writer.
pub(crate) fn go_json(value: &Value) -> String {
    knarr_schema_core::go_escape(scalar(value))
}

/// Formats a whole number without a fraction, however it was sent.
fn scalar(value: &Value) -> String {
    whole(value.clone()).to_string()
}

/// Converts a whole float to an integer, as Go writes it.
fn whole(value: Value) -> Value {
    match value.as_f64() {
        Some(number) if value.is_f64() && number as i64 as f64 == number => (number as i64).into(),
        _ => value,
    }
}

/// The path element of a list item with these keys.
pub(crate) fn key_element<'k>(keys: impl Iterator<Item = (&'k str, Value)>) -> String {
    let keys: Map = keys.map(|(name, value)| (name, whole(value))).collect();
    let mut element = String::from("k:");
    Value::Object(keys).write(&mut element);
    knarr_schema_core::go_escape(element)
}

/// Parses and normalizes a set from another writer. Unknown kinds of path element are dropped.
pub(crate) fn read(node: &Node) -> Result<Node, String> {
    let mut out = Node::new();
    for (element, nested) in node {
        if element == SELF {
            continue;
        }
        let Some(element) = read_element(element)? else { continue };
        let nested = nested.as_object().ok_or_else(|| format!("expect {{ for {element:?}"))?;

        let mut parsed = read(nested)?;
        if is_member(nested) || parsed.is_empty() {
            mark(&mut parsed);
        }
        put(&mut out, element, parsed);
    }
    Ok(out)
}

fn read_element(element: &str) -> Result<Option<String>, String> {
    let invalid = |error: serde_json::Error| format!("parsing key as path element: {error}");
    let bytes = element.as_bytes();
    if bytes.len() < 2 {
        return Err("parsing key as path element: key must be 2 characters long:".to_owned());
    }
    if bytes[1] != b':' {
        return Err(format!("parsing key as path element: missing colon: {element}"));
    }

    let rest = &element[2..];
    Ok(match bytes[0] {
        b'f' => Some(element.to_owned()),
        b'v' => Some(format!("v:{}", go_json(&serde_json::from_str(rest).map_err(invalid)?))),
        b'k' => {
            let keys: Map = serde_json::from_str(rest).map_err(invalid)?;
            Some(key_element(keys.iter().map(|(name, value)| (name.as_str(), value.clone()))))
        }
        b'i' => {
            let index: i64 = rest.parse().map_err(|_| format!("invalid index: {rest:?}"))?;
            Some(format!("i:{index}"))
        }
        _ => None,
    })
}
