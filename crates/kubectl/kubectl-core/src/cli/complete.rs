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
//! | `pod ports` | The same, and then `LOCAL:REMOTE` ports |
//! | `copy` | `[NAMESPACE/]POD:` or a local path |
//! | `contexts`, `clusters`, `users` | One entry of the kubeconfig |
//! | `words WORD...` | One of these words |

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_kubeconfig_core::kuberc::Kuberc;
use knarr_kubeconfig_core::{FileKind, Host};

use super::dispatch::expand_alias;
use super::invocation::Invocation;
use super::plugins::{find_completer, list_plugins};
use super::table::{Flag, Table};
use crate::Result;

/// The directive that lets the shell complete file names if there is no candidate.
const FILES: u8 = 0;
/// The directive that adds no space after the candidate.
const NO_SPACE: u8 = 2;
const NO_FILES: u8 = 4;

const POD_OWNERS: &str = "daemonsets/ deployments/ pods/ jobs/ replicasets/ \
                          replicationcontrollers/ services/ statefulsets/";
const GET_FORMATS: &str = "json yaml kyaml name go-template go-template-file template templatefile \
                           jsonpath jsonpath-as-json jsonpath-file custom-columns \
                           custom-columns-file wide";

/// The answer to a shell. If there is a `lookup`, the caller performs it and calls
/// [`Completion::add`].
#[derive(Debug)]
pub struct Completion<'t> {
    /// The command line so far, for its connection flags.
    pub invocation: Invocation<'t>,
    /// The lookup for the server.
    pub lookup: Option<Lookup>,
    pub(super) has_descriptions: bool,
    candidates: Vec<(String, String)>,
    /// The incomplete word.
    typed: String,
    /// The prefix of looked-up names, such as `pod/`.
    prefix: String,
    /// The suffix of looked-up names, such as the `/` after a type.
    suffix: &'static str,
    /// The candidates that follow those of the lookup.
    deferred_candidates: Vec<String>,
    directive: u8,
}

/// Candidates that only the server or a plugin knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The resources that can be read, as `PLURAL[.GROUP]`.
    Types,
    /// The names of the objects of a type.
    Names(String),
    /// The containers of a Pod, which is given as `NAME` or `TYPE/NAME`.
    Containers(String),
    /// The ports of a Service, or of the containers of such a Pod.
    Ports(String),
    /// The Pods of a namespace.
    PodsIn(String),
    /// The namespaces as `NAME/`, and the Pods as `NAME:`.
    CopySources,
    /// The lines that a plugin's `kubectl_complete-NAME` prints.
    Plugin {
        /// The program's path.
        program: String,
        /// The words after the plugin's name.
        args: Vec<String>,
    },
}

pub(super) fn complete<'t>(
    table: &'t Table,
    host: &dyn Host,
    kuberc: &Kuberc,
    words: &[String],
) -> Completion<'t> {
    let (typed, before) = match words.split_last() {
        Some((last, before)) => (last.as_str(), before),
        None => ("", words),
    };
    let before = match expand_alias(table, kuberc, before) {
        Ok((expanded, ..)) => expanded,
        Err(_) => before.to_vec(),
    };

    let (command, mut rest) = table.find(&before);
    let mut invocation = Invocation::new(table, command);
    invocation.plugin_policy = kuberc.policy.clone();

    // The word being typed may be a flag's value: `--flag VALUE` or `--flag=VALUE`.
    let last_flag = rest.last().and_then(|arg| named_flag(&invocation, arg));
    let pending_flag = last_flag.filter(|flag| flag.bare_value().is_none());
    if pending_flag.is_some() {
        rest.pop();
    }
    let is_valid = invocation.parse(&rest).is_ok() && invocation.dash.is_none();

    let assignment = typed.split_once('=');
    let (inline_flag, inline_value) =
        assignment.and_then(|(name, value)| Some((named_flag(&invocation, name)?, value))).unzip();

    let mut completion = Completion {
        invocation,
        lookup: None,
        suffix: "",
        deferred_candidates: Vec::new(),
        has_descriptions: true,
        candidates: Vec::new(),
        typed: inline_value.unwrap_or(typed).to_string(),
        prefix: String::new(),
        directive: NO_FILES,
    };

    if command.path.is_empty()
        && let Some((program, mut args)) = find_completer(host, &before)
    {
        args.push(typed.to_string());
        completion.lookup = Some(Lookup::Plugin { program, args });
        completion.directive = FILES;
        return completion;
    }

    match pending_flag.or(inline_flag) {
        _ if !is_valid => completion.directive = FILES,
        Some(flag) => completion.offer_flag_values(host, flag),
        None if typed.starts_with('-') => completion.offer_flag_names(),
        None => {
            completion.offer_subcommands(host, kuberc);
            completion.offer_arguments(host);
        }
    }
    completion
}

