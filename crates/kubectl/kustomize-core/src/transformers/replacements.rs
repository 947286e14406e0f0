//! `replacements`: copies a field of one object into fields of others, also into JSON or YAML
//! documents that are embedded in strings.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::Value;

use super::{Config, Transformer};
use crate::context::Context;
use crate::error::{Error, Result, fail};
use crate::field_path::{container_kind, item_selector, lookup, new_item, split_dotted};
use crate::field_spec::Visit;
use crate::go;
use crate::id::{Gvk, Id, or};
use crate::loader::Loader;
use crate::record::{Mode, decode, records};
use crate::resource::Resource;
use crate::resources::Resources;
use crate::selector::{Matcher, Selector, compile_regex};
use crate::yaml::{Kind, Node, config_to_json, has_presentation, parse};

const DEFAULT_FIELD: &str = "metadata.name";

records! {
    /// A replacement, or the path of a file with one or several.
    struct ReplacementField {
        source: Option<SourceSelector> = "source",
        source_value: Option<String> = "sourceValue",
        targets: Vec<TargetSelector> = "targets",
        path: String = "path",
    }

    struct SourceSelector {
        group: String = "group",
        version: String = "version",
        kind: String = "kind",
        name: String = "name",
        namespace: String = "namespace",
        field_path: String = "fieldPath",
        options: FieldOptions = "options",
    }

    struct TargetSelector {
        select: Option<Selector> = "select",
        reject: Vec<Selector> = "reject",
        field_paths: Vec<String> = "fieldPaths",
        options: FieldOptions = "options",
    }

    /// Upstream accepts `encoding` and gives it no meaning.
    struct FieldOptions {
        delimiter: String = "delimiter",
        index: i64 = "index",
        encoding: String = "encoding",
        create: bool = "create",
    }
}

pub(super) fn configure(cx: &Context, loader: &Loader, config: Config) -> Result<Transformer> {
    let mut replacements = Vec::new();
    for entry in config.replacements {
        if entry.path.is_empty() {
            replacements.push(entry);
            continue;
        }
        if entry.source.is_some() || !entry.targets.is_empty() {
            fail!("cannot specify both path and inline replacement");
        }

        let list = match config_to_json(&loader.read_text(cx, &entry.path)?)? {
            list @ Value::Array(_) => list,
            single @ Value::Object(_) => Value::Array(Vec::from([single])),
            other => fail!(
                "unsupported replacement type encountered within replacement path: {}",
                if other.is_string() { "string" } else { "invalid" }
            ),
        };
        replacements.extend(decode::<Vec<ReplacementField>>(&list, Mode::Lenient)?);
    }

    Ok(Box::new(move |cx, resources| {
        replacements.iter().try_for_each(|replacement| replace(cx, replacement, resources))
    }))
}

fn replace(cx: &Context, replacement: &ReplacementField, resources: &mut Resources) -> Result<()> {
    let value = match (&replacement.source, &replacement.source_value, &*replacement.targets) {
        (None, None, _) | (_, _, []) => {
            fail!("replacements must specify a source and at least one target")
        }
        (Some(_), Some(_), _) => fail!("value and resource selectors are mutually exclusive"),
        (None, Some(value), _) => Node::untagged(value),
        (Some(source), None, _) => read_source(source, resources)?,
    };

    for target in &replacement.targets {
        let Some(select) = &target.select else { fail!("target must specify resources to select") };
        let compile = |selector: &Selector| {
            selector.compile().map_err(|error| error.prefixed("error creating target selector"))
        };
        let select = compile(select)?;
        let mut rejects = Vec::new();
        for reject in &target.reject {
            rejects.push((reject.id(), compile(reject)?));
        }

        let default_paths = [String::from(DEFAULT_FIELD)];
        let paths =
            if target.field_paths.is_empty() { &default_paths[..] } else { &target.field_paths };
        let mut selected = select.candidates(resources);
        selected.retain(|position| is_target(resources.get(*position), &select, &rejects));

        for position in selected {
            let resource = resources.get_mut(position);
            for path in paths {
                write_target(cx, &mut resource.node, path, &target.options, &value)?;
                resource.node.check_depth()?;
                resource.sync_links();
            }
        }
    }
    Ok(())
}

fn all_ids(resource: &Resource) -> Vec<Id> {
    let mut ids = resource.previous_ids();
    ids.push(resource.unscoped_id());
    ids
}

