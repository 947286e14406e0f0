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
    let role = |it: &'_ Value| [&it["roleRef"]["kind"], &it["roleRef"]["name"]].map(Value::clone);
    let base = live.filter(|live| role(live) == role(wanted));
    let mut object = base.map_or_else(|| wanted.clone(), |live| with_metadata(live, wanted));
    let own = base.map_or(&Value::Null, |live| &live[field]);
    let (missing, mut extra) = match base {
        None => (elements(&wanted[field]).cloned().collect(), Vec::new()),
        Some(_) if is_binding => (absent(own, &wanted[field]), absent(&wanted[field], own)),
        Some(_) => (uncovered(own, &wanted[field]), uncovered(&wanted[field], own)),
    };
    extra.retain(|_| flags.is_on(flag) && wanted["aggregationRule"].is_null());
    if !extra.is_empty() {
        object[field] = wanted[field].clone();
    } else if !missing.is_empty() {
        object[field] = elements(own).chain(&missing).cloned().collect();
    }
    let (operation, word) = match (live, base) {
        (None, _) => (Some(Operation::Create), "create"),
        (Some(_), None) => (Some(Operation::Recreate), "recreate"),
        (Some(live), _) => ((object != *live).then_some(Operation::Update), "update"),
    };
    const AUTOUPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";
    let protected = live.filter(|it| it["metadata"]["annotations"][AUTOUPDATE] == "false");
    let caveat = protected.map(|_| format!(", but object opted out ({AUTOUPDATE}: false)"));
    let mut details = String::new();
    if operation.is_some() {
        details += &format!("\treconciliation required {word}{}\n", caveat.unwrap_or_default());
        details += &listing(&format!("missing {field} added"), &missing);
        details += &listing(&format!("extra {field} removed"), &extra);
    }
    Reconciled { object, operation: operation.filter(|_| protected.is_none()), details }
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
    let [own, new] = [live, wanted].map(|it| &it["aggregationRule"]["clusterRoleSelectors"]);
    let missing = elements(new).filter(|it| !elements(own).any(|own| own == *it));
    let all: Vec<_> = elements(own).chain(missing).collect();
    if wanted["aggregationRule"].is_null() {
        map_at(&mut object, "").remove("aggregationRule");
    } else {
        object["aggregationRule"] = json!({"clusterRoleSelectors": all});
    }
    object
}

fn listing(title: &str, entries: &[Value]) -> String {
    let line = |it: &Value| match it.get("kind") {
        Some(_) => {
            let [kind, group, name, namespace] =
                ["/kind", "/apiGroup", "/name", "/namespace"].map(|field| text(it, field));
            format!("\t\t{{Kind:{kind} APIGroup:{group} Name:{name} Namespace:{namespace}}}\n")
        }
        None => {
            let fields =
                RULE_FIELDS.map(|(name, key)| format!("{name}:[{}]", words(it, key).join(" ")));
            format!("\t\t{{{}}}\n", fields.join(" "))
        }
    };
    let lines: String = entries.iter().map(line).collect();
    if lines.is_empty() { lines } else { format!("\t{title}:\n{lines}") }
}

/// The subjects of `wanted` that `own` does not have.
fn absent(own: &Value, wanted: &Value) -> Vec<Value> {
    let is_same =
        |a, b| ["/kind", "/name", "/namespace"].iter().all(|it| text(a, it) == text(b, it));
    elements(wanted).filter(|it| !elements(own).any(|own| is_same(own, it))).cloned().collect()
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

/// The parts of the rules `wanted` that no rule of `own` allows.
fn uncovered(own: &Value, wanted: &Value) -> Vec<Value> {
    let parts = elements(wanted).flat_map(break_down);
    parts.filter(|part| !elements(own).any(|rule| covers(rule, part))).collect()
}

fn covers(rule: &Value, part: &Value) -> bool {
    let matches = |field: &str, own: &str, wanted: &str| match field {
        _ if own == wanted => true,
        "resourceNames" => false,
        "nonResourceURLs" => own.strip_suffix('*').is_some_and(|start| wanted.starts_with(start)),
        "resources" if own.starts_with("*/") => {
            wanted.split_once('/').is_some_and(|it| it.1 == &own[2..])
        }
        _ => own == "*",
    };
    RULE_FIELDS.into_iter().all(|(_, field)| {
        let own = words(rule, field);
        let wanted = words(part, field);
        match wanted.first() {
            _ if field == "resourceNames" && own.is_empty() => true,
            None => field != "resourceNames",
            Some(wanted) => own.iter().any(|own| matches(field, own, wanted)),
        }
    })
}
