//! Validation of a PodSpec's scheduling fields, other than affinity.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::{Cause, names};

use crate::part::Part;

const ACTIONS: [&str; 2] = ["DoNotSchedule", "ScheduleAnyway"];

pub(crate) fn validate(spec: &Part<'_>, out: &mut Vec<Cause>) {
    let name = spec.get("os").get("name");
    if spec.get("os").is_set() {
        let systems = ["linux", "windows"];
        match name.text() {
            "" => name.required("cannot be empty", out),
            system if systems.contains(&system) => {}
            _ => name.shown_at(spec.get("os").path()).not_supported(&systems, out),
        }
    }

    for gate in spec.get("readinessGates").items() {
        gate.get("conditionType").validate_with(names::qualified_name, out);
    }
    validate_gates(&spec.get("schedulingGates"), out);

    let constraints: Vec<Part<'_>> = spec.get("topologySpreadConstraints").items().collect();
    for (index, constraint) in constraints.iter().enumerate() {
        validate_spread_constraint(constraint, &constraints[index + 1..], out);
    }
}

fn validate_gates(list: &Part<'_>, out: &mut Vec<Cause>) {
    let mut seen = BTreeSet::new();
    for gate in list.items() {
        let name = gate.get("name").shown_at(gate.path());
        name.validate_with(names::qualified_name, out);
        if !seen.insert(name.text()) {
            name.duplicate(name.value, out);
        }
    }
}

/// Validates a TopologySpreadConstraint; `others` are those after it.
fn validate_spread_constraint(part: &Part<'_>, others: &[Part<'_>], out: &mut Vec<Cause>) {
    let [skew, key, action, domains] =
        ["maxSkew", "topologyKey", "whenUnsatisfiable", "minDomains"].map(|name| part.get(name));
    if skew.int().unwrap_or_default() <= 0 {
        skew.invalid("must be greater than zero", out);
    }
    if key.is_empty() {
        key.required("can not be empty", out);
    }
    if !ACTIONS.contains(&action.text()) {
        action.not_supported(&ACTIONS, out);
    }

    let pair = |part: &Part<'_>| {
        format!("{{{}, {}}}", part.get("topologyKey").text(), part.get("whenUnsatisfiable").text())
    };
    if others.iter().any(|other| pair(other) == pair(part)) {
        part.get("{topologyKey, whenUnsatisfiable}").duplicate(&pair(part).into(), out);
    }

    if domains.is_set() {
        if domains.int().unwrap_or_default() <= 0 {
            domains.invalid("must be greater than zero", out);
        }
        if action.text() != ACTIONS[0] {
            let detail = format!(
                "can only use minDomains if whenUnsatisfiable={}, not {}",
                ACTIONS[0],
                action.text()
            );
            domains.invalid(&detail, out);
        }
    }

    for policy in ["nodeAffinityPolicy", "nodeTaintsPolicy"].map(|name| part.get(name)) {
        if policy.is_set() && !["Honor", "Ignore"].contains(&policy.text()) {
            policy.not_supported(&["Honor", "Ignore"], out);
        }
    }
    validate_label_keys(part, out);
    part.get("labelSelector").label_selector(out);
}

