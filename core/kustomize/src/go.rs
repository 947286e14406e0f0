//! The formats of Go's standard library that reach the output, name hashes and error texts.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use serde_json::Value;

/// `%q`.
pub(crate) fn quote(text: &str) -> String {
    let mut out = String::from('"');
    for c in text.chars() {
        match "\"\\\n\r\t".chars().zip("\"\\nrt".chars()).find(|(raw, _)| *raw == c) {
            Some((_, escape)) => out.extend(['\\', escape]),
            None if c.is_ascii_control() => out += &format!("\\x{:02x}", u32::from(c)),
            None if c.is_control() => out += &format!("\\u{:04x}", u32::from(c)),
            None => out.push(c),
        }
    }
    out + "\""
}

/// `%v` of a slice.
pub(crate) fn list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    format!("[{}]", Vec::from_iter(items.into_iter().map(|item| item.to_string())).join(" "))
}

/// `strconv.FormatFloat(number, 'g', -1, 64)`.
pub(crate) fn float(number: f64) -> String {
    match scientific(number) {
        (digits, exponent) if !(-4..6).contains(&exponent) => format!("{digits}e{exponent:+03}"),
        _ => number.to_string(),
    }
}

fn json_float(number: f64) -> String {
    match scientific(number) {
        (digits, exponent) if !(-6..21).contains(&exponent) => format!("{digits}e{exponent:+}"),
        _ => number.to_string(),
    }
}

fn scientific(number: f64) -> (String, i32) {
    let text = format!("{number:e}");
    let (digits, exponent) = text.split_once('e').unwrap_or((text.as_str(), "0"));
    (digits.into(), exponent.parse().unwrap_or(0))
}

/// `json.Marshal`.
pub(crate) fn json(value: &Value) -> String {
    write_json(value, None)
}

/// `json.MarshalIndent` with two spaces.
pub(crate) fn indented_json(value: &Value) -> String {
    write_json(value, Some(0))
}

fn write_json(value: &Value, depth: Option<usize>) -> String {
    let inner = depth.map(|depth| depth + 1);
    let line = |depth: Option<usize>| {
        depth.map(|depth| format!("\n{}", "  ".repeat(depth))).unwrap_or_default()
    };
    let (open, close, items): (char, char, Vec<String>) = match value {
        Value::Array(items) => ('[', ']', items.iter().map(|v| write_json(v, inner)).collect()),
        Value::Object(fields) => {
            let colon = if depth.is_some() { ": " } else { ":" };
            let mut fields = Vec::from_iter(fields);
            fields.sort_by_key(|field| field.0);
            let fields = fields.into_iter();
            let fields = fields.map(|(k, v)| json_string(k) + colon + &write_json(v, inner));
            ('{', '}', fields.collect())
        }
        Value::String(text) => return json_string(text),
        Value::Number(number) if number.is_f64() => {
            return json_float(number.as_f64().unwrap_or_default());
        }
        other => return other.to_string(),
    };
    if items.is_empty() {
        return format!("{open}{close}");
    }
    let items = items.join(&format!(",{}", line(inner)));
    format!("{open}{}{items}{}{close}", line(inner), line(depth))
}

fn json_string(text: &str) -> String {
    let mut out = String::new();
    for c in Value::from(text).to_string().chars() {
        match c {
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => out += &format!("\\u{:04x}", u32::from(c)),
            _ => out.push(c),
        }
    }
    out
}

/// `filepath.Join`, which also removes `.` and `..` lexically.
pub(crate) fn join(directory: &str, path: &str) -> String {
    let first = if directory.is_empty() { path } else { directory };
    let absolute = first.starts_with('/');
    let mut parts: Vec<&str> = Vec::new();
    for part in directory.split('/').chain(path.split('/')) {
        match part {
            "" | "." => {}
            ".." if parts.last().is_some_and(|last| *last != "..") => _ = parts.pop(),
            ".." if absolute => {}
            _ => parts.push(part),
        }
    }
    match parts.join("/") {
        joined if absolute => format!("/{joined}"),
        joined if joined.is_empty() && !first.is_empty() => ".".into(),
        joined => joined,
    }
}

/// `path.Base`.
pub(crate) fn base(path: &str) -> &str {
    path.rsplit('/').find(|part| !part.is_empty()).unwrap_or(path)
}

/// Sorts with one of upstream's comparisons. Some are not total orders, on which `sort_by` panics.
pub(crate) fn sorted<T>(
    items: impl IntoIterator<Item = T>,
    less: impl Fn(&T, &T) -> bool,
) -> Vec<T> {
    let mut sorted: Vec<T> = Vec::new();
    for item in items {
        let at = sorted.partition_point(|other| !less(&item, other));
        sorted.insert(at, item);
    }
    sorted
}
