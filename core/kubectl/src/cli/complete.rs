//! Shell completion with cobra's protocol: the shell runs `kubectl __complete WORD...`, and reads
//! a candidate per line and then a directive.
//!
//! The rules of `complete` lines in the table:
//!
//! | Rule | Arguments |
//! | --- | --- |
//! | `objects [TYPE...]` | `TYPE NAME...` or `TYPE/NAME...` |
//! | `object [TYPE...]` | The same, with one name |
//! | `names TYPE` | One name of this type |
//! | `pod [container]` | `POD` or `TYPE/NAME`, and then a container |
//! | `contexts`, `clusters`, `users` | One entry of the kubeconfig |
//! | `words WORD...` | One of these words |

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_kubeconfig_core::Host;
use knarr_kubeconfig_core::kuberc::Kuberc;

use super::dispatch::expand_alias;
use super::invocation::Invocation;
use super::plugins::list_plugins;
use super::table::{Flag, Table};
use crate::Result;

/// The directive that lets the shell complete file names if there is no candidate.
const FILES: u8 = 0;
const NO_FILES: u8 = 4;

/// The answer to a shell. If there is a `lookup`, the caller performs it and calls
/// [`Completion::add`].
#[derive(Debug)]
pub struct Completion<'t> {
    /// The command line so far, for its connection flags.
    pub invocation: Invocation<'t>,
    /// The lookup for the server.
    pub lookup: Option<Lookup>,
    pub(super) candidates: Vec<(String, String)>,
    /// The incomplete word.
    typed: String,
    /// The prefix of looked-up names, such as `pod/`.
    prefix: String,
    directive: u8,
}

/// Candidates that only the server knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The resources that can be read, as `PLURAL[.GROUP]`.
    Types,
    /// The names of the objects of a type.
    Names(String),
    /// The containers of a Pod, which is given as `NAME` or `TYPE/NAME`.
    Containers(String),
}

pub(super) fn complete<'t>(
    table: &'t Table,
    host: &dyn Host,
    kuberc: &Kuberc,
    words: &[String],
) -> Completion<'t> {
    let (typed, before) = words.split_last().map_or(("", &[][..]), |it| (it.0.as_str(), it.1));
    let before = expand_alias(table, kuberc, before).map_or_else(|_| before.to_vec(), |it| it.0);
    let (command, mut rest) = table.find(&before);
    let mut invocation = Invocation::new(table, command);
    invocation.plugin_policy = kuberc.policy.clone();
    let pending = rest.last().and_then(|arg| named_flag(&invocation, arg));
    let pending = pending.filter(|flag| flag.bare_value().is_none());
    rest.truncate(rest.len() - usize::from(pending.is_some()));
    let is_valid = invocation.parse(&rest).is_ok() && invocation.dash.is_none();
    let inline = typed.split_once('=').and_then(|it| Some((named_flag(&invocation, it.0)?, it.1)));
    let mut completion = Completion {
        invocation,
        lookup: None,
        candidates: Vec::new(),
        typed: inline.map_or(typed, |it| it.1).to_string(),
        prefix: String::new(),
        directive: NO_FILES,
    };
    match pending.or(inline.map(|it| it.0)) {
        _ if !is_valid => completion.directive = FILES,
        Some(flag) => completion.flag_value(host, flag),
        None if typed.starts_with('-') => completion.flag_names(),
        None => {
            completion.subcommands(host, kuberc);
            completion.argument(host);
        }
    }
    completion
}

fn named_flag<'t>(invocation: &Invocation<'t>, arg: &str) -> Option<&'t Flag> {
    let (table, command) = (invocation.table, invocation.command);
    match (arg.strip_prefix("--"), arg.as_bytes()) {
        (Some(name), _) => table.long(command, name),
        (None, [b'-', letter]) => table.short(command, char::from(*letter)),
        _ => None,
    }
}

