//! Keeps the content of objects from controlling the terminal.

use alloc::borrow::Cow;
use alloc::string::String;

use knarr_json_core::Value;
use knarr_jsonpath_core::go_format;

/// Replaces ESC with `^[` and CR with `\r`, as upstream does in tables and descriptions.
pub fn escape(text: &str) -> Cow<'_, str> {
    if text.contains(['\x1b', '\r']) {
        Cow::Owned(text.replace('\x1b', "^[").replace('\r', "\\r"))
    } else {
        Cow::Borrowed(text)
    }
}

/// Like [`escape`], and also escapes every other control character except tab and newline.
///
/// Upstream passes these on, backspace and the one-character CSI included, so this is only for
/// finished output that goes to a terminal.
pub fn escape_all(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in escape(text).chars() {
        if c.is_control() && !matches!(c, '\t' | '\n') {
            go_format::write_escape(&mut out, c);
        } else {
            out.push(c);
        }
    }
    out
}

/// Whether a template may write control characters of its own, such as `\033` or `\r`.
pub(crate) fn has_controls(template: &str) -> bool {
    let is_control =
        |rest: &str| rest.starts_with(|c: char| c.is_ascii_digit() || "abfruUvx".contains(c));
    template.split('\\').skip(1).any(is_control) || escape_all(template) != template
}

/// Applies [`escape_all`] to the keys and strings of an object.
pub(crate) fn escape_object(value: Value) -> Value {
    match value {
        Value::String(text) => escape_all(&text).into(),
        Value::Array(items) => items.into_iter().map(escape_object).collect(),
        Value::Object(members) => members
            .into_iter()
            .map(|(key, value)| (escape_all(&key), escape_object(value)))
            .collect(),
        other => other,
    }
}
