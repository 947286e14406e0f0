//! Validates custom resources against their CRD's openAPIV3Schema, with kube-openapi's messages.
//!
//! Validation ratcheting (KEP-4008): values that an update leaves unchanged are not revalidated.

use alloc::borrow::ToOwned;
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::Cause;
use knarr_cel_core::{Regex, go_regex};
use knarr_json_core::Value;
use spin::Once;

use crate::cel::Rules;
use crate::embedded;
use crate::formats::{Format, format_of};

/// The field path of an error that concerns no field.
pub(crate) const NO_FIELD: &str = "<nil>";
/// Errors of these types prevent CEL rules from running.
const BLOCKING: [&str; 5] = [
    "FieldValueNotSupported",
    "FieldValueRequired",
    "FieldValueTooLong",
    "FieldValueTooMany",
    "FieldValueTypeInvalid",
];

/// A custom resource's schema, prepared for validation.
#[derive(Debug)]
pub(crate) struct Validator {
    /// The schema as JSON text. It is parsed on first use, because many kinds have no objects.
    text: Box<str>,
    schema: Once<Value>,
    /// Its `pattern`s and those of formats, compiled on first use; `None` for an invalid one.
    patterns: Once<BTreeMap<String, Once<Option<Regex>>>>,
    /// Its `x-kubernetes-validations`, compiled on first use.
    rules: Once<Option<Rules>>,
}

/// Validators are equal if their schemas are.
impl PartialEq for Validator {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

#[derive(Debug, Default)]
struct Outcome {
    causes: Vec<Cause>,
    /// The number of passed checks. Of several alternatives, the best match reports its errors.
    matches: u32,
}

impl Outcome {
    fn merge(&mut self, other: Self) {
        self.causes.extend(other.causes);
        self.matches += other.matches;
    }

    fn is_valid(&self) -> bool {
        self.causes.is_empty()
    }
}

/// A value, its previous value, and its path.
#[derive(Clone, Copy)]
struct Place<'a> {
    value: &'a Value,
    old: Option<&'a Value>,
    path: &'a str,
}

impl Validator {
    pub(crate) fn new(schema: &Value) -> Self {
        let text = schema.to_string().into();
        let schema = Once::new();
        let patterns = Once::new();
        let rules = Once::new();
        Self { text, schema, patterns, rules }
    }

    /// Parses the schema without caching it, for one-time use.
    pub(crate) fn read_schema(&self) -> Value {
        serde_json::from_str(&self.text).expect("it was written by this crate")
    }

    fn schema(&self) -> &Value {
        self.schema.call_once(|| self.read_schema())
    }

    fn patterns(&self) -> &BTreeMap<String, Once<Option<Regex>>> {
        self.patterns.call_once(|| {
            let mut patterns = BTreeMap::new();
            collect_patterns(self.schema(), &mut patterns);
            patterns
        })
    }

    /// Validates an object, ignoring errors in unchanged values (ratcheting).
    pub(crate) fn validate(&self, tree: &Value, old: Option<&Value>) -> Vec<Cause> {
        self.all(self.schema(), Place { value: tree, old, path: "" }, "")
    }

    /// Validates only an object's status, with ratcheting.
    pub(crate) fn validate_status(&self, tree: &Value, old: Option<&Value>) -> Vec<Cause> {
        let Some(value) = tree.get("status") else { return Vec::new() };
        let old = old.and_then(|old| old.get("status"));
        self.all(&self.schema()["properties"]["status"], Place { value, old, path: "" }, "status")
    }

