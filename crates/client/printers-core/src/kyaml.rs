//! `-o kyaml`: the subset of YAML with braces, brackets, trailing commas and quoted strings.

use alloc::string::String;

use knarr_json_core::Value;
use knarr_jsonpath_core::go_format::{self, Layout};

use crate::yaml::escape_letter;
use crate::yaml::resolve::{Resolved, resolve};

/// Keys that are quoted, in any case.
const KEYWORDS: [&str; 14] = [
    "null", "true", "false", "yes", "no", "on", "off", "y", "n", "t", "f", "inf", "infinity", "nan",
];

/// Appends a value that starts on a line of this indentation level.
pub(crate) fn write(out: &mut String, value: &Value, level: usize) {
    match value {
        Value::String(text) if text.contains('\n') => write_multiline_string(out, text, level + 1),
        Value::String(text) => {
            out.push('"');
            text.chars().for_each(|c| write_value_character(out, c));
            out.push('"');
        }
        Value::Array(elements) => write_sequence(out, elements, level),
        Value::Object(members) if !members.is_empty() => {
            write_mapping(out, members.iter().map(|(key, value)| (key.as_str(), value)), level);
        }
        _ => go_format::write_json(out, value, Layout::Compact),
    }
}

/// Appends a mapping that has at least one member.
pub(crate) fn write_mapping<'a>(
    out: &mut String,
    members: impl IntoIterator<Item = (&'a str, &'a Value)>,
    level: usize,
) {
    out.push('{');
    for (key, value) in members {
        break_line(out, level + 1);
        if is_plain_key(key) {
            out.push_str(key);
        } else {
            out.push('"');
            key.chars().for_each(|c| character(out, c));
            out.push('"');
        }

        out.push_str(": ");
        write(out, value, level + 1);
        out.push(',');
    }

    break_line(out, level);
    out.push('}');
}

fn is_plain_key(key: &str) -> bool {
    let is_word = |c: char| c == '_' || c.is_alphanumeric();
    key.starts_with(is_word)
        && key.ends_with(is_word)
        && key.chars().all(|c| is_word(c) || matches!(c, '-' | '.' | '/'))
        && !KEYWORDS.iter().any(|word| word.eq_ignore_ascii_case(key))
        && resolve(key) == Resolved::Str
        && !matches!(resolve(key.trim_start_matches('_')), Resolved::Int(_) | Resolved::Float(_))
}

/// Appends a sequence. If all elements are collections, their brackets share lines.
fn write_sequence(out: &mut String, elements: &[Value], level: usize) {
    out.push('[');
    if elements.iter().all(|element| element.is_array() || element.is_object()) {
        for (index, element) in elements.iter().enumerate() {
            out.push_str(if index == 0 { "" } else { ", " });
            write(out, element, level);
        }
    } else {
        for element in elements {
            break_line(out, level + 1);
            write(out, element, level + 1);
            out.push(',');
        }
        break_line(out, level);
    }
    out.push(']');
}

fn break_line(out: &mut String, level: usize) {
    out.push('\n');
    (0..level).for_each(|_| out.push_str("  "));
}

/// Appends a string with one output line per line of text, joined by escaped line breaks.
fn write_multiline_string(out: &mut String, text: &str, level: usize) {
    out.push_str("\"\\");
    for line in text.split_inclusive('\n') {
        break_line(out, level);
        // A parser drops leading blanks unless the first is escaped. Upstream also puts a backslash
        // before white space that has an escape of its own, which changes the string.
        out.push(if line.starts_with([' ', '\t']) { '\\' } else { ' ' });
        line.chars().for_each(|c| write_value_character(out, c));
        out.push('\\');
    }
    break_line(out, level);
    out.push('"');
}

fn write_value_character(out: &mut String, c: char) {
    if c == '\t' { out.push(c) } else { character(out, c) }
}

fn character(out: &mut String, c: char) {
    match escape_letter(c) {
        Some(letter) => out.extend(['\\', letter]),
        None if go_format::is_print(c) => out.push(c),
        None => go_format::write_escape(out, c),
    }
}
