//! The status of a CustomResourceDefinition: accepted names and conditions (upstream's naming,
//! establishing, non-structural schema and API approval controllers).

use alloc::borrow::ToOwned;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::Cause;
use knarr_apiserver_context_core::crd::{conditions, is_true};
use knarr_apiserver_context_core::metadata::seconds;
use knarr_apiserver_context_core::object::{set, strings, text};
use knarr_apiserver_context_core::views::Definition;
use knarr_json_core::{Value, json};

use crate::definition::{Approval, approval_state};
use crate::part::Part;
use crate::structural;

/// Sets a condition, keeping its transition time if the status is unchanged.
pub(crate) fn set_condition(crd: &mut Value, mut new: Value, now: Timestamp) {
    let mut updated: Vec<Value> = conditions(crd).cloned().collect();
    let old = updated.iter_mut().find(|old| old["type"] == new["type"]);
    new["lastTransitionTime"] = match &old {
        Some(old) if old["status"] == new["status"] && old["lastTransitionTime"].is_string() => {
            old["lastTransitionTime"].clone()
        }
        _ => seconds(now).into(),
    };

    match old {
        Some(old) => *old = new,
        None => updated.push(new),
    }
    set(crd, &["status", "conditions"], updated.into());
}

/// Accepts the names that are free, and updates the conditions.
pub(crate) fn update(crd: &mut Value, others: &BTreeMap<String, Arc<Definition>>, now: Timestamp) {
    if crd["spec"]["names"] != crd["status"]["acceptedNames"] || !is_true(crd, "NamesAccepted") {
        let taken = UsedNames::beside(crd, others);
        let accepted = crd["status"]["acceptedNames"].clone();
        let (names, conflict) = accept(&crd["spec"]["names"], accepted, &taken);
        set(crd, &["status", "acceptedNames"], names);

        let (status, reason, message) = match conflict {
            Some((reason, message)) => ("False", reason, message),
            None => ("True", "NoConflicts", "no conflicts found".to_owned()),
        };
        let condition = json!({"type": "NamesAccepted", "status": status, "reason": reason,
            "message": message});
        set_condition(crd, condition, now);
    }

    if !is_true(crd, "Established") {
        let (status, reason, message) = match is_true(crd, "NamesAccepted") {
            true => ("True", "InitialNamesAccepted", "the initial names have been accepted"),
            false => ("False", "NotAccepted", "not all names are accepted"),
        };
        let condition = json!({"type": "Established", "status": status, "reason": reason,
            "message": message});
        set_condition(crd, condition, now);
    }

    approval(crd, now);
}

/// Updates the NonStructuralSchema condition. Only CRDs from older clusters have such schemas.
pub(crate) fn update_structural(crd: &mut Value, now: Timestamp) {
    let mut causes = Vec::new();
    let spec = Part::root(crd).get("spec");
    if spec.value["preserveUnknownFields"] == true {
        spec.get("preserveUnknownFields").invalid("must be false", &mut causes);
    }
    for version in spec.get("versions").items() {
        let schema = version.get("schema").get("openAPIV3Schema");
        if schema.is_set() {
            structural::validate(&schema, &mut causes);
        }
    }

    if causes.is_empty() {
        let others = conditions(crd).filter(|it| it["type"] != "NonStructuralSchema").cloned();
        let others: Vec<Value> = others.collect();
        return set(crd, &["status", "conditions"], others.into());
    }

    let condition = json!({"type": "NonStructuralSchema", "status": "True", "reason": "Violations",
        "message": aggregated(causes.iter().map(Cause::to_string).collect())});
    set_condition(crd, condition, now);
}

fn approval(crd: &mut Value, now: Timestamp) {
    let Some((state, message)) = approval_state(crd) else { return };
    let (status, reason) = match state {
        Approval::Approved => ("True", "ApprovedAnnotation"),
        Approval::Bypassed => ("False", "UnapprovedAnnotation"),
        Approval::Missing => ("False", "MissingAnnotation"),
        Approval::Invalid => ("False", "InvalidAnnotation"),
    };
    let condition = json!({"type": "KubernetesAPIApprovalPolicyConformant", "status": status,
        "reason": reason, "message": message});
    set_condition(crd, condition, now);
}

/// The resource names and kinds used by a group's CRDs.
#[derive(Default)]
struct UsedNames {
    resources: BTreeSet<String>,
    kinds: BTreeSet<String>,
}