    /// Evaluates the CEL rules unless there are blocking errors. Violations in unchanged values are
    /// returned as warnings (validation ratcheting).
    pub(crate) fn apply_rules(
        &self,
        tree: &Value,
        old: Option<&Value>,
        causes: &mut Vec<Cause>,
    ) -> Vec<String> {
        let rules = self.rules.call_once(|| Rules::new(self.schema(), true));
        let Some(rules) = rules else { return Vec::new() };

        if causes.iter().any(|cause| BLOCKING.contains(&cause.kind)) {
            let detail = "some validation rules were not checked because the object was invalid; \
                          correct the existing errors to complete validation";
            causes.push(Cause::invalid(NO_FIELD, &Value::Null, detail));
            return Vec::new();
        }

        let findings = rules.validate(self.schema(), tree, old, "");
        causes.extend(findings.causes);
        findings.warnings
    }

    /// Validates a default value against the schema.
    fn validate_default(&self, value: &Value, path: &str) -> Vec<Cause> {
        let mut causes =
            self.validate_value(self.schema(), Place { value, old: None, path: "" }).causes;
        causes.iter_mut().for_each(|cause| cause.field = joined(path, &cause.field));

        if !causes.is_empty() {
            return causes;
        }

        let is_resource = self.schema()["x-kubernetes-embedded-resource"] == true;
        let Some(rules) = Rules::new(self.schema(), is_resource) else { return Vec::new() };

        // A default may apply on an update or on creation.
        let on_update = rules.validate(self.schema(), value, Some(value), path).causes;
        if !on_update.is_empty() {
            return on_update;
        }
        rules.validate(self.schema(), value, None, path).causes
    }

    fn all(&self, schema: &Value, place: Place<'_>, prefix: &str) -> Vec<Cause> {
        let mut causes = self.validate_value(schema, place).causes;
        let repeats = |value| {
            let mut out = Vec::new();
            report_duplicates(schema, value, "", &mut out);
            out
        };
        if place.old.is_none_or(|old| repeats(old).is_empty()) {
            causes.extend(repeats(place.value));
        }
        embedded::validate(schema, place.value, "", &mut causes);
        causes.iter_mut().for_each(|cause| cause.field = joined(prefix, &cause.field));
        causes
    }

    fn validate_value(&self, schema: &Value, place: Place<'_>) -> Outcome {
        let mut out = Outcome::default();
        // Ratcheting: an update may keep an invalid value.
        if place.old == Some(place.value) || !schema.is_object() {
            return out;
        }

        self.validate_type(schema, place, &mut out);
        if place.value.is_null() {
            validate_enum(schema, place, &mut out);
            return out;
        }

        self.validate_logic(schema, place, &mut out);
        match place.value {
            Value::String(text) => self.validate_string(schema, text, place.path, &mut out),
            Value::Number(_) => validate_number(schema, place, &mut out),
            Value::Array(items) => self.validate_items(schema, items, place, &mut out),
            _ => {}
        }
        validate_enum(schema, place, &mut out);
        if let Value::Object(_) = place.value {
            self.validate_properties(schema, place, &mut out);
        }

        out.matches += 1;
        out
    }

    fn validate_type(&self, schema: &Value, place: Place<'_>, out: &mut Outcome) {
        let types: &[&str] = match schema["type"].as_str() {
            _ if schema["x-kubernetes-int-or-string"] == true => &["integer", "string"],
            Some(declared) => &[declared],
            None => return,
        };
        let actual = match place.value {
            Value::Null => "null",
            Value::Bool(_) => "boolean",
            Value::Number(number) if number.is_f64() => "number",
            Value::Number(_) => "integer",
            Value::String(_) => "string",
            Value::Array(_) => "array",
            Value::Object(_) => "object",
        };

        let is_allowed = types.contains(&actual)
            || actual == "integer" && types.contains(&"number")
            || actual == "null" && schema["nullable"] == true;
        if is_allowed {
            out.matches += 1;
        } else {
            out.causes.push(wrong_type(place.path, &types.join(","), actual));
        }
    }

