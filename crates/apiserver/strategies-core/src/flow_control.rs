//! Validation of FlowSchemas and PriorityLevelConfigurations.

use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::{Cause, names};
use knarr_json_core::Value;

use crate::part::Part;

const ALL: &str = "*";
/// The mandatory object that keeps the server reachable.
const EXEMPT: &str = "exempt";
const VERBS: [&str; 9] =
    ["create", "delete", "deletecollection", "get", "list", "patch", "proxy", "update", "watch"];
const SUBJECTS: [(&str, &str); 3] =
    [("Group", "group"), ("ServiceAccount", "serviceAccount"), ("User", "user")];
const MAX_PRECEDENCE: i64 = 10_000;
const MAX_QUEUES: i64 = 10_000_000;
/// The hash bits available for shuffle sharding.
const MAX_HASH_BITS: u32 = 60;

pub(crate) fn validate_flow_schema(tree: &Value, out: &mut Vec<Cause>) {
    let root = Part::root(tree);
    let spec = root.get("spec");
    let precedence = spec.get("matchingPrecedence");
    match precedence.int().unwrap_or_default() {
        ..1 => precedence.invalid("must be a positive value", out),
        1 if root.get("metadata").get("name").text() != EXEMPT => {
            let detail = "only the schema named 'exempt' may have matchingPrecedence 1";
            precedence.invalid(detail, out);
        }
        1..=MAX_PRECEDENCE => {}
        _ => precedence.invalid(&format!("must not be greater than {MAX_PRECEDENCE}"), out),
    }

    let method = spec.get("distinguisherMethod").get("type");
    let methods = ["ByNamespace", "ByUser"];
    if spec.get("distinguisherMethod").is_set() && !methods.contains(&method.text()) {
        let shown = knarr_json_core::json!({"Type": method.text()});
        out.push(Cause::not_supported(method.path(), &shown, &methods));
    }

    let level = spec.get("priorityLevelConfiguration").get("name");
    match level.is_empty() {
        true => level.required("must reference a priority level", out),
        false => level.validate_with(names::dns1123_subdomain, out),
    }
    spec.get("rules").items().for_each(|rule| validate_rule_with_subjects(&rule, out));
}

fn validate_rule_with_subjects(rule: &Part<'_>, out: &mut Vec<Cause>) {
    let subjects = rule.get("subjects");
    if subjects.is_empty() {
        subjects.required("subjects must contain at least one value", out);
    }
    subjects.items().for_each(|entry| validate_subject(&entry, out));

    let resources = rule.get("resourceRules");
    let non_resources = rule.get("nonResourceRules");
    if resources.is_empty() && non_resources.is_empty() {
        let detail = "at least one of resourceRules and nonResourceRules has to be non-empty";
        rule.required(detail, out);
    }

    for rule in resources.items() {
        validate_verbs(&rule.get("verbs"), out);
        require_entries(
            &rule.get("apiGroups"),
            "resource rules must supply at least one api group",
            out,
        );
        check_wildcard_is_alone(&rule.get("apiGroups"), "api groups", out);
        require_entries(
            &rule.get("resources"),
            "resource rules must supply at least one resource",
            out,
        );
        check_wildcard_is_alone(&rule.get("resources"), "resources", out);
        validate_namespaces(&rule, out);
    }

    for rule in non_resources.items() {
        validate_verbs(&rule.get("verbs"), out);
        let urls = rule.get("nonResourceURLs");
        require_entries(&urls, "nonResourceURLs must contain at least one value", out);
        if !check_wildcard_is_alone(&urls, "non-resource URLs", out) {
            urls.items().for_each(|url| validate_path(&url, out));
        }
    }
}

fn require_entries(list: &Part<'_>, why: &str, out: &mut Vec<Cause>) {
    if list.is_empty() {
        list.required(why, out);
    }
}

/// Requires that a wildcard is the only entry. Returns whether there is one.
fn check_wildcard_is_alone(list: &Part<'_>, others: &str, out: &mut Vec<Cause>) -> bool {
    let has_all = list.items().any(|item| item.text() == ALL);
    if has_all && list.items().count() > 1 {
        list.invalid(&format!("if '*' is present, must not specify other {others}"), out);
    }
    has_all
}

fn validate_verbs(list: &Part<'_>, out: &mut Vec<Cause>) {
    require_entries(list, "verbs must contain at least one value", out);
    if !check_wildcard_is_alone(list, "verbs", out)
        && list.items().any(|verb| !VERBS.contains(&verb.text()))
    {
        list.not_supported(&VERBS, out);
    }
}

fn validate_namespaces(rule: &Part<'_>, out: &mut Vec<Cause>) {
    let list = rule.get("namespaces");
    if *rule.get("clusterScope").value != true {
        let detail =
            "resource rules that are not cluster scoped must supply at least one namespace";
        require_entries(&list, detail, out);
    }
    if check_wildcard_is_alone(&list, "namespaces", out) {
        return;
    }

    for name in list.items() {
        if let Err(detail) = names::dns1123_label(name.text()) {
            let detail =
                format!("each member of this list must be '*' or a DNS-1123 label; {detail}");
            name.invalid(&detail, out);
        }
    }
}

