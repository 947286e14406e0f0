//! Validation of RBAC roles and bindings, and of PriorityClasses.

use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::{Cause, names};
use knarr_apiserver_context_core::rbac::GROUP;
use knarr_json_core::Value;

use crate::part::Part;

const HIGHEST: i64 = 1_000_000_000;

pub(crate) fn validate_role(tree: &Value, namespaced: bool, out: &mut Vec<Cause>) {
    let root = Part::root(tree);
    root.get("rules").items().for_each(|rule| validate_policy_rule(&rule, namespaced, out));

    let aggregation = root.get("aggregationRule");
    let selectors = aggregation.get("clusterRoleSelectors");
    if aggregation.is_set() && selectors.is_empty() {
        let detail = "at least one clusterRoleSelector required if aggregationRule is non-nil";
        selectors.required(detail, out);
    }

    for selector in selectors.items() {
        let causes_before = out.len();
        selector.label_selector(out);
        if out.len() > causes_before {
            selector.invalid_as(&Value::Null, "invalid label selector.", out);
        }
    }
}

fn validate_policy_rule(rule: &Part<'_>, namespaced: bool, out: &mut Vec<Cause>) {
    let verbs = rule.get("verbs");
    let urls = rule.get("nonResourceURLs");
    let groups = rule.get("apiGroups");
    let resources = rule.get("resources");

    if verbs.is_empty() {
        verbs.required("verbs must contain at least one value", out);
    }

    if !urls.is_empty() {
        if namespaced {
            urls.invalid("namespaced rules cannot apply to non-resource URLs", out);
        }
        if !groups.is_empty() || !resources.is_empty() || !rule.get("resourceNames").is_empty() {
            let detail = "rules cannot apply to both regular resources and non-resource URLs";
            urls.invalid(detail, out);
        }
        return;
    }

    if groups.is_empty() {
        groups.required("resource rules must supply at least one api group", out);
    }
    if resources.is_empty() {
        resources.required("resource rules must supply at least one resource", out);
    }
}

pub(crate) fn validate_binding(
    tree: &Value,
    live: Option<&Value>,
    namespaced: bool,
    out: &mut Vec<Cause>,
) {
    let root = Part::root(tree);
    let role = root.get("roleRef");
    let kinds: &[&str] = if namespaced { &["Role", "ClusterRole"] } else { &["ClusterRole"] };
    if role.get("apiGroup").text() != GROUP {
        role.get("apiGroup").not_supported(&[GROUP], out);
    }
    if !kinds.contains(&role.get("kind").text()) {
        role.get("kind").not_supported(kinds, out);
    }
    role.get("name").require_valid(names::path_segment, out);

    root.get("subjects").items().for_each(|entry| validate_subject(&entry, namespaced, out));
    if live.is_some_and(|live| live["roleRef"] != *role.value) {
        let shown = role.go_struct(&[("APIGroup", "apiGroup"), ("Kind", "kind"), ("Name", "name")]);
        role.invalid_struct(&shown, "cannot change roleRef", out);
    }
}

fn validate_subject(subject: &Part<'_>, namespaced: bool, out: &mut Vec<Cause>) {
    let name = subject.get("name");
    let group = subject.get("apiGroup");
    let namespace = subject.get("namespace");
    name.require(out);

    match subject.get("kind").text() {
        "ServiceAccount" => {
            name.validate_unless_empty(names::dns1123_subdomain, out);
            if !group.is_empty() {
                group.not_supported(&[""], out);
            }
            if !namespaced {
                namespace.require(out);
            }
        }
        "User" | "Group" if group.text() == GROUP => {}
        "User" | "Group" => group.not_supported(&[GROUP], out),
        _ => subject.get("kind").not_supported(&["ServiceAccount", "User", "Group"], out),
    }
}

pub(crate) fn validate_priority_class(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let root = Part::root(tree);
    let value = root.get("value");
    let policy = root.get("preemptionPolicy");

    if let Some(live) = live {
        if value.int() != live["value"].as_i64() {
            value.forbidden("may not be changed in an update.", out);
        }
        policy.immutable(&live["preemptionPolicy"], out);
        return;
    }

    let name = root.get("metadata").get("name");
    let number = value.int().unwrap_or_default();
    let system_classes =
        [("system-cluster-critical", 2 * HIGHEST), ("system-node-critical", 2_000_001_000)];
    if name.text().starts_with("system-") {
        if !system_classes.contains(&(name.text(), number)) {
            name.forbidden(
                &format!(
                    "priority class names with 'system-' prefix are reserved for system use \
                     only. error: {} is not a known system priority class",
                    name.text()
                ),
                out,
            );
        }
    } else if number > HIGHEST {
        let detail = format!("maximum allowed value of a user defined priority is {HIGHEST}");
        value.forbidden(&detail, out);
    }

    if policy.is_set() {
        policy.one_of(&["PreemptLowerPriority", "Never"], out);
    }
}
