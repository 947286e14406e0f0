//! Conversions between nodes and JSON.
//!
//! Upstream converts an object by writing it as YAML and reading that text again. The effects of
//! that round trip are visible in the output, and are reproduced here without the text.

use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::{Map, Value};
use knarr_yaml_core::resolve::{Resolved, resolve, resolve_v2};
use knarr_yaml_core::{allows_block, sorted_members, string_style};

use super::{Layout, Node, Scalar, Style, Tag, parse};
use crate::error::{Result, fail};
use crate::go;

/// The text that upstream would parse to get a node from a JSON value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    /// JSON itself.
    Json,
    /// YAML, as in the output.
    Yaml,
    /// YAML in which all numbers were floats, as after a JSON patch.
    FloatYaml,
}

impl Node {
    /// Converts to JSON. Top-level keys keep their text; nested keys are type-resolved like values.
    pub fn to_json(&self) -> Result<Value> {
        match self {
            Node::Map(entries, layout) => map_to_json(entries, *layout, |key| match key.tag {
                Tag::Null => fail!("json: object member name must be a string, not {}", key.text),
                _ => Ok(key.text.clone()),
            }),
            _ => to_json(self, Layout::Block),
        }
    }

    pub fn from_json(value: &Value, source: Source) -> Node {
        // YAML has no block form of an empty collection.
        let is_empty = value.as_array().is_some_and(Vec::is_empty)
            || value.as_object().is_some_and(Map::is_empty);
        let layout = if source == Source::Json || is_empty { Layout::Flow } else { Layout::Block };
        let plain = |text: String| {
            let tag = Tag::of(&text);
            Node::scalar(text, tag)
        };

        match value {
            Value::String(text) => Node::Scalar(string(text, source)),
            Value::Array(items) => {
                Node::List(items.iter().map(|item| Node::from_json(item, source)).collect(), layout)
            }
            Value::Object(fields) => {
                let fields = sorted_members(fields).into_iter();
                let entries = fields.map(|(k, v)| (string(k, source), Node::from_json(v, source)));
                Node::Map(entries.collect(), layout)
            }
            Value::Number(number)
                if source == Source::FloatYaml || (source == Source::Yaml && number.is_f64()) =>
            {
                plain(go::float(number.as_f64().unwrap_or_default()))
            }
            other => plain(go::json(other)),
        }
    }
}

fn string(text: &str, source: Source) -> Scalar {
    let style = if source == Source::Json { Style::DoubleQuoted } else { string_style(text) };
    Scalar { style, ..Scalar::new(text, Tag::Str) }
}

/// `outer` is `Flow` anywhere inside a flow collection.
fn to_json(node: &Node, outer: Layout) -> Result<Value> {
    let inner = |layout: Layout| if outer == Layout::Flow { outer } else { layout };
    match node {
        Node::Scalar(scalar) => scalar_to_json(scalar, outer),
        Node::List(items, layout) => items.iter().map(|v| to_json(v, inner(*layout))).collect(),
        Node::Map(entries, layout) => {
            map_to_json(entries, inner(*layout), |key| match scalar_to_json(key, inner(*layout))? {
                Value::String(name) => Ok(name.into()),
                Value::Number(number) if !number.is_f64() => Ok(number.to_string()),
                _ => fail!("json: object member name must be a string, not {}", key.text),
            })
        }
    }
}

fn map_to_json(
    entries: &[(Scalar, Node)],
    layout: Layout,
    name: impl Fn(&Scalar) -> Result<String>,
) -> Result<Value> {
    let mut fields = Map::new();
    for (key, value) in entries {
        if fields.insert(name(key)?, to_json(value, layout)?).is_some() {
            let key = go::quote(&key.text);
            fail!("yaml: unmarshal errors:\n  mapping key {key} already defined");
        }
    }
    Ok(Value::Object(fields))
}

