//! Validates an applied configuration before the merge: declared fields, matching types and unique
//! list keys.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::Value;
use knarr_schema_core::{JsonKind, Shape};

use crate::set::shown;
use crate::typed::{Form, Type, field_element};

/// All errors of a value, in upstream's words; `None` if it matches its type.
pub(crate) fn validate(ty: Type<'_>, value: &Value) -> Option<String> {
    let mut errors = Vec::new();
    visit(ty, value, "", &mut errors);
    match &errors[..] {
        [] => None,
        [only] => Some(only.clone()),
        many => Some(format!("errors:\n  {}", many.join("\n  "))),
    }
}

fn error(at: &str, why: &str) -> String {
    if at.is_empty() { why.to_owned() } else { format!("{at}: {why}") }
}

fn visit(ty: Type<'_>, value: &Value, path: &str, errors: &mut Vec<String>) {
    if value.is_null() || ty.is_untyped() || matches!(ty.shape, Shape::Json(JsonKind::Raw)) {
        return;
    }

    match (ty.shape, value) {
        (Shape::Ref(_) | Shape::Map(_), Value::Object(object)) => {
            for (name, value) in object {
                let path = format!("{path}{}", shown(&field_element(name)));
                match entry(ty, name) {
                    Some(inner) => visit(inner, value, &path, errors),
                    None => errors.push(error(&path, "field not declared in schema")),
                }
            }
        }
        (Shape::List(inner), Value::Array(list)) => {
            visit_items(ty, Type::new(ty.schema, inner), list, path, errors);
        }
        (shape, value) => {
            errors.extend(mismatch(shape, value).map(|message| error(path, &message)))
        }
    }
}

/// The type of the field or map entry with this name, even inside an atomic value.
pub(crate) fn entry<'s>(ty: Type<'s>, name: &str) -> Option<Type<'s>> {
    match ty.shape {
        Shape::Ref(id) => {
            let def = ty.schema.get(*id);
            let untyped = || def.open.then(|| ty.entry(Form::Leaf, name));
            ty.declared(def, name).or_else(untyped)
        }
        Shape::Map(inner) => Some(Type::new(ty.schema, inner)),
        _ => None,
    }
}

fn visit_items(
    ty: Type<'_>,
    inner: Type<'_>,
    list: &[Value],
    path: &str,
    errors: &mut Vec<String>,
) {
    let mut seen = BTreeSet::new();
    for (index, item) in list.iter().enumerate() {
        let element = match ty.form(&Value::Null) {
            Form::List(keys, inner) => match inner.element(keys, item) {
                Ok(element) => element,
                Err(message) => {
                    return errors.push(error(path, &format!("element {index}: {message}")));
                }
            },
            _ => format!("i:{index}"),
        };

        let shown = shown(&element);
        if !seen.insert(element) {
            errors.push(error(path, &format!("duplicate entries for key {shown}")));
        }
        visit(inner, item, &format!("{path}{shown}"), errors);
    }
}

/// The type mismatch of a value, formatted as Go prints upstream's structs.
fn mismatch(shape: &Shape, value: &Value) -> Option<String> {
    let text = || value.as_str().map_or_else(|| format!("{value}"), str::to_owned);
    let debug = || format!("&value.valueUnstructured{{Value:{value}}}");
    let kind = match value {
        Value::Bool(_) => "bool",
        Value::String(_) => "string",
        Value::Array(_) => "[]interface {}",
        Value::Object(_) => "map[string]interface {}",
        _ => "int64",
    };
    let is_scalar = !value.is_array() && !value.is_object();

    match shape {
        Shape::Ref(_) | Shape::Map(_) => Some(format!("expected map, got &{{{}}}", text())),
        Shape::List(_) => Some(format!("expected list, got &{{{}}}", text())),
        Shape::String | Shape::Bytes if !value.is_string() => {
            Some(format!("expected string, got {}", debug()))
        }
        Shape::Bool if !value.is_boolean() => {
            Some(format!("expected boolean, got &{{{}}}", text()))
        }
        Shape::Int32 | Shape::Int64 | Shape::Float64 if !value.is_number() => {
            Some(format!("expected numeric (int or float), got {kind}"))
        }
        _ if !is_scalar => Some(format!("expected any scalar, got &{{{}}}", text())),
        _ => None,
    }
}
