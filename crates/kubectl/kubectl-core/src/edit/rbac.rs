//! `kubectl auth reconcile`, and the comparison of RBAC rules that `auth can-i --list` shares.

use alloc::format;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;

use knarr_api_core::json::{elements, items, text};
use knarr_json_core::{Value, json};

use crate::cli::Invocation;
use crate::tree::map_at;

const RULE_FIELDS: [(&str, &str); 5] = [
    ("Verbs", "verbs"),
    ("APIGroups", "apiGroups"),
    ("Resources", "resources"),
    ("ResourceNames", "resourceNames"),
    ("NonResourceURLs", "nonResourceURLs"),
];

/// The request that brings an object in line with its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// It is missing.
    Create,
    /// It lacks something.
    Update,
    /// It binds another role, which cannot be changed.
    Recreate,
}

/// The plan for one role or binding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reconciled {
    /// The object as it should be.
    pub object: Value,
    /// `None` if it is so already, or has opted out.
    pub operation: Option<Operation>,
    /// The text for standard error.
    pub details: String,
}

/// Compares a role or a binding with the one on the server.
pub fn reconcile(flags: &Invocation<'_>, wanted: &Value, live: Option<&Value>) -> Reconciled {
    let is_binding = text(wanted, "/kind").ends_with("Binding");
    let (field, flag) = if is_binding {
        ("subjects", "remove-extra-subjects")
    } else {
        ("rules", "remove-extra-permissions")
    };

    // `roleRef` is immutable, so a binding to another role is recreated.
    let role = |it: &'_ Value| [&it["roleRef"]["kind"], &it["roleRef"]["name"]].map(Value::clone);
    let updatable = live.filter(|live| role(live) == role(wanted));
    let mut object = updatable.map_or_else(|| wanted.clone(), |live| with_metadata(live, wanted));

    let existing = updatable.map_or(&Value::Null, |live| &live[field]);
    let (missing, mut extra) = match updatable {
        None => (elements(&wanted[field]).cloned().collect(), Vec::new()),
        Some(_) if is_binding => {
            (absent(existing, &wanted[field]), absent(&wanted[field], existing))
        }
        Some(_) => (uncovered(existing, &wanted[field]), uncovered(&wanted[field], existing)),
    };

    let removes_extra = flags.is_on(flag) && wanted["aggregationRule"].is_null();
    if !removes_extra {
        extra.clear();
    }
    if !extra.is_empty() {
        object[field] = wanted[field].clone();
    } else if !missing.is_empty() {
        object[field] = elements(existing).chain(&missing).cloned().collect();
    }

    let (operation, verb) = match (live, updatable) {
        (None, _) => (Some(Operation::Create), "create"),
        (Some(_), None) => (Some(Operation::Recreate), "recreate"),
        (Some(live), _) => ((object != *live).then_some(Operation::Update), "update"),
    };

    const AUTOUPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";
    let is_protected = live.is_some_and(|it| it["metadata"]["annotations"][AUTOUPDATE] == "false");
    let caveat = if is_protected {
        format!(", but object opted out ({AUTOUPDATE}: false)")
    } else {
        String::new()
    };

    let mut details = String::new();
    if operation.is_some() {
        details += &format!("\treconciliation required {verb}{caveat}\n");
        details += &listing(&format!("missing {field} added"), &missing);
        details += &listing(&format!("extra {field} removed"), &extra);
    }

    Reconciled { object, operation: if is_protected { None } else { operation }, details }
}

/// Adds missing labels, annotations and aggregation selectors; existing values win.
fn with_metadata(live: &Value, wanted: &Value) -> Value {
    let mut object = live.clone();
    for field in ["labels", "annotations"] {
        for (key, value) in wanted["metadata"][field].as_object().into_iter().flatten() {
            map_at(&mut object, &format!("/metadata/{field}"))
                .entry(key.clone())
                .or_insert(value.clone());
        }
    }

    let existing = &live["aggregationRule"]["clusterRoleSelectors"];
    let desired = &wanted["aggregationRule"]["clusterRoleSelectors"];
    let missing = elements(desired).filter(|new| !elements(existing).any(|old| old == *new));
    let selectors: Vec<_> = elements(existing).chain(missing).collect();
    if wanted["aggregationRule"].is_null() {
        map_at(&mut object, "").remove("aggregationRule");
    } else {
        object["aggregationRule"] = json!({"clusterRoleSelectors": selectors});
    }
    object
}

