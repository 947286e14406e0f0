//! Generates OpenAPI v3 documents per group and version from the type table.
//!
//! They contain what clients read: kubectl takes types and merge keys from the components, finds
//! kinds by `x-kubernetes-group-version-kind`, and inspects the patch operation for support of
//! `fieldValidation`, `dryRun` and strategic merge.
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::{Map, Value, json};

use crate::table::{Field, JsonKind, ListKind, Schema, Shape, TypeDef, TypeId};

mod custom;
mod merge;
mod older;
mod paths;

use custom::Form;
pub use merge::{filter_paths, merge_document};
pub use older::openapi_v2;

const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1";
/// The kind whose descriptions of `apiVersion`, `kind` and `metadata` are used for all others.
const MODEL: &str = "io.k8s.api.core.v1.Pod";
const APIEXTENSIONS: &str = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1";

/// Whether objects of a kind live in a namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Cluster-scoped.
    Cluster,
    /// Namespaced.
    Namespaced,
}

/// One served kind as the document needs it.
#[derive(Clone, Debug)]
pub struct ApiKind {
    /// `Deployment`
    pub kind: String,
    /// `DeploymentList`
    pub list_kind: String,
    /// `deployments`
    pub plural: String,
    /// Cluster or namespace.
    pub scope: Scope,
    /// `create`, `get`, `list`, `update`, `patch`, `delete`, `deletecollection`, `watch`.
    pub verbs: Vec<String>,
    /// Whether a deletion answers with the object, not with a Status.
    pub returns_deleted: bool,
    /// Its subresources.
    pub subresources: Vec<ApiSubresource>,
    /// For a custom kind, its selectable fields.
    pub custom: Option<Vec<String>>,
}

/// One subresource of an [`ApiKind`], such as `status` or `scale`.
#[derive(Clone, Debug)]
pub struct ApiSubresource {
    /// `status`, `scale`, `eviction`, …
    pub name: String,
    /// Group, version and kind of its body.
    pub gvk: (String, String, String),
    /// Verbs it serves.
    pub verbs: Vec<String>,
}

impl Schema {
    /// The document served at `/openapi/v3/{api/v1|apis/GROUP/VERSION}`.
    pub fn openapi_v3(&self, group: &str, version: &str, kinds: &[ApiKind]) -> Value {
        json!({
            "openapi": "3.0.0",
            "info": {"title": "Kubernetes", "version": "unversioned"},
            "paths": self.paths(group, version, kinds),
            "components": {
                "schemas": self.components(group, version, kinds, Form::V3),
                "securitySchemes": {"BearerToken": {
                    "type": "apiKey", "name": "authorization", "in": "header",
                    "description": "Bearer Token authentication",
                }},
            },
        })
    }
}

impl Schema {
    /// Adds a group version to the combined document from which [`openapi_v2`] is derived.
    pub fn add_openapi(&self, group: &str, version: &str, kinds: &[ApiKind], document: &mut Value) {
        let add = |target: &mut Value, entries| match target {
            Value::Object(target) => target.extend(entries),
            other => *other = Value::Object(entries),
        };
        add(&mut document["paths"], self.paths(group, version, kinds));
        add(
            &mut document["components"]["schemas"],
            self.components(group, version, kinds, Form::V2),
        );
    }

    fn paths(&self, group: &str, version: &str, kinds: &[ApiKind]) -> Map {
        let mut paths = Map::new();
        kinds.iter().for_each(|kind| paths::add(self, group, version, kind, &mut paths));
        paths
    }

    fn components(&self, group: &str, version: &str, kinds: &[ApiKind], form: Form) -> Map {
        let mut components =
            Components { schema: self, form, done: BTreeSet::new(), out: Map::new() };
        kinds.iter().for_each(|kind| components.add_kind(group, version, kind));

        for name in ["DeleteOptions", "Status"] {
            components.add(self.type_id(&format!("{META}.{name}")));
        }
        components.out.insert(format!("{META}.Patch"), json!({"type": "object"}));

        let object = components.shape(&Shape::Json(JsonKind::Raw));
        let event = json!({
            "type": "object",
            "required": ["type", "object"],
            "properties": {"object": object, "type": {"type": "string"}},
        });
        components.out.insert(format!("{META}.WatchEvent"), event);
        components.out
    }
}

