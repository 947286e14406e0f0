//! kind's `containerdConfigPatches`: their registry settings become a `registries.yaml`.
//!
//! It reads the part of TOML that such patches use: table headers, and keys with a string, a
//! boolean or an array. Any other line is an error.

use alloc::format;
use alloc::string::{String, ToString as _};
use alloc::vec::Vec;

use knarr_json_core::{Value, json};

use crate::Translation;
use crate::field::Field;
use crate::nodes::{Mount, on_host};

/// The most lines of an array.
const MAX_LINES: usize = 100;

/// The dotted keys of a patch, and their values. The error is a line number.
fn parse(text: &str) -> Result<Vec<(Vec<String>, Value)>, usize> {
    let mut table = Vec::new();
    let mut settings = Vec::new();
    let mut lines =
        (1_usize..).zip(text.lines().map(without_comment)).filter(|it| !it.1.is_empty());

    while let Some((number, line)) = lines.next() {
        if let Some(header) = line.strip_prefix('[') {
            table = dotted(header.strip_suffix(']').ok_or(number)?);
            continue;
        }

        let (key, value) = line.split_once('=').ok_or(number)?;
        let mut value = String::from(value.trim());
        let mut continuation_lines = lines.by_ref().take(MAX_LINES);
        while value.starts_with('[') && !value.ends_with(']') {
            value += continuation_lines.next().ok_or(number)?.1;
        }

        // These values mean the same in YAML's flow style.
        let value = knarr_yaml_core::to_json(value.as_bytes()).map_err(|_| number)?;
        settings.push(([table.clone(), dotted(key)].concat(), value));
    }
    Ok(settings)
}

/// The offsets of a character outside quotes.
fn unquoted(text: &str, wanted: char) -> impl Iterator<Item = usize> {
    let mut quote = None;
    let mut is_escaped = false;
    text.char_indices().filter_map(move |(offset, letter)| {
        match quote {
            _ if is_escaped => is_escaped = false,
            Some('"') if letter == '\\' => is_escaped = true,
            Some(open) if letter == open => quote = None,
            None if matches!(letter, '"' | '\'') => quote = Some(letter),
            None if letter == wanted => return Some(offset),
            _ => {}
        }
        None
    })
}

fn without_comment(line: &str) -> &str {
    line[..unquoted(line, '#').next().unwrap_or(line.len())].trim()
}

fn dotted(key: &str) -> Vec<String> {
    let mut start = 0;
    let part = |end: usize| {
        let part = &key[core::mem::replace(&mut start, end + 1)..end];
        part.trim().trim_matches(['"', '\'']).into()
    };
    unquoted(key, '.').chain([key.len()]).map(part).collect()
}

impl Translation {
    pub(crate) fn translate_containerd_patches(&mut self, patches: &Field<'_>, mounts: &[Mount]) {
        let mut registries = json!({});
        for patch in self.items(patches) {
            let settings = match parse(&self.text(&patch).unwrap_or_default()) {
                Ok(settings) => settings,
                Err(line) => {
                    self.refuse(&patch, &format!("line {line}: unsupported TOML"));
                    continue;
                }
            };

            for (key, value) in settings {
                let key: Vec<&str> = key.iter().map(|part| &**part).collect();
                // Messages omit the leading `plugins.NAME`.
                let path = format!("{}: {}", patch.path, key[key.len().min(2)..].join("."));
                let field = Field::root(&value, path.trim_end_matches([':', ' ']));
                self.translate_containerd_setting(&key, &field, mounts, &mut registries);
            }
        }

        self.registries = (registries != json!({})).then(|| registries.to_string());
    }

    fn translate_containerd_setting(
        &mut self,
        key: &[&str],
        field: &Field<'_>,
        mounts: &[Mount],
        registries: &mut Value,
    ) {
        let value = field.value.clone();
        let text = field.value.as_str().unwrap_or_default();

        match key {
            ["plugins", _, "registry", "mirrors", host, "endpoint"] => {
                self.items(field).iter().for_each(|endpoint| self.warn_of_container(endpoint));
                registries["mirrors"][*host]["endpoint"] = value;
            }
            ["plugins", _, "registry", "configs", host, "tls", name] => {
                registries["configs"][*host]["tls"][*name] = match name.ends_with("_file") {
                    true => self.host_value(field, text, mounts).into(),
                    false => value,
                };
            }
            ["plugins", _, "registry", "configs", host, "auth", name] => {
                let name = name.replace("identitytoken", "identity_token");
                registries["configs"][*host]["auth"][name] = value;
            }
            ["plugins", _, "registry", "config_path"] => {
                let is_inside = |mount: &Mount| mount.node.starts_with(text);
                match on_host(text, mounts).is_some() || mounts.iter().any(is_inside) {
                    true => self.unsupported(field, "copy its files to ROOT/etc/knarr/certs.d"),
                    false => self.warn_if_set(field, "use ROOT/etc/knarr/certs.d, or --registry"),
                }
            }
            ["plugins", _, "registry", ..] => self.refuse(field, "unknown registry setting"),
            [.., "SystemdCgroup"] => self.warn(field, "knarr manages cgroups itself"),
            _ if key.contains(&"runtimes") || key.contains(&"default_runtime_name") => {
                let reason =
                    "other runtimes need your own containerd and --container-runtime-endpoint";
                self.refuse(field, reason);
            }
            _ => {
                self.warnings.push(format!("{} has no effect: knarr has no containerd", field.path))
            }
        }
    }

    /// kind's nodes resolve the names of Docker's containers, which have no dot.
    fn warn_of_container(&mut self, endpoint: &Field<'_>) {
        let url = self.text(endpoint).unwrap_or_default();
        let authority = url.rsplit("://").next().and_then(|rest| rest.split('/').next());
        let host = authority.and_then(|it| it.rsplit('@').next()?.split(':').next());
        if let Some(host) = host.filter(|it| !it.contains(['.', '[']) && *it != "localhost") {
            self.warn(endpoint, &format!("if {host} is a container, use its published port"));
        }
    }
}
