//! Defaults for objects that an earlier release stored without them.
//!
//! Upstream defaults every object that it reads. Plain reads here send the stored bytes, so each
//! default added after a release has a table entry: a cheap test on the bytes, and the change. An
//! update always applies all defaults to the stored object.

use knarr_api_core::Kind;
use knarr_json_core::Value;

use crate::workloads::{select_job_pods, template_path};

/// A default that a later release added to some kinds with a Pod template.
struct Row {
    is_missing: fn(&Kind, &str) -> bool,
    add: fn(&Kind, &mut Value),
}

const ROWS: [Row; 3] = [
    Row {
        is_missing: |kind, json| {
            kind.plural == "statefulsets"
                && json.contains(r#""volumeClaimTemplates":[{"#)
                && !json.contains(r#""kind":"PersistentVolumeClaim""#)
        },
        add: type_claim_templates,
    },
    Row {
        is_missing: |kind, json| kind.plural == "jobs" && !json.contains(r#""selector":{"#),
        add: |_, job| select_job_pods(job),
    },
    Row {
        is_missing: |_, json| {
            json.contains(r#""serviceAccount":""#) != json.contains(r#""serviceAccountName":""#)
        },
        add: alias_service_account,
    },
];

/// The stored object with the defaults that it lacks; `None` if it lacks none.
pub(super) fn defaulted(kind: &Kind, stored: &[u8]) -> Option<Value> {
    if kind.custom || template_path(&kind.group, &kind.plural).is_none() {
        return None;
    }

    let json = core::str::from_utf8(stored).ok()?;
    let mut missing = ROWS.iter().filter(|default| (default.is_missing)(kind, json)).peekable();
    missing.peek()?;

    let mut object = serde_json::from_str(json).ok()?;
    missing.for_each(|default| (default.add)(kind, &mut object));
    Some(object)
}

fn type_claim_templates(_: &Kind, set: &mut Value) {
    let claims = set.pointer_mut("/spec/volumeClaimTemplates").and_then(Value::as_array_mut);
    for claim in claims.into_iter().flatten() {
        claim["apiVersion"] = "v1".into();
        claim["kind"] = "PersistentVolumeClaim".into();
    }
}

fn alias_service_account(kind: &Kind, object: &mut Value) {
    let template = template_path(&kind.group, &kind.plural).unwrap_or_default();
    let spec = template.split('.').chain(["spec"]).try_fold(object, |at, step| at.get_mut(step));
    let Some(spec) = spec else { return };
    if let Some(name) = spec.get("serviceAccountName").or(spec.get("serviceAccount")).cloned() {
        spec["serviceAccountName"] = name.clone();
        spec["serviceAccount"] = name;
    }
}