    fn validate_logic(&self, schema: &Value, place: Place<'_>, out: &mut Outcome) {
        let outcomes = |list: &str| -> Vec<Outcome> {
            let schemas = schema[list].as_array().into_iter().flatten();
            schemas.map(|schema| self.validate_value(schema, place)).collect()
        };
        merge_any_of(outcomes("anyOf"), place.path, out);
        merge_one_of(outcomes("oneOf"), place.path, out);
        merge_all_of(outcomes("allOf"), place.path, out);

        if schema["not"].is_object() && self.validate_value(&schema["not"], place).is_valid() {
            out.causes.push(logic_violation(place.path, "not validate the schema (not)"));
        }
        out.matches += 1;
    }

    fn validate_string(&self, schema: &Value, text: &str, path: &str, out: &mut Outcome) {
        let length = text.chars().count();
        let max = size_bound(schema, "maxLength");
        let min = size_bound(schema, "minLength");
        let pattern = schema["pattern"].as_str().filter(|pattern| !pattern.is_empty());
        let invalid = |detail: String| {
            Cause::invalid(path, &text.into(), &format!("{path} in body {detail}"))
        };

        if let Some(max) = max.filter(|max| length > *max) {
            out.causes.push(Cause::too_long(path, max));
        } else if let Some(min) = min.filter(|min| length < *min) {
            out.causes.push(invalid(format!("should be at least {min} chars long")));
        } else if let Some(pattern) = pattern.filter(|pattern| !self.matches(pattern, text)) {
            out.causes.push(invalid(format!("should match '{pattern}'")));
        }

        let name = schema["format"].as_str().unwrap_or_default();
        let has_format = match format_of(name) {
            None => return,
            Some(Format::Pattern(pattern)) => self.matches(pattern, text),
            Some(Format::Function(function)) => function(text),
        };
        if !has_format {
            let name = name.replace('-', "");
            let detail = format!("{path} in body must be of type {name}: {text:?}");
            out.causes.push(Cause::type_invalid(path, &text.into(), &detail));
        }
    }

    fn matches(&self, pattern: &str, text: &str) -> bool {
        let regex =
            self.patterns().get(pattern).map(|once| once.call_once(|| go_regex(pattern).ok()));
        regex.and_then(Option::as_ref).is_some_and(|regex| regex.is_match(text))
    }

    fn validate_items(&self, schema: &Value, items: &[Value], place: Place<'_>, out: &mut Outcome) {
        // In a list of type `map`, an item's old value is the one with the same keys.
        let old_indexes = place.old.map(|old| entries_by_key(schema, old));
        let old_indexes = old_indexes.filter(|old_indexes| !old_indexes.is_empty());
        for (index, value) in items.iter().enumerate() {
            let path = format!("{}[{index}]", place.path);
            let old_index = old_indexes
                .as_ref()
                .and_then(|indexes| indexes.get(&keys_of(schema, value).to_string()));
            let old = old_index.and_then(|index| place.old?.get(*index));
            out.merge(self.validate_value(&schema["items"], Place { value, old, path: &path }));
        }

        let path = place.path;
        let length = items.len();
        let bound =
            |name: &str| schema[name].as_u64().and_then(|bound| usize::try_from(bound).ok());
        if let Some(min) = bound("minItems").filter(|min| length < *min) {
            let detail = format!("{path} in body should have at least {min} items");
            out.causes.push(Cause::invalid(path, &length.into(), &detail));
        }
        if let Some(max) = bound("maxItems").filter(|max| length > *max) {
            out.causes.push(Cause::too_many(path, length, max));
        }
        out.matches += 1;
    }

