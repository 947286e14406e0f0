//! Partial decoding of responses.

use knarr_diagnosis_core::{BRIEF, NODE_SUMMARIES, Projection, TABLE};
use knarr_json_core::{Value, json};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

fn decode(path: &str, response: &Value) -> Value {
    Projection::of(path).0.decode(response.to_string().as_bytes()).unwrap()
}

#[test]
fn projection_keeps_only_the_selected_fields() {
    let finalizers = json!({"f:finalizers": {"v:\"a\"": {}}});
    let fields = json!({"f:metadata": finalizers, "f:spec": {"f:a": {}}});
    let node = json!({
        "metadata": {"name": "n", "managedFields": [{"manager": "m", "fieldsV1": fields}]},
        "spec": {"fieldsV1": 1, "a\"b": 2, "podCIDRs": ["10.42.0.0/24"]},
        "status": {"images": [{}], "conditions": [{"type": "Ready", "message": "m"}]}});
    let list = |item: &Value| json!({"metadata": {"continue": "c"}, "items": [item]});

    let mut brief = node.clone();
    brief["metadata"]["managedFields"][0]["fieldsV1"] = json!({"f:metadata": finalizers});
    brief["status"].as_object_mut().unwrap().remove("images");
    assert_eq!(decode(BRIEF, &list(&node)), list(&brief));
    let summary = json!({
        "metadata": {"name": "n"},
        "spec": {"podCIDRs": ["10.42.0.0/24"]},
        "status": {"conditions": [{"type": "Ready"}]}});
    assert_eq!(decode(NODE_SUMMARIES, &list(&node)), list(&summary));
    let table = |object: &Value| json!({"rows": [{"cells": [1], "object": object}]});
    assert_eq!(decode(TABLE, &table(&node)), table(&json!({"metadata": {"name": "n"}})));
    assert_eq!(decode("/api/v1/nodes", &list(&node)), list(&node));
}

#[test]
fn unexpected_shape_is_decoded_whole_and_invalid_json_fails() {
    for response in [json!({"items": null}), json!({"items": [{"status": "Failure"}]}), json!(1)] {
        assert_eq!(decode(BRIEF, &response), response);
    }
    for text in [&b"{} x"[..], b"{\"items\":[", b"{\"a\":\"\xff\"}"] {
        assert!(Projection::of(BRIEF).0.decode(text).is_err());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

    #[test]
    fn projection_that_omits_nothing_matches_serde_json(
        text in r#"(\{"items":|\{"status":|\{"a":|,"metadata":|\[|null|1|"é"|\]|\}){1,6}\}{0,3}"#,
    ) {
        let decoded = Projection::of(BRIEF).0.decode(text.as_bytes()).ok();
        prop_assert_eq!(decoded, serde_json::from_str::<Value>(&text).ok());
    }
}
