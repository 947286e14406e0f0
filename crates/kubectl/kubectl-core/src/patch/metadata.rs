//! The merge keys and patch strategies of a type, from the built-in table or a server's OpenAPI.

use knarr_api_core::PatchType;
use knarr_api_core::json::{items, text};
use knarr_json_core::Value;
use knarr_schema_core::{Schema, Shape, TypeId};

use crate::tree::{split_api_version, type_of};

/// The merge rules of one type.
#[derive(Clone, Copy, Debug)]
pub struct MergeRules<'a>(Source<'a>);

#[derive(Clone, Copy, Debug)]
enum Source<'a> {
    Builtin(&'a Schema, TypeId),
    /// All schemas of an OpenAPI v3 document, and one of them.
    OpenApi(&'a Value, &'a Value),
    /// Maps are merged and lists are replaced.
    Unknown,
}

/// The merge rule of one field.
#[derive(Clone, Copy, Debug)]
pub(super) struct FieldRules<'a> {
    /// The rules of its value, or of its elements.
    pub(super) inner: MergeRules<'a>,
    pub(super) merge_key: &'a str,
    strategies: &'a str,
}

impl FieldRules<'_> {
    /// Whether the field has the strategy `merge`, `replace` or `retainKeys`.
    pub(super) fn has(&self, strategy: &str) -> bool {
        self.strategies.split(',').any(|listed| listed == strategy)
    }
}

impl<'a> MergeRules<'a> {
    /// The rules of an object of a built-in kind.
    pub fn builtin(schema: &'a Schema, object: &Value) -> Option<Self> {
        // Upstream's kubectl does not link these types, and so sends merge patches for them.
        let group = split_api_version(text(object, "/apiVersion")).0;
        let is_linked = !matches!(group, "apiextensions.k8s.io" | "apiregistration.k8s.io");
        type_of(schema, object).filter(|_| is_linked).map(|id| Self(Source::Builtin(schema, id)))
    }

    /// The rules in the OpenAPI v3 document of an object's API version, if the server accepts
    /// strategic merge patches for its kind. It does not for custom resources.
    pub fn from_openapi(document: &'a Value, object: &Value) -> Option<Self> {
        const GVK: &str = "/x-kubernetes-group-version-kind";
        let (group, version) = split_api_version(text(object, "/apiVersion"));
        let is_object_kind = |gvk: &Value| {
            text(gvk, "/group") == group
                && gvk["version"] == version
                && gvk["kind"] == object["kind"]
        };

        let mut patches = document["paths"].as_object()?.values().map(|path| &path["patch"]);
        let patch = patches.find(|patch| patch.pointer(GVK).is_some_and(is_object_kind))?;
        patch["requestBody"]["content"].get(PatchType::Strategic.media_type())?;

        let schemas = &document["components"]["schemas"];
        let kind_schema =
            schemas.as_object()?.values().find(|schema| items(schema, GVK).any(is_object_kind))?;
        Some(Self(Source::OpenApi(schemas, kind_schema)))
    }

    pub(super) fn field(self, name: &str) -> FieldRules<'a> {
        let (inner, merge_key, strategies) = match self.0 {
            Source::Builtin(schema, id) => match schema.get(id).field(name) {
                Some(field) => (
                    builtin_source(schema, &field.shape),
                    field.merge_key().unwrap_or_default(),
                    field.strategy().unwrap_or_default(),
                ),
                None => (Source::Unknown, "", ""),
            },
            Source::OpenApi(schemas, parent) => {
                let field =
                    parent["properties"].get(name).unwrap_or(&parent["additionalProperties"]);
                (
                    Source::OpenApi(schemas, resolve(schemas, field.get("items").unwrap_or(field))),
                    text(field, "/x-kubernetes-patch-merge-key"),
                    text(field, "/x-kubernetes-patch-strategy"),
                )
            }
            Source::Unknown => (Source::Unknown, "", ""),
        };
        FieldRules { inner: Self(inner), merge_key, strategies }
    }
}

fn builtin_source<'a>(schema: &'a Schema, shape: &Shape) -> Source<'a> {
    match shape {
        Shape::Ref(id) => Source::Builtin(schema, *id),
        Shape::List(element) => builtin_source(schema, element),
        _ => Source::Unknown,
    }
}

/// Follows a `$ref`, which upstream wraps in `allOf` where a field has attributes of its own.
fn resolve<'a>(schemas: &'a Value, schema: &'a Value) -> &'a Value {
    let reference = schema["$ref"].as_str().or(schema["allOf"][0]["$ref"].as_str());
    reference.and_then(|it| schemas.get(it.rsplit('/').next()?)).unwrap_or(schema)
}
