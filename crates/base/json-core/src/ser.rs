//! Encoding: as compact JSON text, and through serde.

use alloc::string::String;
use core::fmt::{self, Write};

use serde::{Serialize, Serializer};

use crate::{Map, Value};

/// Converts anything that serializes.
///
/// # Errors
/// It has a map whose keys are no strings, or its own `Serialize` fails.
pub fn to_value(value: impl Serialize) -> serde_json::Result<Value> {
    serde_json::to_value(value).map(Value::from)
}

impl Value {
    /// Appends compact JSON, the same as serde_json's.
    pub fn write(&self, out: &mut String) {
        match self {
            Self::Null => out.push_str("null"),
            Self::Bool(flag) => out.push_str(if *flag { "true" } else { "false" }),
            Self::Number(number) => write!(out, "{number}").expect("a string grows"),
            Self::String(text) => write_string(text, out),
            Self::Array(items) => write_all(items, ['[', ']'], out, Value::write),
            Self::Object(entries) => write_all(entries, ['{', '}'], out, |(name, value), out| {
                write_string(name, out);
                out.push(':');
                value.write(out);
            }),
        }
    }
}

#[inline]
fn write_all<T>(
    items: impl IntoIterator<Item = T>,
    [open, close]: [char; 2],
    out: &mut String,
    write: impl Fn(T, &mut String),
) {
    out.push(open);
    for (index, item) in items.into_iter().enumerate() {
        if index > 0 {
            out.push(',');
        }
        write(item, out);
    }
    out.push(close);
}

/// Appends a quoted JSON string.
pub fn write_string(text: &str, out: &mut String) {
    let needs_escape = |byte: u8| (byte < b' ') | (byte == b'"') | (byte == b'\\');

    out.push('"');
    // Without an early exit, the compiler vectorises this check.
    if !text.bytes().fold(false, |found, byte| found | needs_escape(byte)) {
        out.push_str(text);
    } else {
        let mut rest = text;
        while let Some(index) = rest.bytes().position(needs_escape) {
            out.push_str(&rest[..index]);
            write_escape(rest.as_bytes()[index], out);
            rest = &rest[index + 1..];
        }
        out.push_str(rest);
    }
    out.push('"');
}

fn write_escape(byte: u8, out: &mut String) {
    out.push_str(match byte {
        b'"' => "\\\"",
        b'\\' => "\\\\",
        b'\n' => "\\n",
        b'\r' => "\\r",
        b'\t' => "\\t",
        0x08 => "\\b",
        0x0c => "\\f",
        _ => return write!(out, "\\u{byte:04x}").expect("a string grows"),
    });
}

/// Compact JSON; `{:#}` indents it.
impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if f.alternate() {
            return f.write_str(&serde_json::to_string_pretty(self).map_err(|_| fmt::Error)?);
        }
        let mut text = String::new();
        self.write(&mut text);
        f.write_str(&text)
    }
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Null => out.serialize_unit(),
            Self::Bool(flag) => out.serialize_bool(*flag),
            Self::Number(number) => number.serialize(out),
            Self::String(text) => out.serialize_str(text),
            Self::Array(items) => items.serialize(out),
            Self::Object(entries) => entries.serialize(out),
        }
    }
}

impl Serialize for Map {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_map(self)
    }
}
