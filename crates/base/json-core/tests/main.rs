//! Compares the tree with serde_json's, and checks its sharing.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeMap;

use knarr_json_core::{Map, Value, from_value, json};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// JSON text with unordered and repeated names, some objects beyond the size of a vector, and all
/// escapes.
fn text() -> impl Strategy<Value = String> {
    let quoted = |text: String| serde_json::to_string(&text).unwrap();
    let leaf = prop_oneof![
        "null|true|false|-0|1e3|0\\.5|1\\.0|18446744073709551616",
        any::<i64>().prop_map(|number| number.to_string()),
        any::<u64>().prop_map(|number| number.to_string()),
        "[\\x00-\\x7fé]{0,30}".prop_map(quoted),
    ];

    let object = move |members: Vec<(String, String)>| {
        let members = members.into_iter().map(|(name, value)| format!("{}:{value}", quoted(name)));
        format!("{{{}}}", members.collect::<Vec<_>>().join(","))
    };

    leaf.prop_recursive(3, 30, 4, move |inner| {
        prop_oneof![
            4 => vec(inner.clone(), 0..3).prop_map(|items| format!("[{}]", items.join(","))),
            8 => vec(("[ab0~/]{0,2}", inner), 0..5).prop_map(object),
            1 => vec(("[a-z]{1,2}", "[0-9]"), 60..90).prop_map(object),
        ]
    })
}

#[derive(Debug, Deserialize, Serialize)]
enum Choice {
    #[serde(rename = "")]
    Unit,
    #[serde(rename = "a")]
    Newtype(Option<bool>),
    #[serde(rename = "b")]
    Struct { a: Option<f64> },
}

#[derive(Debug, Deserialize, Serialize)]
struct Record {
    a: Option<i32>,
    #[serde(default)]
    b: Vec<String>,
}

fn decodes_alike<T: DeserializeOwned + std::fmt::Debug>(json: &str) {
    let ours = from_value::<T>(json.parse().unwrap());
    let theirs = serde_json::from_value::<T>(json.parse().unwrap());
    // Only the texts about the length of an array and about a struct variant differ.
    let shown = |result| {
        let text = format!("{result:?}").replace("variant Choice::Struct", "variant");
        text.split("invalid length").next().map(str::to_owned)
    };
    assert_eq!(shown(ours), shown(theirs), "{json}");
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1), cases: 1000, ..ProptestConfig::default()
    })]

    #[test]
    fn text_is_parsed_and_printed_as_by_serde_json(json in text()) {
        let (ours, theirs): (Value, serde_json::Value) = (json.parse()?, json.parse()?);
        prop_assert_eq!(serde_json::to_string(&ours)?, theirs.to_string());
        prop_assert_eq!(
            format!("{ours} {ours:#} {ours:?}"), format!("{theirs} {theirs:#} {theirs:?}")
        );
        prop_assert_eq!(ours, Value::from(theirs));
    }

    #[test]
    fn pointers_resolve_as_in_serde_json(json in text(), pointer in "a?(/[ab01~+]{0,2}){0,3}") {
        let (mut ours, theirs): (Value, serde_json::Value) = (json.parse()?, json.parse()?);
        let expected = theirs.pointer(&pointer).cloned().map(Value::from);
        prop_assert_eq!(ours.pointer(&pointer), expected.as_ref());
        prop_assert_eq!(ours.pointer_mut(&pointer).cloned(), expected);
    }

    #[test]
    fn types_decode_as_from_serde_json(json in text()) {
        decodes_alike::<Choice>(&json);
        decodes_alike::<Record>(&json);
        decodes_alike::<BTreeMap<String, Option<Choice>>>(&json);
        decodes_alike::<Vec<u8>>(&json);
        decodes_alike::<String>(&json);
    }

    #[test]
    fn edits_match_a_btree_map_and_leave_clones_unchanged(
        edits in vec((0..8_u8, "[a-l]{1,2}"), 0..250),
    ) {
        let (mut ours, mut model) = (Map::new(), BTreeMap::<String, Value>::new());
        for (step, (edit, name)) in edits.into_iter().enumerate() {
            let (before, model_before) = (ours.clone(), model.clone());
            match edit {
                0 => prop_assert_eq!(ours.remove(&name), model.remove(&name)),
                1 => prop_assert_eq!(
                    ours.get_mut(&name).map(Value::take), model.get_mut(&name).map(Value::take)
                ),
                2 => prop_assert_eq!(
                    ours.entry(&name).or_insert(step.into()),
                    model.entry(name.clone()).or_insert(step.into())
                ),
                _ => prop_assert_eq!(
                    ours.insert(&name, step.into()), model.insert(name.clone(), step.into())
                ),
            }
            prop_assert_eq!(ours.get(&name), model.get(&name));
            prop_assert!(before.into_iter().map(|(k, v)| (k.to_string(), v)).eq(model_before));
        }
        prop_assert_eq!(ours, model.into_iter().collect::<Map>());
    }
}

#[test]
fn literals_equal_those_of_serde_json() {
    macro_rules! both {
        ($($json:tt)*) => {
            assert_eq!(json!($($json)*).to_string(), serde_json::json!($($json)*).to_string())
        };
    }
    let name = String::from("n");
    let record = Record { a: Some(1), b: vec!["x".into()] };
    both!({"z": null, "a": [1, -2, [], {}, [null], 0.5, 1 + 2,], "z": true, "e": {"f": {}},});
    both!({name.as_str(): name, (format!("{name}2")): record, &name[..0]: Some(&record.b)});
    both!([name.len(), None::<u8>, (1, "a"), f64::NAN, 'c', BTreeMap::from([(1, 2)])]);
}

#[test]
fn a_change_copies_only_its_path_and_clears_the_marks_on_it() {
    let old = json!({"spec": {"a": 1}, "status": {"list": [{"b": 2}]}});
    let paths = ["", "/spec", "/status", "/status/list/0"];
    let object = |tree: &Value, path| tree.pointer(path).unwrap().as_object().unwrap().clone();
    paths.iter().for_each(|path| object(&old, path).set_mark(7));

    let mut new = json!([old])[0].take();
    assert!(new.get_mut("missing").is_none() && new.pointer_mut("/spec/missing").is_none());
    assert!(object(&new, "").is_shared_with(&object(&old, "")));

    new["status"]["list"][0]["b"] = 3.into();
    let shared = paths.map(|path| object(&new, path).is_shared_with(&object(&old, path)));
    assert_eq!(shared, [false, true, false, false]);
    assert_eq!(paths.map(|path| object(&new, path).mark()), [0, 7, 0, 0]);
    assert_eq!(paths.map(|path| object(&old, path).mark()), [7; 4]);

    let mut unshared = old;
    unshared["status"]["list"][0]["b"] = 3.into();
    assert_eq!(paths.map(|path| object(&unshared, path).mark()), [0, 7, 0, 0]);
}
