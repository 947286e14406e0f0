//! Status updates: Gateway API conditions, merged with the existing status.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString as _};
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::names::GATEWAY_CONTROLLER;
use knarr_api_core::{ApiRequest, ObjectKey, PatchType, Resource};
use knarr_json_core::{Map, Value, json};
use knarr_reconcile_core::{Event, EventKind};

use crate::warning::Warning;

/// The warning condition for accepting unverified client certificates.
pub(crate) const INSECURE: &str = "InsecureFrontendValidationMode";
pub(crate) const OVERLAPPING: &str = "OverlappingTLSConfig";
pub(crate) const PARTIALLY_INVALID: &str = "PartiallyInvalid";
/// Conditions that are absent unless they are true.
const ONLY_IF_TRUE: [&str; 3] = [INSECURE, OVERLAPPING, PARTIALLY_INVALID];

/// A status condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Condition {
    pub(crate) kind: &'static str,
    pub(crate) is_true: bool,
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

impl Condition {
    /// A true condition, whose reason equals its type.
    pub(crate) fn good(kind: &'static str) -> Self {
        Self { kind, is_true: true, reason: kind, message: String::new() }
    }

    pub(crate) fn bad(
        kind: &'static str,
        reason: &'static str,
        message: impl Into<String>,
    ) -> Self {
        Self { kind, is_true: false, reason, message: message.into() }
    }
}

/// Conditions as JSON, without `lastTransitionTime`.
pub(crate) fn conditions(conditions: &[Condition], generation: i64) -> Value {
    let to_json = |condition: &Condition| {
        json!({"type": condition.kind, "status": if condition.is_true { "True" } else { "False" },
            "reason": condition.reason, "message": condition.message,
            "observedGeneration": generation})
    };
    conditions.iter().map(to_json).collect()
}

/// A patch of an object's status.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum StatusChange {
    /// Merges these fields into the status.
    Merge(Value),
    /// Removes these addresses from the status of an Ingress.
    Withdraw(Vec<IpAddr>),
}

/// The desired status of an object.
#[derive(Clone, Debug, PartialEq)]
pub struct StatusUpdate {
    /// The object's resource.
    pub resource: Resource,
    /// The object's namespace and name.
    pub object: ObjectKey,
    pub(crate) status: StatusChange,
    /// The Warning Events about the object.
    pub warnings: Vec<Warning>,
}

impl StatusUpdate {
    /// The Events for the warnings.
    pub fn events(&self, live: &Value) -> Vec<Event> {
        let uid = &live["metadata"]["uid"];
        let ObjectKey { namespace, name } = &self.object;
        let event = |warning: &Warning| Event {
            kind: EventKind::Warning,
            reason: warning.reason().into(),
            message: format!("{:.1000}", warning.to_string()),
            regarding: json!({"apiVersion": live["apiVersion"], "kind": live["kind"],
                "namespace": namespace, "name": name, "uid": uid}),
        };
        self.warnings.iter().map(event).collect()
    }

    /// The request that applies it to the live object; `None` if nothing changes. Status written by
    /// others is kept.
    pub fn request(&self, live: &Value, now: &str) -> Option<ApiRequest> {
        let old = live.get("status").unwrap_or(&Value::Null);
        let status = match &self.status {
            StatusChange::Merge(new) => merge_status(old, new, now),
            StatusChange::Withdraw(addresses) => without_addresses(old, addresses)?,
        };

        let same = status.as_object()?.iter().all(|(key, value)| old.get(key) == Some(value));
        if same {
            return None;
        }
        let version = &live["metadata"]["resourceVersion"];
        let patch = json!({"metadata": {"resourceVersion": version}, "status": status});
        Some(ApiRequest::patch(self.resource, &self.object, "status", PatchType::Merge, patch))
    }
}

/// An Ingress's status without the gateway's entries for `addresses`; `None` if it has none.
fn without_addresses(old: &Value, addresses: &[IpAddr]) -> Option<Value> {
    let entries = old["loadBalancer"]["ingress"].as_array()?;
    // An entry that also has a hostname or ports is another controller's.
    let own: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip.to_string()})).collect();
    let others: Vec<Value> = entries.iter().filter(|it| !own.contains(it)).cloned().collect();
    if others.len() == entries.len() {
        return None;
    }

    let others = if others.is_empty() { Value::Null } else { Value::Array(others) };
    Some(json!({"loadBalancer": {"ingress": others}}))
}

/// The merge key of a status list's entry.
fn identity<'a>(list: &str, entry: &'a Value) -> &'a Value {
    match list {
        "conditions" => &entry["type"],
        "parents" => &entry["parentRef"],
        "ancestors" => &entry["ancestorRef"],
        _ => &entry["name"],
    }
}

