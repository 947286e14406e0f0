//! Structural schemas: each field has one type, declared outside `allOf` and similar keywords
//! (upstream's `ValidateStructural`).

use alloc::format;
use alloc::string::ToString;
use alloc::vec::Vec;

use knarr_api_core::Cause;
use knarr_json_core::{Value, json};

use crate::part::Part;

const JUNCTORS: [&str; 3] = ["allOf", "anyOf", "oneOf"];
/// Keywords forbidden inside `allOf`, `anyOf`, `oneOf` and `not`.
const NOT_NESTED: [(&str, &str); 13] = [
    ("type", "must be empty to be structural"),
    ("additionalProperties", "must be undefined to be structural"),
    ("default", "must be undefined to be structural"),
    ("title", "must be empty to be structural"),
    ("description", "must be empty to be structural"),
    ("nullable", "must be false to be structural"),
    ("x-kubernetes-preserve-unknown-fields", "must be false to be structural"),
    ("x-kubernetes-embedded-resource", "must be false to be structural"),
    ("x-kubernetes-int-or-string", "must be false to be structural"),
    ("x-kubernetes-list-map-keys", "must be empty to be structural"),
    ("x-kubernetes-list-type", "must be undefined to be structural"),
    ("x-kubernetes-map-type", "must be undefined to be structural"),
    ("x-kubernetes-validations", "must be empty to be structural"),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Level {
    Root,
    Item,
    Field,
}

/// Whether the value is not Go's zero value.
pub(crate) fn is_given(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        _ => true,
    }
}

pub(crate) fn validate(schema: &Part<'_>, out: &mut Vec<Cause>) {
    let mut found = Vec::new();
    validate_invariants(schema, Level::Root, &mut found);
    validate_complete(schema, schema, &mut found);
    found.sort_by_cached_key(ToString::to_string);
    out.extend(found);
}

fn validate_invariants(schema: &Part<'_>, level: Level, out: &mut Vec<Cause>) {
    let items = schema.get("items");
    let additional = schema.get("additionalProperties");
    if items.is_set() {
        validate_invariants(&items, Level::Item, out);
    } else if schema.get("type").text() == "array" {
        items.required("must be specified", out);
    }

    let properties = schema.get("properties");
    properties
        .entries()
        .for_each(|(_, property)| validate_invariants(&property, Level::Field, out));
    if additional.is_set() && level == Level::Root {
        additional.forbidden("must not be used at the root", out);
    }
    if additional.value.is_object() {
        validate_invariants(&additional, Level::Field, out);
    }

    if schema.value["x-kubernetes-int-or-string"] == true {
        for name in ["x-kubernetes-preserve-unknown-fields", "x-kubernetes-embedded-resource"] {
            let other = schema.get(name);
            if other.value == true {
                other.invalid("must be false if x-kubernetes-int-or-string is true", out);
            }
        }
    }

    // Both int-or-string patterns may name types.
    let is_int_or_string = |any: &Value| *any == json!([{"type": "integer"}, {"type": "string"}]);
    let is_any_of_exempt = is_int_or_string(&schema.value["anyOf"]);
    let first_all_of = schema.value["allOf"].get(0);
    let is_first_all_of_exempt =
        first_all_of.is_some_and(|first| is_int_or_string(&first["anyOf"]));
    validate_values(schema, is_any_of_exempt, is_first_all_of_exempt, out);

    check_type(schema, level, out);
    validate_metadata(schema, level, out);
}

fn check_type(schema: &Part<'_>, level: Level, out: &mut Vec<Cause>) {
    let is_true = |name: &str| schema.value[name] == true;
    let ty = schema.get("type");
    let report_type = |detail: &str, out: &mut Vec<Cause>| match ty.text() {
        "" => ty.required(detail, out),
        _ => ty.invalid(detail, out),
    };

    let preserves = is_true("x-kubernetes-preserve-unknown-fields");
    if is_true("x-kubernetes-embedded-resource") {
        if ty.text() != "object" {
            report_type("must be object if x-kubernetes-embedded-resource is true", out);
        }

        let additional = schema.get("additionalProperties");
        if additional.is_set() {
            let detail = "must not be used if x-kubernetes-embedded-resource is set";
            additional.forbidden(detail, out);
        }

        let properties = schema.get("properties");
        if !preserves && properties.is_empty() {
            let detail = "must not be empty if x-kubernetes-embedded-resource is true without \
                          x-kubernetes-preserve-unknown-fields";
            properties.required(detail, out);
        }
    } else if ty.is_empty() && !is_true("x-kubernetes-int-or-string") && !preserves {
        let position = match level {
            Level::Root => "at the root",
            Level::Item => "for specified array items",
            Level::Field => "for specified object fields",
        };
        ty.required(&format!("must not be empty {position}"), out);
    }

    if level == Level::Root && !ty.is_empty() && ty.text() != "object" {
        ty.invalid("must be object at the root", out);
    }
}

