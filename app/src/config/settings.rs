//! Merges `KNARR_` variables, the configuration file and its drop-ins into the command line.
//!
//! They are inserted before the user's own flags, so there is one parser and one set of messages.
//! Precedence, highest first: command line, variables, the settings of the cluster selected by
//! `--name`, drop-ins (the last by name), the configuration file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::{Arg, ArgAction, Command};
use serde_json::{Map, Value};

use crate::base::fatal::Fatal;
use crate::config::{kubelet_config, named_clusters};

/// The default of `--config`.
pub(crate) const FILE: &str = "/etc/knarr/config.yaml";
/// The subcommand that has its own variables and file.
const APART: &str = "etcd";
/// Commands that fail if the configuration exists but is unreadable: it may hold security settings.
const SERVING: [&str; 4] = ["up", "server", "kube-apiserver", "agent"];
/// Renamed flags, as (old, new). Files and variables may use either name; where one source has
/// both, the new name wins.
pub(crate) const RENAMED: [(&str, &str); 2] =
    [("node-port", "kubelet-port"), ("drain", "stop-containers")];

/// The environment variables that are valid UTF-8.
pub(crate) fn environment() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

/// A flag's values and their source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Setting {
    pub(crate) values: Vec<String>,
    pub(crate) origin: String,
}

/// Settings by flag name.
pub(crate) type Settings = BTreeMap<String, Setting>;

/// A command line merged with variables and files.
#[derive(Debug, Default)]
pub(crate) struct Completed {
    pub(crate) args: Vec<String>,
    /// The flags that were added, with their sources.
    pub(crate) added: Settings,
    /// Warnings to log.
    pub(crate) notes: Vec<String>,
}

impl Completed {
    /// Merges variables and files into `args`.
    ///
    /// Fails if a file cannot be read, or has an unknown key.
    pub(crate) fn of(
        mut root: Command,
        mut args: Vec<String>,
        env: impl Iterator<Item = (String, String)>,
    ) -> Result<Self, Fatal> {
        root.build();
        let (command, at) = command(&root, &args);
        if at == 0 || command.get_name() == APART {
            return Ok(Self { args, ..Self::default() });
        }
        let mut notes = Vec::new();
        if command.get_name() == "import" {
            notes.extend(resolve_import_name(&mut args[at..], |name| {
                named_clusters::dir(name).exists()
            }));
        }
        let own = GivenFlags::read(command, &args[1..]);
        let env = variables(env);
        let first = |name: &str, settings: &Settings| {
            let set = || settings.get(name).and_then(|setting| setting.values.last().cloned());
            own.values.get(name).cloned().or_else(set)
        };
        let serves = SERVING.contains(&command.get_name());
        let mut added = files(&root, first("config", &env).map(PathBuf::from), serves)?;
        let mut name = first("name", &env);
        name = name.or_else(|| first("name", &added));
        if let Some(name) = name.filter(|_| flag(command, "name").is_some()) {
            let fixed: BTreeSet<&str> = own.values.keys().chain(env.keys()).map(|s| &**s).collect();
            added.extend(of_cluster(&name, command.get_name(), fixed)?);
        }
        added.extend(env);
        // A server shares its configuration with the agent on its machine.
        let joins = own.values.contains_key("join") || added.contains_key("join");
        if flag(command, "join").is_some() && !joins {
            let tokens = ["token", "token-file"].into_iter().filter_map(|name| added.remove(name));
            notes.extend(tokens.map(|Setting { origin, .. }| {
                format!(
                    "ignoring the token in {origin}, which is for the agent; set `join` to join a \
                     server"
                )
            }));
        }
        added.retain(|name, _| !own.values.contains_key(name) && flag(command, name).is_some());
        let mut line = args[..at].to_vec();
        for (name, setting) in &added {
            let flag = flag(command, name).expect("others were left out");
            line.extend(setting.values.iter().filter_map(|value| word(flag, name, value)));
        }
        line.extend_from_slice(&args[at..]);
        Ok(Self { args: line, added, notes })
    }

