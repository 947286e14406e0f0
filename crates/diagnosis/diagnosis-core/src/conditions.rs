//! Reads the conditions of any kind, including the nested ones of the Gateway API.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::Value;

use crate::{Code, Finding, Object, items, text};

/// Words in the condition types for which `True` is the unhealthy status.
const NEGATIVE: &[&str] = &[
    "Abnormal",
    "Conflict",
    "Conflicted",
    "Dangling",
    "Degraded",
    "Denied",
    "Error",
    "Errored",
    "Exceeded",
    "Fail",
    "Failed",
    "Failing",
    "Failure",
    "Invalid",
    "Missing",
    "NonStructural",
    "NotReady",
    "Overlapping",
    "Paused",
    "Pressure",
    "Problem",
    "Stalled",
    "Suspended",
    "Terminating",
    "Unavailable",
    "Unhealthy",
];
/// Words in the condition types for which either status is normal.
const NEUTRAL: &[&str] = &["Progressing", "Reconciling", "Issuing", "Limited", "Pending"];
/// Lists in a status whose items have conditions: the list, the word for an item, and its name.
const NESTED: [(&str, &str, &str); 4] = [
    ("/status/parents", "parent", "/parentRef/name"),
    ("/status/ancestors", "ancestor", "/ancestorRef/name"),
    ("/status/listeners", "listener", "/name"),
    ("/status/devices", "device", "/device"),
];

/// Findings for an object's unhealthy conditions and phase.
pub(crate) fn unmet(object: &Object<'_>) -> Vec<Finding> {
    let mut found: Vec<Finding> = of(object.at("/status")).collect();
    for (list, word, name) in NESTED {
        found.extend(object.list(list).filter_map(|item| {
            Finding::detail(format!("{word} {}", text(item, name))).because(of(item)).if_caused()
        }));
    }
    let phase = object.text("/status/phase");
    if found.is_empty() && (phase == "Pending" || is_negative(phase)) {
        let parts = [&format!("its phase is {phase}"), object.text("/status/message")];
        found.push(Finding::new(Code::Condition, joined(&parts)));
    }
    found
}

/// Whether a name in CamelCase has one of some words, or its plural.
fn has_word(name: &str, words: &[&str]) -> bool {
    let mut found = words.iter().flat_map(|word| name.match_indices(word));
    found.any(|(at, word)| {
        let rest = &name[at + word.len()..];
        !rest.strip_prefix('s').unwrap_or(rest).starts_with(char::is_lowercase)
    })
}

fn is_negative(name: &str) -> bool {
    let is_negated = name.starts_with("No") && name[2..].starts_with(char::is_uppercase);
    has_word(name, NEGATIVE) && !is_negated
}

fn of(status: &Value) -> impl Iterator<Item = Finding> {
    let is_unmet = |condition: &&Value| match text(condition, "/type") {
        kind if is_negative(kind) => matches!(text(condition, "/status"), "True" | ""),
        _ if condition["status"] == "True" => false,
        kind => !has_word(kind, NEUTRAL) || is_negative(text(condition, "/reason")),
    };
    items(status, "/conditions").filter(is_unmet).map(describe)
}

/// `not Ready: REASON: MESSAGE`, or `Degraded: REASON: MESSAGE`.
pub(crate) fn describe(condition: &Value) -> Finding {
    let [kind, reason, message, error] =
        ["/type", "/reason", "/message", "/error"].map(|at| text(condition, at));
    let not = if matches!(text(condition, "/status"), "True" | "") { "" } else { "not " };
    Finding::new(Code::Condition, joined(&[&format!("{not}{kind}"), reason, message, error]))
}

/// Describes a condition if it has this status.
pub(crate) fn with_status(object: &Object<'_>, kind: &str, status: &str) -> Option<Finding> {
    object.condition(kind).filter(|condition| condition["status"] == status).map(describe)
}

fn joined(parts: &[&str]) -> String {
    parts.iter().copied().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(": ")
}
