//! Reads the conditions of any kind, including the nested ones of the Gateway API.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::Value;
use knarr_views_core::{ComponentCondition, Condition, ConditionStatus};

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
/// Words in the condition types for which `False` proves a problem, whatever the kind.
const REQUIRED: &[&str] = &[
    "Accepted",
    "Available",
    "Established",
    "Healthy",
    "Installed",
    "Programmed",
    "Ready",
    "Reconciled",
    "Succeeded",
    "Synced",
    "Valid",
];
/// Words in the condition types and phases that a user may have asked for.
const DELIBERATE: &[&str] =
    &["Disabled", "Hibernated", "Hibernating", "Idle", "Paused", "Stopped", "Suspended"];
/// The reasons of an object that is no longer ready because it has done its work.
const FINISHED: [&str; 5] = ["Complete", "Completed", "Done", "Finished", "Succeeded"];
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
    add_nested_and_phase(object, &mut found);
    found
}

/// Whether the condition that sums up an object's state is true.
fn reports_ready(object: &Object<'_>) -> bool {
    let summary = object.condition("Ready").or_else(|| object.condition("Available"));
    summary.is_some_and(|it| it.status() == ConditionStatus::True)
}

/// As [`unmet`], for a kind whose conditions have no known meaning. `Ready=True` wins.
pub(crate) fn of_any_kind(object: &Object<'_>) -> Vec<Finding> {
    let is_ready = reports_ready(object);
    let mut found = Vec::new();
    for condition in object.conditions().filter(|it| is_unmet(*it)) {
        let names = [condition.type_(), condition.reason()];
        let is_failure = names.into_iter().any(is_negative)
            || (has_word(names[0], REQUIRED) && condition.status() == ConditionStatus::False);
        let is_deliberate = names.into_iter().any(|it| has_word(it, DELIBERATE))
            || (matches!(names[0], "Ready" | "Available") && FINISHED.contains(&names[1]));

        if is_failure || !is_ready {
            found.push(describe(condition).suspicion_if(is_ready || is_deliberate || !is_failure));
        }
    }

    if !is_ready {
        add_nested_and_phase(object, &mut found);
    }

    // A VolumeSnapshot has no conditions.
    let error = object.text("/status/error/message");
    if object.kind == "volumesnapshot" && !error.is_empty() {
        found.push(Finding::new(Code::SnapshotFailed, error));
    }
    found
}

fn add_nested_and_phase(object: &Object<'_>, found: &mut Vec<Finding>) {
    for (list, word, name) in NESTED {
        found.extend(object.list(list).filter_map(|item| {
            Finding::detail(format!("{word} {}", text(item, name))).because(of(item)).if_caused()
        }));
    }
    let phase = object.text("/status/phase");
    if found.iter().all(|it| it.is_suspicion) && (phase == "Pending" || is_negative(phase)) {
        let parts = [&format!("its phase is {phase}"), object.text("/status/message")];
        let finding = Finding::new(Code::Condition, joined(&parts));
        found.push(finding.suspicion_if(has_word(phase, DELIBERATE)));
    }
}

/// Whether a name in CamelCase has one of some words, or its plural.
fn has_word(name: &str, words: &[&str]) -> bool {
    let mut found = words.iter().flat_map(|word| name.match_indices(word));
    found.any(|(at, word)| {
        let rest = &name[at + word.len()..];
        !rest.strip_prefix('s').unwrap_or(rest).starts_with(char::is_lowercase)
    })
}

/// Whether a condition type, reason or phase names a failure.
pub(crate) fn is_negative(name: &str) -> bool {
    let is_negated = name.starts_with("No") && name[2..].starts_with(char::is_uppercase);
    has_word(name, NEGATIVE) && !is_negated
}

fn of(status: &Value) -> impl Iterator<Item = Finding> {
    let unmet = items(status, "/conditions").map(Condition).filter(|it| is_unmet(*it));
    // Listeners with overlapping host names or certificates still serve.
    unmet.map(|it| describe(it).suspicion_if(it.type_() == "OverlappingTLSConfig"))
}

fn is_unmet(condition: Condition<'_>) -> bool {
    match condition.type_() {
        kind if is_negative(kind) => holds(condition),
        _ if condition.status() == ConditionStatus::True => false,
        kind => !has_word(kind, NEUTRAL) || is_negative(condition.reason()),
    }
}

/// `not Ready: REASON: MESSAGE`, or `Degraded: REASON: MESSAGE`.
pub(crate) fn describe(condition: Condition<'_>) -> Finding {
    let kind = condition.type_();
    // Only a ComponentStatus has this field.
    let error = ComponentCondition(condition.json()).error();
    let not = if holds(condition) { "" } else { "not " };
    Finding::new(
        Code::Condition,
        joined(&[&format!("{not}{kind}"), condition.reason(), condition.message(), error]),
    )
}

/// Describes a condition if it has this status.
pub(crate) fn with_status(
    object: &Object<'_>,
    kind: &str,
    status: ConditionStatus<'_>,
) -> Option<Finding> {
    object.condition(kind).filter(|condition| condition.status() == status).map(describe)
}

fn joined(parts: &[&str]) -> String {
    parts.iter().copied().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(": ")
}

/// Whether a condition is true. Some custom resources leave out the status to say so.
fn holds(condition: Condition<'_>) -> bool {
    matches!(condition.status(), ConditionStatus::True | ConditionStatus::Other(""))
}
