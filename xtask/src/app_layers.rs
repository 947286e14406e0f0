//! Checks the direction of imports in `app/`: a layer may use itself and the layers below it.
//! `components` takes typed configuration, so it may not name `clap` or a `*Flags` type.
//!
//! Unit tests are exempt, so that they can parse whole command lines.

use std::fs;
use std::path::Path;

use crate::tidy::rust_files;

/// From top to bottom.
const LAYERS: [&str; 8] =
    ["main", "lib", "cli", "commands", "local", "components", "config", "base"];

/// Returns one message per violation.
pub(crate) fn check(root: &Path) -> Vec<String> {
    let src = root.join("app/src");
    let files = rust_files(&src).into_iter().flat_map(|file| {
        let name = file.strip_prefix(&src).unwrap_or(&file).display().to_string();
        check_file(&name, &fs::read_to_string(&file).unwrap_or_default())
    });
    files.collect()
}

/// `name` is relative to `app/src`.
fn check_file(name: &str, text: &str) -> Vec<String> {
    let rank = |layer: &str| LAYERS.iter().position(|known| *known == layer);
    let order = LAYERS.join(" → ");
    let Some(own) = name.split(['/', '.']).next().and_then(rank) else {
        return vec![format!("app/src/{name}: move it into one of the layers {order}")];
    };
    // With this many `super::`, a path starts at the crate root.
    let to_root = "super::".repeat(name.split('/').count());
    let mut broken = Vec::new();
    let lines = text.lines().take_while(|line| *line != "mod tests {").enumerate();
    for (at, line) in lines.filter(|(_, line)| !line.trim_start().starts_with("//")) {
        if let Some(word) = clap_name(line).filter(|_| LAYERS[own] == "components") {
            broken.push(format!(
                "app/src/{name}:{}: a component may not name `{word}`: convert the flags to typed \
                 configuration in `config`",
                at + 1
            ));
        }
        let line = line.replace(&to_root, "crate::").replace("pub(crate)", "");
        for path in line.split("crate::").skip(1) {
            let layer = path.split(|c: char| !c.is_alphanumeric() && c != '_').next();
            if layer.and_then(rank).is_none_or(|used| used < own) {
                broken.push(format!(
                    "app/src/{name}:{}: a `crate::` path must start with this layer or a lower \
                     one: {order}",
                    at + 1
                ));
            }
        }
    }
    broken
}

/// The first identifier in `line` that is `clap` or ends in `Flags`.
fn clap_name(line: &str) -> Option<&str> {
    let mut words = line.split(|c: char| !c.is_alphanumeric() && c != '_');
    words.find(|word| *word == "clap" || word.ends_with("Flags"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn imports_from_a_higher_layer_are_violations() {
        for (name, text, violations) in [
            ("commands/up.rs", "use crate::base::fatal::Fatal;\nuse crate::commands::why;", 0),
            ("commands/store/purge.rs", "use super::super::why;", 0),
            ("config/server.rs", "use crate::components::etcd;", 1),
            ("config/server.rs", "use super::super::cli::Cli;", 1),
            ("base/process.rs", "let shim = crate::POD_SHIM;", 1),
            ("base/process.rs", "use crate::{base, cli};", 1),
            ("base/process.rs", "/// See [`crate::cli`].", 0),
            ("config/server.rs", "mod tests {\n    use crate::cli::Cli;\n}", 0),
            ("components/dns.rs", "use crate::config::dns::DnsFlags;\nuse clap::Args;", 2),
            ("components/dns.rs", "use crate::config::dns::DnsSettings;", 0),
            ("components/dns.rs", "mod tests {\n    use clap::Parser;\n}", 0),
            ("local/nodes.rs", "use crate::config::local::UpFlags;", 0),
            ("stray.rs", "", 1),
        ] {
            assert_eq!(check_file(name, text).len(), violations, "{name}: {text}");
        }
    }
}