fn named_flag<'t>(invocation: &Invocation<'t>, arg: &str) -> Option<&'t Flag> {
    let table = invocation.table;
    let command = invocation.command;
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
            let name = name.as_ref();
            let candidate = match &self.lookup {
                Some(Lookup::Plugin { .. }) => {
                    self.add_plugin_line(name);
                    continue;
                }
                Some(Lookup::Ports(_)) if self.typed.is_empty() => format!("{name}:{name}"),
                _ => format!("{}{name}{}", self.prefix, self.suffix),
            };
            if !self.invocation.args.contains(&candidate) {
                self.offer(&candidate, "");
            }
        }

        if self.candidates.is_empty() && !self.deferred_candidates.is_empty() {
            self.directive |= NO_SPACE;
        }
        core::mem::take(&mut self.deferred_candidates).iter().for_each(|word| self.offer(word, ""));
    }

    /// A plugin filters its own candidates, and may end with a directive.
    fn add_plugin_line(&mut self, line: &str) {
        let (word, help) = line.split_once('\t').unwrap_or((line, ""));
        match word.strip_prefix(':').and_then(|number| number.parse().ok()) {
            Some(directive) => self.directive = directive,
            None if word.is_empty() => {}
            None => self.candidates.push((word.to_string(), help.to_string())),
        }
    }

    /// The text for standard output.
    pub fn render(&self) -> String {
        let line = |(word, help): &(String, String)| match help.as_str() {
            "" => format!("{word}\n"),
            _ if !self.has_descriptions => format!("{word}\n"),
            help => format!("{word}\t{help}\n"),
        };
        format!("{}:{}\n", self.candidates.iter().map(line).collect::<String>(), self.directive)
    }

    fn offer(&mut self, word: &str, help: &str) {
        let fits = word.starts_with(&self.typed) && !word.contains(char::is_control);
        if fits && self.candidates.iter().all(|known| known.0 != word) {
            self.candidates.push((word.to_string(), help.to_string()));
        }
    }

    fn offer_flag_names(&mut self) {
        let table = self.invocation.table;
        let command = self.invocation.command;
        for flag in table.flags(command).filter(|flag| !flag.is_deprecated()) {
            self.offer(&format!("--{}", flag.name), flag.help);
            if let Some(letter) = flag.shorthand {
                self.offer(&format!("-{letter}"), flag.help);
            }
        }
    }

    fn offer_flag_values(&mut self, host: &dyn Host, flag: &Flag) {
        match (flag.name, self.invocation.args.first()) {
            ("namespace", _) => self.lookup = Some(Lookup::Names("namespace".to_string())),
            ("container", Some(pod)) => self.lookup = Some(Lookup::Containers(pod.clone())),
            ("context" | "cluster" | "user", _) => self.entries(host, &format!("{}s", flag.name)),
            ("output", _) if self.invocation.command.path == "get" => {
                self.add(GET_FORMATS.split(' '))
            }
            ("subresource", _) => self.add(["status", "scale", "resize"]),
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

    fn offer_subcommands(&mut self, host: &dyn Host, kuberc: &Kuberc) {
        let table = self.invocation.table;
        let command = self.invocation.command;
        let args = self.invocation.args.clone();
        if args.is_empty() {
            table.children(command).iter().for_each(|it| self.offer(it.name(), it.summary));
        }

        if command.path.is_empty() {
            if args.is_empty() {
                for alias in &kuberc.aliases {
                    self.offer(&alias.name, &alias.target.command);
                }
            }
            for plugin in list_plugins(table, host, &mut Vec::new()) {
                if let Some([word, ..]) = plugin.words().strip_prefix(&args[..]) {
                    self.offer(word, "Plugin");
                }
            }
        }

        self.candidates.sort();
    }

    fn offer_arguments(&mut self, host: &dyn Host) {
        let command = self.invocation.command;
        let args = self.invocation.args.clone();
        let names = |kind: &str| Some(Lookup::Names(kind.to_string()));

        // Matches the command's completion rule against the arguments that are already complete.
        match (command.completion.as_slice(), args.as_slice()) {
            ([], _) if self.candidates.is_empty() => self.directive = FILES,
            (["objects" | "object" | "pod", ..], _) if self.typed.contains('/') => {
                let kind = self.typed.split('/').next().unwrap_or_default();
                self.lookup = names(kind);
                self.prefix = format!("{kind}/");
            }
            (["objects" | "object"], []) => {
                let listed = self.typed.rfind(',').map_or("", |comma| &self.typed[..=comma]);
                self.lookup = Some(Lookup::Types);
                self.prefix = listed.to_string();
            }
            (["objects", types @ ..], [first, ..]) if first.contains('/') => {
                self.suffix = "/";
                self.directive = NO_FILES | NO_SPACE;
                self.lookup = types.is_empty().then_some(Lookup::Types);
                self.add(types);
            }
            (["objects" | "object" | "words", words @ ..], []) => self.add(words),
            (["objects", ..], [kind, ..]) | (["object", ..], [kind]) if !kind.contains('/') => {
                self.lookup = names(kind);
            }
            (["names", kind], []) => self.lookup = names(kind),
            (["pod", ..], []) => {
                self.lookup = names("pod");
                self.deferred_candidates = POD_OWNERS.split(' ').map(String::from).collect();
            }
            (["pod", "ports"], [pod, ..]) => {
                self.prefix = format!("{}:", self.typed.split(':').next().unwrap_or_default());
                self.lookup = Some(Lookup::Ports(pod.clone()));
            }
            (["copy"], _) => self.copy_argument(host),
            (["pod", "container"], [pod]) => self.lookup = Some(Lookup::Containers(pod.clone())),
            ([section @ ("contexts" | "clusters" | "users")], []) => self.entries(host, section),
            _ => {}
        }
    }

    fn copy_argument(&mut self, host: &dyn Host) {
        self.directive = NO_SPACE;
        let typed = self.typed.as_str();
        // Only a first argument that may still become a Pod's name is completed here.
        if !self.invocation.args.is_empty()
            || typed.starts_with(['/', '.', '~'])
            || typed.contains(':')
        {
            return;
        }

        if let Some((namespace, _)) = typed.split_once('/') {
            self.lookup = Some(Lookup::PodsIn(namespace.to_string()));
            self.prefix = format!("{namespace}/");
            self.suffix = ":";
            return;
        }

        // The shell completes files only if there is no candidate.
        let files = host.list(".").unwrap_or_default().into_iter();
        let files =
            files.map(|(name, kind)| if kind == FileKind::Directory { name + "/" } else { name });
        self.deferred_candidates =
            if typed.is_empty() { ["./", "/"].map(String::from).into() } else { files.collect() };
        self.lookup = Some(Lookup::CopySources);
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
