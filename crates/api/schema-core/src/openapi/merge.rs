//! Merges the documents of aggregated API servers into the single `/openapi/v2` (upstream's
//! kube-openapi, `pkg/aggregator`).

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::mem::take;

use knarr_json_core::{Map, Str, Value};

const DEFINITION: &str = "#/definitions/";
const KINDS: &str = "x-kubernetes-group-version-kind";

/// Keeps only the paths with this prefix in an OpenAPI v2 document, and drops the types that only
/// the removed paths used.
pub fn filter_paths(document: &mut Value, prefix: &str) {
    let before = used_definitions(document);
    if let Some(paths) = document.get_mut("paths").and_then(Value::as_object_mut) {
        paths.retain(|path, _| path.starts_with(prefix));
    }
    let now = used_definitions(document);
    if let Some(definitions) = document.get_mut("definitions").and_then(Value::as_object_mut) {
        definitions.retain(|name, _| now.contains(&**name) || !before.contains(&**name));
    }
}

/// The definitions that a document's paths refer to, directly or indirectly.
fn used_definitions(document: &Value) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut pending = Vec::from([&document["paths"]]);

    while let Some(value) = pending.pop() {
        match value {
            Value::Array(items) => pending.extend(items),
            Value::Object(fields) => {
                pending.extend(fields.values());
                let name = fields.get("$ref").and_then(definition).unwrap_or_default();
                if let Some(schema) = document["definitions"].get(name)
                    && names.insert(name.to_string())
                {
                    pending.push(schema);
                }
            }
            _ => {}
        }
    }
    names
}

fn definition(reference: &Value) -> Option<&str> {
    reference.as_str()?.strip_prefix(DEFINITION)
}

/// Merges another server's OpenAPI v2 document, with disjoint paths, into ours. If two types of one
/// name differ other than by their kinds, theirs is renamed.
pub fn merge_document(ours: &mut Value, mut theirs: Value) {
    let mut definitions = take_map(&mut theirs, "definitions");
    let renamed = rename(&ours["definitions"], &definitions);
    let mut paths = take_map(&mut theirs, "paths");
    definitions
        .values_mut()
        .chain(paths.values_mut())
        .for_each(|value| update_references(value, &renamed));

    if let Some(our_paths) = ours["paths"].as_object_mut() {
        our_paths.extend(paths);
    }

    let Some(our_definitions) = ours["definitions"].as_object_mut() else { return };
    for (name, schema) in definitions {
        let name = renamed.get(&*name).map_or(name, Str::from);
        match our_definitions.get_mut(&name) {
            Some(existing) => merge_kinds(existing, &schema),
            None => drop(our_definitions.insert(name, schema)),
        }
    }
}

fn take_map(document: &mut Value, field: &str) -> Map {
    match document.get_mut(field) {
        Some(Value::Object(fields)) => take(fields),
        _ => Map::new(),
    }
}

/// New names for the other document's definitions that conflict with ours. A definition that an
/// earlier merge renamed gets the same name again.
fn rename(ours: &Value, theirs: &Map) -> BTreeMap<String, String> {
    let mut renamed = BTreeMap::new();
    for (name, schema) in theirs {
        if ours.get(name).is_none_or(|existing| is_same(existing, schema)) {
            continue;
        }

        let mut names = (2_u32..).map(|number| format!("{name}_v{number}"));
        let free_name = names.find(|candidate| match ours.get(candidate) {
            Some(existing) => is_same(existing, schema),
            None => {
                !theirs.contains_key(candidate) && renamed.values().all(|taken| taken != candidate)
            }
        });
        renamed.extend(free_name.map(|free_name| (name.to_string(), free_name)));
    }
    renamed
}

/// Whether two definitions are equal apart from their group, version and kind.
fn is_same(a: &Value, b: &Value) -> bool {
    let but_kinds = |schema: &Value| {
        let mut fields = schema.as_object().cloned().unwrap_or_default();
        fields.remove(KINDS);
        fields
    };
    but_kinds(a) == but_kinds(b)
}

