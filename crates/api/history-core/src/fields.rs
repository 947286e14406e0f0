//! Field-level differences between two JSON values.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::{Value, json};

/// The number of fields in a summary.
const MAX_FIELDS: usize = 5;
/// The bytes of a path in a summary.
const MAX_PATH: usize = 200;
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

/// Receives the path of a field that differs, and its old and new value.
type Visitor<'a> = dyn FnMut(&str, Option<&Value>, Option<&Value>) + 'a;

/// One line per differing field: `path: old -> new`, with `nothing` for an absent value.
pub fn lines(old: &Value, new: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    compare(&mut String::new(), Some(old), Some(new), &mut |path, old, new| {
        lines.push(format!("{path}: {} -> {}", shown(old), shown(new)));
    });
    lines
}

/// The first few [`lines`] of two versions of an object, shortened, without the values of a Secret.
/// Its size is bounded, and its cost does not multiply long keys by many fields.
pub fn summary(old: &Value, new: &Value) -> Vec<String> {
    let is_secret = old["kind"] == "Secret";
    let old = with_annotations(old);
    let new = with_annotations(new);

    let mut lines = Vec::new();
    let mut omitted = 0_usize;
    compare(&mut String::new(), Some(&old), Some(&new), &mut |path, old, new| {
        if NOISE.iter().any(|noise| path.starts_with(noise)) {
            return;
        }

        if lines.len() == MAX_FIELDS {
            omitted += 1;
        } else if is_secret && !path.starts_with("metadata.labels") {
            // Tools keep copies of a Secret's values in its annotations.
            lines.push(format!("{}: (hidden)", shortened(path)));
        } else {
            let old = shown(old);
            let new = shown(new);
            let path = shortened(path);
            lines.push(format!("{path}: {} -> {}", excerpt(&old, &new), excerpt(&new, &old)));
        }
    });

    if omitted > 0 {
        lines.push(format!("and {omitted} more"));
    }
    lines
}

fn shown(value: Option<&Value>) -> String {
    value.map_or("nothing".to_owned(), Value::to_string)
}

/// The end of a long path.
fn shortened(path: &str) -> String {
    match path.floor_char_boundary(path.len().saturating_sub(MAX_PATH)) {
        0 => path.to_owned(),
        start => format!("…{}", &path[start..]),
    }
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

/// Visits the differences below `path`, and leaves `path` as it was.
fn compare(path: &mut String, old: Option<&Value>, new: Option<&Value>, visit: &mut Visitor<'_>) {
    let parent_len = path.len();
    match (old, new) {
        (old, new) if old == new => {}
        (Some(Value::Object(old)), Some(Value::Object(new))) => {
            let added = new.keys().filter(|key| !old.contains_key(key));
            for key in old.keys().chain(added) {
                push_key(path, key);
                compare(path, old.get(key), new.get(key), visit);
                path.truncate(parent_len);
            }
        }
        (Some(Value::Array(old)), Some(Value::Array(new))) => {
            for index in 0..old.len().max(new.len()) {
                path.push_str(&format!("[{index}]"));
                compare(path, old.get(index), new.get(index), visit);
                path.truncate(parent_len);
            }
        }
        (old, new) => visit(path.as_str(), old, new),
    }
}

/// Appends a key to a path, in brackets if it contains separators.
fn push_key(path: &mut String, key: &str) {
    if key.contains(['.', '/', '[']) {
        path.push_str(&format!("[{key:?}]"));
        return;
    }

    if !path.is_empty() {
        path.push('.');
    }
    path.push_str(key);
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

    #[test]
    fn summary_of_many_fields_under_a_long_key_is_short() {
        let object = |number: u64| {
            let elements = Value::from(alloc::vec![number; 1000]);
            Value::from_iter([("é".repeat(10_000), elements)])
        };

        let lines = summary(&object(1), &object(2));
        assert!(lines.iter().all(|line| line.len() < 2 * MAX_PATH));
        assert!(lines[0].ends_with("é[0]: 1 -> 2"));
        assert_eq!(lines[MAX_FIELDS], "and 995 more");
    }
}
