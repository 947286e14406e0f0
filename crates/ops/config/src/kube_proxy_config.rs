//! Converts a KubeProxyConfiguration to upstream's flags, which are then implemented, accepted or
//! refused like those on the command line.

use std::collections::BTreeMap;

use knarr_json_core::{Value, json};
use knarr_yaml_core::{Error, Node};

pub const KIND: &str = "KubeProxyConfiguration";
const VERSION: &str = "kubeproxy.config.k8s.io/v1alpha1";

/// Flags and their values.
type Flags = BTreeMap<&'static str, String>;

/// Each field's path and its flag, which is empty if there is none.
fn fields() -> impl Iterator<Item = (&'static str, &'static str)> {
    let lines = include_str!("kube_proxy_config/fields.txt").lines();
    let lines = lines.filter(|line| !line.starts_with('#'));
    lines.map(|line| line.split_once(' ').unwrap_or((line, "")))
}

/// The flags that fields stand for.
pub fn flags() -> impl Iterator<Item = &'static str> {
    fields().map(|(_, flag)| flag).filter(|flag| !flag.is_empty())
}

/// Converts a mapping whose kind is [`KIND`].
pub fn convert(root: &Node) -> (Flags, Vec<Error>) {
    let mut out = (Flags::new(), Vec::new());
    if root.get("apiVersion").and_then(Node::text) != Some(VERSION) {
        out.1.push(Error::new(root.position(), format!("apiVersion: must be {VERSION}")));
    }
    let entries = root.entries().into_iter().flatten();
    let entries = entries.filter(|(key, _)| !matches!(key.text(), Some("kind" | "apiVersion")));
    entries.for_each(|(key, value)| add("", key, value, &mut out));
    out
}

/// `parent` is empty, or a path that ends in a dot.
fn add(parent: &str, key: &Node, node: &Node, out: &mut (Flags, Vec<Error>)) {
    let (flags, errors) = &mut *out;
    let name = key.text().unwrap_or_default();
    let position = key.position();
    let siblings = || fields().filter_map(|(path, _)| path.strip_prefix(parent)?.split('.').next());
    if !siblings().any(|sibling| sibling == name) {
        return errors.push(Error::unknown_key(position, name, siblings()));
    }

    let path = format!("{parent}{name}");
    let value = match node.to_json() {
        Ok(value) => value,
        Err(error) => return errors.push(error),
    };

    let flag = fields().find(|(field, _)| *field == path).map(|(_, flag)| flag);
    match (flag, node.entries()) {
        // A section, which has fields but no flag.
        (None, Some(entries)) => {
            entries.for_each(|(key, node)| add(&format!("{path}."), key, node, out));
        }
        _ if is_unset(&path, &value) => {}
        (None, None) => errors.push(Error::new(position, format!("{path}: expected a mapping"))),
        // A field without a flag may only be unset.
        (Some(""), _) => {
            let message = format!("{path}: knarr does not support this value; remove the field");
            errors.push(Error::new(position, message));
        }
        (Some(flag), _) => {
            flags.insert(flag, text(&value));
        }
    }
}

/// Whether a value is Go's zero value. That of some pointer fields has an effect.
fn is_unset(path: &str, value: &Value) -> bool {
    let zeros = [json!(""), json!(0), json!("0"), json!("0s"), json!(false), json!([]), json!({})];
    let pointers = ["conntrack.maxPerCore", "conntrack.min", "iptables.localhostNodePorts"];
    value.is_null() || !pointers.contains(&path) && zeros.contains(value)
}

/// A value in flag syntax.
fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.to_string(),
        Value::Array(items) => items.iter().map(text).collect::<Vec<_>>().join(","),
        Value::Object(pairs) => {
            let pairs = pairs.iter().map(|(key, value)| format!("{key}={}", text(value)));
            pairs.collect::<Vec<_>>().join(",")
        }
        other => other.to_string(),
    }
}
