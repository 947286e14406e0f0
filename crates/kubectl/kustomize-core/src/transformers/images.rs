//! Changes the name, tag or digest of container images.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::String;

use regex::Regex;

use super::{Config, Transformer};
use crate::context::Context;
use crate::error::Result;
use crate::field_path::child;
use crate::field_spec::Visit;
use crate::id::or;
use crate::kustomization::Image;
use crate::loader::Loader;
use crate::selector::compile_regex;
use crate::yaml::{Kind, Node, Tag};

const TAG_AND_DIGEST: &str = "(:[a-zA-Z0-9_.{}-]*)?(@sha256:[a-zA-Z0-9_.{}-]*)?";

/// Configures the image transformer. A container that also matches a field spec is updated twice,
/// so its `tagSuffix` is appended twice.
pub(super) fn configure(_: &Context, _: &Loader, config: Config) -> Result<Transformer> {
    let Config { image, field_specs, .. } = config;
    let pattern = compile_regex(&format!("^{}{TAG_AND_DIGEST}$", image.name))?;

    Ok(Box::new(move |_, resources| {
        for resource in resources
            .all_mut()
            .iter_mut()
            .filter(|resource| resource.kind() != "CustomResourceDefinition")
        {
            visit_containers(&mut resource.node, &mut |node| update(&image, &pattern, node))?;
            for spec in field_specs.iter().flatten() {
                spec.visit(resource, None, &mut |node| update(&image, &pattern, node))?;
            }
        }
        Ok(())
    }))
}

/// Visits the image of each item of `containers` and `initContainers`, at any depth.
fn visit_containers(node: &mut Node, visit: &mut Visit<'_>) -> Result<()> {
    match node {
        Node::Scalar(_) => Ok(()),
        Node::List(items, _) => items.iter_mut().try_for_each(|item| visit_containers(item, visit)),
        Node::Map(entries, _) => entries.iter_mut().try_for_each(|(key, value)| {
            visit_containers(value, visit)?;
            match (&*key.text, value) {
                ("containers" | "initContainers", Node::List(items, _)) => {
                    visit_images(items, visit)
                }
                _ => Ok(()),
            }
        }),
    }
}

fn visit_images(containers: &mut [Node], visit: &mut Visit<'_>) -> Result<()> {
    for container in containers {
        if let Some(image) = child(container, "image", None)? {
            visit(image)?;
        }
    }
    Ok(())
}

fn update(image: &Image, pattern: &Regex, node: &mut Node) -> Result<()> {
    node.expect_kind(Kind::Scalar)?;
    if !pattern.is_match(node.text()) {
        return Ok(());
    }

    let (name, tag, digest) = split(node.text());
    let suffixed = format!("{tag}{}", image.tag_suffix);
    let (tag, digest) = if !image.new_tag.is_empty() || !image.digest.is_empty() {
        (image.new_tag.as_str(), image.digest.as_str())
    } else if !image.tag_suffix.is_empty() {
        (suffixed.as_str(), "")
    } else {
        (tag, digest)
    };

    let mut reference = String::from(or(&image.new_name, name));
    for (separator, part) in [(':', tag), ('@', digest)] {
        if !part.is_empty() {
            reference.push(separator);
            reference += part;
        }
    }
    node.set_scalar(reference, Tag::Untagged)
}

/// The name, tag and digest. A colon before the first slash belongs to a registry's port.
fn split(reference: &str) -> (&str, &str, &str) {
    let start = reference.find('/').unwrap_or(0);
    let (path, digest) = reference[start..].split_once('@').unwrap_or((&reference[start..], ""));
    let (path, tag) = path.split_once(':').unwrap_or((path, ""));
    (&reference[..start + path.len()], tag, digest)
}
