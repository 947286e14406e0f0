//! Flags that are not on the command line: `KNARR_…` variables, a configuration file and the files
//! beside it. They are put in front of a person's own flags, so that there is one parser, one
//! table, and one set of messages.
//!
//! What counts, the strongest first: the command line, variables, what belongs to a cluster that is
//! asked for by `--name`, drop-ins (the last by name), the configuration file.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use clap::{Arg, ArgAction, Command, CommandFactory as _};
use serde_json::{Map, Value};

use crate::flags::Cli;
use crate::kubelet_config;
use crate::named;
use crate::process::Fatal;

/// The file that is read where `--config` names no other.
pub(crate) const FILE: &str = "/etc/knarr/config.yaml";
/// Commands whose flags have a source of their own.
const APART: &str = "etcd";
/// Commands that must not run without a configuration that exists: it may hold their protections.
const SERVING: [&str; 4] = ["up", "server", "kube-apiserver", "agent"];

/// A flag's values, and where they were found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Setting {
    pub(crate) values: Vec<String>,
    pub(crate) origin: String,
}

/// By the flags' names.
pub(crate) type Settings = BTreeMap<String, Setting>;

/// A command line with everything that was set elsewhere.
#[derive(Debug, Default)]
pub(crate) struct Completed {
    pub(crate) args: Vec<String>,
    /// Where the flags that were put in come from.
    pub(crate) added: Settings,
    /// Warnings to log.
    pub(crate) notes: Vec<String>,
}

impl Completed {
    /// Adds to a command line what variables and files say.
    ///
    /// # Errors
    /// A file cannot be read, or has a key that is no flag.
    pub(crate) fn of(
        mut args: Vec<String>,
        env: impl Iterator<Item = (String, String)>,
    ) -> Result<Self, Fatal> {
        let mut root = Cli::command();
        root.build();
        let (command, at) = command(&root, &args);
        if at == 0 || command.get_name() == APART {
            return Ok(Self { args, ..Self::default() });
        }
        let mut notes = Vec::new();
        if command.get_name() == "import" {
            notes.extend(resolve_import_name(&mut args[at..], |name| named::dir(name).exists()));
        }
        let own = OnTheLine::read(command, &args[1..]);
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
            added.extend(named::settings(&name, command.get_name(), &fixed)?);
        }
        added.extend(env);
        // A server shares its configuration with the agent on its machine.
        let joins = own.values.contains_key("join") || added.contains_key("join");
        if flag(command, "join").is_some() && !joins {
            let tokens = ["token", "token-file"].into_iter().filter_map(|name| added.remove(name));
            notes.extend(tokens.map(|Setting { origin, .. }| {
                format!("the token in {origin} is left to the agent; set `join` to join a server")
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

    /// Where a flag of which the parser complains was set, if not on the command line.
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

/// The innermost command of a line, and where its own words begin; 0 without one.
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

/// The flags that a person gave, by their names.
struct OnTheLine {
    values: BTreeMap<String, String>,
}

impl OnTheLine {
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

/// A flag and its value as one word; a switch that is off is none.
fn word(flag: &Arg, name: &str, value: &str) -> Option<String> {
    match (flag.get_action(), value) {
        (ArgAction::SetTrue, "true" | "1") => Some(format!("--{name}")),
        (ArgAction::SetTrue, "false" | "0" | "") => None,
        // For the parser to complain of.
        _ => Some(format!("--{name}={value}")),
    }
}

/// `KNARR_SECURE_PORT` is `--secure-port`.
fn variables(env: impl Iterator<Item = (String, String)>) -> Settings {
    let named = env.filter_map(|(variable, value)| {
        let name = variable.strip_prefix("KNARR_")?.to_lowercase().replace('_', "-");
        Some((name, Setting { values: vec![value], origin: variable }))
    });
    named.filter(|(_, setting)| setting.values != [""]).collect()
}

/// The configuration file, then its drop-ins; only a file that was asked for must be there.
fn files(root: &Command, wanted: Option<PathBuf>, serves: bool) -> Result<Settings, Fatal> {
    // Whoever may not read the machine's file does without, as `knarr status` without root.
    let is_away = |error: &io::Error| {
        error.kind() == io::ErrorKind::NotFound
            || error.kind() == io::ErrorKind::PermissionDenied && !serves
    };
    let file = wanted.clone().unwrap_or_else(|| FILE.into());
    let mut settings = Settings::new();
    match fs::read_to_string(&file) {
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
        let read = fs::read_to_string(&file);
        add(root, &mut settings, &file, read)?;
    }
    Ok(settings)
}

/// What the machine's files and this process's variables say.
pub(crate) fn machine() -> Result<Settings, Fatal> {
    let mut root = Cli::command();
    root.build();
    let mut settings = files(&root, None, false)?;
    settings.extend(variables(crate::variables()));
    Ok(settings)
}

fn unreadable(path: &Path, error: &io::Error) -> Fatal {
    Fatal(format!("{}: {error}; make it readable, or name another with --config", path.display()))
}

fn add(
    root: &Command,
    settings: &mut Settings,
    file: &Path,
    read: io::Result<String>,
) -> Result<(), Fatal> {
    let bad = |why: &str| Fatal(format!("{}: {why}", file.display()));
    let text = read.map_err(|error| unreadable(file, &error))?;
    let tree: Option<Map<String, Value>> = knarr_pki::yaml(&text).map_err(|why| bad(&why))?;
    let tree = kubelet_config::flags(tree.unwrap_or_default()).map_err(|why| bad(&why))?;
    for (key, value) in tree {
        let name = key.trim_end_matches('+');
        if !is_known(root, name) {
            return Err(bad(&format!("no command has a flag --{name}")));
        }
        let mut values = words(&value).ok_or_else(|| {
            bad(&format!("{name}: a value or a list of values is wanted, as --{name} takes it"))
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

/// A value as it would be typed.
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

#[cfg(test)]
mod tests {
    use super::*;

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
            let completed = Completed::of(args.split(' ').map(Into::into).collect(), env).unwrap();
            assert_eq!(completed.added.contains_key("token"), has_token, "{line} with {set}");
        }
    }
}