/// Adds descriptions to a document's components. `lookup` takes a type name and a field, or `None`
/// for the type itself.
pub fn describe<'d>(document: &mut Value, lookup: impl Fn(&str, Option<&str>) -> Option<&'d str>) {
    let Some(Value::Object(components)) = document.pointer_mut("/components/schemas") else {
        return;
    };
    for (name, component) in components {
        // Lists and custom kinds share the standard descriptions of these fields.
        let is_kind = component.get("x-kubernetes-group-version-kind").is_some();
        let is_shared =
            |field: &str| is_kind && ["apiVersion", "kind", "metadata"].contains(&field);

        if let Some(Value::Object(properties)) = component.get_mut("properties") {
            for (field, property) in properties {
                let mut description = lookup(name, Some(field));
                if description.is_none() && is_shared(field) {
                    description = lookup(MODEL, Some(field));
                }
                add_description(property, description);
            }
        }
        add_description(component, lookup(name, None));
    }
}

/// Adds a description. A reference is wrapped in `allOf`, because `$ref` allows no siblings.
fn add_description(schema: &mut Value, text: Option<&str>) {
    let (Some(text), Value::Object(object)) = (text, schema) else { return };
    if let Some(reference) = object.remove("$ref") {
        object.insert("allOf".to_string(), json!([{"$ref": reference}]));
    }
    object.insert("description".to_string(), text.into());
}

fn reference(name: &str) -> Value {
    json!({"$ref": format!("#/components/schemas/{name}")})
}

/// `x-kubernetes-group-version-kind` of one kind.
fn gvk(group: &str, version: &str, kind: &str) -> Value {
    json!({"group": group, "version": version, "kind": kind})
}

/// The `x-kubernetes-group-version-kind` of a type that is a kind.
fn kinds_of(def: &TypeDef) -> Value {
    let gvk = def.gvk.iter().map(|(group, version)| gvk(group, version, def.short_name()));
    gvk.collect()
}

/// The component schemas collected so far, and the types they cover.
struct Components<'s> {
    schema: &'s Schema,
    form: Form,
    done: BTreeSet<TypeId>,
    out: Map,
}

impl Components<'_> {
    fn add_kind(&mut self, group: &str, version: &str, kind: &ApiKind) {
        let id = self.schema.kind_type(group, version, &kind.kind);
        self.add(id);
        for sub in &kind.subresources {
            let (group, version, kind) = &sub.gvk;
            self.add(self.schema.kind_type(group, version, kind));
        }

        let Some(id) = id else { return };
        if !kind.verbs.iter().any(|verb| verb == "list") {
            return;
        }
        let list_meta = self.schema.type_id(&format!("{META}.ListMeta"));
        self.add(list_meta);

        let name = &self.schema.get(id).name;
        let list = list_component(name, gvk(group, version, &kind.list_kind));
        self.out.insert(format!("{name}List"), list);

        let selectable = kind.custom.as_ref().filter(|fields| !fields.is_empty());
        if let Some(fields) = selectable {
            let fields: Vec<Value> =
                fields.iter().map(|field| json!({"fieldPath": field})).collect();
            for name in [name.clone(), format!("{name}List")] {
                self.out[&name]["x-kubernetes-selectable-fields"] = fields.clone().into();
            }
        }
    }

    /// Adds a type and all it refers to.
    fn add(&mut self, id: Option<TypeId>) {
        let Some(id) = id else { return };
        let is_new = self.done.insert(id);
        if !is_new {
            return;
        }

        let schema = self.schema;
        let def = schema.get(id);

        // A custom resource has a schema of its own.
        if let Some(validator) = &def.validator {
            self.add(schema.type_id(&format!("{META}.ObjectMeta")));
            let mut component = custom::component(&validator.read_schema(), self.form);
            component["x-kubernetes-group-version-kind"] = kinds_of(def);
            self.out.insert(def.name.clone(), component);
            return;
        }

        let mut properties = Map::new();
        for field in &def.fields {
            properties.insert(field.name.to_string(), self.property(field));
        }
        let required: Vec<&str> =
            def.fields.iter().filter(|f| f.is_required()).map(|f| &*f.name).collect();

        let mut component = json!({"type": "object"});
        if !properties.is_empty() {
            component["properties"] = properties.into();
        }
        if !required.is_empty() {
            component["required"] = required.into();
        }
        if def.atomic {
            component["x-kubernetes-map-type"] = "atomic".into();
        }
        if def.gvk.is_some() {
            component["x-kubernetes-group-version-kind"] = kinds_of(def);
        }

        self.out.insert(def.name.clone(), component);
    }

    fn property(&mut self, field: &Field) -> Value {
        let mut out = self.shape(&field.shape);
        let extensions = extensions(field);
        if let Some(reference) = out.get("$ref").cloned() {
            if extensions.is_empty() {
                return out;
            }
            out = json!({"allOf": [{"$ref": reference}]});
        }
        if let Value::Object(out) = &mut out {
            out.extend(extensions);
        }
        out
    }

    fn shape(&mut self, shape: &Shape) -> Value {
        match shape {
            Shape::String => json!({"type": "string"}),
            Shape::Bool => json!({"type": "boolean"}),
            Shape::Int32 => json!({"type": "integer", "format": "int32"}),
            Shape::Int64 => json!({"type": "integer", "format": "int64"}),
            Shape::Float64 => json!({"type": "number", "format": "double"}),
            Shape::Bytes => json!({"type": "string", "format": "byte"}),
            Shape::List(inner) => json!({"type": "array", "items": self.shape(inner)}),
            Shape::Map(inner) => {
                json!({"type": "object", "additionalProperties": self.shape(inner)})
            }
            Shape::Ref(id) => {
                self.add(Some(*id));
                reference(&self.schema.get(*id).name)
            }
            special => {
                let (name, schema) = special_component(special);
                self.out.insert(name.clone(), schema);
                reference(&name)
            }
        }
    }
}

