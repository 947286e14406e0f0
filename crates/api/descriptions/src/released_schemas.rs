//! Compares the type table with the released schemas of each Kubernetes version. The test is in
//! this crate because its build script finds them, in k8s-openapi's sources.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use knarr_api_core::KubernetesVersion;
use knarr_schema_core::{JsonKind, Schema, Shape};

/// Types that only the table has: upstream's OpenAPI documents do not refer to them.
const UNPUBLISHED: &str = "AdmissionRequest AdmissionResponse AdmissionReview GroupVersionKind \
    GroupVersionResource NodeProxyOptions PartialObjectMetadata PodAttachOptions PodExecOptions \
    PodLogOptions PodPortForwardOptions PodProxyOptions ServiceProxyOptions";

/// Types that only the released schemas have: those of discovery and watches.
const WITHOUT_TABLE: &str = "APIGroup APIGroupList APIResource APIResourceList APIVersions \
    GroupVersionForDiscovery Info ServerAddressByClientCIDR WatchEvent";

/// The fields, as `TYPE.FIELD` or `FIELD`, that k8s-openapi makes required or optional itself.
const ADJUSTED: &str = "metadata Event.eventTime ConfigMapEnvSource.name \
    ConfigMapKeySelector.name ConfigMapProjection.name ConfigMapVolumeSource.name \
    LocalObjectReference.name SecretEnvSource.name SecretKeySelector.name SecretProjection.name";

/// Lines such as `TYPE.FIELD: array string` and `TYPE.FIELD is required`.
type Facts = BTreeSet<String>;

fn is_in(names: &str, full_name: &str) -> bool {
    names.split(' ').any(|name| full_name.strip_suffix(name).is_some_and(|it| it.ends_with('.')))
}

fn required(field: &str) -> Option<String> {
    (!is_in(ADJUSTED, field)).then(|| format!("{field} is required"))
}

fn table_facts(schema: &Schema) -> Facts {
    let mut facts = Facts::new();
    let types = schema.type_ids().map(|id| schema.get(id));
    for def in types.filter(|def| !is_in(UNPUBLISHED, &def.name)) {
        for field in &def.fields {
            let name = format!("{}.{}", def.name, field.name);
            facts.insert(format!("{name}: {}", shape_words(schema, &field.shape)));
            facts.extend(required(&name).filter(|_| field.is_required()));
        }
    }
    facts
}

/// OpenAPI's types and formats from the outside in, ending in the short name of a referenced type.
fn shape_words(schema: &Schema, shape: &Shape) -> String {
    let words = match shape {
        Shape::List(element) => return format!("array {}", shape_words(schema, element)),
        Shape::Map(element) => return format!("object {}", shape_words(schema, element)),
        Shape::Ref(id) => schema.get(*id).short_name(),
        Shape::String => "string",
        Shape::Bool => "boolean",
        Shape::Int32 => "integer int32",
        Shape::Int64 => "integer int64",
        Shape::Float64 => "number double",
        Shape::Bytes => "string byte",
        Shape::Quantity => "Quantity",
        Shape::IntOrString => "IntOrString",
        Shape::Time => "Time",
        Shape::MicroTime => "MicroTime",
        Shape::Json(JsonKind::Raw) => "RawExtension",
        Shape::Json(JsonKind::Fields) => "FieldsV1",
        Shape::Json(JsonKind::Any | JsonKind::Free) => "JSON",
        Shape::SchemaOrArray(_) => "JSONSchemaPropsOrArray",
        Shape::SchemaOrBool(_) => "JSONSchemaPropsOrBool",
        Shape::SchemaOrStrings(_) => "JSONSchemaPropsOrStringArray",
    };
    words.to_owned()
}

fn add_released_facts(path: &Path, facts: &mut Facts) {
    if path.is_dir() {
        let entries = fs::read_dir(path).unwrap();
        return entries.for_each(|entry| add_released_facts(&entry.unwrap().path(), facts));
    }

    let source = fs::read_to_string(path).unwrap();
    let Some((_, schema)) = source.split_once("fn schema_name()") else { return };
    let name = schema.split('"').nth(1).unwrap_or_default();
    if !name.starts_with("io.k8s.") || is_in(WITHOUT_TABLE, name) {
        return;
    }

    let mut fields: Vec<String> = Vec::new();
    for line in section(schema, "properties") {
        fields.extend(field_name(line).map(|field| format!("{name}.{field}:")));
        if let (Some(field), Some(word)) = (fields.last_mut(), shape_word(line)) {
            *field += &format!(" {word}");
        }
    }
    facts.extend(fields);

    let names = section(schema, "required").filter_map(field_name);
    facts.extend(names.filter_map(|field| required(&format!("{name}.{field}"))));
}

/// The lines below a key of a type's schema, without the indentation that they share.
fn section<'a>(schema: &'a str, key: &str) -> impl Iterator<Item = &'a str> {
    let heading = format!("{:12}\"{key}\"", "");
    let lines = schema.lines().skip_while(move |line| !line.starts_with(&heading)).skip(1);
    lines.map_while(|line| line.strip_prefix(&" ".repeat(16)))
}

fn field_name(line: &str) -> Option<&str> {
    line.strip_prefix('"')?.split('"').next()
}

/// The type, format or referenced type in a line of a field's schema.
fn shape_word(line: &str) -> Option<&str> {
    if let Some((_, path)) = line.split_once("subschema_for::<") {
        return path.split('>').next()?.rsplit("::").next();
    }
    let line = line.trim_start();
    let value = line.strip_prefix(r#""type": ""#).or(line.strip_prefix(r#""format": ""#))?;
    value.split('"').next()
}

#[test]
fn types_fields_shapes_and_required_fields_are_those_of_each_release() {
    for version in KubernetesVersion::ALL {
        let sources =
            Path::new(env!("K8S_OPENAPI_SOURCES")).join(format!("v1_{}", version.minor()));
        let mut released = Facts::new();
        add_released_facts(&sources, &mut released);
        let table = table_facts(&Schema::of_version(version));

        let missing = Vec::from_iter(released.difference(&table));
        let extra = Vec::from_iter(table.difference(&released));
        assert!(missing.is_empty() && extra.is_empty(), "{version}: {missing:#?} {extra:#?}");
    }
}
