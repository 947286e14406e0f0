//! Validation of MutatingWebhookConfigurations and ValidatingWebhookConfigurations.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{Cause, names};
use knarr_apiserver_context_core::dynamic_admission::expression::compile;
use knarr_cel_core::{Environment, Type, admission_environment};
use knarr_json_core::Value;

use crate::part::Part;

const OPERATIONS: [&str; 5] = ["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];
const REVIEW_VERSIONS: [&str; 2] = ["v1", "v1beta1"];
const FORM: &str = "; desired format: https://host[/path]";

pub(crate) fn validate_configuration(tree: &Value, out: &mut Vec<Cause>) {
    let mut names = BTreeSet::new();
    for webhook in Part::root(tree).get("webhooks").items() {
        validate_webhook(&webhook, out);
        let name = webhook.get("name");
        if !name.is_empty() && !names.insert(name.text()) {
            name.duplicate(name.value, out);
        }
    }
}

fn validate_webhook(webhook: &Part<'_>, out: &mut Vec<Cause>) {
    validate_qualified(&webhook.get("name"), out);
    webhook.get("rules").items().for_each(|entry| validate_rule(&entry, out));

    for (field, allowed) in [
        ("failurePolicy", ["Fail", "Ignore"]),
        ("matchPolicy", ["Equivalent", "Exact"]),
        ("sideEffects", ["None", "NoneOnDryRun"]),
        ("reinvocationPolicy", ["IfNeeded", "Never"]),
    ] {
        let part = webhook.get(field);
        match part.is_set() {
            true if !allowed.contains(&part.text()) => part.not_supported(&allowed, out),
            false if field == "sideEffects" => {
                part.required(&format!("must specify one of {}", allowed.join(", ")), out);
            }
            _ => {}
        }
    }

    let timeout = webhook.get("timeoutSeconds");
    if timeout.int().is_some_and(|seconds| !(1..=30).contains(&seconds)) {
        timeout.invalid("the timeout value must be between 1 and 30 seconds", out);
    }

    webhook.get("namespaceSelector").label_selector(out);
    webhook.get("objectSelector").label_selector(out);
    validate_match_conditions(&webhook.get("matchConditions"), admission_environment(), out);
    validate_client_config(&webhook.get("clientConfig"), out);
    validate_review_versions(&webhook.get("admissionReviewVersions"), out);
}

const MAX_CONDITIONS: usize = 64;

/// Validates a list of MatchConditions.
pub(crate) fn validate_match_conditions(
    conditions: &Part<'_>,
    environment: &Environment,
    out: &mut Vec<Cause>,
) {
    let count = conditions.items().count();
    if count > MAX_CONDITIONS {
        conditions.too_many(count, MAX_CONDITIONS, out);
    }

    let mut names = BTreeSet::new();
    for condition in conditions.items() {
        let expression = condition.get("expression");
        let name = condition.get("name");
        let text = expression.text().trim();
        if text.is_empty() {
            expression.required("", out);
        } else if let Err(error) = compile(environment, text, &[Type::Bool]) {
            expression.invalid(&error, out);
        }

        name.require_valid(names::qualified_name, out);
        if !name.is_empty() && !names.insert(name.text()) {
            name.duplicate(name.value, out);
        }
    }
}

/// Requires a fully qualified name: a domain with at least three segments.
fn validate_qualified(name: &Part<'_>, out: &mut Vec<Cause>) {
    if !name.require(out) {
        return;
    }
    match names::dns1123_subdomain(name.text()) {
        Err(why) => name.invalid(&why, out),
        Ok(()) if name.text().split('.').count() < 3 => {
            let why = "should be a domain with at least three segments separated by dots";
            name.invalid(why, out);
        }
        Ok(()) => {}
    }
}

pub(crate) fn validate_rule(rule: &Part<'_>, out: &mut Vec<Cause>) {
    for (field, others) in
        [("operations", "operations"), ("apiGroups", "API groups"), ("apiVersions", "API versions")]
    {
        let list = rule.get(field);
        let texts = list.texts();
        if list.require(out) && texts.len() > 1 && texts.iter().any(|text| text == "*") {
            list.invalid(&format!("if '*' is present, must not specify other {others}"), out);
        }
    }

    for operation in rule.get("operations").items() {
        if !OPERATIONS.contains(&operation.text()) {
            operation.not_supported(&OPERATIONS, out);
        }
    }
    for version in rule.get("apiVersions").items() {
        version.require(out);
    }
    validate_resources(&rule.get("resources"), out);

    let scope = rule.get("scope");
    let scopes = ["*", "Cluster", "Namespaced"];
    if scope.is_set() && !scopes.contains(&scope.text()) {
        scope.not_supported(&scopes, out);
    }
}

/// Validates `RESOURCE[/SUBRESOURCE]` entries, where either part may be `*`. Overlaps are refused.
fn validate_resources(list: &Part<'_>, out: &mut Vec<Cause>) {
    list.require(out);

    let mut resources_with_wildcard = BTreeSet::new();
    let mut subresources_with_wildcard = BTreeSet::new();
    let mut is_last_resource_named = false;
    for entry in list.items() {
        let text = entry.text();
        if !entry.require(out) {
            continue;
        }
        let Some((resource, sub)) = text.split_once('/') else {
            is_last_resource_named = text != "*";
            continue;
        };

        let wildcards = [
            (resources_with_wildcard.contains(resource), format!("{resource}/*")),
            (subresources_with_wildcard.contains(sub), format!("*/{sub}")),
        ];
        for (_, other) in wildcards.iter().filter(|(is_present, _)| *is_present) {
            entry.invalid(&format!("if '{other}' is present, must not specify {text}"), out);
        }

        if sub == "*" {
            resources_with_wildcard.insert(resource);
        }
        if resource == "*" {
            subresources_with_wildcard.insert(sub);
        }
    }

    let texts = list.texts();
    let has = |wanted: &str| texts.iter().any(|text| text == wanted);
    if texts.len() > 1 && has("*/*") {
        list.invalid("if '*/*' is present, must not specify other resources", out);
    }
    if has("*") && is_last_resource_named {
        let detail = "if '*' is present, must not specify other resources without subresources";
        list.invalid(detail, out);
    }
}

pub(crate) fn validate_client_config(config: &Part<'_>, out: &mut Vec<Cause>) {
    let url = config.get("url");
    let service = config.get("service");
    match (url.is_set(), service.is_set()) {
        (true, false) => check_url(&url, out),
        (false, true) => check_service(&service, out),
        _ => config.required("exactly one of url or service is required", out),
    }
}

fn check_url(url: &Part<'_>, out: &mut Vec<Cause>) {
    let text = url.text();
    let (scheme, rest) = text.split_once("://").unwrap_or(("", text));
    let (rest, fragment) = rest.split_once('#').unwrap_or((rest, ""));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let authority = if scheme.is_empty() { "" } else { rest.split('/').next().unwrap_or_default() };
    let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));

    for (is_wrong, shown, detail) in [
        (scheme != "https", scheme, format!("'https' is the only allowed URL scheme{FORM}")),
        (host.is_empty(), host, format!("host must be specified{FORM}")),
        (!user.is_empty(), user, "user information is not permitted in the URL".to_owned()),
        (!fragment.is_empty(), fragment, "fragments are not permitted in the URL".to_owned()),
        (!query.is_empty(), query, "query parameters are not permitted in the URL".to_owned()),
    ] {
        if is_wrong {
            url.invalid_as(&shown.into(), &detail, out);
        }
    }
}

