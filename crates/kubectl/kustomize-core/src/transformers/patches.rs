//! `patches`, `patchesStrategicMerge` and `patchesJson6902`.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::Value;
use knarr_schema_core::json_patch;

use super::{Config, Transformer};
use crate::context::Context;
use crate::error::{Error, Result, fail};
use crate::go;
use crate::loader::Loader;
use crate::merge::merge;
use crate::openapi::OpenApi;
use crate::record::Field;
use crate::resource::{ALLOW_KIND_CHANGE, ALLOW_NAME_CHANGE, Resource};
use crate::resources::Resources;
use crate::selector::Selector;
use crate::yaml::{Node, Source, config_to_json, to_yaml};

/// Configures an entry of `patches`. It is a strategic merge patch if it parses as objects.
pub(super) fn configure(cx: &Context, loader: &Loader, config: Config) -> Result<Transformer> {
    let (text, source) = load_patch(cx, loader, &config)?;
    let Config { target, options, .. } = config;

    if let Ok(mut patches) = Resource::parse_all(&text) {
        let allowed = [
            (options.allow_name_change, ALLOW_NAME_CHANGE),
            (options.allow_kind_change, ALLOW_KIND_CHANGE),
        ];
        for (_, key) in allowed.into_iter().filter(|(is_allowed, _)| *is_allowed) {
            for patch in &mut patches {
                patch.edit_annotations(|map| _ = map.insert(key.into(), "enabled".into()));
            }
        }
        return Ok(Box::new(move |cx, resources| {
            apply_strategic(&cx.openapi, patches, target, &source, resources)
        }));
    }

    let Ok(operations) = parse_operations(&text) else {
        fail!("unable to parse SM or JSON patch from {source}");
    };
    Ok(Box::new(move |cx, resources| {
        let Some(target) = target else { fail!("must specify a target for JSON patch {source}") };
        for position in target.select(&cx.openapi, resources)? {
            resources.get_mut(position).remember_id(&cx.openapi)?;
            apply_operations(&operations, resources.get_mut(position))?;
        }
        Ok(())
    }))
}

/// The text of a patch, and a description of its source for error messages.
fn load_patch(cx: &Context, loader: &Loader, config: &Config) -> Result<(String, String)> {
    match (config.patch.trim(), config.path.as_str()) {
        ("", "") => fail!("must specify one of patch and path in\n{}", to_yaml(&config.encode())),
        (patch, "") => Ok((String::from(patch), format!("[patch: {}]", go::quote(patch)))),
        ("", path) => {
            let failure = format!("failed to get the patch file from path({path})");
            let text = loader.read_text(cx, path).map_err(|error| error.prefixed(failure))?;
            Ok((text, format!("[path: {}]", go::quote(path))))
        }
        _ => fail!("patch and path can't be set at the same time\n{}", to_yaml(&config.encode())),
    }
}

fn apply_strategic(
    openapi: &OpenApi,
    patches: Vec<Resource>,
    target: Option<Selector>,
    source: &str,
    resources: &mut Resources,
) -> Result<()> {
    match (target, patches.len()) {
        (Some(_), 2..) => fail!(
            "Multiple Strategic-Merge Patches in one `patches` entry is not allowed to set \
             `patches.target` field: {source}"
        ),
        (Some(target), 1) => {
            let selected = target.select(openapi, resources).map_err(|error| {
                let text = format!("{}:a={}:l={}", target.id(), target.annotations, target.labels);
                let text = go::quote(&text);
                error.prefixed(format!("unable to find patch target {text} in `resources`"))
            })?;
            merge_into_selected(openapi, &patches[0], &selected, resources)
        }
        _ => patches.into_iter().try_for_each(|patch| {
            let id = patch.original_id(openapi);
            let position = resources.find_patch_target(openapi, &id).map_err(|error| {
                let id = go::quote(&id.to_string());
                error.prefixed(format!("no resource matches strategic merge patch {id}"))
            })?;
            merge_into(openapi, patch, resources.get_mut(position))
        }),
    }
}

/// Configures `patchesStrategicMerge`. An entry of `paths` that parses as objects is an inline
/// patch.
pub(super) fn configure_strategic(
    cx: &Context,
    loader: &Loader,
    config: Config,
) -> Result<Transformer> {
    if config.paths.is_empty() && config.patches.is_empty() {
        fail!("empty file path and empty patch content");
    }

    let mut patches = Vec::new();
    for path in &config.paths {
        let parsed = Resource::parse_all(path)
            .or_else(|_| Resource::parse_all(&loader.read_text(cx, path)?));
        patches.extend(parsed.map_err(|error| error.in_file(path))?);
    }
    patches.extend(Resource::parse_all(&config.patches)?);
    if patches.is_empty() {
        let files = go::list(&config.paths);
        fail!("patch appears to be empty; files={files}, Patch={}", config.patches);
    }

    Ok(Box::new(move |cx, resources| {
        patches.iter().try_for_each(|patch| {
            let position =
                resources.find_patch_target(&cx.openapi, &patch.original_id(&cx.openapi))?;
            merge_into_selected(&cx.openapi, patch, &[position], resources)
        })
    }))
}

