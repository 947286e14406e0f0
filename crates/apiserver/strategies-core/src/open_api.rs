//! Validation of a CustomResourceDefinition's openAPIV3Schema (upstream's
//! `ValidateCustomResourceDefinitionOpenAPISchema`).

use alloc::borrow::ToOwned;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::Cause;

use crate::part::Part;
use crate::structural::{self, is_given};

const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];
const UNSUPPORTED: [&str; 6] =
    ["id", "additionalItems", "patternProperties", "definitions", "dependencies", "$ref"];
const REASONS: [&str; 4] =
    ["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];
/// The keywords allowed at the root if the status subresource is enabled.
const AT_ROOT: [(&str, &str); 21] = [
    ("Description", "description"),
    ("Type", "type"),
    ("Format", "format"),
    ("Title", "title"),
    ("Maximum", "maximum"),
    ("ExclusiveMaximum", "exclusiveMaximum"),
    ("Minimum", "minimum"),
    ("ExclusiveMinimum", "exclusiveMinimum"),
    ("MaxLength", "maxLength"),
    ("MinLength", "minLength"),
    ("Pattern", "pattern"),
    ("MaxItems", "maxItems"),
    ("MinItems", "minItems"),
    ("UniqueItems", "uniqueItems"),
    ("MultipleOf", "multipleOf"),
    ("Required", "required"),
    ("Items", "items"),
    ("Properties", "properties"),
    ("ExternalDocs", "externalDocs"),
    ("Example", "example"),
    ("XPreserveUnknownFields", "x-kubernetes-preserve-unknown-fields"),
];

/// The context of a nested schema.
#[derive(Clone, Default)]
struct Position {
    /// Why defaults are forbidden here.
    no_defaults: Option<String>,
    is_metadata: bool,
}

/// Validates a version's schema. CEL rules are compiled only if all else is valid.
pub(crate) fn validate(schema: &Part<'_>, has_status: bool, out: &mut Vec<Cause>) {
    let causes_before = out.len();
    if has_status {
        validate_root(schema, out);
    }
    if schema.value["nullable"] == true {
        schema.get("nullable").forbidden("nullable cannot be true at the root", out);
    }

    structural::validate(schema, out);
    if out.len() == causes_before {
        out.extend(knarr_schema_core::validate_defaults(schema.value, &schema.path()));
    }

    visit(schema, true, &Position::default(), out);
    if out.len() == causes_before {
        out.extend(knarr_schema_core::validate_rules(schema.value, &schema.path()));
    }
}

fn validate_root(schema: &Part<'_>, out: &mut Vec<Cause>) {
    let ty = schema.get("type");
    if !ty.is_empty() && ty.text() != "object" {
        let detail = "only \"object\" is allowed as the type at the root of the schema if the \
                      status subresource is enabled";
        ty.invalid(detail, out);
    }

    let is_allowed = |name: &str| {
        name == "x-kubernetes-validations" || AT_ROOT.iter().any(|(_, allowed)| *allowed == name)
    };
    let mut fields = schema.value.as_object().into_iter().flatten();
    if fields.any(|(name, value)| is_given(value) && !is_allowed(name)) {
        let names = AT_ROOT.map(|(name, _)| name).join(" ");
        let detail = format!(
            "only [{names} XValidations] fields are allowed at the root of the schema if the \
             status subresource is enabled"
        );
        schema.invalid(&detail, out);
    }
}

fn visit(schema: &Part<'_>, is_root: bool, context: &Position, out: &mut Vec<Cause>) {
    validate_keywords(schema, context, out);

    let additional = schema.get("additionalProperties");
    let properties = schema.get("properties");
    if additional.is_set() && additional.value != true && !properties.is_empty() {
        let detail = "additionalProperties and properties are mutual exclusive";
        additional.forbidden(detail, out);
    }

    if additional.value.is_object() {
        let mut inner = context.clone();
        if context.is_metadata {
            let detail = "inside additionalProperties applying to object metadata";
            inner.no_defaults = Some(detail.to_owned());
        }
        visit(&additional, false, &inner, out);
    }

    let is_resource = is_root || schema.value["x-kubernetes-embedded-resource"] == true;
    for (name, property) in properties.entries() {
        let mut inner = context.clone();
        if is_resource && ["metadata", "kind", "apiVersion"].contains(&name) {
            inner.is_metadata = true;
            if is_root {
                inner.no_defaults = Some(format!("in top-level {name}"));
            }
        }
        visit(&property, false, &inner, out);
    }

    for name in ["allOf", "oneOf", "anyOf"] {
        schema.get(name).items().for_each(|inner| visit(&inner, false, context, out));
    }
    for inner in [schema.get("not"), schema.get("items")] {
        if inner.value.is_object() {
            visit(&inner, false, context, out);
        }
    }

    validate_collection_types(schema, out);
    validate_rule_fields(schema, out);
}

/// Validates each keyword on its own.
fn validate_keywords(schema: &Part<'_>, context: &Position, out: &mut Vec<Cause>) {
    let ty = schema.get("type");
    let default = schema.get("default");
    if !ty.is_empty() && !TYPES.contains(&ty.text()) {
        ty.not_supported(&TYPES, out);
    }
    if default.is_set()
        && let Some(detail) = &context.no_defaults
    {
        default.forbidden(&format!("must not be set {detail}"), out);
    }

    for name in UNSUPPORTED {
        let keyword = schema.get(name);
        if is_given(keyword.value) || name == "$ref" && keyword.is_set() {
            keyword.forbidden(&format!("{name} is not supported"), out);
        }
    }
    if !schema.get("$schema").is_empty() {
        schema.invalid_as(&"".into(), "OpenAPIV3Schema 'schema' is not supported", out);
    }

    if ty.text() == "null" {
        ty.forbidden("type cannot be set to null, use nullable as an alternative", out);
    }
    if schema.value["items"].is_array() {
        schema.get("items").forbidden("items must be a schema object and not an array", out);
    }

    let embedded = schema.get("x-kubernetes-embedded-resource");
    if context.is_metadata && embedded.value == true {
        embedded.forbidden("must not be used inside of resource meta", out);
    }
    if schema.value["uniqueItems"] == true {
        let detail =
            "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
        schema.get("uniqueItems").forbidden(detail, out);
    }

    let preserves = schema.get("x-kubernetes-preserve-unknown-fields");
    if preserves.value == false {
        preserves.invalid("must be true or undefined", out);
    }
}

/// Validates `x-kubernetes-map-type` and `x-kubernetes-list-type`.
fn validate_collection_types(schema: &Part<'_>, out: &mut Vec<Cause>) {
    for (name, wanted, allowed) in [
        ("x-kubernetes-map-type", "object", &["atomic", "granular"][..]),
        ("x-kubernetes-list-type", "array", &["atomic", "set", "map"]),
    ] {
        let extension = schema.get(name);
        let ty = schema.get("type");
        if extension.is_set() && ty.text() != wanted {
            let detail = format!("must be {wanted} if {name} is specified");
            match ty.text() {
                "" => ty.required(&detail, out),
                _ => ty.invalid(&detail, out),
            }
        }
        if extension.is_set() && !allowed.contains(&extension.text()) {
            extension.not_supported(allowed, out);
        }
    }

    let list_type = schema.get("x-kubernetes-list-type");
    let keys = "x-kubernetes-list-map-keys";
    if !schema.get(keys).is_empty() && list_type.text() != "map" {
        let detail = format!("must be map if {keys} is non-empty");
        match list_type.is_set() {
            true => list_type.invalid(&detail, out),
            false => list_type.required(&detail, out),
        }
    }

    let items = schema.get("items");
    if ["set", "map"].contains(&list_type.text()) && items.value["nullable"] == true {
        let detail =
            format!("cannot be nullable when x-kubernetes-list-type is {}", list_type.text());
        items.get("nullable").forbidden(&detail, out);
    }
    match list_type.text() {
        "set" => validate_set(&items, out),
        "map" => validate_map_list(&schema.get(keys), &items, out),
        _ => {}
    }
}

/// Requires the items of a `set` list to be atomic.
fn validate_set(items: &Part<'_>, out: &mut Vec<Cause>) {
    let why = "must be atomic as item of a list with x-kubernetes-list-type=set";
    let [list, map] = ["x-kubernetes-list-type", "x-kubernetes-map-type"].map(|n| items.get(n));
    match items.get("type").text() {
        "array" if list.is_set() && list.text() != "atomic" => list.invalid(why, out),
        "object" if map.text() != "atomic" => map.invalid(why, out),
        _ => {}
    }
}

/// Requires the items of a `map` list to be objects with all the key fields.
fn validate_map_list(keys: &Part<'_>, items: &Part<'_>, out: &mut Vec<Cause>) {
    if keys.is_empty() {
        keys.required("must not be empty if x-kubernetes-list-type is map", out);
    }
    if !items.is_set() {
        return items.required("must have a schema if x-kubernetes-list-type is map", out);
    }
    let ty = items.get("type");
    if ty.text() != "object" {
        let detail = "must be object if parent array's x-kubernetes-list-type is map";
        return ty.invalid_as(&ty.text().into(), detail, out);
    }

    let mut seen = BTreeSet::new();
    for key in keys.items().map(|key| key.text()) {
        let property = items.get("properties").key(key);
        let key_type = property.get("type");
        if !property.is_set() {
            keys.invalid("entries must all be names of item properties", out);
        } else if ["array", "object"].contains(&key_type.text()) {
            let detail = "must be a scalar type if parent array's x-kubernetes-list-type is map";
            key_type.invalid_as(ty.value, detail, out);
        }

        if !seen.insert(key) {
            keys.invalid("must not contain duplicate entries", out);
        }
        let is_required = items.get("required").items().any(|name| name.text() == key);
        if property.is_set() && !is_required && !property.get("default").is_set() {
            let detail = "this property is in x-kubernetes-list-map-keys, so it must have a \
                          default or be a required property";
            property.get("default").required(detail, out);
        }
        if property.value["nullable"] == true {
            let detail = "this property is in x-kubernetes-list-map-keys, so it cannot be nullable";
            property.get("nullable").forbidden(detail, out);
        }
    }
}

/// Validates the fields of CEL rules, other than compiling them.
fn validate_rule_fields(schema: &Part<'_>, out: &mut Vec<Cause>) {
    let has_lines = |text: &str| text.contains(['\n', '\r']);
    for entry in schema.get("x-kubernetes-validations").items() {
        let [rule, message, message_expression, reason, path] =
            ["rule", "message", "messageExpression", "reason", "fieldPath"].map(|n| entry.get(n));
        let is_blank = |part: &Part<'_>| part.text().trim().is_empty();

        if is_blank(&rule) {
            rule.required("rule is not specified", out);
        } else if !message.is_empty() && is_blank(&message) {
            message.invalid("must be non-empty if specified", out);
        } else if has_lines(message.text().trim()) {
            message.invalid("must not contain line breaks", out);
        } else if has_lines(rule.text().trim()) && is_blank(&message) {
            message.required("message must be specified if rule contains line breaks", out);
        }

        if !message_expression.is_empty() && is_blank(&message_expression) {
            message_expression.required("messageExpression must be non-empty if specified", out);
        }
        if reason.is_set() && !REASONS.contains(&reason.text()) {
            reason.not_supported(&REASONS, out);
        }

        if !path.is_empty() {
            if is_blank(&path) {
                path.invalid("must be non-empty if specified", out);
            }
            if has_lines(path.text()) {
                path.invalid("must not contain line breaks", out);
            }
            if knarr_schema_core::field_path(path.text(), schema.value).is_none() {
                path.invalid("must be a valid path", out);
            }
        }
    }
}