    /// The source of the flag that a parse error is about; `None` for the command line.
    pub(crate) fn origin(&self, error: &clap::Error) -> Option<&str> {
        let about = error.get(clap::error::ContextKind::InvalidArg)?.to_string();
        let name = about.trim_start_matches('-').split([' ', '=']).next()?;
        self.added.get(name).map(|setting| &*setting.origin)
    }
}

/// `images import --name X` has named the image in one release and the cluster in another. It is
/// the cluster if one has that name; otherwise the flag becomes `--image-name`. Returns which.
fn resolve_import_name(words: &mut [String], is_cluster: impl Fn(&str) -> bool) -> Option<String> {
    let find = |flag: &str| words.iter().position(|word| word.split('=').next() == Some(flag));
    let at = find("--name").filter(|_| find("--image-name").is_none())?;
    let inline = words[at].split_once('=').map(|(_, name)| name);
    let name = inline.or(words.get(at + 1).map(String::as_str))?.to_owned();
    if knarr_api_core::names::dns1123_label(&name).is_ok() && is_cluster(&name) {
        return Some(format!("--name {name} selects the cluster; --image-name names an image"));
    }
    words[at] = words[at].replacen("--name", "--image-name", 1);
    Some(format!("--name {name} names the image, as no cluster has that name; use --image-name"))
}

/// The innermost subcommand, and the index of its first argument; 0 without a subcommand.
fn command<'a>(root: &'a Command, args: &[String]) -> (&'a Command, usize) {
    let (mut command, mut at) = (root, 0);
    for (index, arg) in args.iter().enumerate().skip(1) {
        if let Some(inner) = command.find_subcommand(arg) {
            (command, at) = (inner, index + 1);
        }
    }
    (command, at)
}

fn flag<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|arg| arg.get_long() == Some(name))
}

/// The flags on the command line, by canonical name.
struct GivenFlags {
    values: BTreeMap<String, String>,
}

impl GivenFlags {
    fn read(command: &Command, words: &[String]) -> Self {
        let mut values = BTreeMap::new();
        for (at, word) in words.iter().enumerate().take_while(|(_, word)| *word != "--") {
            let Some(long) = word.strip_prefix("--") else { continue };
            let (name, value) = match long.split_once('=') {
                Some((name, value)) => (name, value.to_owned()),
                None => (long, words.get(at + 1).cloned().unwrap_or_default()),
            };
            let known = command.get_arguments().find(|arg| {
                let aliases = arg.get_all_aliases().unwrap_or_default();
                arg.get_long() == Some(name) || aliases.contains(&name)
            });
            if let Some(name) = known.and_then(Arg::get_long) {
                values.insert(name.to_owned(), value);
            }
        }
        Self { values }
    }
}

/// Formats a flag as one argument; `None` for a switch that is off.
fn word(flag: &Arg, name: &str, value: &str) -> Option<String> {
    match (flag.get_action(), value) {
        (ArgAction::SetTrue, "true" | "1") => Some(format!("--{name}")),
        (ArgAction::SetTrue, "false" | "0" | "") => None,
        // clap reports an invalid value.
        _ => Some(format!("--{name}={value}")),
    }
}

/// `KNARR_SECURE_PORT` is `--secure-port`.
fn variables(env: impl Iterator<Item = (String, String)>) -> Settings {
    let named = env.filter_map(|(variable, value)| {
        let name = variable.strip_prefix("KNARR_")?.to_lowercase().replace('_', "-");
        Some((name, Setting { values: vec![value], origin: variable }))
    });
    with_current_names(named.filter(|(_, setting)| setting.values != [""]).collect())
}

