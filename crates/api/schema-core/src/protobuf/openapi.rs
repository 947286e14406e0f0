//! OpenAPI v2 in protobuf, as kubectl requests it: JSON keys become fields, maps become lists of
//! names and values, and free-form values become YAML.

use alloc::string::ToString;
use alloc::vec::Vec;

use knarr_json_core::Value;

use super::wire::{put_bytes, put_message, put_varint};

/// Writes a document that [`crate::openapi_v2`] made.
pub fn openapi_v2_protobuf(document: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    let text = |path: &str| document.pointer(path).and_then(Value::as_str).unwrap_or_default();

    // The field numbers are those of gnostic's `openapi.v2.Document`.
    put_bytes(&mut out, 1, text("/swagger").as_bytes());
    put_message(&mut out, 2, |out| {
        put_bytes(out, 1, text("/info/title").as_bytes());
        put_bytes(out, 2, text("/info/version").as_bytes());
    });

    put_message(&mut out, 8, |out| {
        for (path, item) in document["paths"].as_object().into_iter().flatten() {
            put_message(out, 2, |out| {
                put_bytes(out, 1, path.as_bytes());
                put_message(out, 2, |out| put_path_item(out, item));
            });
        }
    });

    put_message(&mut out, 9, |out| put_named(out, &document["definitions"]));
    out
}

fn put_path_item(out: &mut Vec<u8>, item: &Value) {
    let methods = ["get", "put", "post", "delete", "options", "head", "patch"];
    for (number, method) in (2_u16..).zip(methods) {
        if let Some(operation) = item.get(method) {
            put_message(out, number, |out| put_operation(out, operation));
        }
    }
    put_parameters(out, 9, &item["parameters"]);
}

fn put_operation(out: &mut Vec<u8>, operation: &Value) {
    // The field numbers are those of gnostic's `openapi.v2.Operation`.
    put_texts(out, 1, &operation["tags"]);
    put_texts(out, 3, &operation["description"]);
    put_texts(out, 5, &operation["operationId"]);
    put_texts(out, 6, &operation["produces"]);
    put_texts(out, 7, &operation["consumes"]);
    put_parameters(out, 8, &operation["parameters"]);

    put_message(out, 9, |out| {
        for (code, response) in operation["responses"].as_object().into_iter().flatten() {
            put_message(out, 1, |out| {
                put_bytes(out, 1, code.as_bytes());
                put_message(out, 2, |out| put_message(out, 1, |out| put_response(out, response)));
            });
        }
    });

    put_texts(out, 10, &operation["schemes"]);
    put_extensions(out, 13, operation);
}

fn put_response(out: &mut Vec<u8>, response: &Value) {
    put_texts(out, 1, &response["description"]);
    if let Some(schema) = response.get("schema") {
        put_message(out, 2, |out| put_message(out, 1, |out| put_schema(out, schema)));
    }
}

/// Encodes parameters. A body parameter has its own field numbers; a path parameter's are one less
/// than a query parameter's.
fn put_parameters(out: &mut Vec<u8>, number: u16, parameters: &Value) {
    for parameter in parameters.as_array().into_iter().flatten() {
        put_message(out, number, |out| put_message(out, 1, |out| put_parameter(out, parameter)));
    }
}

fn put_parameter(out: &mut Vec<u8>, parameter: &Value) {
    let (location_field, type_field) = match parameter["in"].as_str() {
        Some("body") => return put_message(out, 1, |out| put_body_parameter(out, parameter)),
        Some("path") => (4, 5),
        _ => (3, 6),
    };
    put_message(out, 2, |out| {
        put_message(out, location_field, |out| put_non_body_parameter(out, parameter, type_field));
    });
}

fn put_body_parameter(out: &mut Vec<u8>, parameter: &Value) {
    put_texts(out, 3, &parameter["in"]);
    put_texts(out, 1, &parameter["description"]);
    put_texts(out, 2, &parameter["name"]);
    put_varint(out, 4, u64::from(parameter["required"] == true));
    put_message(out, 5, |out| put_schema(out, &parameter["schema"]));
}

fn put_non_body_parameter(out: &mut Vec<u8>, parameter: &Value, type_field: u16) {
    put_varint(out, 1, u64::from(parameter["required"] == true));
    put_texts(out, 2, &parameter["in"]);
    put_texts(out, 3, &parameter["description"]);
    put_texts(out, 4, &parameter["name"]);
    put_texts(out, type_field, &parameter["type"]);
    put_varint(out, type_field + 14, u64::from(parameter["uniqueItems"] == true));
}

/// Encodes a string, or each string of a list.
fn put_texts(out: &mut Vec<u8>, number: u16, texts: &Value) {
    let texts = texts.as_array().map_or(core::slice::from_ref(texts), Vec::as_slice);
    let texts = texts.iter().filter_map(Value::as_str);
    texts.for_each(|text| put_bytes(out, number, text.as_bytes()));
}

/// Encodes the vendor extensions (`x-…`).
fn put_extensions(out: &mut Vec<u8>, number: u16, of: &Value) {
    let fields = of.as_object().into_iter().flatten();
    for (name, value) in fields.filter(|(name, _)| name.starts_with("x-")) {
        put_message(out, number, |out| {
            put_bytes(out, 1, name.as_bytes());
            put_message(out, 2, |out| put_any(out, value));
        });
    }
}

/// Encodes a map of named schemas.
fn put_named(out: &mut Vec<u8>, schemas: &Value) {
    for (name, schema) in schemas.as_object().into_iter().flatten() {
        put_message(out, 1, |out| {
            put_bytes(out, 1, name.as_bytes());
            put_message(out, 2, |out| put_schema(out, schema));
        });
    }
}

fn put_schema(out: &mut Vec<u8>, schema: &Value) {
    // The field numbers are those of gnostic's `openapi.v2.Schema`.
    for (key, value) in schema.as_object().into_iter().flatten() {
        match (key.as_str(), value) {
            ("$ref", Value::String(text)) => put_bytes(out, 1, text.as_bytes()),
            ("format", Value::String(text)) => put_bytes(out, 2, text.as_bytes()),
            ("description", Value::String(text)) => put_bytes(out, 4, text.as_bytes()),
            ("default", value) => put_message(out, 5, |out| put_any(out, value)),
            ("required", Value::Array(names)) => {
                let names = names.iter().filter_map(Value::as_str);
                names.for_each(|name| put_bytes(out, 19, name.as_bytes()));
            }
            ("additionalProperties", schema) => {
                put_message(out, 21, |out| put_message(out, 1, |out| put_schema(out, schema)));
            }
            ("type", Value::String(text)) => {
                put_message(out, 22, |out| put_bytes(out, 1, text.as_bytes()));
            }
            ("items", schema) => {
                put_message(out, 23, |out| put_message(out, 1, |out| put_schema(out, schema)));
            }
            ("properties", schemas) => put_message(out, 25, |out| put_named(out, schemas)),
            // Our documents have no other keys, and those of aggregated servers are dropped.
            _ => {}
        }
    }

    put_extensions(out, 31, schema);
}

/// Encodes a value as YAML, of which JSON is a subset.
fn put_any(out: &mut Vec<u8>, value: &Value) {
    put_bytes(out, 2, value.to_string().as_bytes());
}
