//! Validation of custom resources beyond their schemas: replicas and finalizer names.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::{Cause, Status};
use knarr_apiserver_context_core::object::strings;
use knarr_apiserver_context_core::{Attributes, Context, Operation};
use knarr_json_core::{Value, json};

use crate::meta::STANDARD_FINALIZERS;

/// Refuses creates while the CRD is being deleted.
pub(crate) fn authorize(
    _: &Context,
    attributes: &Attributes<'_>,
    tree: &Value,
) -> Result<(), Status> {
    match attributes.operation {
        Operation::Create if attributes.kind.definition.is_terminating => {
            let why = "create not allowed while custom resource definition is terminating";
            Err(attributes.forbidden(tree, why))
        }
        _ => Ok(()),
    }
}

pub(crate) fn validate(attributes: &Attributes<'_>, tree: &Value, out: &mut Vec<Cause>) {
    if let Some(scale) = &attributes.kind.definition.scale {
        if attributes.subresource != "status" {
            validate_replicas(tree, &scale.spec_replicas, out);
        }
        validate_replicas(tree, &scale.status_replicas, out);

        let path = &scale.label_selector;
        let selector = value_at(tree, &scale.label_selector);
        if let Some(selector) = selector.filter(|value| !path.is_empty() && !value.is_string()) {
            let detail = format!(
                "{} accessor error: {} is of the type {}, expected string",
                dotted(path),
                plain(selector),
                go_type(selector)
            );
            out.push(Cause::invalid(dotted(path), &json!(""), &detail));
        }
    }

    warn_of_unqualified_finalizers(attributes, tree);
}

fn warn_of_unqualified_finalizers(attributes: &Attributes<'_>, tree: &Value) {
    let old_finalizers =
        attributes.old.map(|old| strings(old, "/metadata/finalizers")).unwrap_or_default();

    for name in strings(tree, "/metadata/finalizers") {
        let is_well_formed = name.contains('/') || STANDARD_FINALIZERS.contains(&name.as_str());
        if is_well_formed || old_finalizers.contains(&name) {
            continue;
        }

        let form = if name.contains('.') { " including a path (/)" } else { "" };
        attributes.warn(format!(
            "metadata.finalizers: {name:?}: prefer a domain-qualified finalizer name{form} to \
             avoid accidental conflicts with other finalizer writers"
        ));
    }
}

fn validate_replicas(tree: &Value, path: &[String], out: &mut Vec<Cause>) {
    let Some(value) = value_at(tree, path) else { return };
    let detail = match value.as_i64() {
        Some(count) if count < 0 => "should be a non-negative integer".into(),
        Some(count) if count > i64::from(i32::MAX) => {
            format!("should be less than or equal to {}", i32::MAX)
        }
        Some(_) => return,
        None => {
            let detail = format!(
                "{} accessor error: {} is of the type {}, expected int64",
                dotted(path),
                plain(value),
                go_type(value)
            );
            return out.push(Cause::invalid(dotted(path), &json!(0), &detail));
        }
    };
    out.push(Cause::invalid(dotted(path), value, &detail));
}

/// The value at a path; `None` for null.
pub fn value_at<'v>(tree: &'v Value, path: &[String]) -> Option<&'v Value> {
    let found = path.iter().try_fold(tree, |at, name| at.get(name));
    found.filter(|value| !value.is_null())
}

fn dotted(path: &[String]) -> String {
    format!(".{}", path.join("."))
}

/// Formats a value as Go's `%v` does.
fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn go_type(value: &Value) -> &'static str {
    match value {
        Value::String(_) => "string",
        Value::Bool(_) => "bool",
        Value::Array(_) => "[]interface {}",
        Value::Object(_) => "map[string]interface {}",
        Value::Number(number) if number.is_f64() => "float64",
        Value::Number(_) => "int64",
        Value::Null => "<nil>",
    }
}
