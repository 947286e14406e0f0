//! The default FlowSchemas and priority levels, and their reconciliation.

use alloc::vec::Vec;

use knarr_json_core::{Value, json};

const TABLE: &str = include_str!("../data/defaults.txt");
/// The mandatory objects, whose specs are always restored.
pub(crate) const MANDATORY: [&str; 2] = ["exempt", "catch-all"];
/// The annotation that allows an object's spec to be reset to the default. Users set it to `false`
/// to keep their changes.
const AUTO_UPDATE: &str = "apf.kubernetes.io/autoupdate-spec";

/// The default objects in their initial form.
pub fn defaults() -> impl Iterator<Item = Value> {
    TABLE.lines().filter(|line| !line.starts_with('#')).map(|line| {
        let mut words = line.splitn(3, ' ');
        let mut word = || words.next().unwrap_or_default();
        let kind = word();
        let name = word();
        let spec: Value = serde_json::from_str(word()).expect("the table holds JSON");
        json!({"apiVersion": "flowcontrol.apiserver.k8s.io/v1", "kind": kind, "spec": spec,
            "metadata": {"name": name, "annotations": {AUTO_UPDATE: "true"}}})
    })
}

/// The default that applies while a mandatory object is missing.
pub(crate) fn mandatory(kind: &str, name: &str) -> Option<Value> {
    let is_meant = |object: &Value| object["kind"] == *kind && object["metadata"]["name"] == *name;
    if MANDATORY.contains(&name) { defaults().find(is_meant) } else { None }
}

/// The default objects that are missing or differ, and must be written.
pub fn due(found: impl Fn(&str, &str) -> Option<Value>) -> Vec<Value> {
    let differs = |wanted: &Value| {
        let word = |pointer: &str| wanted.pointer(pointer).and_then(Value::as_str);
        let kind = word("/kind").unwrap_or_default();
        let name = word("/metadata/name");
        let name = name.unwrap_or_default();
        let Some(live) = found(kind, name) else { return true };
        let is_kept = live["metadata"]["annotations"][AUTO_UPDATE] == "true";
        (is_kept || MANDATORY.contains(&name)) && live["spec"] != wanted["spec"]
    };
    defaults().filter(differs).collect()
}
