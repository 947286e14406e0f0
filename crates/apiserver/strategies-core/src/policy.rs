//! Validation of validating and mutating admission policies and their bindings.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::{Cause, names};
use knarr_apiserver_context_core::dynamic_admission::expression::compile;
use knarr_apiserver_context_core::dynamic_admission::mutations::patch_type;
use knarr_cel_core::{Environment, PolicyEnvironment, Type};
use knarr_json_core::Value;

use crate::part::Part;
use crate::webhook::{validate_match_conditions, validate_rule};

const NOTHING: &str = "validations or auditAnnotations must contain at least one item";
const REASONS: [&str; 3] = ["Forbidden", "Invalid", "RequestEntityTooLarge"];
const ACTIONS: [&str; 3] = ["Audit", "Deny", "Warn"];
/// The operations that a mutating policy can match. DELETE has no object to mutate.
const MUTATING_OPERATIONS: [&str; 4] = ["*", "CONNECT", "CREATE", "UPDATE"];
const PATCH_TYPES: [&str; 2] = ["ApplyConfiguration", "JSONPatch"];
const MAX_ANNOTATIONS: usize = 20;
const MAX_ANNOTATION_LEN: usize = 5 * 1024;

/// Validates the fields that both policy kinds share, and returns the CEL environment of their
/// expressions.
fn validate_definition(
    spec: &Part<'_>,
    validate_rules: fn(&Part<'_>, &mut Vec<Cause>),
    out: &mut Vec<Cause>,
) -> PolicyEnvironment {
    spec.get("failurePolicy").one_of(&["Fail", "Ignore"], out);
    let param_kind = spec.get("paramKind");
    if param_kind.is_set() {
        check_param_kind(&param_kind, out);
    }

    let constraints = spec.get("matchConstraints");
    if constraints.is_set() {
        validate_match_resources(&constraints, out);
        constraints.get("resourceRules").require(out);
        validate_rules(&constraints.get("resourceRules"), out);
    } else {
        constraints.required("", out);
    }

    let mut environment = PolicyEnvironment::new(param_kind.is_set());
    validate_match_conditions(&spec.get("matchConditions"), &environment.rules, out);
    for variable in spec.get("variables").items() {
        let name = variable.get("name");
        match name.text() {
            text if text.trim().is_empty() => name.required("name is not specified", out),
            text if !is_identifier(text) => name.invalid("must be a valid CEL identifier", out),
            _ => {}
        }
        let ty = validate_expression(&variable.get("expression"), &environment.rules, &[], out);
        environment.define(name.text(), &ty);
    }
    environment
}

pub(crate) fn validate_validating_policy(tree: &Value, out: &mut Vec<Cause>) {
    let root = Part::root(tree);
    let spec = root.get("spec");
    let environment = validate_definition(&spec, |_, _| {}, out);
    let validations = spec.get("validations");
    let annotations = spec.get("auditAnnotations");
    if validations.is_empty() && annotations.is_empty() {
        validations.required(NOTHING, out);
        annotations.required(NOTHING, out);
    }
    validations.items().for_each(|entry| check_validation(&entry, &environment, out));
    let name = root.get("metadata").get("name");
    validate_audit_annotations(&annotations, name.text(), &environment.rules, out);
}

pub(crate) fn validate_mutating_policy(tree: &Value, out: &mut Vec<Cause>) {
    let spec = Part::root(tree).get("spec");
    let environment =
        validate_definition(&spec, validate_mutating_operations, out).rules.patch_types();
    let mutations = spec.get("mutations");
    if mutations.is_empty() {
        mutations.required("mutations must contain at least one item", out);
    }
    mutations.items().for_each(|entry| validate_mutation(&entry, &environment, out));
    spec.get("reinvocationPolicy").one_of(&["IfNeeded", "Never"], out);
}

fn validate_mutating_operations(rules: &Part<'_>, out: &mut Vec<Cause>) {
    for operation in rules.items().flat_map(|rule| rule.get("operations").items()) {
        if !MUTATING_OPERATIONS.contains(&operation.text()) {
            let place = rules.get("operations").path();
            operation.shown_at(place).not_supported(&MUTATING_OPERATIONS, out);
        }
    }
}

/// Validates a mutation, which must set only the field that its `patchType` names.
fn validate_mutation(mutation: &Part<'_>, environment: &Environment, out: &mut Vec<Cause>) {
    let tag = mutation.get("patchType");
    tag.one_of(&PATCH_TYPES, out);
    let (field, other_field) = match tag.text() {
        "JSONPatch" => ("jsonPatch", "applyConfiguration"),
        "ApplyConfiguration" => ("applyConfiguration", "jsonPatch"),
        _ => return,
    };

    let patch = mutation.get(field);
    let stray = mutation.get(other_field);
    let expression = patch.get("expression");
    if !patch.is_set() {
        patch.required(&format!("must be specified when patchType is {}", tag.text()), out);
    } else if expression.text().trim().is_empty() {
        expression.required("", out);
    } else {
        validate_expression(&expression, environment, patch_type(tag.text()).as_slice(), out);
    }

    if stray.is_set() {
        let detail = format!("must not be specified when patchType is {}", tag.text());
        stray.invalid_as(&format!("{{{other_field}}}").into(), &detail, out);
    }
}

/// Validates a required expression, and returns its type.
fn validate_expression(
    part: &Part<'_>,
    environment: &Environment,
    types: &[Type],
    out: &mut Vec<Cause>,
) -> Type {
    if part.text().trim().is_empty() {
        let field = part.path();
        let field = field.rsplit('.').next().unwrap_or_default();
        part.required(&format!("{field} is not specified"), out);
        return Type::Dyn;
    }

    match compile(environment, part.text(), types) {
        Ok((_, ty)) => ty,
        Err(detail) => {
            part.invalid(&detail, out);
            Type::Dyn
        }
    }
}

fn is_identifier(name: &str) -> bool {
    let is_word = |c: char| c == '_' || c.is_ascii_alphanumeric();
    name.chars().all(is_word)
        && !name.starts_with(|c: char| c.is_ascii_digit())
        && !knarr_cel_core::is_reserved(name)
}

fn check_param_kind(param_kind: &Part<'_>, out: &mut Vec<Cause>) {
    let api_version = param_kind.get("apiVersion");
    if api_version.require(out) {
        check_group_version(&api_version, out);
    }

    let kind = param_kind.get("kind");
    if kind.require(out)
        && let Err(detail) = names::dns1035_label(&kind.text().to_ascii_lowercase())
    {
        kind.invalid(&format!("may have mixed case, but should otherwise match: {detail}"), out);
    }
}

fn check_group_version(api_version: &Part<'_>, out: &mut Vec<Cause>) {
    let text = api_version.text();
    let (group, version) = text.split_once('/').unwrap_or(("", text));
    if version.contains('/') {
        return api_version.invalid(&format!("unexpected GroupVersion string: {text}"), out);
    }

    if !group.is_empty()
        && let Err(detail) = names::dns1123_subdomain(group)
    {
        api_version.invalid_as(&group.into(), &detail, out);
    }
    if version.is_empty() {
        api_version.invalid("version must be specified", out);
    } else if let Err(detail) = names::dns1035_label(version) {
        api_version.invalid_as(&version.into(), &detail, out);
    }
}

fn validate_match_resources(matching: &Part<'_>, out: &mut Vec<Cause>) {
    matching.get("matchPolicy").one_of(&["Equivalent", "Exact"], out);
    matching.get("namespaceSelector").label_selector(out);
    matching.get("objectSelector").label_selector(out);

    for field in ["resourceRules", "excludeResourceRules"] {
        for entry in matching.get(field).items() {
            let mut seen = BTreeSet::new();
            for name in entry.get("resourceNames").items() {
                name.validate_with(names::path_segment, out);
                if !seen.insert(name.text()) {
                    name.duplicate(name.value, out);
                }
            }
            validate_rule(&entry, out);
        }
    }
}

fn check_validation(validation: &Part<'_>, environment: &PolicyEnvironment, out: &mut Vec<Cause>) {
    validate_expression(&validation.get("expression"), &environment.rules, &[Type::Bool], out);

    let is_blank = |part: &Part<'_>| !part.is_empty() && part.text().trim().is_empty();
    let message_expression = validation.get("messageExpression");
    if is_blank(&message_expression) {
        message_expression.invalid("must be non-empty if specified", out);
    } else if !message_expression.is_empty() {
        validate_expression(&message_expression, &environment.messages, &[Type::String], out);
    }

    let message = validation.get("message");
    if is_blank(&message) {
        message.invalid("must be non-empty if specified", out);
    } else if message.text().trim().contains(['\n', '\r']) {
        message.invalid("must not contain line breaks", out);
    }

    let reason = validation.get("reason");
    if reason.is_set() && !REASONS.contains(&reason.text()) {
        reason.not_supported(&REASONS, out);
    }
}

fn validate_audit_annotations(
    annotations: &Part<'_>,
    policy: &str,
    environment: &Environment,
    out: &mut Vec<Cause>,
) {
    if annotations.items().count() > MAX_ANNOTATIONS {
        let detail = format!("must not have more than {MAX_ANNOTATIONS} auditAnnotations");
        annotations.invalid(&detail, out);
    }

    let mut keys = BTreeSet::new();
    for annotation in annotations.items() {
        let key = annotation.get("key");
        let value = annotation.get("valueExpression");
        let name = format!("{policy}/{}", key.text());
        if policy.is_empty() {
            key.invalid("requires metadata.name be non-empty", out);
        } else if let Err(detail) = names::qualified_name(&name) {
            key.invalid_as(&name.into(), &detail, out);
        }

        if value.text().trim().len() > MAX_ANNOTATION_LEN {
            value.required(&format!("must not exceed {MAX_ANNOTATION_LEN} bytes in length"), out);
        } else {
            validate_expression(&value, environment, &[Type::String, Type::Null], out);
        }

        if !keys.insert(key.text()) {
            key.duplicate(key.value, out);
        }
    }
}

pub(crate) fn validate_mutating_binding(tree: &Value, out: &mut Vec<Cause>) {
    let spec = Part::root(tree).get("spec");
    validate_binding(&spec, out);
    validate_mutating_operations(&spec.get("matchResources").get("resourceRules"), out);
}

/// Validates the fields that both binding kinds share.
fn validate_binding(spec: &Part<'_>, out: &mut Vec<Cause>) {
    spec.get("policyName").require_valid(names::dns1123_subdomain, out);
    let params = spec.get("paramRef");
    if params.is_set() {
        check_param_ref(&params, out);
    }
    let matching = spec.get("matchResources");
    if matching.is_set() {
        validate_match_resources(&matching, out);
    }
}

pub(crate) fn validate_validating_binding(tree: &Value, out: &mut Vec<Cause>) {
    let spec = Part::root(tree).get("spec");
    validate_binding(&spec, out);

    let actions = spec.get("validationActions");
    let mut seen = BTreeSet::new();
    for action in actions.items() {
        if !ACTIONS.contains(&action.text()) {
            action.not_supported(&ACTIONS, out);
        }
        if !seen.insert(action.text()) {
            action.duplicate(action.value, out);
        }
    }

    if seen.contains("Deny") && seen.contains("Warn") {
        let detail = "must not contain both Deny and Warn (repeating the same validation failure \
                      information in the API response and headers serves no purpose)";
        actions.invalid(detail, out);
    }
    if seen.is_empty() {
        actions.required("at least one validation action is required", out);
    }
}

fn check_param_ref(params: &Part<'_>, out: &mut Vec<Cause>) {
    let name = params.get("name");
    let selector = params.get("selector");
    name.validate_unless_empty(names::path_segment, out);
    selector.label_selector(out);

    let has_name = !name.is_empty();
    if has_name && selector.is_set() {
        name.forbidden("name and selector are mutually exclusive", out);
        selector.forbidden("name and selector are mutually exclusive", out);
    } else if !has_name && !selector.is_set() {
        params.required("one of name or selector must be specified", out);
    }

    params.get("parameterNotFoundAction").one_of(&["Deny", "Allow"], out);
}
