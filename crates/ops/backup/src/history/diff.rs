//! Field-level differences between two JSON values.

use knarr_json_core::Value;

/// One line per differing field: `path: old -> new`, with `nothing` for an absent value.
pub(crate) fn fields(old: &Value, new: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    compare("", Some(old), Some(new), &mut lines);
    lines
}

fn compare(path: &str, old: Option<&Value>, new: Option<&Value>, lines: &mut Vec<String>) {
    match (old, new) {
        (old, new) if old == new => {}
        (Some(Value::Object(old)), Some(Value::Object(new))) => {
            let added = new.keys().filter(|key| !old.contains_key(key));
            for key in old.keys().chain(added) {
                compare(&step(path, key), old.get(key), new.get(key), lines);
            }
        }
        (Some(Value::Array(old)), Some(Value::Array(new))) => {
            for index in 0..old.len().max(new.len()) {
                compare(&format!("{path}[{index}]"), old.get(index), new.get(index), lines);
            }
        }
        (old, new) => {
            let shown =
                |value: Option<&Value>| value.map_or("nothing".to_owned(), Value::to_string);
            lines.push(format!("{path}: {} -> {}", shown(old), shown(new)));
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
    use knarr_json_core::json;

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
        assert_eq!(fields(&old, &new), expected);
        assert!(fields(&new, &new).is_empty());
    }
}