fn validate_path(url: &Part<'_>, out: &mut Vec<Cause>) {
    let text = url.text();
    let detail = match text {
        "/" => return,
        "" => "must not be empty",
        _ if !text.starts_with('/') => "must start with slash",
        _ if text.contains(' ') => "must not contain white-space",
        _ if text.contains("//") => "must not contain double slash",
        _ if text.contains(ALL) && (text.matches(ALL).count() > 1 || !text.ends_with("/*")) => {
            "wildcard can only do suffix matching"
        }
        _ => return,
    };
    url.invalid(detail, out);
}

/// Validates a subject, which must set only the field that its `kind` names.
fn validate_subject(subject: &Part<'_>, out: &mut Vec<Cause>) {
    let kind_field = subject.get("kind");
    let Some((kind, field)) = SUBJECTS.iter().find(|(name, _)| *name == kind_field.text()) else {
        return kind_field.not_supported(&SUBJECTS.map(|(name, _)| name), out);
    };

    let member = subject.get(field);
    let name = member.get("name");
    if !member.is_set() {
        member.required(&format!("{field} is required when subject kind is '{kind}'"), out);
    } else if name.require(out) && *kind == "ServiceAccount" && name.text() != ALL {
        name.validate_with(names::dns1123_subdomain, out);
    }

    if member.is_set() && *kind == "ServiceAccount" {
        let namespace = member.get("namespace");
        match namespace.is_empty() {
            true => namespace.required("must specify namespace for service account", out),
            false => namespace.validate_with(names::dns1123_label, out),
        }
    }

    for (other_kind, other) in SUBJECTS.iter().filter(|(_, other)| other != field) {
        let stray = subject.get(other);
        if stray.is_set() {
            stray.forbidden(
                &format!("{other} is forbidden when subject kind is not '{other_kind}'"),
                out,
            );
        }
    }
}

pub(crate) fn validate_priority_level(tree: &Value, out: &mut Vec<Cause>) {
    let root = Part::root(tree);
    let spec = root.get("spec");
    let [kind, limited, exempt] = ["type", "limited", "exempt"].map(|name| spec.get(name));
    let is_exempt = root.get("metadata").get("name").text() == EXEMPT;
    if is_exempt != (kind.text() == "Exempt") {
        kind.invalid("must be 'Exempt' if and only if `name` is 'exempt'", out);
    }

    match kind.text() {
        "Exempt" => {
            if limited.is_set() {
                limited.forbidden("must be nil if the type is not Limited", out);
            }
            validate_shares(&exempt, out);
            validate_percent(&exempt, out);
        }
        "Limited" => {
            if exempt.is_set() {
                exempt.forbidden("must be nil if the type is Limited", out);
            }
            match limited.is_set() {
                true => validate_limits(&limited, out),
                false => limited.required("must not be empty when type is Limited", out),
            }
        }
        _ => kind.not_supported(&["Exempt", "Limited"], out),
    }
}

fn validate_shares(part: &Part<'_>, out: &mut Vec<Cause>) {
    let shares = part.get("nominalConcurrencyShares");
    if shares.int().is_some_and(|shares| shares < 0) {
        shares.invalid("must be a non-negative integer", out);
    }
}

fn validate_percent(part: &Part<'_>, out: &mut Vec<Cause>) {
    let lendable = part.get("lendablePercent");
    if lendable.is_set() {
        lendable.within(0, 100, out);
    }
}

fn validate_limits(limited: &Part<'_>, out: &mut Vec<Cause>) {
    validate_shares(limited, out);

    let response = limited.get("limitResponse");
    let kind = response.get("type");
    let queuing = response.get("queuing");
    match (kind.text(), queuing.is_set()) {
        ("Reject", true) => {
            queuing.forbidden("must be nil if limited.limitResponse.type is not Limited", out);
        }
        ("Queue", false) => {
            queuing.required("must not be empty if limited.limitResponse.type is Limited", out);
        }
        ("Queue", true) => validate_queuing(&queuing, out),
        ("Reject", false) => {}
        _ => kind.not_supported(&["Queue", "Reject"], out),
    }

    validate_percent(limited, out);
    let borrowing = limited.get("borrowingLimitPercent");
    if borrowing.int().is_some_and(|percent| percent < 0) {
        borrowing.invalid("if specified, must be a non-negative integer", out);
    }
}

fn validate_queuing(queuing: &Part<'_>, out: &mut Vec<Cause>) {
    let length = queuing.get("queueLengthLimit");
    if length.int().unwrap_or_default() <= 0 {
        length.invalid("must be positive", out);
    }

    let queues = queuing.get("queues");
    let count = queues.int().unwrap_or_default();
    match count {
        ..1 => queues.invalid("must be positive", out),
        1..=MAX_QUEUES => {}
        _ => queues.invalid(&format!("must not be greater than {MAX_QUEUES}"), out),
    }

    let hand = queuing.get("handSize");
    let size = hand.int().unwrap_or_default();
    // Shuffle sharding picks one of at most `count ^ size` hands from a hash.
    let hands = || u64::try_from(count).ok()?.checked_pow(u32::try_from(size).ok()?);
    if size <= 0 {
        hand.invalid("must be positive", out);
    } else if size > count {
        hand.invalid(&format!("should not be greater than queues ({count})"), out);
    } else if hands().is_none_or(|hands| hands > 1 << MAX_HASH_BITS) {
        let detail = format!(
            "required entropy bits of deckSize {count} and handSize {size} should not be greater \
             than {MAX_HASH_BITS}"
        );
        hand.invalid(&detail, out);
    }
}