    fn validate_properties(&self, schema: &Value, place: Place<'_>, out: &mut Outcome) {
        let entries = place.value.as_object().into_iter().flatten();
        let path = place.path;
        let count = entries.clone().count();
        if let Some(min) = size_bound(schema, "minProperties")
            && count < min
        {
            let detail = format!("{path} in body should have at least {min} properties");
            out.causes.push(Cause::invalid(path, &count.into(), &detail));
        }
        if let Some(max) = size_bound(schema, "maxProperties")
            && count > max
        {
            out.causes.push(Cause::too_many(path, count, max));
        }

        for (name, value) in entries {
            let inner = match schema["properties"].get(name) {
                Some(inner) => inner,
                None => &schema["additionalProperties"],
            };
            let dot = if path.is_empty() { "" } else { "." };
            let path = format!("{path}{dot}{name}");
            let old = place.old.and_then(|old| old.get(name));
            out.merge(self.validate_value(inner, Place { value, old, path: &path }));
        }

        let required = schema["required"].as_array().into_iter().flatten();
        for name in
            required.filter_map(Value::as_str).filter(|name| place.value.get(name).is_none())
        {
            out.causes.push(Cause::required(format!("{path}.{name}"), ""));
        }
        out.matches += 1;
    }
}

fn size_bound(schema: &Value, keyword: &str) -> Option<usize> {
    usize::try_from(schema[keyword].as_u64()?).ok()
}

fn merge_any_of(mut alternatives: Vec<Outcome>, path: &str, out: &mut Outcome) {
    if let Some(index) = alternatives.iter().position(Outcome::is_valid) {
        out.merge(alternatives.swap_remove(index));
    } else if let Some(closest) = closest_match(alternatives) {
        out.causes.push(logic_violation(path, "validate at least one schema (anyOf)"));
        out.merge(closest);
    }
}

fn merge_one_of(alternatives: Vec<Outcome>, path: &str, out: &mut Outcome) {
    let valid_count = alternatives.iter().filter(|outcome| outcome.is_valid()).count();
    if alternatives.is_empty() || valid_count == 1 {
        return;
    }

    let summary = match valid_count {
        0 => "Found none valid".to_owned(),
        _ => format!("Found {valid_count} valid alternatives"),
    };
    let requirement = format!("validate one and only one schema (oneOf). {summary}");
    out.causes.push(logic_violation(path, &requirement));

    if valid_count == 0
        && let Some(closest) = closest_match(alternatives)
    {
        out.merge(closest);
    }
}

fn merge_all_of(outcomes: Vec<Outcome>, path: &str, out: &mut Outcome) {
    let count = outcomes.len();
    let valid_count = outcomes.iter().filter(|outcome| outcome.is_valid()).count();
    outcomes.into_iter().for_each(|outcome| out.merge(outcome));

    if valid_count < count {
        let summary = if valid_count == 0 { ". None validated" } else { "" };
        let requirement = format!("validate all the schemas (allOf){summary}");
        out.causes.push(logic_violation(path, &requirement));
    }
}

/// On a tie, the first alternative wins.
fn closest_match(alternatives: Vec<Outcome>) -> Option<Outcome> {
    alternatives.into_iter().rev().max_by_key(|outcome| outcome.matches)
}

fn logic_violation(path: &str, requirement: &str) -> Cause {
    Cause::invalid(NO_FIELD, &"".into(), &format!("{path:?} must {requirement}"))
}

/// Joins a path prefix and a field.
fn joined(prefix: &str, field: &str) -> String {
    if field == NO_FIELD {
        return field.to_owned();
    }
    let field = field.trim_start_matches('.');
    let ends = prefix.is_empty() || field.is_empty() || field.starts_with('[');
    format!("{prefix}{}{field}", if ends { "" } else { "." })
}

/// Validates the default values of the schema at `path`.
pub fn validate_defaults(schema: &Value, path: &str) -> Vec<Cause> {
    let mut causes = Vec::new();
    if let Some(value) = schema.get("default").filter(|value| !value.is_null()) {
        let path = format!("{path}.default");
        if has_unknown(schema, value, false) {
            causes.push(Cause::invalid(&*path, value, "must not have unknown fields"));
        }
        causes.extend(Validator::new(schema).validate_default(value, &path));
    }

    if schema["items"].is_object() {
        causes.extend(validate_defaults(&schema["items"], &format!("{path}.items")));
    }
    for (name, property) in schema["properties"].as_object().into_iter().flatten() {
        causes.extend(validate_defaults(property, &format!("{path}.properties[{name}]")));
    }
    causes
}

