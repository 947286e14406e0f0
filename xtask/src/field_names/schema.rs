//! The fields of the built-in API and of the built-in CRDs, as a graph of types.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::tidy::files_with_extension;

/// The type of a value about which nothing is known.
const ANY: &str = "json";
/// The types in `types.txt` whose content has no schema.
const OPAQUE: [&str; 6] =
    [ANY, "fields", "raw", "schemaorarray", "schemaorbool", "schemaorstrings"];

/// Types by their full name, each with the names and types of its fields. A type starts with `[]`
/// for a list, and with `{}` for a map.
pub(crate) type Types = BTreeMap<String, Vec<(String, String)>>;

/// Parses `types.txt`.
pub(crate) fn types(text: &str) -> Types {
    let mut package = "";
    let mut current = String::new();
    let mut types = Types::new();

    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let words: Vec<&str> = line.split_whitespace().collect();
        match (line.starts_with(' '), &words[..]) {
            (false, ["package", name, ..]) => package = name,
            (false, ["type", name, ..]) => current = format!("{package}.{name}"),
            (true, [name, _, kind, ..]) => {
                let (containers, bare) = kind.split_at(kind.len() - element(kind).len());
                let kind = match bare.starts_with(char::is_uppercase) {
                    true => format!("{containers}{package}.{bare}"),
                    false => (*kind).to_owned(),
                };
                types.entry(current.clone()).or_default().push(((*name).to_owned(), kind));
            }
            _ => {}
        }
    }
    types
}

/// A type without its lists and maps.
pub(crate) fn element(kind: &str) -> &str {
    kind.trim_start_matches(['[', ']', '{', '}'])
}

/// Adds the types of an OpenAPI schema, and returns the type that it describes.
fn add_open_api(schema: &Value, name: String, types: &mut Types) -> String {
    for (container, key) in [("[]", "items"), ("{}", "additionalProperties")] {
        if schema[key].is_object() {
            return container.to_owned() + &add_open_api(&schema[key], name, types);
        }
    }
    for (field, schema) in schema["properties"].as_object().into_iter().flatten() {
        let kind = add_open_api(schema, format!("{name}.{field}"), types);
        types.entry(name.clone()).or_default().push((field.clone(), kind));
    }
    name
}

fn crds(root: &Path) -> Result<Vec<Value>, Box<dyn Error>> {
    let gateway_api = fs::read(root.join("crates/network/gateway/src/gateway-api.json.zst"))?;
    let mut crds: Vec<Value> = serde_json::from_slice(&zstd::decode_all(&gateway_api[..])?)?;
    let dirs = ["apiserver-core/data", "apiserver-context-core/data"];
    let dirs = dirs.map(|dir| root.join("crates/apiserver").join(dir));
    for file in dirs.iter().flat_map(|dir| files_with_extension(dir, "json")) {
        match serde_json::from_slice(&fs::read(file)?)? {
            Value::Array(several) => crds.extend(several),
            one => crds.push(one),
        }
    }
    Ok(crds)
}

/// A name in lower case, whole and without each of its letters. Two names share one of these if
/// they differ by case, or by a missing, added, wrong or swapped letter.
fn spellings(name: &str) -> impl Iterator<Item = String> {
    let name = name.to_ascii_lowercase();
    (0..=name.len()).map(move |at| [&name[..at], name.get(at + 1..).unwrap_or_default()].concat())
}

pub(super) struct Schema {
    types: Types,
    /// The types of all fields with a name.
    by_name: BTreeMap<String, BTreeSet<String>>,
    by_spelling: BTreeMap<String, String>,
}

impl Schema {
    pub(super) fn load(root: &Path) -> Result<Self, Box<dyn Error>> {
        let mut types =
            types(&fs::read_to_string(root.join("crates/api/schema-core/data/types.txt"))?);
        for crd in crds(root)? {
            for version in crd["spec"]["versions"].as_array().into_iter().flatten() {
                let name = format!("{}.{}", crd["metadata"]["name"], version["name"]);
                add_open_api(&version["schema"]["openAPIV3Schema"], name, &mut types);
            }
        }

        let mut by_name = BTreeMap::<String, BTreeSet<String>>::new();
        for (name, kind) in types.values().flatten() {
            by_name.entry(name.clone()).or_default().insert(kind.clone());
        }
        let by_spelling =
            by_name.keys().flat_map(|name| spellings(name).map(|it| (it, name.clone())));
        Ok(Self { by_spelling: by_spelling.collect(), types, by_name })
    }

    /// The index of the first step of a path that leaves the schema, wherever the path starts.
    pub(super) fn first_unknown(&self, path: &[&str]) -> Option<usize> {
        let mut kinds = BTreeSet::from([ANY]);
        path.iter().position(|key| {
            kinds = kinds.iter().flat_map(|kind| self.step(kind, key)).collect();
            kinds.is_empty()
        })
    }

    /// The types that a key of a value can have.
    fn step<'s>(&'s self, kind: &'s str, key: &str) -> Vec<&'s str> {
        let is_name = key.starts_with(char::is_alphabetic)
            && key.chars().all(|letter| letter.is_alphanumeric() || letter == '_');
        // A computed key, a directive of a strategic merge patch, or the key of a label.
        if key.contains(['{', '$']) || OPAQUE.contains(&kind) && !is_name {
            vec![ANY]
        } else if OPAQUE.contains(&kind) {
            self.by_name.get(key).into_iter().flatten().map(String::as_str).collect()
        } else if let Some(item) = kind.strip_prefix("[]") {
            Vec::from_iter((key == "-" || key.parse::<usize>().is_ok()).then_some(item))
        } else if let Some(value) = kind.strip_prefix("{}") {
            vec![value]
        } else {
            let fields = self.types.get(kind).into_iter().flatten();
            fields.filter(|(name, _)| name == key).map(|(_, kind)| kind.as_str()).collect()
        }
    }

    /// The keys that the best matching type lacks.
    pub(super) fn missing<'k>(&self, keys: &'k [String]) -> Vec<&'k str> {
        let mut fewest = Vec::from_iter(keys.iter().map(String::as_str));
        for fields in self.types.values() {
            let missing = keys.iter().filter(|key| fields.iter().all(|(name, _)| name != *key));
            let missing = Vec::from_iter(missing.take(fewest.len()).map(String::as_str));
            if missing.len() < fewest.len() {
                fewest = missing;
            }
            if fewest.is_empty() {
                break;
            }
        }
        fewest
    }

    /// The field that a string in camel case looks like a misspelling of.
    pub(super) fn similar(&self, text: &str) -> Option<&str> {
        let is_camel_case = text.starts_with(char::is_lowercase)
            && text.bytes().all(|letter| letter.is_ascii_alphanumeric())
            && text.contains(char::is_uppercase);
        if !is_camel_case || text.len() < 6 || self.by_name.contains_key(text) {
            return None;
        }
        spellings(text).find_map(|spelling| self.by_spelling.get(&spelling)).map(String::as_str)
    }
}
