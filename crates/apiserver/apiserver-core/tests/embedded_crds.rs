//! The embedded CRDs of other projects have short descriptions instead of upstream's prose.

use knarr_json_core::Value;

const CRDS: [&str; 2] = [
    include_str!("../data/cluster-network-policies.json"),
    include_str!("../data/network-attachments.json"),
];
const MAX_DESCRIPTION: usize = 120;

fn descriptions(value: &Value) -> Vec<&str> {
    let nested: Vec<&str> = match value {
        Value::Object(fields) => fields.values().flat_map(descriptions).collect(),
        Value::Array(items) => items.iter().flat_map(descriptions).collect(),
        _ => Vec::new(),
    };
    nested.into_iter().chain(value["description"].as_str()).collect()
}

#[test]
fn descriptions_are_one_short_line() {
    for crd in CRDS {
        let crd: Value = serde_json::from_str(crd).unwrap();
        for text in descriptions(&crd) {
            assert!(text.len() <= MAX_DESCRIPTION && !text.contains('\n'), "{text}");
        }
    }
}

#[test]
fn every_kind_and_spec_field_is_described() {
    for crd in CRDS {
        let crd: Value = serde_json::from_str(crd).unwrap();
        let root = &crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
        assert!(root["description"].is_string(), "{}", crd["metadata"]["name"]);
        for (name, field) in root["properties"]["spec"]["properties"].as_object().unwrap() {
            assert!(field["description"].is_string(), "spec.{name}");
        }
    }
}