/// Whether pruning would remove a field. `keeps` is set for the items of a list that preserves
/// unknown fields.
fn has_unknown(schema: &Value, value: &Value, keeps: bool) -> bool {
    let keeps = keeps || schema["x-kubernetes-preserve-unknown-fields"] == true;
    let is_resource = schema["x-kubernetes-embedded-resource"] == true;

    match value {
        Value::Object(entries) => entries.iter().any(|(name, value)| {
            let is_resource_field =
                is_resource && ["apiVersion", "kind", "metadata"].contains(&&**name);
            let inner = schema["properties"].get(name);
            match inner.or_else(|| schema.get("additionalProperties")) {
                _ if is_resource_field => false,
                Some(inner) => has_unknown(inner, value, false),
                None => !keeps,
            }
        }),
        Value::Array(items) => items.iter().any(|item| has_unknown(&schema["items"], item, keeps)),
        _ => false,
    }
}

/// Collects the patterns of a schema and of its nested schemas.
fn collect_patterns(schema: &Value, patterns: &mut BTreeMap<String, Once<Option<Regex>>>) {
    let format = schema.get("format").and_then(Value::as_str).and_then(format_of);
    let of_format = match format {
        Some(Format::Pattern(pattern)) => Some(pattern),
        _ => None,
    };
    let explicit = schema.get("pattern").and_then(Value::as_str);
    for pattern in explicit.into_iter().chain(of_format) {
        patterns.entry(pattern.to_owned()).or_default();
    }

    match schema {
        Value::Object(entries) => {
            entries.values().for_each(|inner| collect_patterns(inner, patterns))
        }
        Value::Array(items) => items.iter().for_each(|inner| collect_patterns(inner, patterns)),
        _ => {}
    }
}

fn wrong_type(path: &str, wanted: &str, found: &str) -> Cause {
    let subject = if path.is_empty() { "" } else { path };
    let why = format!("{subject} in body must be of type {wanted}: {found:?}");
    Cause::type_invalid(path, &found.into(), &why)
}

fn validate_enum(schema: &Value, place: Place<'_>, out: &mut Outcome) {
    let Some(allowed) = schema["enum"].as_array().filter(|allowed| !allowed.is_empty()) else {
        return;
    };
    if !allowed.contains(place.value) {
        let words =
            allowed.iter().map(|one| one.as_str().map_or_else(|| one.to_string(), str::to_owned));
        let words: Vec<String> = words.collect();
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        out.causes.push(Cause::not_supported(place.path, place.value, &words));
    }
}

fn validate_number(schema: &Value, place: Place<'_>, out: &mut Outcome) {
    let Some(number) = place.value.as_f64() else { return };
    let path = place.path;
    if schema["type"] == "integer" && schema["format"] == "int32" {
        let fits = place.value.as_i64().is_some_and(|number| i32::try_from(number).is_ok());
        if !fits {
            let detail =
                format!("Checked value must be of type integer with format int32 in {path}");
            out.causes.push(Cause::invalid(NO_FIELD, &"".into(), &detail));
        }
    }

    let invalid = |detail: String| {
        Cause::invalid(path, place.value, &format!("{path} in body should be {detail}"))
    };

    if let Some(factor) = schema["multipleOf"].as_f64() {
        let ratio = if factor < 1.0 { 1.0 / factor * number } else { number / factor };
        let is_whole = ratio == (ratio as i64) as f64;
        if !is_whole {
            out.causes.push(invalid(format!("a multiple of {factor}")));
        }
    }

    if let Some(max) = schema["maximum"].as_f64() {
        if schema["exclusiveMaximum"] == true && number >= max {
            out.causes.push(invalid(format!("less than {max}")));
        } else if number > max {
            out.causes.push(invalid(format!("less than or equal to {max}")));
        }
    }

    if let Some(min) = schema["minimum"].as_f64() {
        if schema["exclusiveMinimum"] == true && number <= min {
            out.causes.push(invalid(format!("greater than {min}")));
        } else if number < min {
            out.causes.push(invalid(format!("greater than or equal to {min}")));
        }
    }
    out.matches += 1;
}

