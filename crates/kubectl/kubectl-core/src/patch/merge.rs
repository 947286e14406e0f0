//! Creates JSON merge patches (RFC 7396).

use knarr_json_core::{Map, Value};

/// The patch that turns `old` into `new`.
pub fn merge_two_way(old: &Value, new: &Value) -> Value {
    let (Value::Object(old), Value::Object(new)) = (old, new) else { return new.clone() };
    let removed = old.keys().filter(|key| !new.contains_key(key));
    let mut patch: Map = removed.map(|key| (key.clone(), Value::Null)).collect();
    for (key, value) in new.iter().filter(|(key, value)| old.get(key) != Some(*value)) {
        patch.insert(key.clone(), merge_two_way(old.get(key).unwrap_or(&Value::Null), value));
    }
    patch.into()
}

/// The patch that gives `live` the values of `wanted`, and removes what `applied` has and `wanted`
/// no longer has. Fields that only `live` has are kept.
pub fn merge_three_way(applied: &Value, wanted: &Value, live: &Value) -> Value {
    let deletions = keep_leaves(merge_two_way(applied, wanted), &Value::is_null);
    let changes = keep_leaves(merge_two_way(live, wanted), &|leaf| !leaf.is_null());
    let mut patch = Value::Object(Map::new());
    deletions.into_iter().chain(changes).for_each(|part| overlay(&mut patch, part));
    patch
}

/// Keeps the leaves that pass a filter, and drops objects left without any. An empty object counts
/// as a leaf.
fn keep_leaves(value: Value, keep: &dyn Fn(&Value) -> bool) -> Option<Value> {
    match value {
        Value::Object(fields) if !fields.is_empty() => {
            let kept =
                fields.into_iter().filter_map(|(key, it)| Some((key, keep_leaves(it, keep)?)));
            Some(kept.collect::<Map>()).filter(|kept| !kept.is_empty()).map(Value::Object)
        }
        leaf => keep(&leaf).then_some(leaf),
    }
}

pub(super) fn overlay(base: &mut Value, over: Value) {
    match (base, over) {
        (Value::Object(base), Value::Object(over)) => {
            for (key, value) in over {
                overlay(base.entry(key).or_insert(Value::Null), value);
            }
        }
        (base, over) => *base = over,
    }
}
