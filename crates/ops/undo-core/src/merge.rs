//! Edits of JSON trees, in which null stands for an absent field.

use knarr_json_core::{Map, Value};

/// Applies the difference between `from` and `to` to `live`, and keeps its other fields. A list
/// whose elements do not correspond is replaced as a whole.
pub(crate) fn merge(live: &Value, from: &Value, to: &Value) -> Value {
    match (live, from, to) {
        _ if from == to => live.clone(),
        (Value::Object(fields), Value::Object(_) | Value::Null, Value::Object(_) | Value::Null) => {
            merge_fields(fields, from, to)
        }
        (Value::Array(live), Value::Array(from), Value::Array(to))
            if correspond(live, from) && correspond(from, to) =>
        {
            (0..live.len()).map(|index| merge(&live[index], &from[index], &to[index])).collect()
        }
        _ => to.clone(),
    }
}

fn merge_fields(live: &Map, from: &Value, to: &Value) -> Value {
    let mut merged = live.clone();
    let keys = [from, to].into_iter().filter_map(Value::as_object).flat_map(Map::keys);

    for key in keys.filter(|key| from[*key] != to[*key]) {
        let value = merge(live.get(key).unwrap_or_default(), &from[key], &to[key]);
        if value.is_null() {
            merged.remove(key);
        } else {
            merged.insert(key.clone(), value);
        }
    }

    if merged.is_empty() && to.is_null() { Value::Null } else { Value::Object(merged) }
}

fn correspond(one: &[Value], other: &[Value]) -> bool {
    one.len() == other.len() && one.iter().zip(other).all(|(a, b)| a["name"] == b["name"])
}

/// Sets the field at a JSON pointer, if its parent exists. Null removes it.
pub(crate) fn assign(object: &mut Value, pointer: &str, value: Value) {
    let Some((parent, key)) = pointer.rsplit_once('/') else { return };
    let Some(fields) = object.pointer_mut(parent).and_then(Value::as_object_mut) else { return };

    let key = key.replace("~1", "/");
    if value.is_null() {
        fields.remove(&key);
    } else {
        fields.insert(key, value);
    }
}

/// Removes the field at a JSON pointer.
pub(crate) fn unset(object: &mut Value, pointer: &str) {
    assign(object, pointer, Value::Null);
}

#[cfg(test)]
mod tests {
    use knarr_json_core::json;

    use super::*;

    #[test]
    fn reverse_of_an_edit_keeps_later_changes() {
        let before = json!({"list": [{"name": "a", "x": 1}], "removed": {}});
        let after = json!({"list": [{"name": "a", "x": 2}], "map": {"added": 1}, "empty": {}});
        let live = json!({"list": [{"name": "a", "x": 2, "later": 1}],
            "map": {"added": 1, "later": 1}, "empty": {}});

        let expected = json!({"list": [{"name": "a", "x": 1, "later": 1}], "map": {"later": 1},
            "removed": {}});
        assert_eq!(merge(&live, &after, &before), expected);
        assert_eq!(merge(&expected, &after, &before), expected);
        assert_eq!(merge(&after, &after, &before), before);
    }
}
