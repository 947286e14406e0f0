//! Migration from client-side to server-side `apply`: transfers field ownership to the new manager,
//! so that removing a field from the file removes it from the object.

use alloc::vec::Vec;

use knarr_api_core::PatchType;
use knarr_api_core::json::{items, text};
use knarr_json_core::{Value, json};

use super::merge::overlay;
use super::{LAST_APPLIED, Patch, last_applied};

const ANNOTATION_FIELD: &str =
    "/fieldsV1/f:metadata/f:annotations/f:kubectl.kubernetes.io~1last-applied-configuration";

fn annotation_owners<'a>(object: &'a Value, operation: &str) -> Vec<&'a str> {
    let entries = items(object, "/metadata/managedFields");
    let owns = |it: &&Value| it["operation"] == operation && it.pointer(ANNOTATION_FIELD).is_some();
    entries.filter(owns).map(|entry| text(entry, "/manager")).collect()
}

/// The apply configuration that keeps the last applied configuration alive through the move, if no
/// applier owns it yet.
pub fn annotation_to_keep(object: &Value) -> Option<Value> {
    let applied = last_applied(object).filter(|_| annotation_owners(object, "Apply").is_empty())?;
    let metadata =
        json!({"name": object["metadata"]["name"], "annotations": {LAST_APPLIED: applied}});
    Some(json!({"apiVersion": object["apiVersion"], "kind": object["kind"], "metadata": metadata}))
}

/// The patch that gives `manager` the fields of client-side appliers, if there are any.
pub fn upgrade_managers(object: &Value, manager: &str) -> Option<Patch> {
    let appliers = annotation_owners(object, "Update");
    let is_entry = |entry: &Value, operation: &str, names: &[&str]| {
        entry["operation"] == operation
            && names.contains(&text(entry, "/manager"))
            && text(entry, "/subresource").is_empty()
    };

    let entries = items(object, "/metadata/managedFields").cloned();
    let (client_side, mut remaining): (Vec<_>, Vec<_>) =
        entries.partition(|it| is_entry(it, "Update", &appliers));
    let mut first = client_side.first()?.clone();
    // Without an entry of `manager`, the first client-side entry becomes it.
    let index =
        remaining.iter().position(|it| is_entry(it, "Apply", &[manager])).unwrap_or_else(|| {
            first["manager"] = manager.into();
            first["operation"] = "Apply".into();
            remaining.push(first);
            remaining.len() - 1
        });

    for mut entry in client_side {
        if entry["apiVersion"] == remaining[index]["apiVersion"] {
            overlay(&mut remaining[index]["fieldsV1"], entry["fieldsV1"].take());
        }
    }

    let version = &object["metadata"]["resourceVersion"];
    let body = json!([
        {"op": "replace", "path": "/metadata/managedFields", "value": remaining},
        {"op": "replace", "path": "/metadata/resourceVersion", "value": version},
    ]);
    Some(Patch { kind: PatchType::Json, body })
}
