//! CustomResourceDefinitions: turns kinds declared at run time into catalog entries.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_api_core::{
    DefinitionVersion, Kind, PrinterColumn, ScalePaths, Scope, Subresource, compare_versions,
};
use knarr_json_core::Value;
use knarr_schema_core::{CustomType, is_bare_schema};

use crate::object::{strings, text};

const ALL: &str = "delete,deletecollection,get,list,patch,create,update,watch";

/// The entries of `spec.versions`.
pub fn versions(crd: &Value) -> impl Iterator<Item = &Value> {
    crd["spec"]["versions"].as_array().into_iter().flatten()
}

/// A version of a custom kind with its schema.
#[derive(Clone, Debug)]
pub(crate) struct Declared {
    pub(crate) kind: Arc<Kind>,
    pub(crate) schema: Arc<CustomType>,
    /// A version that is not served may still be a storage version.
    pub(crate) is_served: bool,
}

/// The versions of an established CRD, the preferred one first. `since` is the revision at which
/// its schemas last changed. Unchanged schemas are shared with `old`, which may have compiled them.
pub(crate) fn declared_by(crd: &Value, since: u64, old: &[Declared]) -> Vec<Declared> {
    if !is_true(crd, "Established") {
        return Vec::new();
    }

    let mut versions: Vec<&Value> = versions(crd).collect();
    versions.sort_by(|one, other| compare_versions(text(one, "/name"), text(other, "/name")));
    let declared = versions.into_iter().map(|version| {
        let kind = Arc::new(kind_of(crd, version, since));
        let mut schema = version["schema"]["openAPIV3Schema"].clone();
        // Only a CRD that was created through v1beta1 has this field.
        if crd["spec"]["preserveUnknownFields"] == true && is_bare_schema(&schema) {
            schema["x-kubernetes-preserve-unknown-fields"] = true.into();
        }
        let schema = CustomType::new(&kind.group, &kind.version, &kind.kind, &schema);

        let unchanged = old.iter().find(|old| *old.schema == schema);
        let schema = unchanged.map_or_else(|| Arc::new(schema), |old| old.schema.clone());
        Declared { kind, schema, is_served: version["served"] == true }
    });
    declared.collect()
}

fn kind_of(crd: &Value, version: &Value, since: u64) -> Kind {
    let names = &crd["status"]["acceptedNames"];
    let group = text(crd, "/spec/group").to_owned();
    let version_name = text(version, "/name").to_owned();
    let kind = text(names, "/kind").to_owned();
    let api_version = format!("{group}/{version_name}");

    let verbs = |list: &str| list.split(',').map(str::to_owned).collect::<Vec<String>>();
    let subresource = |name: &str, api_version: &str, kind: &str| Subresource {
        name: name.to_owned(),
        api_version: api_version.to_owned(),
        kind: kind.to_owned(),
        verbs: verbs("get,patch,update"),
    };
    let mut subresources = Vec::new();
    if version["subresources"]["status"].is_object() {
        subresources.push(subresource("status", &api_version, &kind));
    }
    if version["subresources"]["scale"].is_object() {
        subresources.push(subresource("scale", "autoscaling/v1", "Scale"));
    }

    Kind {
        type_name: knarr_schema_core::custom_type_name(&group, &version_name, &kind),
        list_kind: text(names, "/listKind").to_owned(),
        plural: text(names, "/plural").to_owned(),
        singular: text(names, "/singular").to_owned(),
        scope: match text(crd, "/spec/scope") {
            "Cluster" => Scope::Cluster,
            _ => Scope::Namespaced,
        },
        verbs: verbs(ALL),
        short_names: strings(names, "/shortNames"),
        categories: strings(names, "/categories"),
        selectable: selectable(version),
        subresources,
        definition: Arc::new(definition_version(crd, version, since)),
        version: version_name,
        group,
        kind,
        custom: true,
    }
}

