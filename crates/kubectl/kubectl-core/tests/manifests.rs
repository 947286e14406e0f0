//! Decoding of the files of `-f`. The messages are those of upstream's kubectl.

use knarr_json_core::{Value, json};
use knarr_kubectl_core::resource::{Manifest, documents};
use knarr_schema_core::Schema;

fn config_map(metadata: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata})
}

#[test]
fn metadata_of_the_wrong_type_is_rejected() {
    let schema = Schema::builtin();
    for (field, value, found, expected) in [
        ("namespace", json!(2024), "number", "string"),
        ("namespace", json!(false), "bool", "string"),
        ("name", json!(["a"]), "array", "string"),
        ("resourceVersion", json!(5), "number", "string"),
        ("labels", json!({"a": 1}), "number", "string"),
        ("labels", json!(["a"]), "array", "map[string]string"),
        ("annotations", json!({"a": true}), "bool", "string"),
        ("finalizers", json!("a"), "string", "[]string"),
    ] {
        let object = config_map(&json!({field: value}));
        let list = json!({"apiVersion": "v1", "kind": "List", "items": [object]});

        for document in [object, list] {
            let error = Manifest::from_document(&schema, "f.yaml", document, "").unwrap_err();
            let expected = format!(
                "unable to decode \"f.yaml\": json: cannot unmarshal {found} into Go struct field \
                 ObjectMeta.metadata.{field} of type {expected}"
            );
            assert_eq!(error.text(), expected);
        }
    }
}

#[test]
fn null_and_unknown_metadata_fields_are_accepted() {
    let metadata = json!({"namespace": null, "labels": {"a": null}, "Namespace": 3});
    let manifests =
        Manifest::from_document(&Schema::builtin(), "f.yaml", config_map(&metadata), "");
    assert_eq!(manifests.unwrap().len(), 1);
}

#[test]
fn separator_that_runs_into_a_document_is_an_error() {
    let error = "invalid Yaml document separator: apiVersion: v1".to_owned();
    assert_eq!(
        documents(b"a: 1\n---\nb: 2\n---apiVersion: v1\n"),
        [Ok(json!({"a": 1})), Err(error)]
    );
}

#[test]
fn invalid_utf_8_is_accepted_only_in_comments() {
    assert_eq!(documents(b"a: 1 # caf\xe9\n"), [Ok(json!({"a": 1}))]);
    for text in [&b"a: caf\xe9\n"[..], b"a: |\n  # caf\xe9\n", b"a\0:\0 \0\xe9\0"] {
        let [Err(error)] = &documents(text)[..] else { panic!("{text:?}") };
        assert!(error.ends_with("save the file as UTF-8"), "{error}");
    }
}
