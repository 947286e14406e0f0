//! Validation of Events in both API groups. New-style Events have an `eventTime`.

use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::{Cause, names};
use serde_json::Value;

use super::part::Part;

/// Namespaces in which Events about what has none may lie.
const FREE: [&str; 2] = ["default", "kube-system"];

/// Fields of the older group, in the words of each, and how long they may be.
const TEXTS: [(&str, usize); 3] = [("reportingInstance", 128), ("action", 128), ("reason", 128)];
const MAX_NOTE: usize = 1024;

/// An Event of core/v1.
pub(super) fn older(tree: &Value, out: &mut Vec<Cause>) {
    both(tree, ["involvedObject", "reportingComponent", "message"], out);
}

/// An Event of events.k8s.io/v1.
pub(super) fn newer(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    both(tree, ["regarding", "reportingController", "note"], out);
    let root = Part::root(tree);
    let series = root.get("series");
    if series.is_set() && live.is_none_or(|live| live["series"] != *series.value) {
        if series.get("count").int().unwrap_or_default() < 2 {
            series.get("count").invalid_as(&"".into(), "should be at least 2", out);
        }
        series.get("lastObservedTime").must_be(out);
    }
    if live.is_some() {
        return;
    }
    root.get("eventTime").must_be(out);
    let kind = root.get("type");
    if !["Normal", "Warning"].contains(&kind.text()) {
        kind.invalid_as(&"".into(), &format!("has invalid value: {}", kind.text()), out);
    }
    for (field, shown) in [
        ("deprecatedFirstTimestamp", "firstTimestamp"),
        ("deprecatedLastTimestamp", "lastTimestamp"),
        ("deprecatedCount", "count"),
        ("deprecatedSource", "source"),
    ] {
        let part = root.get(field);
        let is_zero = part.is_empty() && part.int().unwrap_or_default() == 0;
        if !is_zero {
            part.shown_at(shown.into()).invalid_as(&"".into(), "needs to be unset", out);
        }
    }
}

fn both(tree: &Value, [object, controller, note]: [&str; 3], out: &mut Vec<Cause>) {
    let root = Part::root(tree);
    let own = root.get("metadata").get("namespace").text();
    let at = "involvedObject.namespace".into();
    let namespace = root.get(object).get("namespace").shown_at(at);
    let is_new = !root.get("eventTime").is_empty();
    let fits = match namespace.text() {
        "" if is_new => FREE.contains(&own),
        "" => own == FREE[0],
        other => is_new || own == other,
    };
    if !fits {
        namespace.invalid_as(&namespace.text().into(), "does not match event.namespace", out);
    }
    if !is_new {
        return;
    }
    root.get(controller).must_be(out);
    root.get(controller).follows(names::qualified_name, out);
    for (field, max) in TEXTS {
        let part = root.get(field);
        part.must_be(out);
        if part.text().len() > max {
            part.invalid_as(&"".into(), &format!("can have at most {max} characters"), out);
        }
    }
    let note = root.get(note).shown_at("message".into());
    if note.text().len() > MAX_NOTE {
        note.invalid_as(&"".into(), &format!("can have at most {MAX_NOTE} characters"), out);
    }
}
