//! Schema facts about kinds: their scope, and which lists a strategic merge patch merges.
//!
//! The built-in knowledge is kustomize's, not the API server's: a kind that kustomize does not know
//! gets a namespace even if it is cluster-scoped, and a patch replaces its lists.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::cell::Cell;

use knarr_json_core::Value;

use crate::error::{Result, fail};
use crate::limits::MAX_DEPTH;
use crate::yaml::config_to_json;

const BUILT_IN_VERSION: &str = "v1.21.2";
const GVK_EXTENSION: &str = "x-kubernetes-group-version-kind";

pub(crate) struct OpenApi {
    built_in: Document,
    custom: Option<Document>,
    /// The first kustomization with an `openapi` field selects the schema for the whole build.
    is_selected: bool,
    /// Whether the built-in schema was used before the selection. If so, a custom schema does not
    /// replace it.
    was_built_in_needed: Cell<bool>,
}

/// Kinds are keyed as `APIVERSION:KIND`.
#[derive(Default)]
struct Document {
    definitions: BTreeMap<String, Schema>,
    definition_of_kind: BTreeMap<String, String>,
    is_cluster_scoped: BTreeMap<String, bool>,
}

#[derive(Default)]
struct Schema {
    reference: Option<String>,
    fields: BTreeMap<String, Schema>,
    other_fields: Option<Box<Schema>>,
    items: Option<Box<Schema>>,
    merge_keys: Option<Vec<String>>,
}

/// A schema with its references resolved.
#[derive(Clone, Copy)]
pub(crate) struct Type<'a> {
    document: &'a Document,
    schema: &'a Schema,
}

impl<'a> Type<'a> {
    pub fn field(self, name: &str) -> Option<Type<'a>> {
        self.document.resolve(self.schema.fields.get(name).or(self.schema.other_fields.as_deref())?)
    }

    pub fn item(self) -> Option<Type<'a>> {
        self.document.resolve(self.schema.items.as_deref()?)
    }

    /// A list's merge keys: `None` if a patch replaces the list, and empty for a set of scalars.
    pub fn merge_keys(self) -> Option<&'a [String]> {
        self.schema.merge_keys.as_deref()
    }
}

impl OpenApi {
    pub fn built_in() -> Self {
        let was_built_in_needed = Cell::new(false);
        Self {
            built_in: Document::built_in(),
            custom: None,
            is_selected: false,
            was_built_in_needed,
        }
    }

    /// Applies the `openapi` field of a kustomization: a version, or the text of a file.
    pub fn select(&mut self, version: Option<&str>, custom: Option<&str>) -> Result<()> {
        match (version, custom) {
            _ if self.is_selected => return Ok(()),
            (None | Some(""), None) => return Ok(()),
            (Some(_), Some(_)) => {
                fail!("builtin version and custom schema provided, cannot use both")
            }
            (Some(BUILT_IN_VERSION), None) => {}
            (Some(_), None) => fail!("the specified OpenAPI version is not built in"),
            (None, Some(text)) => {
                let value = config_to_json(text).map_err(|e| e.prefixed("invalid schema file"))?;
                if !value.is_object() {
                    fail!("invalid schema file: expected an OpenAPI document");
                }
                self.custom = Some(Document::from_json(&value));
            }
        }

        self.is_selected = true;
        Ok(())
    }

    pub fn is_cluster_scoped(&self, api_version: &str, kind: &str) -> bool {
        let key = format!("{api_version}:{kind}");
        if let Some(known) = self.built_in.is_cluster_scoped.get(&key) {
            return *known;
        }
        self.custom().is_some_and(|custom| custom.is_cluster_scoped.get(&key) == Some(&true))
    }

    pub fn type_of(&self, api_version: &str, kind: &str) -> Option<Type<'_>> {
        let key = format!("{api_version}:{kind}");
        let custom = self.custom().and_then(|custom| custom.type_of(&key));
        custom.or_else(|| self.built_in.type_of(&key).filter(|_| self.was_built_in_needed.get()))
    }

    fn custom(&self) -> Option<&Document> {
        if self.custom.is_none() {
            self.was_built_in_needed.set(true);
        }
        self.custom.as_ref()
    }
}