/// Rewrites references to the new names.
fn update_references(value: &mut Value, renamed: &BTreeMap<String, String>) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| update_references(item, renamed)),
        Value::Object(fields) => {
            if let Some(reference) = fields.get_mut("$ref") {
                let new = definition(reference).and_then(|name| renamed.get(name));
                let new = new.map(|new| format!("{DEFINITION}{new}"));
                new.into_iter().for_each(|new| *reference = new.into());
            }
            fields.values_mut().for_each(|field| update_references(field, renamed));
        }
        _ => {}
    }
}

/// Merges the `x-kubernetes-group-version-kind` lists of two definitions.
fn merge_kinds(definition: &mut Value, other: &Value) {
    let Some(other_kinds) = other[KINDS].as_array() else { return };
    let mut kinds = definition[KINDS].as_array().cloned().unwrap_or_default();
    let count_before = kinds.len();
    for kind in other_kinds {
        if !kinds.contains(kind) {
            kinds.push(kind.clone());
        }
    }

    if kinds.len() > count_before {
        let part = |kind: &Value, field: &str| kind[field].as_str().unwrap_or_default().to_string();
        kinds.sort_by_key(|kind| ["group", "version", "kind"].map(|field| part(kind, field)));
        definition[KINDS] = kinds.into();
    }
}

#[cfg(test)]
mod tests {
    use knarr_json_core::json;

    use super::*;

    fn reference(name: &str) -> Value {
        json!({"schema": {"$ref": format!("{DEFINITION}{name}")}})
    }

    #[test]
    fn filtering_paths_drops_definitions_only_they_used() {
        let mut document = json!({
            "paths": {"/apis/a/v1/x": reference("A"), "/apis/a/v1beta1/x": reference("B")},
            "definitions": {"A": {"items": {"$ref": "#/definitions/Both"}}, "Both": {},
                "B": {"properties": {"b": {"$ref": "#/definitions/Both"},
                    "own": {"$ref": "#/definitions/B"}}}, "Unused": {}},
        });
        filter_paths(&mut document, "/apis/a/v1/");

        let names = |field: &str| {
            document[field].as_object().map(|map| map.keys().cloned().collect::<Vec<_>>())
        };
        assert_eq!(names("paths").unwrap_or_default(), ["/apis/a/v1/x"]);
        assert_eq!(names("definitions").unwrap_or_default(), ["A", "Both", "Unused"]);
    }

    #[test]
    fn merge_renames_conflicting_definitions_and_shares_equal_ones() {
        let kind = |version: &str| json!({"group": "g", "version": version, "kind": "Options"});
        let mut ours = json!({"paths": {}, "definitions": {
            "Meta": {"type": "object"}, "Options": {"type": "object", KINDS: [kind("v2")]}}});
        let theirs = json!({"paths": {"/b": reference("Meta")},
            "definitions": {"Meta": {"type": "string"},
                "Options": {"type": "object", KINDS: [kind("v1")]},
                "New": {"items": {"$ref": "#/definitions/Meta"}}}});

        merge_document(&mut ours, theirs.clone());
        let expected = json!({"paths": {"/b": reference("Meta_v2")},
            "definitions": {"Meta": {"type": "object"}, "Meta_v2": {"type": "string"},
                "Options": {"type": "object", KINDS: [kind("v1"), kind("v2")]},
                "New": {"items": {"$ref": "#/definitions/Meta_v2"}}}});
        assert_eq!(ours, expected);

        // An equal definition from a third server reuses the first new name.
        let mut third = theirs;
        third["paths"] = json!({"/c": reference("Meta")});
        third["definitions"] = json!({"Meta": third["definitions"]["Meta"]});
        merge_document(&mut ours, third);
        assert_eq!(ours["paths"]["/c"], reference("Meta_v2"));
        assert_eq!(ours["definitions"], expected["definitions"]);
    }
}
