//! Warnings for fields that are accepted but not implemented (`data/unimplemented_fields.txt`), and
//! for fields that upstream has deprecated (`data/deprecated.txt`).

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_apiserver_context_core::workloads::pod_template;
use knarr_apiserver_context_core::{Attributes, Operation};
use knarr_json_core::Value;

const TABLES: [&str; 2] =
    [include_str!("../data/unimplemented_fields.txt"), include_str!("../data/deprecated.txt")];
/// Rows about `containers` also apply to init and ephemeral containers.
const CONTAINERS: &str = "spec.containers[]";

struct Row {
    /// `RESOURCE[.GROUP][/SUBRESOURCE]`
    target: &'static str,
    /// `FIELD[=VALUE]`, empty for the object itself.
    field: &'static str,
    text: &'static str,
}

fn rows() -> impl Iterator<Item = Row> {
    let lines = TABLES.into_iter().flat_map(str::lines).filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| {
        let (what, rest) = line.split_once(" | ")?;
        let (target, field) = what.split_once(' ').unwrap_or((what, ""));
        Some(Row { target, field, text: rest.split_once(" | ")?.1 })
    })
}

/// Warns of fields that have no effect.
pub(crate) fn warn(attributes: &Attributes<'_>, object: &Value) {
    if !matches!(attributes.operation, Operation::Create | Operation::Update) {
        return;
    }

    let target = match attributes.subresource {
        "" => attributes.resource.to_string(),
        subresource => format!("{}/{subresource}", attributes.resource),
    };
    let template = pod_template(attributes, object);
    let adds_ephemeral = target == "pods/ephemeralcontainers";

    for Row { target: row_target, field, text } in rows() {
        let is_container_field = field.starts_with(CONTAINERS);
        let is_pod_row = row_target == "pods";
        let applies_to_object =
            row_target == target || is_pod_row && is_container_field && adds_ephemeral;
        // A row for a field of Pods also applies to a workload's Pod template.
        let (root, prefix) = match template {
            Some((prefix, template)) if is_pod_row && !field.is_empty() => (template, prefix),
            _ if applies_to_object => (object, ""),
            _ => continue,
        };

        let in_list = |list: &str| field.replace(CONTAINERS, &format!("spec.{list}[]"));
        let fields = match (is_container_field, adds_ephemeral) {
            (true, true) => Vec::from([in_list("ephemeralContainers")]),
            (true, false) => Vec::from([field.to_owned(), in_list("initContainers")]),
            (false, _) => Vec::from([field.to_owned()]),
        };

        for path in fields.iter().flat_map(|field| matching_paths(root, field, prefix.to_owned())) {
            match path.as_str() {
                "" => attributes.warn(text.to_owned()),
                path => attributes.warn(format!("{path}: {text}")),
            }
        }
    }
}

/// The paths in an object that match `FIELD[=VALUE]`, with `[]` expanded to list indexes.
fn matching_paths(object: &Value, field: &str, prefix: String) -> Vec<String> {
    let (path, wanted) = field.split_once('=').unwrap_or((field, ""));
    if path.is_empty() {
        let is_match = wanted.is_empty() || object.as_str() == Some(wanted);
        return if is_match && !object.is_null() { [prefix].into() } else { Vec::new() };
    }

    let (name, rest) = path.split_once('.').unwrap_or((path, ""));
    if object.get(name.trim_end_matches("[]")).is_none() {
        return Vec::new();
    }

    let rest = if wanted.is_empty() { rest.to_owned() } else { format!("{rest}={wanted}") };
    let prefix = if prefix.is_empty() { prefix } else { prefix + "." };
    let Some(list) = name.strip_suffix("[]") else {
        return matching_paths(&object[name], &rest, prefix + name);
    };

    let entries = object[list].as_array().into_iter().flatten().enumerate();
    entries
        .flat_map(|(i, entry)| matching_paths(entry, &rest, format!("{prefix}{list}[{i}]")))
        .collect()
}
