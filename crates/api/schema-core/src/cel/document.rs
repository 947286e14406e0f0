//! Derives a kind's CEL type from the OpenAPI document of its group and version (upstream's
//! `cel/openapi/resolver`).

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_cel_core::{Environment, Type};
use knarr_json_core::{Map, Str, Value as Json, json};

use super::declaration::Declaration;

const REFERENCE: &str = "#/components/schemas/";
const KINDS: &str = "x-kubernetes-group-version-kind";
const EITHER: &str = "x-kubernetes-int-or-string";

/// Declares a kind, `{"group": …, "version": …, "kind": …}`, from a `/openapi/v3` document; `None`
/// if the document lacks it.
pub fn declare_kind(document: &Json, kind: &Json, environment: &mut Environment) -> Option<Type> {
    let schemas = document["components"]["schemas"].as_object()?;
    let is_kind =
        |schema: &Json| schema[KINDS].as_array().is_some_and(|kinds| kinds.contains(kind));
    let (name, _) = schemas.iter().find(|(_, schema)| is_kind(schema))?;

    let root = json!({"$ref": format!("{REFERENCE}{name}")});
    let schema = resolve(&root, schemas, &mut Vec::new());
    let declaration = Declaration::new(&schema, kind["kind"].as_str()?, true, environment);
    Some(declaration.map_or(Type::Dyn, |declaration| declaration.ty))
}

/// Inlines a schema's references. A recursive one ends in an object without fields.
fn resolve(schema: &Json, schemas: &Map, path: &mut Vec<String>) -> Json {
    // A reference with a description is wrapped in `allOf`, because `$ref` allows no siblings.
    let reference = schema["$ref"].as_str().or_else(|| schema["allOf"][0]["$ref"].as_str());
    let Some(name) = reference.and_then(|reference| reference.strip_prefix(REFERENCE)) else {
        return resolve_parts(schema, schemas, path);
    };
    if path.iter().any(|outer| outer == name) {
        return json!({"type": "object"});
    }
    path.push(name.into());
    let resolved = schemas.get(name).map(|schema| resolve_parts(schema, schemas, path));
    path.pop();
    resolved.unwrap_or_default()
}

fn resolve_parts(schema: &Json, schemas: &Map, path: &mut Vec<String>) -> Json {
    let mut resolved = Map::new();
    for (key, value) in schema.as_object().into_iter().flatten() {
        let value = match (&**key, value) {
            ("description", _) => continue,
            ("properties", Json::Object(properties)) => {
                let resolve =
                    |(name, property): (&Str, _)| (name.clone(), resolve(property, schemas, path));
                Json::Object(properties.iter().map(resolve).collect())
            }
            ("items" | "additionalProperties", Json::Object(_)) => resolve(value, schemas, path),
            _ => value.clone(),
        };
        resolved.insert(key.clone(), value);
    }

    // Quantity and IntOrString.
    if schema["type"].is_null() && schema["oneOf"].is_array() {
        resolved.insert(EITHER, true.into());
    }
    resolved.into()
}
