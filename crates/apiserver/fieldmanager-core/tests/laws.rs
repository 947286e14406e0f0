//! Property tests: apply is idempotent, applied values are present in the result, and equivalent
//! encodings of `managedFields` behave alike.

use knarr_fieldmanager_core::Mode;
use knarr_json_core::{Value, json};
use proptest::collection::{btree_map, btree_set, vec};
use proptest::option;
use proptest::prelude::*;

use crate::object::Object;

const VERSION: &str = "v1";
const MANAGERS: [&str; 3] = ["ann", "ben", "cat"];

fn schema() -> Value {
    let text = json!({"type": "string"});
    let texts =
        |kind: &str| json!({"type": "array", "x-kubernetes-list-type": kind, "items": text});
    let map = json!({"type": "object", "additionalProperties": text});
    let item = json!({"type": "object", "properties": {"name": text, "tags": texts("set")}});

    json!({"type": "object", "properties": {
        "size": {"type": "integer"},
        "labels": map,
        "selector": {"type": "object", "additionalProperties": text,
            "x-kubernetes-map-type": "atomic"},
        "items": {"type": "array", "items": item, "x-kubernetes-list-type": "map",
            "x-kubernetes-list-map-keys": ["name"]},
        "names": texts("set"),
        "steps": texts("atomic"),
    }})
}

fn word() -> impl Strategy<Value = String> {
    "[a-c]"
}

fn content() -> impl Strategy<Value = Value> {
    let words = || btree_set(word(), 0..3);
    let map = || btree_map(word(), word(), 0..3);
    let items = btree_map(word(), option::of(words()), 0..3);
    let maps = (option::of(map()), option::of(map()));
    let lists = (words(), vec(word(), 0..3));

    (option::of(0..3), maps, option::of(items), option::of(lists)).prop_map(
        |(size, (labels, selector), items, lists)| {
            let mut out = json!({});
            let mut put = |key: &str, value: Option<Value>| {
                if let Some(value) = value {
                    out[key] = value;
                }
            };

            put("size", size.map(Value::from));
            put("labels", labels.map(|labels| json!(labels)));
            put("selector", selector.map(|selector| json!(selector)));

            let item = |(name, tags)| match tags {
                Some(tags) => json!({"name": name, "tags": tags}),
                None => json!({"name": name}),
            };
            put("items", items.map(|items| items.into_iter().map(item).collect()));
            if let Some((names, steps)) = lists {
                put("names", Some(json!(names)));
                put("steps", Some(json!(steps)));
            }
            without_empty_lists(out)
        },
    )
}

#[derive(Clone, Debug)]
enum Write {
    Apply(Mode),
    Update,
}

fn write() -> impl Strategy<Value = Write> {
    prop_oneof![
        Just(Write::Apply(Mode::Fail)),
        Just(Write::Apply(Mode::Force)),
        Just(Write::Update)
    ]
}

fn written(writes: Vec<(usize, Write, Value)>) -> Object {
    let mut object = Object::new();
    object.serve(VERSION, Some(schema()));
    for (manager, write, content) in writes {
        let who = (MANAGERS[manager], VERSION);
        match write {
            // A conflict leaves everything as it was.
            Write::Apply(mode) => drop(object.apply(who, content, mode)),
            Write::Update => object.update(who, content),
        }
    }
    object
}

/// Whether a value contains everything in an applied one.
fn holds(live: &Value, applied: &Value) -> bool {
    let same_item = |item: &Value, other: &Value| match item.get("name") {
        Some(name) => other["name"] == *name,
        None => item == other,
    };

    match (live, applied) {
        (Value::Object(_), Value::Object(applied)) => {
            applied.iter().all(|(name, value)| holds(&live[name], value))
        }
        (Value::Array(live), Value::Array(applied)) => applied
            .iter()
            .all(|item| live.iter().any(|other| same_item(item, other) && holds(other, item))),
        _ => live == applied,
    }
}

/// Removes empty lists. No manager owns one, so it disappears with its last item and returns on the
/// next apply. The laws do not cover that.
fn without_empty_lists(value: Value) -> Value {
    match value {
        Value::Object(fields) => {
            let fields = fields.into_iter().filter(|(_, value)| *value != json!([]));
            fields.map(|(name, value)| (name, without_empty_lists(value))).collect()
        }
        Value::Array(items) => items.into_iter().map(without_empty_lists).collect(),
        scalar => scalar,
    }
}

/// The same fields, with an explicit `.` in each leaf.
fn dotted(fields: &Value) -> Value {
    let Value::Object(fields) = fields else { return fields.clone() };
    let mut out = json!({});
    for (element, below) in fields.iter().filter(|(element, _)| *element != ".") {
        out[element] = dotted(below);
    }
    if fields.is_empty() || fields.contains_key(".") {
        out["."] = json!({});
    }
    out
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 256,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn apply_is_idempotent(
        writes in vec((0..3_usize, write(), content()), 0..6),
        config in content(),
    ) {
        // A manager that applies nothing owns nothing, so its entry is new each time.
        prop_assume!(config != json!({}));
        let mut object = written(writes);
        object.apply(("ann", VERSION), config.clone(), Mode::Force).unwrap();
        prop_assert!(holds(&object.content(), &config), "{} in {}", config, object.content());
        let before = object.live.clone();
        object.apply(("ann", VERSION), config, Mode::Fail).unwrap();
        prop_assert_eq!(before, object.live);
    }

    #[test]
    fn equivalent_fields_v1_encodings_give_the_same_managed_fields(
        writes in vec((0..3_usize, write(), content()), 1..6),
    ) {
        let mut object = written(writes);
        let before = object.managed_fields();
        let mut sent = object.live.clone().unwrap_or_default();
        for entry in sent["metadata"]["managedFields"].as_array_mut().into_iter().flatten() {
            entry["fieldsV1"] = dotted(&entry["fieldsV1"]);
        }
        object.update(("dan", VERSION), sent);
        prop_assert_eq!(before, object.managed_fields());
    }
}
