//! The transformers for labels, annotations, name prefixes and suffixes, and replica counts.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::ToString;
use alloc::vec::Vec;

use super::{Config, Transformer};
use crate::context::Context;
use crate::error::{Result, fail};
use crate::field_spec::FieldSpec;
use crate::go;
use crate::kustomization::{Replica, StringMap};
use crate::loader::Loader;
use crate::openapi::OpenApi;
use crate::resource::{PREFIXES, Resource, SUFFIXES};
use crate::resources::Resources;
use crate::yaml::{Kind, Node, Scalar, Tag};

/// The groups and kinds whose names get no prefix or suffix.
const FIXED_NAMES: [(&str, &str); 3] =
    [("", "CustomResourceDefinition"), ("apiregistration.k8s.io", "APIService"), ("", "Namespace")];

pub(super) fn entries(entries: StringMap, specs: Option<Vec<FieldSpec>>) -> Transformer {
    Box::new(move |_, resources| add_entries(&entries, &specs.unwrap_or_default(), resources))
}

/// Sets labels or annotations in the maps at the specs.
pub(crate) fn add_entries(
    entries: &StringMap,
    specs: &[FieldSpec],
    resources: &mut Resources,
) -> Result<()> {
    for resource in resources.all_mut() {
        for (key, value) in entries {
            let link = Some(resource.new_link());
            let value = Node::Scalar(Scalar { link, ..Scalar::new(value, Tag::Str) });

            for spec in specs {
                spec.visit(resource, Some(Kind::Map), &mut |map| {
                    map.expect_kind(Kind::Map)?;
                    map.set(key, value.clone());
                    Ok(())
                })?;
            }
        }
    }
    Ok(())
}

#[derive(Clone, Copy)]
pub(super) enum Affix {
    Prefix,
    Suffix,
}

pub(super) fn affixes(config: Config, affixes: &'static [Affix]) -> Result<Transformer> {
    if config.field_specs.is_none() {
        fail!("fieldSpecs is not expected to be nil");
    }
    Ok(Box::new(move |cx, resources| {
        for affix in affixes {
            for resource in resources.all_mut() {
                add_affix(&cx.openapi, &config, *affix, resource)?;
            }
        }
        Ok(())
    }))
}

fn add_affix(
    openapi: &OpenApi,
    config: &Config,
    affix: Affix,
    resource: &mut Resource,
) -> Result<()> {
    let (history, prefix, suffix) = match affix {
        Affix::Prefix => (PREFIXES, config.prefix.as_str(), ""),
        Affix::Suffix => (SUFFIXES, "", config.suffix.as_str()),
    };
    let text = [prefix, suffix].concat();

    let gvk = resource.original_id(openapi).gvk;
    if FIXED_NAMES.iter().any(|(group, kind)| gvk.matches_parts(group, "", kind)) {
        return Ok(());
    }

    for spec in config.field_specs.iter().flatten().filter(|spec| spec.applies_to(&gvk)) {
        if spec.path == "metadata/name" && !text.is_empty() {
            resource.append_history(history, &text)?;
            resource.remember_id(openapi)?;
        }
        spec.visit(resource, Some(Kind::Scalar), &mut |node| {
            let name = format!("{prefix}{}{suffix}", node.text());
            node.set_scalar(name, Tag::Untagged)
        })?;
    }
    Ok(())
}

pub(super) fn replicas(_: &Context, _: &Loader, config: Config) -> Result<Transformer> {
    let Replica { name, count } = config.replica;
    let specs = config.field_specs.unwrap_or_default();

    Ok(Box::new(move |cx, resources| {
        let mut is_found = false;
        for spec in &specs {
            for position in resources.find(&cx.openapi, &name, |id| spec.applies_to(&id.gvk)) {
                is_found = true;
                spec.visit(resources.get_mut(position), Some(Kind::Scalar), &mut |node| {
                    node.set_scalar(count.to_string(), Tag::Int)
                })?;
            }
        }

        if !is_found {
            let kinds = go::list(specs.iter().map(FieldSpec::gvk));
            fail!(
                "resource with name {name} does not match a config with the following GVK {kinds}"
            );
        }
        Ok(())
    }))
}
