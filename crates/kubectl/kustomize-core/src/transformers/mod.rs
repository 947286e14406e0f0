//! The built-in transformers, and the order in which a kustomization's fields run them.

mod fields;
mod images;
mod namespace;
mod patches;
mod replacements;
mod value_add;

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::{Value, json};

pub(crate) use fields::add_entries;
pub(crate) use replacements::ReplacementField;

use crate::context::Context;
use crate::error::Result;
use crate::field_config::TransformerConfig;
use crate::field_spec::{FieldSpec, merge_specs};
use crate::hash::append_hashes;
use crate::kustomization::{
    Image, Kustomization, Label, ObjectMeta, Patch, PatchArgs, Replica, StringMap,
};
use crate::loader::Loader;
use crate::record::{Field, records};
use crate::resources::Resources;
use crate::selector::Selector;
use fields::Affix;
use value_add::ValueTarget;

pub(crate) type Transformer = Box<dyn FnOnce(&Context, &mut Resources) -> Result<()>>;
type Configure = fn(&Context, &Loader, Config) -> Result<Transformer>;

pub(crate) const TRANSFORMERS: &[(&str, Configure)] = &[
    ("AnnotationsTransformer", |_, _, c| Ok(fields::entries(c.annotations, c.field_specs))),
    ("HashTransformer", hash),
    ("ImageTagTransformer", images::configure),
    ("LabelTransformer", |_, _, c| Ok(fields::entries(c.labels, c.field_specs))),
    ("NamespaceTransformer", namespace::configure),
    ("PatchJson6902Transformer", patches::configure_json),
    ("PatchStrategicMergeTransformer", patches::configure_strategic),
    ("PatchTransformer", patches::configure),
    ("PrefixSuffixTransformer", |_, _, c| fields::affixes(c, &[Affix::Prefix, Affix::Suffix])),
    ("PrefixTransformer", |_, _, c| fields::affixes(c, &[Affix::Prefix])),
    ("ReplacementTransformer", replacements::configure),
    ("ReplicaCountTransformer", fields::replicas),
    ("SuffixTransformer", |_, _, c| fields::affixes(c, &[Affix::Suffix])),
    ("ValueAddTransformer", value_add::configure),
];

records! {
    /// The fields of all transformers. Each reads its own.
    struct Config {
        api_version: String = "apiVersion",
        kind: String = "kind",
        metadata: ObjectMeta = "metadata",
        field_specs: Option<Vec<FieldSpec>> = "fieldSpecs",
        annotations: StringMap = "annotations",
        labels: StringMap = "labels",
        prefix: String = "prefix",
        suffix: String = "suffix",
        replica: Replica = "replica",
        image: Image = "imageTag",
        unset_only: bool = "unsetOnly",
        subjects: String = "setRoleBindingSubjects",
        path: String = "path",
        paths: Vec<String> = "paths",
        patch: String = "patch",
        patches: String = "patches",
        json_op: String = "jsonOp",
        target: Option<Selector> = "target",
        options: PatchArgs = "options",
        replacements: Vec<ReplacementField> = "replacements",
        value: String = "value",
        targets: Vec<ValueTarget> = "targets",
        target_file_path: String = "targetFilePath",
    }
}

fn hash(_: &Context, _: &Loader, _: Config) -> Result<Transformer> {
    Ok(Box::new(|cx, resources| append_hashes(&cx.openapi, resources)))
}

/// The kind and configuration of each transformer that a kustomization's fields ask for, in order.
pub(crate) fn from_fields(
    fields: &Kustomization,
    specs: &TransformerConfig,
) -> Result<Vec<(&'static str, Value)>> {
    let mut list = Vec::new();
    if let Some(paths) = fields.patches_strategic_merge.as_ref().filter(|paths| !paths.is_empty()) {
        list.push(("PatchStrategicMergeTransformer", json!({ "paths": paths })));
    }
    for patch in &fields.patches {
        list.push(("PatchTransformer", patch.encode()));
    }

    if !fields.namespace.is_empty() {
        let metadata = json!({ "namespace": fields.namespace });
        list.push(("NamespaceTransformer", config("metadata", &metadata, &specs.namespace)));
    }
    if !fields.name_prefix.is_empty() {
        list.push(("PrefixTransformer", config("prefix", &fields.name_prefix, &specs.name_prefix)));
    }
    if !fields.name_suffix.is_empty() {
        list.push(("SuffixTransformer", config("suffix", &fields.name_suffix, &specs.name_suffix)));
    }

    for label in &fields.labels {
        list.push((
            "LabelTransformer",
            config("labels", &label.pairs, &label_specs(label, specs)?),
        ));
    }
    if !fields.labels.is_empty()
        || fields.common_labels.as_ref().is_some_and(|labels| !labels.is_empty())
    {
        list.push((
            "LabelTransformer",
            config("labels", &fields.common_labels, &specs.common_labels),
        ));
    }
    if !fields.common_annotations.is_empty() {
        let config = config("annotations", &fields.common_annotations, &specs.common_annotations);
        list.push(("AnnotationsTransformer", config));
    }

    for Patch { path, patch, target, .. } in fields.patches_json6902.iter().flatten().cloned() {
        let config = Config { path, json_op: patch, target, ..Config::default() };
        list.push(("PatchJson6902Transformer", config.encode()));
    }

    for replica in &fields.replicas {
        list.push(("ReplicaCountTransformer", config("replica", replica, &specs.replicas)));
    }
    for image in &fields.images {
        list.push(("ImageTagTransformer", config("imageTag", image, &specs.images)));
    }
    if !fields.replacements.is_empty() {
        list.push((
            "ReplacementTransformer",
            json!({ "replacements": fields.replacements.encode() }),
        ));
    }
    Ok(list)
}

fn config(key: &'static str, value: &impl Field, specs: &[FieldSpec]) -> Value {
    Value::from_iter([(key, value.encode()), ("fieldSpecs", specs.to_vec().encode())])
}

fn label_specs(label: &Label, config: &TransformerConfig) -> Result<Vec<FieldSpec>> {
    let metadata = [FieldSpec::created("metadata/labels")];
    let (templates, rest): (&[FieldSpec], &[FieldSpec]) = match label {
        Label { include_selectors: true, .. } => (&[], &config.common_labels),
        Label { include_templates: true, .. } => (&config.template_labels, &metadata),
        _ => (&[], &metadata),
    };
    let mut specs = label.fields.clone();
    merge_specs(&mut specs, &config.labels).map_err(|e| e.prefixed("failed to merge labels"))?;
    merge_specs(&mut specs, templates)
        .map_err(|error| error.prefixed("failed to merge template fieldSpec"))?;
    merge_specs(&mut specs, rest).map_err(|error| error.prefixed("failed to merge labels"))?;
    Ok(specs)
}