/// An entry's key fields, in a list with `x-kubernetes-list-type: map`.
pub(crate) fn keys_of(schema: &Value, entry: &Value) -> Value {
    let names = schema["x-kubernetes-list-map-keys"].as_array().into_iter().flatten();
    let keys = names
        .filter_map(Value::as_str)
        .filter_map(|key| Some((key.to_owned(), entry.get(key)?.clone())));
    Value::Object(keys.collect())
}

/// The indexes of the entries of a list of type `map`, by their keys.
pub(crate) fn entries_by_key(schema: &Value, list: &Value) -> BTreeMap<String, usize> {
    let is_map = schema["x-kubernetes-list-type"] == "map";
    let entries = list.as_array().filter(|_| is_map).map_or(&[][..], Vec::as_slice);
    // The first duplicate wins.
    let entries = entries.iter().enumerate().rev();
    entries.map(|(at, entry)| (keys_of(schema, entry).to_string(), at)).collect()
}

/// Reports duplicate entries in lists of type `set` and `map`.
fn report_duplicates(schema: &Value, value: &Value, path: &str, out: &mut Vec<Cause>) {
    match value {
        Value::Array(items) => {
            let identity = |item: &Value| match schema["x-kubernetes-list-type"].as_str() {
                Some("set") => Some(item.clone()),
                Some("map") => Some(keys_of(schema, item)),
                _ => None,
            };

            let mut counts: BTreeMap<String, usize> = BTreeMap::new();
            for (index, item) in items.iter().enumerate() {
                let Some(identity) = identity(item) else { break };
                let count = counts.entry(identity.to_string()).or_default();
                *count += 1;
                // Only the second occurrence is reported.
                if *count == 2 {
                    out.push(Cause::duplicate(format!("{path}[{index}]"), &identity));
                }
            }

            for (index, item) in items.iter().enumerate() {
                report_duplicates(&schema["items"], item, &format!("{path}[{index}]"), out);
            }
        }
        Value::Object(entries) => {
            for (name, value) in entries {
                let inner =
                    schema["properties"].get(name).unwrap_or(&schema["additionalProperties"]);
                if inner.is_object() {
                    report_duplicates(inner, value, &format!("{path}.{name}"), out);
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use knarr_json_core::json;

    use super::*;

    fn causes(schema: Value, value: Value, old: Option<Value>) -> Vec<String> {
        let wrap = |value: Value| json!({"spec": value});
        let schema = json!({"type": "object", "properties": {"spec": schema}});
        let found = Validator::new(&schema).validate(&wrap(value), old.map(wrap).as_ref());
        found.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn schema_violations_are_reported_with_upstream_messages() {
        let many = json!([1, 2, 3]);
        for (schema, value, expected) in [
            (
                json!({"type": "integer"}),
                json!("a"),
                "spec: Invalid value: \"string\": spec in body must be of type integer: \"string\"",
            ),
            (
                json!({"type": "integer", "minimum": 1}),
                json!(0),
                "spec: Invalid value: 0: spec in body should be greater than or equal to 1",
            ),
            (
                json!({"type": "number", "maximum": 1.5, "exclusiveMaximum": true}),
                json!(1.5),
                "spec: Invalid value: 1.5: spec in body should be less than 1.5",
            ),
            (
                json!({"type": "integer", "multipleOf": 3}),
                json!(4),
                "spec: Invalid value: 4: spec in body should be a multiple of 3",
            ),
            (
                json!({"type": "string", "pattern": "^a\\d$"}),
                json!("b"),
                "spec: Invalid value: \"b\": spec in body should match '^a\\d$'",
            ),
            (
                json!({"type": "string", "minLength": 2}),
                json!("é"),
                "spec: Invalid value: \"é\": spec in body should be at least 2 chars long",
            ),
            (
                json!({"type": "string", "maxLength": 2}),
                json!("abc"),
                "spec: Too long: may not be more than 2 bytes",
            ),
            (
                json!({"type": "string", "format": "ipv4"}),
                json!("x"),
                "spec: Invalid value: \"x\": spec in body must be of type ipv4: \"x\"",
            ),
            (
                json!({"type": "string", "enum": ["a", "b"]}),
                json!("c"),
                "spec: Unsupported value: \"c\": supported values: \"a\", \"b\"",
            ),
            (
                json!({"type": "array", "maxItems": 2}),
                many.clone(),
                "spec: Too many: 3: must have at most 2 items",
            ),
            (
                json!({"type": "array", "minItems": 4}),
                many.clone(),
                "spec: Invalid value: 3: spec in body should have at least 4 items",
            ),
            (json!({"type": "object", "required": ["a"]}), json!({}), "spec.a: Required value"),
            (
                json!({"type": "array", "x-kubernetes-list-type": "set"}),
                json!([1, 2, 1, 1]),
                "spec[2]: Duplicate value: 1",
            ),
            (
                json!({"type": "array", "x-kubernetes-list-type": "map",
                    "x-kubernetes-list-map-keys": ["k"]}),
                json!([{"k": 1}, {"k": 1, "v": 2}]),
                "spec[1]: Duplicate value: {\"k\":1}",
            ),
            (
                json!({"x-kubernetes-int-or-string": true}),
                json!(true),
                "spec: Invalid value: \"boolean\": spec in body must be of type integer,string: \
                 \"boolean\"",
            ),
            (
                json!({"type": "object", "not": {"required": ["a"]}}),
                json!({"a": 1}),
                "<nil>: Invalid value: \"\": \"spec\" must not validate the schema (not)",
            ),
        ] {
            assert_eq!(causes(schema.clone(), value.clone(), None), [expected], "{schema}");
            assert!(causes(schema, value.clone(), Some(value)).is_empty(), "it was so before");
        }
    }

    #[test]
    fn one_of_failure_reports_the_closest_alternative() {
        let one = json!({"required": ["a"], "properties": {"a": {"type": "integer"}}});
        let other = json!({"required": ["b", "c"]});
        let schema = json!({"type": "object", "oneOf": [one, other]});
        let found = causes(schema.clone(), json!({"a": "x"}), None);
        assert_eq!(
            found[0],
            "<nil>: Invalid value: \"\": \"spec\" must validate one and only one schema (oneOf). \
             Found none valid"
        );
        assert!(found[1].starts_with("spec.a: Invalid value"), "{found:?}");
        let both = causes(schema, json!({"a": 1, "b": 1, "c": 1}), None);
        assert!(both[0].ends_with("Found 2 valid alternatives"), "{both:?}");
    }

    #[test]
    fn ratcheting_validates_only_changed_list_items() {
        let entry = json!({"type": "object", "properties": {"v": {"type": "integer"}}});
        let schema = json!({"type": "array", "items": entry, "x-kubernetes-list-type": "map",
            "x-kubernetes-list-map-keys": ["k"]});
        let old = json!([{"k": 1, "v": "x"}]);
        let new = json!([{"k": 2, "v": "y"}, {"k": 1, "v": "x"}]);
        let found = causes(schema, new, Some(old));
        assert_eq!(found.len(), 1);
        assert!(found[0].starts_with("spec[0].v: "), "{found:?}");
    }
}