fn list_component(item_name: &str, list_gvk: Value) -> Value {
    json!({
        "type": "object",
        "required": ["items"],
        "properties": {
            "apiVersion": {"type": "string"},
            "kind": {"type": "string"},
            "metadata": {"allOf": [reference(&format!("{META}.ListMeta"))], "default": {}},
            "items": {"type": "array", "items": reference(item_name)},
        },
        "x-kubernetes-group-version-kind": [list_gvk],
    })
}

/// The component of a scalar that has one.
fn special_component(shape: &Shape) -> (String, Value) {
    let time = || json!({"type": "string", "format": "date-time"});
    let object = || json!({"type": "object"});
    let machinery = |name: &str| format!("io.k8s.apimachinery.pkg.{name}");

    match shape {
        Shape::Quantity => {
            let schema = json!({"oneOf": [{"type": "string"}, {"type": "number"}]});
            (machinery("api.resource.Quantity"), schema)
        }
        Shape::IntOrString => {
            let schema = json!({
                "format": "int-or-string", "oneOf": [{"type": "integer"}, {"type": "string"}],
            });
            (machinery("util.intstr.IntOrString"), schema)
        }
        Shape::Time => (format!("{META}.Time"), time()),
        Shape::MicroTime => (format!("{META}.MicroTime"), time()),
        Shape::Json(JsonKind::Fields) => (format!("{META}.FieldsV1"), object()),
        Shape::Json(JsonKind::Raw) => (machinery("runtime.RawExtension"), object()),
        Shape::SchemaOrArray(_) => (format!("{APIEXTENSIONS}.JSONSchemaPropsOrArray"), json!({})),
        Shape::SchemaOrBool(_) => (format!("{APIEXTENSIONS}.JSONSchemaPropsOrBool"), json!({})),
        Shape::SchemaOrStrings(_) => {
            (format!("{APIEXTENSIONS}.JSONSchemaPropsOrStringArray"), json!({}))
        }
        _ => (format!("{APIEXTENSIONS}.JSON"), json!({})),
    }
}

/// A field's extensions: list and map semantics, merge keys and default.
fn extensions(field: &Field) -> Map {
    let mut out = Map::new();
    let mut add = |key: &str, value: Option<Value>| {
        out.extend(value.map(|value| (key.to_string(), value)));
    };

    let list = match field.list() {
        ListKind::None => None,
        ListKind::Atomic => Some("atomic"),
        ListKind::Set => Some("set"),
        ListKind::Map(keys) => {
            add("x-kubernetes-list-map-keys", Some(json!(keys)));
            Some("map")
        }
    };
    add("x-kubernetes-list-type", list.map(Value::from));

    add("x-kubernetes-patch-merge-key", field.merge_key().map(Value::from));
    add("x-kubernetes-patch-strategy", field.strategy().map(Value::from));

    if let Some(extra) = &field.extra {
        add("x-kubernetes-map-type", extra.map.as_deref().map(Value::from));
        let default = extra.default.as_deref().and_then(|text| serde_json::from_str(text).ok());
        add("default", default);
    }
    out
}
