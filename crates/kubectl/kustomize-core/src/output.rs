//! The last steps of a build: order, removal of internal annotations, and the YAML text.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_gostd_core::sort::sorted;
use knarr_json_core::Value;

use crate::context::Context;
use crate::error::{Result, fail};
use crate::field_spec::FieldSpec;
use crate::host::{Reorder, Warning};
use crate::id::{FIRST_KINDS, Id, LAST_KINDS, or};
use crate::kustomization::{Kustomization, StringMap};
use crate::origin::{ORIGIN, TRANSFORMATIONS};
use crate::resource::{BUILD_ANNOTATIONS, Resource};
use crate::resources::Resources;
use crate::transformers::add_entries;
use crate::yaml::to_yaml;

/// kubectl's copy of kustomize does not know its own version.
const MANAGED_BY: (&str, &str) = ("app.kubernetes.io/managed-by", "kustomize-(devel)");

/// The result of a build.
#[derive(Clone, Debug, PartialEq)]
pub struct Output {
    /// In the order of the output.
    pub objects: Vec<Object>,
}

/// One object of the output.
#[derive(Clone, Debug, PartialEq)]
pub struct Object {
    /// The content.
    pub value: Value,
    /// The file's name for `--output DIRECTORY`. It is made of the object's fields, so it may
    /// contain `/` and `..`.
    pub file_name: String,
}

impl Output {
    /// The output of `kubectl kustomize`.
    pub fn to_yaml(&self) -> String {
        Vec::from_iter(self.objects.iter().map(Object::to_yaml)).join("---\n")
    }
}

impl Object {
    /// One YAML document.
    pub fn to_yaml(&self) -> String {
        to_yaml(&self.value)
    }
}

pub(crate) fn finish(cx: &Context, root: &Kustomization, resources: Resources) -> Result<Output> {
    resources.iter().try_for_each(Resource::validate)?;

    let is_local = |resource: &Resource| {
        resource.annotation("config.kubernetes.io/local-config").is_some_and(|v| v != "false")
    };
    let mut non_local = resources.into_items();
    non_local.retain(|resource| !is_local(resource));
    let mut resources = Resources::default();
    resources.append(&cx.openapi, non_local)?;

    if cx.options.managed_by_label || root.has_build_metadata("managedByLabel") {
        let label = StringMap::from([(MANAGED_BY.0.into(), MANAGED_BY.1.into())]);
        add_entries(&label, &[FieldSpec::created("metadata/labels")], &mut resources)?;
    }

    let mut resources = resources.into_items();
    sort(cx, root, &mut resources)?;

    let mut removed_keys = BUILD_ANNOTATIONS.to_vec();
    if !root.has_build_metadata("originAnnotations") {
        removed_keys.push(ORIGIN);
    }
    if !root.has_build_metadata("transformerAnnotations") {
        removed_keys.push(TRANSFORMATIONS);
    }

    let ids = Vec::from_iter(resources.iter().map(|resource| resource.id(&cx.openapi)));
    let namespaced = ids.iter().filter(|id| !id.is_cluster_scoped);
    let namespaces = BTreeSet::from_iter(namespaced.map(Id::effective_namespace));

    let mut objects = Vec::new();
    for (mut resource, id) in resources.into_iter().zip(&ids) {
        resource.edit_annotations(|map| map.retain(|key, _| !removed_keys.contains(&key.as_str())));
        let mut value = resource.node.to_json().map_err(|error| error.prefixed(id))?;
        reread(&mut value).map_err(|error| error.prefixed(id))?;
        objects.push(Object { value, file_name: file_name(id, namespaces.len()) });
    }
    Ok(Output { objects })
}

fn file_name(id: &Id, namespace_count: usize) -> String {
    let has_prefix = namespace_count > 1 && !id.is_cluster_scoped;
    let namespace = if has_prefix { id.effective_namespace() } else { "" };
    let parts: [&str; 5] = [namespace, &id.gvk.group, &id.gvk.version, &id.gvk.kind, &id.name];
    let parts = Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty()));
    parts.join("_").to_lowercase() + ".yaml"
}

/// Upstream reads the object's JSON as YAML, which rejects the control characters that JSON does
/// not escape and folds U+0085 as a line break.
fn reread(value: &mut Value) -> Result<()> {
    match value {
        Value::Array(items) => items.iter_mut().try_for_each(reread)?,
        Value::Object(fields) => fields.values_mut().try_for_each(reread)?,
        Value::String(text) if !text.bytes().all(|byte| byte < 0x7f) => {
            let is_forbidden =
                |c| matches!(c, '\x7f'..='\u{84}' | '\u{86}'..='\u{9f}' | '\u{fffe}' | '\u{ffff}');
            if text.contains(is_forbidden) {
                fail!("yaml: control characters are not allowed");
            }
            *text = fold_next_lines(text).into();
        }
        _ => {}
    }
    Ok(())
}

fn fold_next_lines(mut rest: &str) -> String {
    let mut out = String::new();
    while let Some((line, after)) = rest.split_once('\u{85}') {
        rest = after.trim_start_matches([' ', '\u{85}']);
        let more = after[..after.len() - rest.len()].matches('\u{85}').count();
        out += line.trim_end_matches(' ');
        out.extend((more == 0).then_some(' '));
        out += &"\n".repeat(more);
    }
    out + rest
}

fn sort(cx: &Context, root: &Kustomization, resources: &mut Vec<Resource>) -> Result<()> {
    if root.sort_options.is_some() && cx.options.reorder.is_some() {
        let text = "Warning: Sorting order is set both in 'kustomization.yaml' ('sortOptions') and \
                    in a CLI flag ('--reorder'). Using the kustomization file over the CLI flag.";
        cx.host.warn(Warning::Log(text.into()));
    }

    match root.sort_options.as_ref().map(|options| (options.order.as_str(), &options.legacy)) {
        None if cx.options.reorder == Some(Reorder::None) => {}
        None | Some(("legacy", None)) => sort_by_kind(resources, FIRST_KINDS, LAST_KINDS),
        Some(("legacy", Some(kinds))) => sort_by_kind(resources, &kinds.first, &kinds.last),
        Some(("fifo", None)) => {}
        Some(("fifo", Some(_))) => fail!(
            "the field 'sortOptions.legacySortOptions' is set but the selected sort order is \
             'fifo', not 'legacy'"
        ),
        Some(_) => fail!("the field 'sortOptions.order' must be one of [fifo, legacy]"),
    }
    Ok(())
}

/// The core group sorts after all others, except for the kind Namespace.
fn sort_by_kind(
    resources: &mut Vec<Resource>,
    first: &[impl AsRef<str>],
    last: &[impl AsRef<str>],
) {
    let keyed = resources.drain(..).map(|resource| {
        let name = format!("{}|{}", or(resource.namespace(), "~X"), or(resource.name(), "~N"));
        (resource.gvk().sort_key(first, last), name, resource)
    });

    let sorted = sorted(keyed, |(a_kind, a_name, a), (b_kind, b_name, b)| {
        let are_namespaces = a.kind() == "Namespace" && b.kind() == "Namespace";
        if a_kind == b_kind {
            a_name < b_name
        } else if are_namespaces && (a.gvk().group.is_empty() || b.gvk().group.is_empty()) {
            a_kind > b_kind
        } else {
            a_kind < b_kind
        }
    });

    *resources = sorted.into_iter().map(|(_, _, resource)| resource).collect();
}