fn selectable(version: &Value) -> Vec<String> {
    let fields = version["selectableFields"].as_array().into_iter().flatten();
    fields.map(|field| text(field, "/jsonPath").trim_start_matches('.').to_owned()).collect()
}

fn definition_version(crd: &Value, version: &Value, since: u64) -> DefinitionVersion {
    let storage = versions(crd).find(|version| version["storage"] == true).unwrap_or(version);
    let group = text(crd, "/spec/group");
    let storage = text(storage, "/name");
    let scale = &version["subresources"]["scale"];

    DefinitionVersion {
        storage_version: format!("{group}/{storage}"),
        since,
        columns: columns(version),
        scale: scale.is_object().then(|| scale_paths(scale)),
        deprecation_warning: (version["deprecated"] == true)
            .then(|| deprecation_warning(crd, version)),
        is_terminating: is_true(crd, "Terminating"),
        has_webhook: text(crd, "/spec/conversion/strategy") == "Webhook",
    }
}

fn columns(version: &Value) -> Vec<PrinterColumn> {
    let columns = version["additionalPrinterColumns"].as_array().into_iter().flatten();
    let text_of = |column: &Value, name: &str| column[name].as_str().unwrap_or_default().to_owned();
    let columns: Vec<PrinterColumn> = columns
        .map(|column| PrinterColumn {
            name: text_of(column, "name"),
            column_type: text_of(column, "type"),
            format: text_of(column, "format"),
            description: text_of(column, "description"),
            priority: column["priority"].as_i64().unwrap_or(0),
            json_path: text_of(column, "jsonPath"),
        })
        .collect();
    if columns.is_empty() { [age()].into() } else { columns }
}

/// The default printer column, for versions without `additionalPrinterColumns`.
fn age() -> PrinterColumn {
    PrinterColumn {
        name: "Age".to_owned(),
        column_type: "date".to_owned(),
        description: "CreationTimestamp is a timestamp representing the server time when this \
                      object was created."
            .to_owned(),
        json_path: ".metadata.creationTimestamp".to_owned(),
        ..PrinterColumn::default()
    }
}

fn scale_paths(scale: &Value) -> ScalePaths {
    let names = |field: &str| {
        let path = scale[field].as_str().unwrap_or_default();
        let names = path.strip_prefix('.').unwrap_or(path).split('.');
        names.filter(|name| !name.is_empty()).map(str::to_string).collect()
    };
    ScalePaths {
        spec_replicas: names("specReplicasPath"),
        status_replicas: names("statusReplicasPath"),
        label_selector: names("labelSelectorPath"),
    }
}

fn deprecation_warning(crd: &Value, version: &Value) -> String {
    if let Some(custom) = version["deprecationWarning"].as_str() {
        return custom.to_owned();
    }

    let group = text(crd, "/spec/group");
    let kind = text(crd, "/spec/names/kind");
    let name = text(version, "/name");

    let replacement = versions(crd)
        .filter(|other| other["served"] == true && other["deprecated"] != true)
        .map(|other| text(other, "/name"))
        .filter(|other| compare_versions(other, name).is_lt())
        .min_by(|one, other| compare_versions(one, other));
    let instead = replacement.map(|replacement| format!("; use {group}/{replacement} {kind}"));
    format!("{group}/{name} {kind} is deprecated{}", instead.unwrap_or_default())
}

/// Whether a condition holds.
pub fn is_true(crd: &Value, kind: &str) -> bool {
    condition(crd, kind).is_some_and(|condition| condition["status"] == "True")
}

/// The entries of `status.conditions`.
pub fn conditions(crd: &Value) -> impl Iterator<Item = &Value> {
    crd["status"]["conditions"].as_array().into_iter().flatten()
}

/// The condition of a type.
pub fn condition<'c>(crd: &'c Value, kind: &str) -> Option<&'c Value> {
    conditions(crd).find(|condition| condition["type"] == kind)
}