fn merge_status(old: &Value, new: &Value, now: &str) -> Value {
    let Some(fields) = new.as_object() else { return new.clone() };
    let merged = fields.iter().map(|(key, new)| {
        let old = old.get(key).unwrap_or(&Value::Null);
        let value = match key.as_str() {
            "conditions" | "parents" | "ancestors" | "listeners" => merge_list(key, old, new, now),
            _ => new.clone(),
        };
        (key.clone(), value)
    });
    let mut merged: Map = merged.collect();

    if merged.contains_key("reason") {
        let is_unchanged =
            old["status"] == merged["status"] && old["lastTransitionTime"].is_string();
        let time = if is_unchanged { old["lastTransitionTime"].clone() } else { now.into() };
        merged.insert("lastTransitionTime".to_owned(), time);
    }
    merged.into()
}

/// Merges new entries over the old ones with the same key, and keeps other controllers' entries.
fn merge_list(name: &str, old: &Value, new: &Value, now: &str) -> Value {
    let none = Vec::new();
    let is_same = |one: &Value, other: &Value| identity(name, one) == identity(name, other);
    let old = old.as_array().unwrap_or(&none);
    let new = new.as_array().unwrap_or(&none);

    let is_foreign = |entry: &&Value| match name {
        "parents" | "ancestors" => entry["controllerName"] != GATEWAY_CONTROLLER,
        "conditions" => {
            !ONLY_IF_TRUE.iter().any(|kind| entry["type"] == *kind)
                && !new.iter().any(|new| is_same(new, entry))
        }
        _ => false,
    };

    let mut entries: Vec<Value> = old.iter().filter(is_foreign).cloned().collect();
    for entry in new {
        let previous = old.iter().find(|it| is_same(it, entry) && !is_foreign(it));
        entries.push(merge_status(previous.unwrap_or(&Value::Null), entry, now));
    }
    Value::Array(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn update(live: &Value, status: Value) -> Option<Value> {
        patched_status(live, StatusChange::Merge(status))
    }

    fn patched_status(live: &Value, status: StatusChange) -> Option<Value> {
        let resource = Resource::new("v1", "pods");
        let object = ObjectKey::new("a", "b");
        let update = StatusUpdate { warnings: Vec::new(), resource, object, status };
        update.request(live, "now").map(|request| request.body.expect("a patch")["status"].clone())
    }

    #[test]
    fn withdrawal_removes_only_the_addresses_of_the_gateway() {
        let status = |entries: Value| json!({"loadBalancer": {"ingress": entries}});
        let withdraw = |entries: Value| {
            let change = StatusChange::Withdraw(Vec::from([IpAddr::from([192, 0, 2, 1])]));
            patched_status(&json!({"status": status(entries)}), change)
        };

        assert_eq!(withdraw(json!([{"ip": "192.0.2.1"}])), Some(status(Value::Null)));
        assert_eq!(withdraw(json!([{"ip": "203.0.113.9"}])), None);
        assert_eq!(withdraw(json!([{"ip": "192.0.2.1", "hostname": "other"}])), None);
        assert_eq!(withdraw(Value::Null), None);
    }

    #[test]
    fn last_transition_time_changes_only_with_the_status() {
        let with_status = |status: &str| json!({"type": "A", "status": status, "reason": "r"});
        let with_time = |mut condition: Value, time: &str| {
            condition["lastTransitionTime"] = time.into();
            condition
        };

        let other = json!({"type": "Other", "status": "True"});
        let live =
            json!({"status": {"conditions": [with_time(with_status("True"), "then"), other]}});
        assert_eq!(
            update(&live, json!({"conditions": [with_status("False")]})).unwrap()["conditions"],
            json!([other, with_time(with_status("False"), "now")])
        );

        let live =
            json!({"status": {"conditions": [other, with_time(with_status("True"), "then")]}});
        assert_eq!(update(&live, json!({"conditions": [with_status("True")]})), None);
    }

    #[test]
    fn negative_polarity_conditions_are_removed_when_resolved() {
        for kind in ["OverlappingTLSConfig", "PartiallyInvalid"] {
            let live = json!({"status": {"conditions": [{"type": kind, "status": "True"}]}});
            assert_eq!(update(&live, json!({"conditions": []})), Some(json!({"conditions": []})));
        }
    }

    #[test]
    fn route_status_of_other_controllers_is_preserved() {
        let parent = |controller: &str, status: &str| {
            let condition = json!({"type": "A", "status": status, "reason": "r",
                "lastTransitionTime": "now"});
            json!({"controllerName": controller, "parentRef": {"name": "g"},
                "conditions": [condition]})
        };

        let live = [parent("x", "True"), parent(GATEWAY_CONTROLLER, "True")];
        let live = json!({"status": {"parents": live}});
        let new = json!({"parents": [parent(GATEWAY_CONTROLLER, "False")]});

        assert_eq!(
            update(&live, new).unwrap()["parents"],
            json!([parent("x", "True"), parent(GATEWAY_CONTROLLER, "False")])
        );
        assert_eq!(
            update(&live, json!({"parents": []})).unwrap()["parents"],
            json!([parent("x", "True")])
        );
    }
}
