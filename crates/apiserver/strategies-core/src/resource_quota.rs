//! Validation of ResourceQuotas: names, amounts and scopes.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{Cause, GroupResource};
use knarr_apiserver_context_core::object::strings;
use knarr_json_core::Value;
use knarr_quota_core::Evaluator;

use crate::formats::{
    is_extended, is_quota_resource_name, quantity, validate_standard_resource_name,
};
use crate::part::Part;

const SCOPES: [&str; 7] = [
    "BestEffort",
    "CrossNamespacePodAffinity",
    "NotBestEffort",
    "NotTerminating",
    "PriorityClass",
    "Terminating",
    "VolumeAttributesClass",
];
/// Scopes that take no values.
const PLAIN: [&str; 5] =
    ["BestEffort", "NotBestEffort", "Terminating", "NotTerminating", "CrossNamespacePodAffinity"];
const OPPOSITES: [[&str; 2]; 2] =
    [["BestEffort", "NotBestEffort"], ["Terminating", "NotTerminating"]];
/// Resources that are measured, not counted.
const MEASURED: [&str; 4] = ["cpu", "memory", "storage", "hugepages-"];
const PODS: GroupResource<'_> = GroupResource { group: "", resource: "pods" };
const CLAIMS: GroupResource<'_> = GroupResource { group: "", resource: "persistentvolumeclaims" };

pub(crate) fn validate_quota(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let root = Part::root(tree);
    let spec = root.get("spec");
    let status = root.get("status");
    for list in [spec.get("hard"), status.get("hard"), status.get("used")] {
        for (name, amount) in list.entries() {
            validate_limit(name, &amount, out);
        }
    }

    let scopes = spec.get("scopes");
    let scope_names: Vec<&str> = scopes.items().map(|scope| scope.text()).collect();
    check_scopes(&spec, &scopes, &scope_names, out);
    validate_scope_selector(&spec, out);

    if let Some(live) = live {
        let live: BTreeSet<String> = strings(live, "/spec/scopes").into_iter().collect();
        if scopes.texts().into_iter().collect::<BTreeSet<_>>() != live {
            scopes.invalid("field is immutable", out);
        }
    }
}

fn validate_limit(name: &str, amount: &Part<'_>, out: &mut Vec<Cause>) {
    validate_standard_resource_name(amount, name, out);
    if !name.contains('/') && !is_quota_resource_name(name) {
        amount.invalid_as(&name.into(), "must be a standard resource for quota", out);
    }
    let Some(value) = quantity(amount.value) else { return };
    if value.signum() < 0 {
        amount.invalid("must be greater than or equal to 0", out);
    }
    let is_counted = !name.contains('/') && !MEASURED.iter().any(|word| name.contains(word));
    if (is_counted || is_extended(name)) && !value.clone().round_up(0) {
        amount.invalid("must be an integer", out);
    }
}

/// Whether a scope applies to a resource that the quota limits.
fn applies(scope: &str, resource: &str) -> bool {
    match scope {
        "BestEffort" => resource == "pods",
        "VolumeAttributesClass" => Evaluator::of(CLAIMS).counts(resource),
        _ => Evaluator::of(PODS).counts(resource),
    }
}

fn check_scopes(spec: &Part<'_>, part: &Part<'_>, scopes: &[&str], out: &mut Vec<Cause>) {
    for scope in scopes {
        if !SCOPES.contains(scope) {
            part.invalid("unsupported scope", out);
            continue;
        }

        let hard = spec.get("hard");
        let limited = hard.entries().filter(|(name, _)| is_quota_resource_name(name));
        for _ in limited.filter(|(name, _)| !applies(scope, name)) {
            part.invalid("unsupported scope applied to resource", out);
        }
    }

    if OPPOSITES.iter().any(|pair| pair.iter().all(|scope| scopes.contains(scope))) {
        part.invalid("conflicting scopes", out);
    }
}

fn validate_scope_selector(spec: &Part<'_>, out: &mut Vec<Cause>) {
    let terms = spec.get("scopeSelector").get("matchExpressions");
    let scopes: Vec<&str> = terms.items().map(|term| term.get("scopeName").text()).collect();
    check_scopes(spec, &terms, &scopes, out);

    for term in terms.items() {
        // Upstream's path has no index here.
        let [operator, values] = ["operator", "values"]
            .map(|name| term.get(name).shown_at(format!("{}.{name}", terms.path())));
        if PLAIN.contains(&term.get("scopeName").text()) && operator.text() != "Exists" {
            let detail = "must be 'Exists' when scope is any of ResourceQuotaScopeTerminating, \
                          ResourceQuotaScopeNotTerminating, ResourceQuotaScopeBestEffort, \
                          ResourceQuotaScopeNotBestEffort or \
                          ResourceQuotaScopeCrossNamespacePodAffinity";
            operator.invalid(detail, out);
        }

        match operator.text() {
            "In" | "NotIn" if values.is_empty() => {
                let detail = "must be at least one value when `operator` is 'In' or 'NotIn' for \
                              scope selector";
                values.required(detail, out);
            }
            "Exists" | "DoesNotExist" if !values.is_empty() => {
                let detail = "must be no value when `operator` is 'Exist' or 'DoesNotExist' for \
                              scope selector";
                values.invalid(detail, out);
            }
            "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
            _ => operator.invalid("not a valid selector operator", out),
        }
    }
}