fn check_service(service: &Part<'_>, out: &mut Vec<Cause>) {
    service.get("name").require(out);
    service.get("namespace").require(out);
    let port = service.get("port");
    if port.int().is_some_and(|port| !(1..=65_535).contains(&port)) {
        port.invalid("port is not valid: must be between 1 and 65535, inclusive", out);
    }

    let path = service.get("path");
    let text = path.text();
    match text {
        "" | "/" => return,
        "//" => return path.invalid("segment[0] may not be empty", out),
        _ if !text.starts_with('/') => path.invalid("must start with a '/'", out),
        _ => {}
    }

    // As upstream, skip the first character without checking that it is a slash.
    let segments = text.chars().skip(1).collect::<String>();
    let segments = segments.strip_suffix('/').unwrap_or(&segments).split('/').enumerate();
    for (index, segment) in segments {
        match names::dns1123_subdomain(segment) {
            _ if segment.is_empty() => {
                path.invalid(&format!("segment[{index}] may not be empty"), out);
            }
            Err(detail) => path.invalid(&format!("segment[{index}]: {detail}"), out),
            Ok(()) => {}
        }
    }
}

/// Validates the review versions that a webhook accepts.
pub(crate) fn validate_review_versions(versions: &Part<'_>, out: &mut Vec<Cause>) {
    let supported = REVIEW_VERSIONS.join(", ");
    if versions.is_empty() {
        return versions.required(&format!("must specify one of {supported}"), out);
    }

    let mut seen = BTreeSet::new();
    for version in versions.items() {
        match seen.insert(version.text()) {
            true => version.validate_with(names::dns1035_label, out),
            false => version.invalid("duplicate version", out),
        }
    }

    if !REVIEW_VERSIONS.iter().any(|version| seen.contains(version)) {
        versions.invalid(&format!("must include at least one of {supported}"), out);
    }
}