impl Completion<'_> {
    /// Adds the results of the lookup. Those that do not fit, or are already given, are dropped.
    pub fn add<S: AsRef<str>>(&mut self, names: impl IntoIterator<Item = S>) {
        for name in names {
            let candidate = format!("{}{}", self.prefix, name.as_ref());
            if !self.invocation.args.contains(&candidate) {
                self.offer(&candidate, "");
            }
        }
    }

    /// The text for standard output.
    pub fn render(&self) -> String {
        let line = |(word, help): &(String, String)| match help.as_str() {
            "" => format!("{word}\n"),
            help => format!("{word}\t{help}\n"),
        };
        format!("{}:{}\n", self.candidates.iter().map(line).collect::<String>(), self.directive)
    }

    fn offer(&mut self, word: &str, help: &str) {
        let is_new = self.candidates.iter().all(|known| known.0 != word);
        if word.starts_with(&self.typed) && is_new && !word.contains(char::is_control) {
            self.candidates.push((word.to_string(), help.to_string()));
        }
    }

    fn flag_names(&mut self) {
        let (table, command) = (self.invocation.table, self.invocation.command);
        for flag in table.flags(command).filter(|flag| !flag.is_deprecated()) {
            self.offer(&format!("--{}", flag.name), flag.help);
            if let Some(letter) = flag.shorthand {
                self.offer(&format!("-{letter}"), flag.help);
            }
        }
    }

    fn flag_value(&mut self, host: &dyn Host, flag: &Flag) {
        match (flag.name, self.invocation.args.first()) {
            ("namespace", _) => self.lookup = Some(Lookup::Names("namespace".to_string())),
            ("container", Some(pod)) => self.lookup = Some(Lookup::Containers(pod.clone())),
            ("context" | "cluster" | "user", _) => self.entries(host, &format!("{}s", flag.name)),
            _ => self.directive = FILES,
        }
    }

    fn entries(&mut self, host: &dyn Host, section: &str) {
        let config = self.invocation.sources(host).load(host).unwrap_or_default();
        match section {
            "contexts" => self.add(config.contexts.keys()),
            "clusters" => self.add(config.clusters.keys()),
            _ => self.add(config.users.keys()),
        }
    }

    fn subcommands(&mut self, host: &dyn Host, kuberc: &Kuberc) {
        let (table, command) = (self.invocation.table, self.invocation.command);
        let args = self.invocation.args.clone();
        if args.is_empty() {
            table.children(command).iter().for_each(|it| self.offer(it.name(), it.summary));
        }
        if command.path.is_empty() {
            let aliases = kuberc.aliases.iter().filter(|_| args.is_empty());
            aliases.for_each(|alias| self.offer(&alias.name, &alias.target.command));
            for plugin in list_plugins(table, host, &mut Vec::new()) {
                if let Some([word, ..]) = plugin.words().strip_prefix(&args[..]) {
                    self.offer(word, "Plugin");
                }
            }
        }
        self.candidates.sort();
    }

    fn argument(&mut self, host: &dyn Host) {
        let (command, args) = (self.invocation.command, self.invocation.args.clone());
        let names = |kind: &str| Some(Lookup::Names(kind.to_string()));
        match (command.completion.as_slice(), args.as_slice()) {
            ([], _) if self.candidates.is_empty() => self.directive = FILES,
            (["objects" | "object" | "pod", ..], _) if self.typed.contains('/') => {
                let kind = self.typed.split('/').next().unwrap_or_default();
                (self.lookup, self.prefix) = (names(kind), format!("{kind}/"));
            }
            (["objects" | "object"], []) => self.lookup = Some(Lookup::Types),
            (["objects" | "object" | "words", words @ ..], []) => self.add(words),
            (["objects", ..], [kind, ..]) | (["object", ..], [kind]) if !kind.contains('/') => {
                self.lookup = names(kind);
            }
            (["names", kind], []) => self.lookup = names(kind),
            (["pod", ..], []) => self.lookup = names("pod"),
            (["pod", "container"], [pod]) => self.lookup = Some(Lookup::Containers(pod.clone())),
            ([section @ ("contexts" | "clusters" | "users")], []) => self.entries(host, section),
            _ => {}
        }
    }
}

/// The script of `kubectl completion SHELL`.
pub fn script(invocation: &Invocation<'_>) -> Result<&'static str> {
    match invocation.args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["bash"] => Ok(include_str!("../../data/completion.bash")),
        ["zsh"] => Ok(include_str!("../../data/completion.zsh")),
        ["fish"] => Ok(include_str!("../../data/completion.fish")),
        ["powershell"] => Ok(include_str!("../../data/completion.ps1")),
        [] => Err(invocation.usage_error("Shell not specified.")),
        [other] => Err(invocation.usage_error(format!("Unsupported shell type {other:?}."))),
        _ => Err(invocation.usage_error("Too many arguments. Expected only the shell type.")),
    }
}