/// Reads the configuration file, then its drop-ins. Only a file named by `--config` must exist.
fn files(root: &Command, wanted: Option<PathBuf>, serves: bool) -> Result<Settings, Fatal> {
    // A user who may not read the file runs without it, as in `knarr status` without root.
    let is_away = |error: &io::Error| {
        error.kind() == io::ErrorKind::NotFound
            || error.kind() == io::ErrorKind::PermissionDenied && !serves
    };
    let file = wanted.clone().unwrap_or_else(|| FILE.into());
    let mut settings = Settings::new();
    match fs::read(&file) {
        Err(error) if wanted.is_none() && is_away(&error) => {}
        read => add(root, &mut settings, &file, read)?,
    }
    let mut dir = file.into_os_string();
    dir.push(".d");
    let entries = match fs::read_dir(&dir).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
        Err(error) if is_away(&error) => Vec::new(),
        read => read.map_err(|error| unreadable(Path::new(&dir), &error))?,
    };
    let mut dropped: Vec<_> = entries
        .iter()
        .map(fs::DirEntry::path)
        .filter(|path| path.extension().is_some_and(|end| end == "yaml" || end == "yml"))
        .collect();
    dropped.sort();
    for file in dropped {
        let read = fs::read(&file);
        add(root, &mut settings, &file, read)?;
    }
    Ok(settings)
}

/// The settings from the default configuration file and the environment.
pub(crate) fn machine(mut root: Command) -> Result<Settings, Fatal> {
    root.build();
    let mut settings = files(&root, None, false)?;
    settings.extend(variables(environment()));
    Ok(settings)
}

fn unreadable(path: &Path, error: &io::Error) -> Fatal {
    Fatal(format!("{}: {error}; make it readable, or name another with --config", path.display()))
}

fn add(
    root: &Command,
    settings: &mut Settings,
    file: &Path,
    read: io::Result<Vec<u8>>,
) -> Result<(), Fatal> {
    let bad = |why: &str| Fatal(format!("{}: {why}", file.display()));
    let text = read.map_err(|error| unreadable(file, &error))?;
    let tree: Option<Map<String, Value>> = knarr_yaml_core::Document::strict(&text)
        .map_err(String::from)
        .and_then(|it| it.decode())
        .map_err(|why| bad(&why))?;
    let mut tree = kubelet_config::flags(tree.unwrap_or_default()).map_err(|why| bad(&why))?;
    for (old, new) in RENAMED {
        if tree.contains_key(new) {
            tree.remove(old);
        }
    }
    for (key, value) in tree {
        let name = key.trim_end_matches('+');
        let name = RENAMED.iter().find(|(old, _)| *old == name).map_or(name, |(_, new)| new);
        if !is_known(root, name) {
            return Err(bad(&format!("unknown key: no command has a flag --{name}")));
        }
        let mut values = words(&value).ok_or_else(|| {
            bad(&format!("{name}: expected a value or a list of values, in the syntax of --{name}"))
        })?;
        if key.ends_with('+') {
            let before = settings.get(name).map(|setting| setting.values.clone());
            values.splice(0..0, before.unwrap_or_default());
        }
        let origin = file.display().to_string();
        settings.insert(name.to_owned(), Setting { values, origin });
    }
    Ok(())
}

fn is_known(command: &Command, name: &str) -> bool {
    flag(command, name).is_some()
        || command.get_subcommands().any(|inner| inner.get_name() != APART && is_known(inner, name))
}

/// Converts a YAML value to flag values.
fn words(value: &Value) -> Option<Vec<String>> {
    match value {
        Value::Null => Some(Vec::new()),
        Value::String(text) => Some(vec![text.clone()]),
        Value::Bool(_) | Value::Number(_) => Some(vec![value.to_string()]),
        Value::Array(list) => {
            let inner = list.iter().map(words);
            inner
                .map(|words| words.filter(|words| words.len() == 1))
                .collect::<Option<Vec<_>>>()
                .map(|lists| lists.concat())
        }
        Value::Object(_) => None,
    }
}

fn with_current_names(mut settings: Settings) -> Settings {
    for (old, new) in RENAMED {
        if let Some(setting) = settings.remove(old) {
            settings.entry(new.to_owned()).or_insert(setting);
        }
    }
    settings
}