impl UsedNames {
    /// The names in use by the CRD's group. Its own stored names are skipped if its `acceptedNames`
    /// were overwritten, so that it does not conflict with them.
    fn beside(subject: &Value, definitions: &BTreeMap<String, Arc<Definition>>) -> Self {
        let mut taken = Self::default();
        let group = text(subject, "/spec/group");
        for crd in definitions.values().map(|definition| &definition.tree) {
            let names = &crd["status"]["acceptedNames"];
            let is_subject = crd["metadata"]["name"] == subject["metadata"]["name"];
            let is_overwritten = is_subject && *names != subject["status"]["acceptedNames"];
            if is_overwritten || text(crd, "/spec/group") != group {
                continue;
            }

            let name_of = |name: &str| names[name].as_str().map(str::to_owned);
            taken.resources.extend(["plural", "singular"].into_iter().filter_map(name_of));
            taken.resources.extend(strings(names, "/shortNames"));
            taken.kinds.extend(["kind", "listKind"].into_iter().filter_map(name_of));
        }
        taken
    }
}

/// The accepted names, and the last conflict that blocks a requested name.
fn accept(
    wanted: &Value,
    accepted: Value,
    taken: &UsedNames,
) -> (Value, Option<(&'static str, String)>) {
    let check = |field: &str, taken: &BTreeSet<String>| {
        name_conflict(&wanted[field], &accepted[field], taken)
    };
    let checks = [
        ("plural", "PluralConflict", check("plural", &taken.resources)),
        ("singular", "SingularConflict", check("singular", &taken.resources)),
        ("shortNames", "ShortNamesConflict", short_names_conflict(wanted, &accepted, taken)),
        ("kind", "KindConflict", check("kind", &taken.kinds)),
        ("listKind", "ListKindConflict", check("listKind", &taken.kinds)),
        ("categories", "", None),
    ];

    let mut names = if accepted.is_object() { accepted } else { json!({}) };
    let mut last_conflict = None;
    for (field, reason, conflict) in checks {
        if let Some(message) = conflict {
            last_conflict = Some((reason, message));
        } else if let Some(value) = wanted.get(field) {
            names[field] = value.clone();
        } else if let Some(names) = names.as_object_mut() {
            names.remove(field);
        }
    }
    (names, last_conflict)
}

fn name_conflict(wanted: &Value, accepted: &Value, taken: &BTreeSet<String>) -> Option<String> {
    let is_taken = wanted != accepted && taken.contains(wanted.as_str().unwrap_or_default());
    is_taken.then(|| in_use_message(wanted))
}

fn short_names_conflict(wanted: &Value, accepted: &Value, taken: &UsedNames) -> Option<String> {
    let accepted_names = strings(accepted, "/shortNames");
    let mut conflicts = Vec::new();
    for name in strings(wanted, "/shortNames") {
        if !accepted_names.contains(&name) && taken.resources.contains(&name) {
            conflicts.push(in_use_message(&name.into()));
        }
    }

    if conflicts.is_empty() { None } else { Some(aggregated(conflicts)) }
}

fn in_use_message(name: &Value) -> String {
    format!("{name} is already in use")
}

/// Several errors as one, in the form of apimachinery's `Aggregate`.
fn aggregated(mut errors: Vec<String>) -> String {
    let mut seen = BTreeSet::new();
    errors.retain(|error| seen.insert(error.clone()));
    match &errors[..] {
        [one] => one.clone(),
        many => format!("[{}]", many.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use knarr_apiserver_context_core::crd;

    #[test]
    fn non_structural_schema_sets_a_condition() {
        let versions = |schema: Value| {
            let schema = json!({"openAPIV3Schema": schema});
            json!([{"name": "v1", "storage": true, "schema": schema}])
        };
        let mut crd = json!({"spec": {"group": "example.com", "names": {"plural": "a"},
            "versions": versions(json!({"properties": {"a": {}}}))}});
        update_structural(&mut crd, Timestamp::UNIX_EPOCH);

        let condition = crd::condition(&crd, "NonStructuralSchema").expect("it violates the rules");
        let path = "spec.versions[0].schema.openAPIV3Schema";
        let message = format!(
            "[{path}.properties[a].type: Required value: must not be empty for specified object \
             fields, {path}.type: Required value: must not be empty at the root]"
        );
        assert_eq!(condition["message"], message);

        crd["spec"]["versions"] = versions(json!({"type": "object"}));
        update_structural(&mut crd, Timestamp::UNIX_EPOCH);
        assert!(crd::condition(&crd, "NonStructuralSchema").is_none());
    }
}