/// `matchLabelKeys` and `mismatchLabelKeys` of an affinity term or a spread constraint. A Pod's
/// selector already has a requirement for each key, so only a second one is an error.
pub(crate) fn validate_label_keys(term: &Part<'_>, out: &mut Vec<Cause>) {
    let [selector, matching, mismatching] =
        ["labelSelector", "matchLabelKeys", "mismatchLabelKeys"].map(|name| term.get(name));
    for keys in [&matching, &mismatching].into_iter().filter(|keys| !keys.is_empty()) {
        match selector.is_set() {
            true => keys.items().for_each(|key| key.validate_with(names::qualified_name, out)),
            false => keys.forbidden("must not be specified when labelSelector is not set", out),
        }
    }

    let mut selector_keys: BTreeSet<&str> =
        selector.get("matchLabels").entries().map(|e| e.0).collect();
    let expression_keys =
        selector.get("matchExpressions").items().map(|rule| rule.get("key").text());
    let repeated: BTreeSet<&str> =
        expression_keys.filter(|key| !selector_keys.insert(key)).collect();
    let excluded: BTreeSet<&str> = mismatching.items().map(|key| key.text()).collect();

    for (index, key) in matching.items().enumerate() {
        if repeated.contains(key.text()) {
            let key = key.shown_at(format!("{}[{index}]", term.path()));
            key.invalid("exists in both matchLabelKeys and labelSelector", out);
        }
        if excluded.contains(key.text()) {
            key.invalid("exists in both matchLabelKeys and mismatchLabelKeys", out);
        }
    }
}

/// Validates `spec.resourceClaims` and the containers' references to them.
pub(crate) fn validate_claims(spec: &Part<'_>, out: &mut Vec<Cause>) {
    let mut names = BTreeSet::new();
    for claim in spec.get("resourceClaims").items() {
        let [name, claim_name, template] =
            ["name", "resourceClaimName", "resourceClaimTemplateName"]
                .map(|field| claim.get(field));
        match name.text() {
            "" => name.required("", out),
            text if !names.insert(text) => name.duplicate(name.value, out),
            _ => name.validate_with(names::dns1123_label, out),
        }
        claim_name.validate_if_set(names::dns1123_subdomain, out);
        template.validate_if_set(names::dns1123_subdomain, out);

        let detail = match (claim_name.is_set(), template.is_set()) {
            (true, true) => {
                "at most one of `resourceClaimName` or `resourceClaimTemplateName` may be specified"
            }
            (false, false) => {
                "must specify one of: `resourceClaimName`, `resourceClaimTemplateName`"
            }
            _ => continue,
        };
        let shown = format!(
            "{{\"Name\":{},\"ResourceClaimName\":{},\"ResourceClaimTemplateName\":{}}}",
            name.value, claim_name.value, template.value
        );
        claim.invalid_struct(&shown, detail, out);
    }

    let known: Vec<&str> = names.into_iter().collect();
    for list in ["containers", "initContainers"] {
        for container in spec.get(list).items() {
            validate_claim_references(&container.get("resources").get("claims"), &known, out);
        }
    }
}

/// Validates a container's `resources.claims` against the names in the Pod's spec.
fn validate_claim_references(references: &Part<'_>, names: &[&str], out: &mut Vec<Cause>) {
    validate_claim_requests(references, out);

    for claim in references.items().filter(|claim| !names.contains(&claim.get("name").text())) {
        claim.get("name").shown_at(claim.path()).not_found(out);
        let Some(cause) = out.last_mut() else { continue };

        cause.message += ": must be one of the names in pod.spec.resourceClaims";
        if names.is_empty() {
            cause.message += " which is empty";
        } else {
            cause.message += &format!(": {}", names.join(", "));
        }
    }
}

/// Validates a container's claim references: a whole claim or single requests of it, without
/// duplicates.
fn validate_claim_requests(list: &Part<'_>, out: &mut Vec<Cause>) {
    let mut seen = BTreeSet::new();
    let mut claims = BTreeSet::new();
    for claim in list.items() {
        let name = claim.get("name").text();
        let request = claim.get("request").text();
        claim.get("request").validate_unless_empty(names::dns1123_label, out);

        let is_claim_repeated = !claims.insert(name);
        let is_whole_claim = request.is_empty();
        let follows_whole_claim = seen.contains(&(name, ""));
        if follows_whole_claim || (is_claim_repeated && is_whole_claim) {
            claim.duplicate(&name.into(), out);
        } else if !seen.insert((name, request)) {
            claim.duplicate(&format!("{name}/{request}").into(), out);
        }
    }
}
