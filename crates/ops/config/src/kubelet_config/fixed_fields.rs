//! The fields of a KubeletConfiguration that knarr cannot change. Generated files spell out their
//! zero values and defaults, which `fixed_fields.txt` lists.

use knarr_json_core::{Value, json};
use knarr_process::parse::duration_or_zero;
use knarr_yaml_core::{Error, Node};

use super::{Converted, FIELDS, KUBELET_FIELDS};

/// Each field's path, and the rest of its line.
fn rows() -> impl Iterator<Item = (&'static str, &'static str)> {
    let lines = include_str!("fixed_fields.txt").lines();
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| line.split_once(' ').unwrap_or((line, "")))
}

/// The fields that have the same value on every node, for `/configz`.
pub(super) fn effective() -> Value {
    let mut fields = json!({});
    for (path, values) in
        rows().filter(|fixed| KUBELET_FIELDS.iter().all(|field| field.0 != fixed.0))
    {
        let mut words = values.split_whitespace().take_while(|word| *word != "|");
        if let Some(word) = words.find(|word| !["\"\"", "0", "\"0\"", "0s"].contains(word)) {
            *path.split('.').fold(&mut fields, |parent, name| &mut parent[name]) = parse(word);
        }
    }
    fields
}

fn parse(word: &str) -> Value {
    serde_json::from_str(word).unwrap_or_else(|_| word.into())
}

/// Checks a field that has no flag. `parent` is empty, or a path that ends in a dot.
pub(super) fn check(parent: &str, key: &Node, value: &Node, out: &mut Converted) {
    let name = key.text().unwrap_or_default();
    let siblings = || rows().filter_map(|(path, _)| path.strip_prefix(parent)?.split('.').next());
    if !siblings().any(|sibling| sibling == name) {
        let with_flags = FIELDS.iter().map(|field| field.0);
        let with_flags = with_flags.filter(|path| parent.is_empty() && !path.contains('.'));
        return out
            .refuse(|| Error::unknown_key(key.position(), name, siblings().chain(with_flags)));
    }

    let path = format!("{parent}{name}");
    if let Some(field) = FIELDS.iter().chain(out.more_fields).find(|field| field.0 == path) {
        return out.add(field, key, value);
    }

    let accepted = rows().find(|(field, _)| *field == path).map(|(_, values)| values);
    // A path without a row of its own is a section.
    if accepted.is_none()
        && let Some(entries) = value.entries()
    {
        for (key, value) in entries {
            check(&format!("{path}."), key, value, out);
        }
        return;
    }

    check_value(path, accepted, key, value, out);
}

/// `accepted` lists the field's supported values; it is `None` for a section.
fn check_value(
    path: String,
    accepted: Option<&str>,
    key: &Node,
    value: &Node,
    out: &mut Converted,
) {
    let is_empty =
        value.to_json().is_ok_and(|it| [Value::Null, json!({}), json!([])].contains(&it));
    if is_empty {
        return;
    }
    let Some(accepted) = accepted else {
        return out.refuse(|| Error::new(key.position(), format!("{path}: expected a mapping")));
    };

    // Values before the `|` are accepted silently; those after it are reported as unused.
    let (silent, unused) = accepted.split_once('|').unwrap_or((accepted, ""));
    if is_among(value, silent) {
        return;
    }
    if is_among(value, unused) {
        return out.unused.push(path);
    }
    let message = format!("{path}: knarr does not support this value; remove the field");
    out.refuse(|| Error::new(key.position(), message));
}

fn is_among(value: &Node, words: &str) -> bool {
    let Ok(value) = value.to_json() else { return false };
    let duration = value.as_str().and_then(|text| duration_or_zero(text).ok());
    words.split_whitespace().any(|word| match word {
        "DURATION" => duration.is_some(),
        "NUMBER" => value.as_u64().is_some(),
        _ if value == parse(word) => true,
        _ => duration.is_some() && word != "0" && duration == duration_or_zero(word).ok(),
    })
}