impl Document {
    fn type_of(&self, kind: &str) -> Option<Type<'_>> {
        self.resolve(self.definitions.get(self.definition_of_kind.get(kind)?)?)
    }

    /// Follows `$ref`s; `None` if they form a cycle.
    fn resolve<'a>(&'a self, mut schema: &'a Schema) -> Option<Type<'a>> {
        for _ in 0..MAX_DEPTH {
            match &schema.reference {
                Some(name) => schema = self.definitions.get(name)?,
                None => return Some(Type { document: self, schema }),
            }
        }
        None
    }

    fn built_in() -> Self {
        let mut document = Self::default();
        // Each row is `SCOPE API_VERSION KIND…`.
        for (_, words) in table_rows(include_str!("../data/scopes.txt")) {
            for kind in &words[2..] {
                let key = format!("{}:{kind}", words[1]);
                document.is_cluster_scoped.insert(key, words[0] == "cluster");
            }
        }

        // A heading names a definition and its kinds; the indented rows are its fields.
        let mut name = "";
        for (is_indented, words) in table_rows(include_str!("../data/merge_keys.txt")) {
            if is_indented {
                let definition = document.definitions.entry(name.into()).or_default();
                definition.fields.insert(words[0].into(), Schema::from_words(&words[1..]));
            } else {
                name = words[0];
                let kinds = words[1..].iter().map(|kind| (String::from(*kind), String::from(name)));
                document.definition_of_kind.extend(kinds);
            }
        }
        document
    }

    fn from_json(swagger: &Value) -> Self {
        let mut document = Self::default();
        for (name, definition) in swagger["definitions"].as_object().into_iter().flatten() {
            document.definitions.insert(name.to_string(), Schema::from_json(definition));
            let kinds = definition[GVK_EXTENSION].as_array().into_iter().flatten();
            let keys = kinds.filter_map(kind_key);
            document.definition_of_kind.extend(keys.map(|key| (key, name.to_string())));
        }

        // A kind is cluster-scoped unless one of its paths has a namespace.
        for (path, operations) in swagger["paths"].as_object().into_iter().flatten() {
            if let Some(key) = kind_key(&operations["get"][GVK_EXTENSION]) {
                *document.is_cluster_scoped.entry(key).or_insert(true) &=
                    !path.contains("namespaces/{namespace}");
            }
        }
        document
    }
}

fn kind_key(gvk: &Value) -> Option<String> {
    let version = gvk["version"].as_str()?;
    let kind = gvk["kind"].as_str()?;
    Some(match gvk["group"].as_str() {
        None | Some("") => format!("{version}:{kind}"),
        Some(group) => format!("{group}/{version}:{kind}"),
    })
}

impl Schema {
    fn from_words(words: &[&str]) -> Self {
        let Some(keys) = words[0].strip_prefix('[') else {
            return Self { reference: Some(words[0].into()), ..Self::default() };
        };
        let keys = keys.split([',', ']']).filter(|key| !key.is_empty());
        Self {
            merge_keys: Some(keys.map(String::from).collect()),
            items: (words.len() > 1).then(|| Box::new(Self::from_words(&words[1..]))),
            ..Self::default()
        }
    }

    fn from_json(schema: &Value) -> Self {
        let child = |value: &Value| value.is_object().then(|| Box::new(Self::from_json(value)));
        let fields = schema["properties"].as_object().into_iter().flatten();

        let strategy = schema["x-kubernetes-patch-strategy"].as_str().unwrap_or_default();
        let keys = match &schema["x-kubernetes-list-map-keys"] {
            Value::Array(keys) => keys.as_slice(),
            _ => core::slice::from_ref(&schema["x-kubernetes-patch-merge-key"]),
        };
        let keys = keys.iter().filter_map(Value::as_str).map(String::from);

        let is_array = schema["type"] == "array";
        let is_merged = strategy.split(',').any(|part| part == "merge");
        Self {
            reference: schema["$ref"].as_str().map(definition_name),
            fields: fields
                .map(|(name, field)| (name.to_string(), Self::from_json(field)))
                .collect(),
            other_fields: child(&schema["additionalProperties"]),
            items: if is_array { child(&schema["items"]) } else { None },
            merge_keys: is_merged.then(|| keys.collect()),
        }
    }
}

fn definition_name(reference: &str) -> String {
    reference.trim_start_matches("#/definitions/").replace("~1", "/").replace("~0", "~")
}

/// The rows of a file in `data/`: whether each is indented, and its words.
pub(crate) fn table_rows(table: &'static str) -> impl Iterator<Item = (bool, Vec<&'static str>)> {
    let rows = table.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    rows.map(|line| (line.starts_with(' '), line.split_whitespace().collect()))
}