fn listing(title: &str, entries: &[Value]) -> String {
    let lines: String = entries.iter().map(entry_line).collect();
    if lines.is_empty() { lines } else { format!("\t{title}:\n{lines}") }
}

/// A subject or a rule, formatted as a Go struct.
fn entry_line(entry: &Value) -> String {
    if entry.get("kind").is_none() {
        let fields =
            RULE_FIELDS.map(|(name, key)| format!("{name}:[{}]", words(entry, key).join(" ")));
        return format!("\t\t{{{}}}\n", fields.join(" "));
    }

    let kind = text(entry, "/kind");
    let group = text(entry, "/apiGroup");
    let name = text(entry, "/name");
    let namespace = text(entry, "/namespace");
    format!("\t\t{{Kind:{kind} APIGroup:{group} Name:{name} Namespace:{namespace}}}\n")
}

/// The subjects of `wanted` that `existing` does not have.
fn absent(existing: &Value, wanted: &Value) -> Vec<Value> {
    let is_same =
        |a, b| ["/kind", "/name", "/namespace"].iter().all(|it| text(a, it) == text(b, it));
    elements(wanted)
        .filter(|it| !elements(existing).any(|subject| is_same(subject, it)))
        .cloned()
        .collect()
}

pub(crate) fn words<'a>(object: &'a Value, field: &str) -> Vec<&'a str> {
    elements(&object[field]).filter_map(Value::as_str).collect()
}

/// Rules with one verb, and one URL or one group, resource and name.
pub(crate) fn break_down(rule: &Value) -> Vec<Value> {
    let mut parts = Vec::new();
    let names: Vec<_> = items(rule, "/resourceNames").map(|name| vec![name]).collect();
    let names = if names.is_empty() { vec![Vec::new()] } else { names };

    for group in items(rule, "/apiGroups") {
        for resource in items(rule, "/resources") {
            for verb in items(rule, "/verbs") {
                parts.extend(names.iter().map(|name| {
                    json!({
                        "apiGroups": [group], "resources": [resource], "verbs": [verb],
                        "resourceNames": name,
                    })
                }));
            }
        }
    }

    for url in items(rule, "/nonResourceURLs") {
        parts.extend(
            items(rule, "/verbs").map(|verb| json!({"nonResourceURLs": [url], "verbs": [verb]})),
        );
    }
    parts
}

/// The parts of the rules `wanted` that no rule of `existing` allows.
fn uncovered(existing: &Value, wanted: &Value) -> Vec<Value> {
    let parts = elements(wanted).flat_map(break_down);
    parts.filter(|part| !elements(existing).any(|rule| covers(rule, part))).collect()
}

fn covers(rule: &Value, part: &Value) -> bool {
    RULE_FIELDS.into_iter().all(|(_, field)| {
        let patterns = words(rule, field);
        let wanted = words(part, field);
        match wanted.first() {
            // A rule without names applies to every name.
            _ if field == "resourceNames" && patterns.is_empty() => true,
            None => field != "resourceNames",
            Some(wanted) => patterns.iter().any(|pattern| pattern_covers(field, pattern, wanted)),
        }
    })
}

fn pattern_covers(field: &str, pattern: &str, wanted: &str) -> bool {
    match field {
        _ if pattern == wanted => true,
        "resourceNames" => false,
        "nonResourceURLs" => {
            pattern.strip_suffix('*').is_some_and(|prefix| wanted.starts_with(prefix))
        }
        "resources" if pattern.starts_with("*/") => {
            wanted.split_once('/').is_some_and(|(_, subresource)| subresource == &pattern[2..])
        }
        _ => pattern == "*",
    }
}
