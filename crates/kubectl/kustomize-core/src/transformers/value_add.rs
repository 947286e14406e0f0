//! Writes one value into fields, or inserts it into file paths.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;

use super::namespace::Namespace;
use super::{Config, Transformer};
use crate::context::Context;
use crate::error::{Result, fail};
use crate::field_path::{lookup, split};
use crate::go;
use crate::id::or;
use crate::loader::Loader;
use crate::openapi::OpenApi;
use crate::record::{Mode, decode_yaml, records};
use crate::resource::Resource;
use crate::selector::Selector;
use crate::yaml::{Kind, Tag};

records! {
    struct ValueTarget {
        selector: Selector = "selector",
        field_path: String = "fieldPath",
        position: i64 = "filePathPosition",
    }
}

/// The default value is the name of the kustomization's directory.
pub(super) fn configure(cx: &Context, loader: &Loader, config: Config) -> Result<Transformer> {
    let value = String::from(or(config.value.trim(), go::base(&loader.root)));
    let mut targets: Vec<ValueTarget> = config.targets;
    if !config.target_file_path.is_empty() {
        let text = loader.read_text(cx, &config.target_file_path)?;
        targets.extend(decode_yaml::<Config>(&text, Mode::Lenient)?.targets);
    }

    if targets.is_empty() {
        fail!("must specify at least one target");
    }
    for ValueTarget { field_path, position, .. } in &targets {
        if field_path.is_empty() {
            fail!("fieldPath cannot be empty");
        } else if *position < 0 {
            fail!("value of FilePathPosition ({position}) cannot be negative");
        }
    }

    Ok(Box::new(move |cx, resources| {
        for target in &targets {
            for position in target.selector.select(&cx.openapi, resources)? {
                add(&cx.openapi, target, &value, resources.get_mut(position))?;
            }
        }
        Ok(())
    }))
}

fn add(openapi: &OpenApi, target: &ValueTarget, value: &str, object: &mut Resource) -> Result<()> {
    if target.field_path == "metadata/namespace" {
        return Namespace::new(value.into()).apply(openapi, object);
    }
    let steps = split(&target.field_path, '/')?;
    let Some(node) = lookup(&mut object.node, &steps, Some(Kind::Scalar))? else { return Ok(()) };
    let text = match usize::try_from(target.position - 1) {
        Ok(position) => insert_into_path(node.text(), position, value),
        Err(_) => value.into(),
    };
    node.set_scalar(text, Tag::Untagged)
}

fn insert_into_path(path: &str, position: usize, part: &str) -> String {
    let mut parts = Vec::from_iter(path.split('/').filter(|part| !part.is_empty()));
    parts.insert(position.min(parts.len()), part);
    go::join(if path.starts_with('/') { "/" } else { "" }, &parts.join("/"))
}