/// Validates the schema of `apiVersion`, `kind` and `metadata`. At the root, only names can be
/// restricted.
fn validate_metadata(schema: &Part<'_>, level: Level, out: &mut Vec<Cause>) {
    let is_resource =
        level == Level::Root || schema.value["x-kubernetes-embedded-resource"] == true;
    let properties = schema.get("properties");
    for (name, wanted) in [("kind", "string"), ("apiVersion", "string"), ("metadata", "object")] {
        let property = properties.key(name);
        let ty = property.get("type");
        if is_resource && property.is_set() && ty.text() != wanted {
            ty.invalid_as(&ty.text().into(), &format!("must be {wanted}"), out);
        }
    }

    let metadata = properties.key("metadata");
    if level == Level::Root && !restricts_only_names(metadata.value) {
        let detail = "must not specify anything other than name and generateName, but metadata is \
                      implicitly specified";
        metadata.forbidden(detail, out);
    }
}

fn restricts_only_names(metadata_schema: &Value) -> bool {
    let Some(keywords) = metadata_schema.as_object() else { return true };
    let is_name = |field: &str| field == "name" || field == "generateName";

    keywords.iter().all(|(keyword, value)| match keyword.as_str() {
        "type" | "default" => true,
        "properties" => value.as_object().is_some_and(|fields| fields.keys().all(|it| is_name(it))),
        _ => !is_given(value),
    })
}

/// Validates the junctors and the pattern. `any` and `first` allow types in `anyOf` and in the
/// first schema of `allOf`.
fn validate_values(schema: &Part<'_>, any: bool, first: bool, out: &mut Vec<Cause>) {
    for name in JUNCTORS.into_iter().filter(|name| !(any && *name == "anyOf")) {
        for (index, inner) in schema.get(name).items().enumerate() {
            validate_nested(&inner, first && name == "allOf" && index == 0, out);
        }
    }
    if schema.get("not").is_set() {
        validate_nested(&schema.get("not"), false, out);
    }

    let pattern = schema.get("pattern");
    if !pattern.text().is_empty()
        && let Err(error) = knarr_cel_core::go_regex(pattern.text())
    {
        pattern.invalid(&format!("must be a valid regular expression, but isn't: {error}"), out);
    }
}

fn validate_nested(schema: &Part<'_>, any: bool, out: &mut Vec<Cause>) {
    validate_values(schema, any, false, out);
    if schema.get("items").is_set() {
        validate_nested(&schema.get("items"), false, out);
    }
    let properties = schema.get("properties");
    properties.entries().for_each(|(_, property)| validate_nested(&property, false, out));

    for (name, detail) in NOT_NESTED {
        let keyword = schema.get(name);
        if is_given(keyword.value) {
            keyword.forbidden(detail, out);
        }
    }

    let metadata = properties.key("metadata");
    if metadata.is_set() {
        metadata.forbidden("must not be specified in a nested context", out);
    }
}

/// A field used inside a junctor must be declared outside of it.
fn validate_complete(nested: &Part<'_>, schema: &Part<'_>, out: &mut Vec<Cause>) {
    if !schema.is_set() {
        return schema.required(&format!("because it is defined in {}", nested.path()), out);
    }
    for name in JUNCTORS {
        nested.get(name).items().for_each(|inner| validate_complete_inside(&inner, schema, out));
    }
    if nested.get("not").is_set() {
        validate_complete_inside(&nested.get("not"), schema, out);
    }
}

fn validate_complete_inside(nested: &Part<'_>, schema: &Part<'_>, out: &mut Vec<Cause>) {
    validate_complete(nested, schema, out);
    if nested.get("items").is_set() && schema.is_set() {
        validate_complete_inside(&nested.get("items"), &schema.get("items"), out);
    }
    for (name, property) in nested.get("properties").entries().filter(|_| schema.is_set()) {
        validate_complete_inside(&property, &schema.get("properties").key(name), out);
    }
}