/// The settings of a named cluster, except for the `fixed` flags. Its `chosen.yaml` keeps the old
/// flag names, so that earlier releases can read it.
fn of_cluster(name: &str, command: &str, mut fixed: BTreeSet<&str>) -> Result<Settings, Fatal> {
    for (old, new) in RENAMED {
        if fixed.contains(new) {
            fixed.insert(old);
        }
    }
    let setting = |value| Setting { values: vec![value], origin: format!("--name {name}") };
    let flags = named_clusters::settings(name, command, &fixed)?.into_iter();
    Ok(with_current_names(flags.map(|(flag, value)| (flag, setting(value))).collect()))
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory as _, Parser as _};

    use super::*;
    use crate::cli::Cli;
    use crate::cli::Command as Subcommand;

    #[test]
    fn import_name_is_the_cluster_if_there_is_one() {
        for (line, wanted, taken) in [
            ("--name dev x.tar", "--name dev x.tar", Some("cluster;")),
            ("--name mine x.tar", "--image-name mine x.tar", Some("names the image")),
            ("x.tar --name=mine:1", "x.tar --image-name=mine:1", Some("names the image")),
            ("--name new --image-name a x.tar", "--name new --image-name a x.tar", None),
        ] {
            let mut words: Vec<String> = line.split(' ').map(Into::into).collect();
            let note = resolve_import_name(&mut words, |name| name == "dev");
            assert_eq!(words.join(" "), wanted);
            assert_eq!(note.is_some(), taken.is_some(), "{line}");
            assert!(note.unwrap_or_default().contains(taken.unwrap_or_default()), "{line}");
        }
    }

    #[test]
    fn renamed_flags_are_read_under_both_names() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (config, variable, flag, port) in [
            ("", "", "", 10250),
            ("node-port: 1", "", "", 1),
            ("kubelet-port: 2", "", "", 2),
            ("{node-port: 1, kubelet-port: 2}", "", "", 2),
            ("kubelet-port: 2", "KNARR_NODE_PORT", "", 3),
            ("node-port: 1", "KNARR_KUBELET_PORT", "", 3),
            ("kubelet-port: 2", "KNARR_KUBELET_PORT", "--node-port=4", 4),
            ("node-port: 1", "KNARR_NODE_PORT", "--kubelet-port=4", 4),
        ] {
            fs::write(&file, config).unwrap();
            let line = format!("knarr up --config={} {flag}", file.path().display());
            let Subcommand::Up(flags) = parse(&line, variable, "3") else { panic!("{line}") };
            assert_eq!(flags.node.kubelet_port, port, "{config} {variable} {flag}");
            assert_eq!(flags.node.configuration.0["port"], port);
        }
        for (flag, variable) in [("--drain", ""), ("--stop-containers", ""), ("", "KNARR_DRAIN")] {
            let line = format!("knarr down --config=/dev/null {flag}");
            let Subcommand::Down(flags) = parse(&line, variable, "true") else { panic!("{line}") };
            assert!(flags.stop_containers, "{flag} {variable}");
        }
    }

    fn parse(line: &str, variable: &str, value: &str) -> Subcommand {
        let args = line.split_whitespace().map(Into::into).collect();
        let env = [(variable.to_owned(), value.to_owned())].into_iter();
        Cli::try_parse_from(Completed::of(Cli::command(), args, env).unwrap().args).unwrap().command
    }

    #[test]
    fn a_server_ignores_an_agents_token() {
        for (line, set, has_token) in [
            ("server", "SERVER TOKEN", false),
            ("up", "SERVER TOKEN", false),
            ("agent", "SERVER TOKEN", true),
            ("server", "SERVER TOKEN JOIN", true),
            ("server --join=x", "SERVER TOKEN", true),
            ("server", "TOKEN", false),
        ] {
            let args = format!("knarr {line} --config=/dev/null");
            let env = set.split(' ').map(|name| (format!("KNARR_{name}"), "x".to_owned()));
            let completed =
                Completed::of(Cli::command(), args.split(' ').map(Into::into).collect(), env)
                    .unwrap();
            assert_eq!(completed.added.contains_key("token"), has_token, "{line} with {set}");
        }
    }
}
