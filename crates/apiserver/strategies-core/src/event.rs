//! Validation of Events in both API groups. New-style Events have an `eventTime`.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{Cause, names};
use knarr_json_core::Value;

use crate::part::Part;

/// Namespaces allowed for Events about cluster-scoped objects.
const FREE: [&str; 2] = ["default", "kube-system"];

/// Text fields and their maximum lengths.
const TEXTS: [(&str, usize); 3] = [("reportingInstance", 128), ("action", 128), ("reason", 128)];
/// Fields of events.k8s.io/v1, and their names in errors, which are those of core/v1.
const DEPRECATED: [(&str, &str); 4] = [
    ("deprecatedFirstTimestamp", "firstTimestamp"),
    ("deprecatedLastTimestamp", "lastTimestamp"),
    ("deprecatedCount", "count"),
    ("deprecatedSource", "source"),
];
const RENAMED: [(&str, &str); 2] = [("regarding", "involvedObject"), ("note", "message")];
const IMMUTABLE: [&str; 7] = [
    "reason",
    "type",
    "eventTime",
    "action",
    "related",
    "reportingController",
    "reportingInstance",
];
const MAX_NOTE: usize = 1024;

/// Validates a core/v1 Event.
pub(crate) fn validate_core_v1(tree: &Value, out: &mut Vec<Cause>) {
    validate_shared_fields(tree, ["involvedObject", "reportingComponent", "message"], out);
}

/// Validates an events.k8s.io/v1 Event.
pub(crate) fn validate_events_v1(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    validate_shared_fields(tree, ["regarding", "reportingController", "note"], out);

    let root = Part::root(tree);
    let series = root.get("series");
    if series.is_set() && live.is_none_or(|live| live["series"] != *series.value) {
        if series.get("count").int().unwrap_or_default() < 2 {
            series.get("count").invalid_as(&"".into(), "should be at least 2", out);
        }
        series.get("lastObservedTime").require(out);
    }

    if let Some(live) = live {
        return validate_update(&root, live, out);
    }

    root.get("eventTime").require(out);
    let kind = root.get("type");
    if !["Normal", "Warning"].contains(&kind.text()) {
        kind.invalid_as(&"".into(), &format!("has invalid value: {}", kind.text()), out);
    }

    for (field, shown) in DEPRECATED {
        let part = root.get(field);
        if !part.is_zero() {
            part.shown_at(shown.into()).invalid_as(&"".into(), "needs to be unset", out);
        }
    }
}

/// Validates an Event update, in which only the series and the metadata may change.
fn validate_update(root: &Part<'_>, live: &Value, out: &mut Vec<Cause>) {
    let fields = RENAMED.into_iter().chain(DEPRECATED).chain(IMMUTABLE.map(|name| (name, name)));
    for (field, shown) in fields {
        let part = root.get(field).shown_at(shown.into());
        if !["regarding", "related"].contains(&field) || !part.is_set() {
            part.immutable(&live[field], out);
        } else if *part.value != live[field] {
            part.invalid_struct(&go_reference(&part), "field is immutable", out);
        }
    }
}

/// An ObjectReference as Go prints it.
fn go_reference(part: &Part<'_>) -> String {
    let fields = [
        ("Kind", "kind"),
        ("Namespace", "namespace"),
        ("Name", "name"),
        ("UID", "uid"),
        ("APIVersion", "apiVersion"),
        ("ResourceVersion", "resourceVersion"),
        ("FieldPath", "fieldPath"),
    ];
    let fields = fields.map(|(go, name)| format!("{go:?}:{:?}", part.get(name).text()));
    format!("{{{}}}", fields.join(","))
}

fn validate_shared_fields(
    tree: &Value,
    [object_field, controller_field, note_field]: [&str; 3],
    out: &mut Vec<Cause>,
) {
    let root = Part::root(tree);
    let event_namespace = root.get("metadata").get("namespace").text();
    let path = "involvedObject.namespace".into();
    let object_namespace = root.get(object_field).get("namespace").shown_at(path);

    // Only new-style Events have `eventTime`. A cluster-scoped object has no namespace.
    let has_event_time = !root.get("eventTime").is_empty();
    let is_matching = match object_namespace.text() {
        "" if has_event_time => FREE.contains(&event_namespace),
        "" => event_namespace == FREE[0],
        other => has_event_time || event_namespace == other,
    };
    if !is_matching {
        object_namespace.invalid_as(
            &object_namespace.text().into(),
            "does not match event.namespace",
            out,
        );
    }

    if !has_event_time {
        return;
    }
    root.get(controller_field).require(out);
    root.get(controller_field).validate_with(names::qualified_name, out);
    for (field, max) in TEXTS {
        let part = root.get(field);
        part.require(out);
        if part.text().len() > max {
            part.invalid_as(&"".into(), &format!("can have at most {max} characters"), out);
        }
    }

    let note = root.get(note_field).shown_at("message".into());
    if note.text().len() > MAX_NOTE {
        note.invalid_as(&"".into(), &format!("can have at most {MAX_NOTE} characters"), out);
    }
}