/// Whether `select` matches an object and no `reject` entry does. An entry rejects if either its
/// identity or its label selectors match.
fn is_target(resource: &Resource, select: &Matcher, rejects: &[(Id, Matcher)]) -> bool {
    let ids = all_ids(resource);
    let matches_id = |matcher: &Matcher| ids.iter().any(|id| matcher.matches_id(id));
    let is_rejected = rejects.iter().any(|(id, reject)| {
        (*id != Id::default() && matches_id(reject))
            || (reject.has_metadata_selector() && reject.matches_metadata(resource))
    });
    matches_id(select) && select.matches_metadata(resource) && !is_rejected
}

impl SourceSelector {
    fn id(&self) -> Id {
        Id::new(Gvk::new(&self.group, &self.version, &self.kind), &self.name, &self.namespace)
    }

    fn describe(&self) -> String {
        let FieldOptions { delimiter, index, create, .. } = &self.options;
        let mut parts = Vec::from([self.id().to_string()]);
        parts.extend((!self.field_path.is_empty()).then(|| self.field_path.clone()));
        if *create || !delimiter.is_empty() {
            parts.push(format!("{delimiter}({index}), create={create}"));
        }
        parts.join(":")
    }
}

fn read_source(source: &SourceSelector, resources: &mut Resources) -> Result<Node> {
    let id = source.id();
    let mut matches = resources.named(&id.name);
    matches.retain(|position| {
        all_ids(resources.get(*position)).iter().any(|other| other.matches(&id))
    });
    let resource = match matches[..] {
        [position] => resources.get_mut(position),
        [] => fail!("nothing selected by {}", source.describe()),
        _ => fail!("multiple matches for selector {}", source.describe()),
    };

    let path = or(&source.field_path, DEFAULT_FIELD);
    let field = lookup(&mut resource.node, &split_dotted(path)?, None)
        .map_err(|error| error.prefixed("error looking up replacement source"))?;
    let Some(mut value) = field.filter(|node| !node.is_empty()).map(|node| node.unlinked()) else {
        fail!("fieldPath `{path}` is missing for replacement source {id}");
    };

    let FieldOptions { delimiter, index, .. } = &source.options;
    if !delimiter.is_empty() {
        let Node::Scalar(scalar) = &mut value else {
            fail!("delimiter option can only be used with scalar nodes");
        };
        let part = usize::try_from(*index)
            .ok()
            .and_then(|position| scalar.text.split(delimiter).nth(position));
        let Some(part) = part.map(String::from) else {
            fail!("options.index {index} is out of bounds for value {}", scalar.text);
        };
        scalar.text = part;
    }
    Ok(value)
}

fn write_target(
    cx: &Context,
    object: &mut Node,
    path: &str,
    options: &FieldOptions,
    value: &Node,
) -> Result<()> {
    let steps = split_dotted(path)?;
    let create = options.create.then(|| value.kind());
    let size = value.size();
    if write_embedded(cx, object, &steps, create, value)? {
        return Ok(());
    }

    // Errors of the search and of a write are kept apart: only the former get a prefix.
    let mut is_found = false;
    let mut write_error = None;
    let search_result = visit_matches(object, &steps, create, &mut |node| {
        is_found = true;
        if write_error.is_none() {
            write_error = cx.count_copy(size).and_then(|()| write(node, options, value)).err();
        }
        Ok(())
    });

    let verb = if options.create { "find or create" } else { "find" };
    let missing = format!("unable to {verb} field {} in replacement target", go::quote(path));
    match (search_result, write_error) {
        (Err(error), _) => Err(error.prefixed(missing)),
        (Ok(()), Some(error)) => Err(error),
        (Ok(()), None) if is_found => Ok(()),
        (Ok(()), None) => Err(Error::new(missing)),
    }
}

/// Writes a replacement's value. A scalar target keeps its type. With a delimiter, an out-of-range
/// `index` adds a part.
fn write(node: &mut Node, options: &FieldOptions, value: &Node) -> Result<()> {
    let FieldOptions { delimiter, index, .. } = options;
    match node {
        Node::Scalar(scalar) if delimiter.is_empty() => scalar.set_text(value.text().into()),
        Node::Scalar(scalar) => {
            let mut parts = Vec::from_iter(scalar.text.split(delimiter));
            match usize::try_from(*index) {
                Err(_) => parts.insert(0, value.value()),
                Ok(position) if position < parts.len() => parts[position] = value.value(),
                Ok(_) => parts.push(value.value()),
            }
            let text = parts.join(delimiter.as_str());
            scalar.set_text(text);
        }
        _ if delimiter.is_empty() => node.clone_from(value),
        _ => fail!("delimiter option can only be used with scalar nodes"),
    }
    Ok(())
}

