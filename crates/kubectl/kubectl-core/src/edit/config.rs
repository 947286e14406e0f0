//! `kubectl config`. Its subcommands work on the merged kubeconfig; the caller locks the files and
//! writes the result back with `knarr_kubeconfig_core::plan_writes`.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::Value;
use knarr_kubeconfig_core::{Config, Host, Paths, Sources};

use super::{config_entries, config_property};
use crate::cli::Invocation;
use crate::{Error, Result};

/// A subcommand's path style; `None` if it only reads, and needs no locks.
pub fn paths(flags: &Invocation<'_>) -> Option<Paths> {
    match flags.command.name() {
        "current-context" | "get-clusters" | "get-contexts" | "get-users" | "view" => None,
        "set" | "unset" => Some(Paths::Verbatim),
        _ => Some(Paths::Relative),
    }
}

/// Runs a subcommand other than `view`, and returns its standard output. The cells of
/// `get-contexts` are separated by tabs.
pub fn run(
    flags: &Invocation<'_>,
    host: &dyn Host,
    config: &mut Config,
    warnings: &mut Vec<String>,
) -> Result<String> {
    let sources = flags.sources(host);
    let file = sources.default_file(host);
    let args: Vec<&str> = flags.args.iter().map(String::as_str).collect();

    let line = match (flags.command.name(), &args[..]) {
        ("current-context", _) => {
            Error::when(config.current_context.is_empty(), "current-context is not set")?;
            config.current_context.clone()
        }
        ("get-clusters", _) => listing(config.clusters.keys()),
        ("get-users", _) => listing(config.users.keys()),
        ("get-contexts", names) => return list_contexts(flags, config, names),
        ("use-context", [name]) => use_context(config, name)?,
        ("rename-context", [old, new]) => rename_context(config, old, new, file)?,
        ("delete-cluster", [name]) => {
            deleted(config.clusters.remove(*name), "cluster", name, file)?
        }
        ("delete-user", [name]) => deleted(config.users.remove(*name), "user", name, file)?,
        ("delete-user", _) => return Err(flags.usage_error("user to delete is required")),
        ("delete-context", [name]) => {
            let line = deleted(config.contexts.remove(*name), "context", name, file)?;
            let warning = "warning: this removed your active context, use \"kubectl config \
                           use-context\" to select a different one";
            if config.current_context == *name {
                warnings.push(warning.to_string());
            }
            line
        }
        ("set", [property, value]) => config_property::set(flags, config, property, value)?,
        ("unset", [property]) => config_property::unset(config, property)?,
        ("set-cluster", [name]) => config_entries::set_cluster(flags, host, config, name)?,
        ("set-credentials", [name]) => config_entries::set_user(flags, host, config, name)?,
        ("set-context", [] | [_]) => config_entries::set_context(flags, config, &args.concat())?,
        _ => return Err(format!("Unexpected args: [{}]", args.join(" ")).into()),
    };
    Ok(format!("{line}\n"))
}

/// The object that `config view` prints.
pub fn view(flags: &Invocation<'_>, host: &dyn Host) -> Result<Value> {
    if !flags.args.is_empty() {
        return Err(flags.usage_error(format!("unexpected arguments: [{}]", flags.args.join(" "))));
    }

    let sources = flags.sources(host);
    let mut config = match &sources {
        Sources::Explicit(file) => {
            host.kind(file).map_err(|error| error.reading(file))?;
            sources.load_for_editing(host)?
        }
        _ if flags.is_on("merge") => sources.load_for_editing(host)?,
        _ => return Err("if merge==false a precise file must be specified".into()),
    };

    if flags.is_on("minify") {
        if flags.has("context") {
            config.current_context = flags.text("context").to_string();
        }
        config.minify()?;
    }
    if flags.is_on("flatten") {
        config.flatten(host)?;
    }

    let is_complete = flags.is_on("flatten") || flags.is_on("raw");
    Ok(if is_complete { config.to_tree() } else { config.to_redacted_tree() })
}

fn listing<'a>(names: impl Iterator<Item = &'a String>) -> String {
    names.fold("NAME".to_string(), |text, name| text + "\n" + name)
}

fn list_contexts(flags: &Invocation<'_>, config: &Config, names: &[&str]) -> Result<String> {
    let output = flags.text("output");
    let is_short = flags.has("output");
    let problem = format!(
        "--output {output} is not available in kubectl config get-contexts; resetting to default \
         output format"
    );
    Error::when(is_short && output != "name", &problem)?;

    let missing = names.iter().filter(|name| !config.contexts.contains_key(**name));
    Error::any(missing.map(|name| format!("context {name} not found")).collect())?;

    let has_header = !is_short && !flags.is_on("no-headers");
    let mut text =
        String::from(if has_header { "CURRENT\tNAME\tCLUSTER\tAUTHINFO\tNAMESPACE\n" } else { "" });
    for (name, context) in &config.contexts {
        let mark = if *name == config.current_context { "*" } else { " " };
        let cells = [mark, name, &context.cluster, &context.user, &context.namespace];
        if names.is_empty() || names.contains(&name.as_str()) {
            text += &format!("{}\n", if is_short { name.clone() } else { cells.join("\t") });
        }
    }
    Ok(text)
}

fn use_context(config: &mut Config, name: &str) -> Result<String> {
    Error::when(name.is_empty(), "empty context names are not allowed")?;
    let problem = format!("no context exists with the name: {name:?}");
    Error::when(!config.contexts.contains_key(name), &problem)?;
    config.current_context = name.to_string();
    Ok(format!("Switched to context {name:?}."))
}

fn rename_context(config: &mut Config, old: &str, new: &str, file: &str) -> Result<String> {
    Error::when(new.is_empty(), "You must specify a new non-empty context name")?;
    let failed = format!("cannot rename the context {old:?}");
    let context = config.contexts.get(old).cloned();
    let context = context.ok_or_else(|| format!("{failed}, it's not in {file}"))?;
    let problem = format!("{failed}, the context {new:?} already exists in {file}");
    Error::when(config.contexts.contains_key(new), &problem)?;
    config.contexts.remove(old);
    config.contexts.insert(new.to_string(), context);
    if config.current_context == old {
        config.current_context = new.to_string();
    }
    Ok(format!("Context {old:?} renamed to {new:?}."))
}

fn deleted<T>(entry: Option<T>, what: &str, name: &str, file: &str) -> Result<String> {
    Error::when(entry.is_none(), &format!("cannot delete {what} {name}, not in {file}"))?;
    Ok(format!("deleted {what} {name} from {file}"))
}
