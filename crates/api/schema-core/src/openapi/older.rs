//! OpenAPI v2 (`/openapi/v2`): one document for all groups. kubectl uses it to validate what the
//! server cannot, such as a `v1 List`; client generators read it too.

use alloc::format;
use alloc::vec::Vec;

use knarr_json_core::{Map, Str, Value, json};

/// Converts the paths and components of an OpenAPI v3 document to v2. Each entry is freed once it
/// is converted, because a document with many CRDs is large.
pub fn openapi_v2(mut document: Value) -> Value {
    let mut convert = |path: &str, older: fn(&Value) -> Value| {
        let mut entries = document.pointer_mut(path).map_or_else(|| json!({}), Value::take);
        for entry in entries.as_object_mut().into_iter().flat_map(Map::values_mut) {
            *entry = older(entry);
        }
        entries
    };

    // `json!` would copy the entries.
    let mut v2 =
        json!({"swagger": "2.0", "info": {"title": "Kubernetes", "version": "unversioned"}});
    v2["paths"] = convert("/paths", path_item);
    v2["definitions"] = convert("/components/schemas", to_v2_schema);
    v2
}

fn path_item(item: &Value) -> Value {
    let older = |(key, value): (&Str, &Value)| match key.as_str() {
        "parameters" => (key.clone(), parameters(value).into()),
        _ => (key.clone(), operation(value)),
    };
    item.as_object().into_iter().flatten().map(older).collect()
}

/// Converts an operation: media types become `consumes` and `produces`, and the request body a
/// parameter.
fn operation(v3: &Value) -> Value {
    let mut out = v3.clone();
    let body = out["requestBody"].take();
    out.as_object_mut().expect("an operation has fields").remove("requestBody");

    let mut v2_parameters = parameters(&v3["parameters"]);
    if let Some((consumes, schema)) = content(&body["content"]) {
        v2_parameters
            .push(json!({"name": "body", "in": "body", "required": true, "schema": schema}));
        out["consumes"] = consumes;
    }
    if !v2_parameters.is_empty() {
        out["parameters"] = v2_parameters.into();
    }
    out["schemes"] = json!(["https"]);

    let mut produces = Value::Null;
    for response in out["responses"].as_object_mut().into_iter().flat_map(Map::values_mut) {
        if let Some((types, schema)) = content(&response["content"]) {
            *response = json!({"description": response["description"], "schema": schema});
            produces = types;
        }
    }
    out["produces"] = produces;
    out
}

/// The media types of a body, and its schema.
fn content(content: &Value) -> Option<(Value, Value)> {
    let content = content.as_object()?;
    let schema = to_v2_schema(&content.values().next()?["schema"]);
    Some((content.keys().cloned().collect(), schema))
}

fn parameters(newer: &Value) -> Vec<Value> {
    let flat = |parameter: &Value| {
        let mut out = parameter.as_object().cloned().unwrap_or_default();
        let schema = out.remove("schema");
        out.extend(schema.as_ref().and_then(Value::as_object).cloned().into_iter().flatten());
        out.into()
    };
    newer.as_array().into_iter().flatten().map(flat).collect()
}

/// Converts a schema to v2: unwraps a wrapped reference, and reduces a union of two types to the
/// one that can represent all values.
fn to_v2_schema(schema: &Value) -> Value {
    let Value::Object(fields) = schema else { return schema.clone() };
    let mut out = Map::new();

    for (key, value) in fields {
        match key.as_str() {
            "$ref" => drop(out.insert(key.clone(), reference(value))),
            "allOf" => {
                let only = value.get(0).and_then(|only| only.get("$ref"));
                out.extend(only.map(|only| ("$ref", reference(only))));
            }
            "oneOf" => drop(out.insert("type", "string".into())),
            "items" | "additionalProperties" => drop(out.insert(key.clone(), to_v2_schema(value))),
            "properties" => {
                let properties = value.as_object().into_iter().flatten();
                let properties =
                    properties.map(|(name, schema)| (name.clone(), to_v2_schema(schema)));
                out.insert(key.clone(), properties.collect::<Map>().into());
            }
            _ => drop(out.insert(key.clone(), value.clone())),
        }
    }
    out.into()
}

fn reference(value: &Value) -> Value {
    let name = value.as_str().unwrap_or_default();
    let name = name.strip_prefix("#/components/schemas/").unwrap_or(name);
    format!("#/definitions/{name}").into()
}