/// If the path leads through a string, writes into the document in it. Delimiters do not apply.
fn write_embedded(
    cx: &Context,
    object: &mut Node,
    steps: &[String],
    create: Option<Kind>,
    value: &Node,
) -> Result<bool> {
    let is_scalar =
        |depth: &usize| matches!(lookup(object, &steps[..*depth], None), Ok(Some(Node::Scalar(_))));
    let Some(depth) = (1..steps.len()).find(is_scalar) else { return Ok(false) };
    let Some(Node::Scalar(scalar)) = lookup(object, &steps[..depth], None)? else {
        return Ok(false);
    };
    let Ok(mut document) = parse_embedded(&scalar.text) else { return Ok(false) };

    let mut is_found = false;
    let size = value.size();
    let search_result = visit_matches(&mut document, &steps[depth..], create, &mut |node| {
        is_found = true;
        cx.count_copy(size)?;
        write(node, &FieldOptions::default(), value)
    });
    if search_result.is_err() || !is_found {
        return Ok(false);
    }

    let text = if scalar.text.trim_start().starts_with(['{', '[']) {
        let is_indented = scalar.text.contains('\n') && scalar.text.contains("  ");
        let value = document.to_json()?;
        if is_indented { go::indented_json(&value) } else { go::json(&value) }
    } else if has_presentation(&scalar.text) {
        fail!(
            "cannot replace inside the YAML document in field {}: comments, anchors, tags and \
             folded scalars are not supported",
            go::quote(&steps[..depth].join("."))
        );
    } else {
        document.to_text().trim().into()
    };

    cx.count_copy(text.len())?;
    scalar.set_text(text);
    Ok(true)
}

fn parse_embedded(text: &str) -> Result<Node> {
    if text.trim().is_empty() {
        fail!("wrong node kind: expected MappingNode but got : node contents:\nnull\n");
    }
    parse(text)
}

/// Visits all nodes at a path, in which `*` is every item and `[key=REGEX]` those that match.
fn visit_matches(
    node: &mut Node,
    steps: &[String],
    create: Option<Kind>,
    visit: &mut Visit<'_>,
) -> Result<()> {
    let Some((step, rest)) = steps.split_first() else { return visit(node) };
    let kind = create.map(|leaf| container_kind(rest, leaf));

    if let Ok(index) = step.parse::<usize>() {
        if let (Node::List(items, _), Some(kind)) = (&mut *node, kind)
            && items.len() == index
        {
            items.push(Node::empty(kind));
        }
        let items = node.items_mut()?;
        if index >= items.len() {
            fail!("index {index} specified but only {} elements found", items.len());
        }
        return visit_matches(&mut items[index], rest, create, visit);
    }

    if let Some((key, pattern)) = item_selector(step)? {
        // Upstream ends the path at a scalar item.
        let rest = if key.is_empty() { &rest[..0] } else { rest };
        for item in matching_items(node, key, pattern, create)? {
            visit_matches(item, rest, create, visit)?;
        }
        return Ok(());
    }

    if step == "*" {
        let mut items = node.items_mut()?.iter_mut();
        return items.try_for_each(|item| visit_matches(item, rest, create, visit));
    }

    visit_field(node, step, rest, create, visit)
}

/// Continues [`visit_matches`] in the field `step` of a map.
fn visit_field(
    node: &mut Node,
    step: &str,
    rest: &[String],
    create: Option<Kind>,
    visit: &mut Visit<'_>,
) -> Result<()> {
    let kind = create.map(|leaf| container_kind(rest, leaf));
    node.expect_kind(Kind::Map)?;

    // As upstream, what is written below a null, or into a string behind `*`, is discarded.
    let mut discarded = Node::empty(Kind::Map);
    let map = if node.is_null() { &mut discarded } else { node };
    let field = match kind {
        Some(kind) => map.get_or_create(step, kind),
        None => map.get_mut(step),
    };

    match field {
        Some(Node::Scalar(scalar)) if !rest.is_empty() => {
            visit_matches(&mut parse_embedded(&scalar.text)?, rest, create, visit)
        }
        Some(field) => visit_matches(field, rest, create, visit),
        None => Ok(()),
    }
}

/// The list items that match `[key=REGEX]`. The regex is unanchored and applies to the field's YAML
/// text.
fn matching_items<'a>(
    list: &'a mut Node,
    key: &str,
    pattern: &str,
    create: Option<Kind>,
) -> Result<Vec<&'a mut Node>> {
    let regex = compile_regex(pattern)?;
    let is_match = |item: &Node| {
        let field = if key.is_empty() { Some(item) } else { item.get(key) };
        field.is_some_and(|field| regex.is_match(field.to_text().trim()))
    };

    if let Node::List(items, _) = list
        && create.is_some()
        && !items.iter().any(is_match)
    {
        items.push(new_item(key, pattern));
    }
    Ok(list.items_mut()?.iter_mut().filter(|item| is_match(item)).collect())
}
