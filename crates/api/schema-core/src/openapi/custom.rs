//! OpenAPI components for custom resources: the CRD's schema plus the standard object fields.

use alloc::format;

use knarr_json_core::{Map, Value, json};

use super::{META, reference};

const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";
const EITHER: &str = "x-kubernetes-int-or-string";
const CONVENTIONS: &str =
    "https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md";

/// The OpenAPI version of a component. In v2, kubectl accepts anything for a field without a type,
/// and rejects unknown fields of an object with properties.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    V2,
    V3,
}

/// The component of a kind. Descriptions are added later.
pub(super) fn component(schema: &Value, form: Form) -> Value {
    let is_free = schema[PRESERVE] == true && form == Form::V2;
    if is_free || !schema.is_object() {
        return json!({"type": "object"});
    }
    let mut out = convert_nested(schema, form);
    for name in ["apiVersion", "kind"] {
        out["properties"][name] = json!({"type": "string"});
    }
    out["properties"]["metadata"] = reference(&format!("{META}.ObjectMeta"));
    out
}

fn convert_nested(schema: &Value, form: Form) -> Value {
    let mut out = schema.as_object().cloned().unwrap_or_default();
    for name in ["items", "additionalProperties"] {
        if let Some(inner) = out.get_mut(name).filter(|inner| inner.is_object()) {
            *inner = convert_nested(inner, form);
        }
    }
    if let Some(Value::Object(properties)) = out.get_mut("properties") {
        properties.values_mut().for_each(|property| *property = convert_nested(property, form));
    }

    match form {
        Form::V2 => reduce_to_v2(schema, &mut out),
        Form::V3 if schema[EITHER] == true => unfold_int_or_string(&mut out),
        Form::V3 => {}
    }

    let is_free = schema[PRESERVE] == true && form == Form::V2;
    if schema["x-kubernetes-embedded-resource"] == true && !is_free {
        embed(&mut out);
    }
    Value::Object(out)
}

/// Removes what OpenAPI v2 or kubectl does not support (upstream's `ToStructuralOpenAPIV2`).
fn reduce_to_v2(schema: &Value, out: &mut Map) {
    let mut remove = |names: &[&str]| names.iter().for_each(|name| drop(out.remove(name)));
    remove(&["allOf", "anyOf", "oneOf", "not", "default", "nullable"]);

    let is_nullable = schema["nullable"] == true;
    let preserves_unknown = schema[PRESERVE] == true;
    if is_nullable || preserves_unknown {
        remove(&["items", "properties"]);
    }
    let is_list = schema["type"] == "array";
    if is_nullable || preserves_unknown && (is_list || schema["type"] == "object") {
        remove(&["type"]);
    }
    if schema["additionalProperties"]["nullable"] == true {
        remove(&["required"]);
    }

    let Some(Value::Array(required)) = out.get_mut("required") else { return };
    required.retain(|name| {
        let name = name.as_str().unwrap_or_default();
        schema["properties"][name]["nullable"] != true
    });
    if required.is_empty() {
        out.remove("required");
    }
}

/// Expresses `x-kubernetes-int-or-string` as `anyOf`.
fn unfold_int_or_string(out: &mut Map) {
    let int_or_string = json!([{"type": "integer"}, {"type": "string"}]);
    let first = out.get("allOf").and_then(|all_of| all_of.get(0)).map(|first| &first["anyOf"]);
    if out.get("anyOf") == Some(&int_or_string) || first == Some(&int_or_string) {
        return;
    }

    if !out.contains_key("anyOf") {
        out.insert("anyOf", int_or_string);
        return;
    }

    let all_of = out.entry("allOf").or_insert_with(|| json!([]));
    if let Value::Array(all_of) = all_of {
        all_of.insert(0, json!({"anyOf": int_or_string}));
    }
}

/// Adds `apiVersion`, `kind` and `metadata` to a schema.
fn embed(out: &mut Map) {
    let with_link = |text: &str, anchor: &str| format!("{text} More info: {CONVENTIONS}#{anchor}");
    let version = "apiVersion defines the versioned schema of this representation of an object.";
    let kind = "kind is a string value representing the type of this object. In CamelCase.";
    let metadata = "Standard object's metadata.";
    let standard = json!({
        "apiVersion": {"type": "string", "description": with_link(version, "resources")},
        "kind": {"type": "string", "description": with_link(kind, "types-kinds")},
        "metadata": {"allOf": [reference(&format!("{META}.ObjectMeta"))],
            "description": with_link(metadata, "metadata")},
    });

    let properties = out.entry("properties").or_insert_with(|| json!({}));
    if let (Value::Object(properties), Value::Object(standard)) = (properties, standard) {
        properties.extend(standard);
    }

    if let Value::Array(required) = out.entry("required").or_insert_with(|| json!([])) {
        for name in ["kind", "apiVersion"] {
            if !required.iter().any(|it| it == name) {
                required.push(name.into());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn openapi_v2_omits_constructs_that_kubectl_would_misread() {
        let schema = json!({"type": "object", "required": ["a", "b"], "properties": {
            "a": {"type": "string", "nullable": true, "default": "x"},
            "b": {"type": "array", PRESERVE: true, "items": {"type": "object"}},
            "c": {EITHER: true, "description": "c"},
            "d": {"type": "object", PRESERVE: true, "x-kubernetes-embedded-resource": true}}});

        let v2 = component(&schema, Form::V2);
        assert_eq!(v2["required"], json!(["b"]));
        assert_eq!(v2["properties"]["a"], json!({}));
        assert_eq!(v2["properties"]["b"], json!({PRESERVE: true}));
        assert_eq!(v2["properties"]["c"], json!({EITHER: true, "description": "c"}));
        assert!(v2["properties"]["d"].get("properties").is_none());

        let v3 = component(&schema, Form::V3);
        assert_eq!(v3["properties"]["a"], schema["properties"]["a"]);
        assert_eq!(v3["properties"]["c"]["anyOf"][1]["type"], "string");
        assert_eq!(v3["properties"]["d"]["required"], json!(["kind", "apiVersion"]));

        assert_eq!(
            component(&json!({PRESERVE: true, "properties": {}}), Form::V2),
            json!({"type": "object"})
        );
    }
}