/// Merges a patch into the objects that its `target` selects. Upstream rewrites the patch's labels
/// and annotations here, so a null value sets the string `null` instead of deleting the key.
fn merge_into_selected(
    openapi: &OpenApi,
    patch: &Resource,
    selected: &[usize],
    resources: &mut Resources,
) -> Result<()> {
    for position in selected {
        let resource = resources.get_mut(*position);
        let mut copy = patch.clone();
        copy.inherit_metadata(patch);
        copy.node.set("apiVersion", Node::untagged(resource.api_version()));
        merge_into(openapi, copy, resource)?;
    }

    selected.iter().try_for_each(|position| resources.check_distinct(openapi, *position))
}

/// Merges a patch into an object. The namespace never changes; the name and the kind change only if
/// the patch's options allow it.
fn merge_into(openapi: &OpenApi, patch: Resource, resource: &mut Resource) -> Result<()> {
    let old = resource.unscoped_id();
    let may_change_name = patch.is_enabled(ALLOW_NAME_CHANGE);
    let may_change_kind = patch.is_enabled(ALLOW_KIND_CHANGE);
    if may_change_name || may_change_kind {
        resource.remember_id(openapi)?;
    }

    merge(openapi, &mut resource.node, patch.node)?;
    if resource.node.is_empty() {
        return Ok(());
    }

    if !may_change_kind {
        resource.node.set("kind", Node::untagged(old.gvk.kind));
    }
    if !may_change_name {
        resource.set_name(&old.name);
    }
    resource.set_namespace(&old.namespace);
    resource.sync_links();
    Ok(())
}

/// Configures an entry of `patchesJson6902`. If it renames an object, name references are not
/// updated.
pub(super) fn configure_json(cx: &Context, loader: &Loader, config: Config) -> Result<Transformer> {
    let Config { target, path, json_op, .. } = config;
    let Some(target) = target.filter(|target| !target.name.is_empty()) else {
        fail!("must specify the target name");
    };

    let text = match (path.is_empty(), json_op.is_empty()) {
        (true, true) => fail!("empty file path and empty jsonOp"),
        (false, false) => fail!("must specify a file path or jsonOp, not both"),
        (true, false) => json_op,
        (false, true) => loader.read_text(cx, &path)?,
    };
    if text.is_empty() {
        fail!("patch file '{path}' empty seems to be empty");
    }

    let operations = parse_operations(&text)?;
    if operations.as_array().is_none_or(Vec::is_empty) {
        fail!("patch appears to be empty; file={path}, JsonOp={operations}");
    }

    Ok(Box::new(move |cx, resources| {
        let selected = target.select(&cx.openapi, resources)?;
        selected
            .into_iter()
            .try_for_each(|position| apply_operations(&operations, resources.get_mut(position)))
    }))
}

/// Parses a JSON patch, which must be JSON if it starts with `[` and may be YAML otherwise.
fn parse_operations(text: &str) -> Result<Value> {
    let operations: Value = match text.starts_with('[') {
        true => {
            serde_json::from_str(text).map_err(|e| Error::new(format!("decoding {text}: {e}")))?
        }
        false => config_to_json(text)?,
    };
    let is_list = operations.as_array().is_some_and(|list| list.iter().all(Value::is_object));
    if !is_list && !operations.is_null() {
        fail!("decoding {operations}: expected a list of JSON patch operations");
    }
    Ok(operations)
}

/// Applies a JSON patch. The build annotations survive even if it replaces all annotations.
fn apply_operations(operations: &Value, resource: &mut Resource) -> Result<()> {
    let mut internal = resource.annotations();
    internal.retain(|key, _| key.starts_with("internal.config.kubernetes.io/"));
    let patched = json_patch(&resource.node.to_json()?, operations);
    let patched = patched.map_err(|error| Error::new(error.to_string()))?;
    if !patched.is_object() {
        fail!("the JSON patch replaces the object with {patched}");
    }
    resource.node = Node::from_json(&patched, Source::FloatYaml);
    resource.edit_annotations(|annotations| annotations.extend(internal));
    resource.node.check_depth()
}