fn scalar_to_json(scalar: &Scalar, layout: Layout) -> Result<Value> {
    let Scalar { text, tag, style, .. } = scalar;
    let resolved = if *tag == Tag::Str { Resolved::Str } else { resolve(text) };
    let actual = if resolved == Resolved::Str { Tag::Str } else { Tag::of(text) };
    let is_int_as_float = *tag == Tag::Float && actual == Tag::Int;
    if *tag != Tag::Untagged && *tag != actual && !is_int_as_float {
        fail!("yaml: cannot decode {} `{text}` as a {}", actual.name(), tag.name());
    }

    if *style == Style::Folded && layout == Layout::Block && allows_block(text) {
        return Ok(refold(text).into());
    }
    let is_quoted_in_flow = layout == Layout::Flow && (text.is_empty() || text.contains(':'));
    if *style != Style::Plain || is_quoted_in_flow {
        return Ok(text.as_str().into());
    }
    resolved_to_json(resolved, text)
}

fn resolved_to_json(resolved: Resolved, text: &str) -> Result<Value> {
    let integer = |digits: String| {
        let signed = digits.parse::<i64>().map(Value::from);
        signed.or_else(|_| digits.parse::<u64>().map(Value::from)).ok()
    };

    Ok(match resolved {
        Resolved::Null => Value::Null,
        Resolved::Bool(value) => value.into(),
        Resolved::Int(number) => integer(number.to_string()).unwrap_or_default(),
        Resolved::Float(number) if number.is_nan() => fail!("json: unsupported value: NaN"),
        Resolved::Float(number) if number.is_infinite() => {
            fail!("json: unsupported value: {}Inf", if number > 0.0 { '+' } else { '-' })
        }
        Resolved::Float(number) => integer(number.to_string()).unwrap_or_else(|| number.into()),
        Resolved::Timestamp(time) => time.into(),
        Resolved::Str => text.into(),
    })
}

/// The text of a folded scalar after a round trip through go-yaml. Its writer has a bug: whether it
/// doubles the line break after an unindented line depends on the scalar's first line, not on the
/// next line.
fn refold(text: &str) -> String {
    let is_doubled = !text.trim_start_matches('\n').starts_with(' ');

    let mut out = String::new();
    let mut rest = text;
    while let Some(line_end) = rest.find('\n') {
        let line = &rest[..line_end];
        let next = rest[line_end..].trim_start_matches('\n');
        let mut breaks = rest.len() - line_end - next.len();

        if !line.is_empty() && !line.starts_with(' ') {
            let is_clipped = next.is_empty() && breaks == 1;
            if is_doubled && !is_clipped {
                breaks += 1;
            }
            // Reading folds one break between two unindented lines.
            if !next.is_empty() && !next.starts_with(' ') {
                breaks -= 1;
            }
        }

        out += line;
        if breaks == 0 {
            out.push(' ');
        }
        out += &"\n".repeat(breaks);
        rest = next;
    }
    out + rest
}

/// Reads a kustomization or another configuration file as YAML 1.1. The last duplicate key wins.
pub(crate) fn config_to_json(text: &str) -> Result<Value> {
    config_node(&parse(text)?)
}

fn config_node(node: &Node) -> Result<Value> {
    match node {
        Node::Scalar(scalar) => config_scalar(scalar),
        Node::List(items, _) => items.iter().map(config_node).collect(),
        Node::Map(entries, _) => {
            let fields = entries.iter().map(|(key, value)| {
                let key = match config_scalar(key)? {
                    Value::String(key) => key.into(),
                    other => other.to_string(),
                };
                Ok((key, config_node(value)?))
            });
            Ok(Value::from_iter(fields.collect::<Result<Vec<(String, Value)>>>()?))
        }
    }
}

fn config_scalar(Scalar { text, style, .. }: &Scalar) -> Result<Value> {
    resolved_to_json(if *style == Style::Plain { resolve_v2(text) } else { Resolved::Str }, text)
}
