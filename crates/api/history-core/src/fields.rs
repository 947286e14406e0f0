//! Field-level differences between two JSON values.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::{Value, json};

/// The number of fields in a summary.
const MAX_FIELDS: usize = 5;
/// The characters of a value in a summary.
const MAX_VALUE: usize = 60;
/// The characters of a long value that are shown before its first difference.
const CONTEXT: usize = 15;
/// The paths that change with other fields.
const NOISE: [&str; 4] = [
    "metadata.generation",
    "metadata.managedFields",
    "metadata.resourceVersion",
    "metadata.annotations[\"kubectl.kubernetes.io/last-applied-configuration\"]",
];

/// A field with its values as JSON, or `nothing`.
struct Difference {
    path: String,
    old: String,
    new: String,
}

/// One line per differing field: `path: old -> new`, with `nothing` for an absent value.
pub fn lines(old: &Value, new: &Value) -> Vec<String> {
    let mut differences = Vec::new();
    compare("", Some(old), Some(new), &mut differences);
    differences
        .iter()
        .map(|Difference { path, old, new }| format!("{path}: {old} -> {new}"))
        .collect()
}

/// The first few [`lines`] of two versions of an object, shortened, without the values of a Secret.
pub fn summary(old: &Value, new: &Value) -> Vec<String> {
    let mut differences = Vec::new();
    compare("", Some(&with_annotations(old)), Some(&with_annotations(new)), &mut differences);
    differences.retain(|field| !NOISE.iter().any(|noise| field.path.starts_with(noise)));

    let is_secret = old["kind"] == "Secret";
    let mut lines = Vec::new();
    for Difference { path, old, new } in differences.iter().take(MAX_FIELDS) {
        // Tools keep copies of a Secret's values in its annotations.
        if is_secret && !path.starts_with("metadata.labels") {
            lines.push(format!("{path}: (hidden)"));
        } else {
            lines.push(format!("{path}: {} -> {}", excerpt(old, new), excerpt(new, old)));
        }
    }

    if differences.len() > MAX_FIELDS {
        lines.push(format!("and {} more", differences.len() - MAX_FIELDS));
    }
    lines
}

/// Adds empty annotations, so that the first annotation has a path of its own.
fn with_annotations(object: &Value) -> Value {
    let mut object = object.clone();
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.entry("annotations").or_insert(json!({}));
    }
    object
}

/// The part of a long value where it begins to differ from `other`.
fn excerpt(value: &str, other: &str) -> String {
    let length = value.chars().count();
    if length <= MAX_VALUE {
        return value.to_owned();
    }

    let common = value.chars().zip(other.chars()).take_while(|(a, b)| a == b).count();
    let start = common.saturating_sub(CONTEXT);
    let part: String = value.chars().skip(start).take(MAX_VALUE).collect();

    let before = if start > 0 { "…" } else { "" };
    let after = if start + MAX_VALUE < length { "…" } else { "" };
    format!("{before}{part}{after}")
}

fn compare(path: &str, old: Option<&Value>, new: Option<&Value>, out: &mut Vec<Difference>) {
    match (old, new) {
        (old, new) if old == new => {}
        (Some(Value::Object(old)), Some(Value::Object(new))) => {
            let added = new.keys().filter(|key| !old.contains_key(key));
            for key in old.keys().chain(added) {
                compare(&step(path, key), old.get(key), new.get(key), out);
            }
        }
        (Some(Value::Array(old)), Some(Value::Array(new))) => {
            for index in 0..old.len().max(new.len()) {
                compare(&format!("{path}[{index}]"), old.get(index), new.get(index), out);
            }
        }
        (old, new) => {
            let shown =
                |value: Option<&Value>| value.map_or("nothing".to_owned(), Value::to_string);
            out.push(Difference { path: path.to_owned(), old: shown(old), new: shown(new) });
        }
    }
}

/// Appends a key to a path, in brackets if it contains separators.
fn step(path: &str, key: &str) -> String {
    match (path, key.contains(['.', '/', '['])) {
        (_, true) => format!("{path}[{key:?}]"),
        ("", false) => key.to_owned(),
        (path, false) => format!("{path}.{key}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diff_lists_the_old_and_new_value_of_each_field() {
        let old = json!({"a": 1, "b": {"c": [1, 2], "x.y": "z"}, "same": {"d": null}});
        let new = json!({"a": "1", "b": {"c": [1], "e": {}}, "same": {"d": null}});
        let expected = [
            "a: 1 -> \"1\"",
            "b.c[1]: 2 -> nothing",
            "b[\"x.y\"]: \"z\" -> nothing",
            "b.e: nothing -> {}",
        ];
        assert_eq!(lines(&old, &new), expected);
        assert!(lines(&new, &new).is_empty());
    }

    #[test]
    fn summary_shows_where_a_long_value_differs() {
        let file = |port: u16| json!({"conf": format!("{}port {port}", "#".repeat(500))});
        let expected = "conf: …##########port 80\" -> …##########port 90\"";
        assert_eq!(summary(&file(80), &file(90)), [expected]);
    }
}
