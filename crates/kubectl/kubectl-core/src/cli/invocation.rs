//! One parsed command line: the command, its arguments and the values of its flags.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use jiff::SignedDuration;
use knarr_kubeconfig_core::PluginPolicy;

use super::table::{Command, Flag, Table};
use super::value::FlagValue;
use crate::Error;

/// A command with its arguments and flags.
///
/// The accessors return a flag's value or its default. A flag that the command does not have reads
/// as empty, so that shared code needs no list of commands.
#[derive(Clone, Debug)]
pub struct Invocation<'t> {
    pub(super) table: &'t Table,
    /// The command.
    pub command: &'t Command,
    /// The arguments that are not flags, including those after `--`.
    pub args: Vec<String>,
    /// How many of `args` came before `--`.
    pub dash: Option<usize>,
    /// kuberc's policy for credential plugins.
    pub plugin_policy: PluginPolicy,
    /// Each occurrence of a flag, as ` --NAME=VALUE`, without credentials.
    recorded: String,
    given: BTreeMap<&'static str, FlagValue>,
    defaults: BTreeMap<&'static str, FlagValue>,
}

impl<'t> Invocation<'t> {
    pub(super) fn new(table: &'t Table, command: &'t Command) -> Self {
        let default = |flag: &Flag| {
            (flag.name, flag.kind.parse(flag.default).expect("a default fits its type"))
        };
        let defaults = table.flags(command).filter(|it| !it.default.is_empty()).map(default);

        Self {
            table,
            command,
            args: Vec::new(),
            dash: None,
            plugin_policy: PluginPolicy::AllowAll,
            recorded: String::new(),
            given: BTreeMap::new(),
            defaults: defaults.collect(),
        }
    }

    /// Reads the arguments that remain after the command's words.
    pub(super) fn parse(&mut self, args: &[String]) -> Result<(), String> {
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            if arg == "--" {
                self.dash = Some(self.args.len());
                self.args.extend(args.by_ref().cloned());
            } else if let Some(long) = arg.strip_prefix("--") {
                self.parse_long(long, &mut args)?;
            } else if let Some(letters) = arg.strip_prefix('-').filter(|it| !it.is_empty()) {
                self.parse_short(letters, &mut args)?;
            } else {
                self.args.push(arg.clone());
            }
        }
        Ok(())
    }

    fn parse_long(&mut self, long: &str, rest: &mut Args<'_>) -> Result<(), String> {
        if long.starts_with(['-', '=']) {
            return Err(format!("bad flag syntax: --{long}"));
        }
        let (name, value) = long.split_once('=').map_or((long, None), |it| (it.0, Some(it.1)));
        let flag = self.table.long(self.command, name);
        let flag = flag.ok_or_else(|| format!("unknown flag: --{name}"))?;
        let value = value.or(flag.bare_value()).or_else(|| rest.next().map(String::as_str));
        self.set(flag, value.ok_or_else(|| format!("flag needs an argument: --{name}"))?)
    }

    /// Reads a group such as `-it`, `-ojson` or `-o=json`.
    fn parse_short(&mut self, group: &str, rest: &mut Args<'_>) -> Result<(), String> {
        for (offset, letter) in group.char_indices() {
            let remaining = &group[offset..];
            let after = &group[offset + letter.len_utf8()..];
            let flag = self.table.short(self.command, letter);
            let flag =
                flag.ok_or_else(|| format!("unknown shorthand flag: {letter:?} in -{remaining}"))?;

            match (after.strip_prefix('=').filter(|value| !value.is_empty()), flag.bare_value()) {
                (Some(value), _) => return self.set(flag, value),
                (None, Some(bare)) => self.set(flag, bare)?,
                (None, None) if !after.is_empty() => return self.set(flag, after),
                (None, None) => {
                    let missing = || format!("flag needs an argument: {letter:?} in -{remaining}");
                    return self.set(flag, rest.next().ok_or_else(missing)?);
                }
            }
        }
        Ok(())
    }

    pub(super) fn set(&mut self, flag: &Flag, text: &str) -> Result<(), String> {
        let value = flag.kind.parse(text).map_err(|why| {
            let short = flag.shorthand.map(|letter| format!("-{letter}, ")).unwrap_or_default();
            format!("invalid argument {text:?} for \"{short}--{}\" flag: {why}", flag.name)
        })?;
        let has_proxy_credentials = flag.name == "proxy-url" && text.contains('@');
        let is_secret = matches!(flag.name, "token" | "password") || has_proxy_credentials;
        self.recorded +=
            &format!(" --{}={}", flag.name, if is_secret { "CLASSIFIED" } else { text });
        match self.given.get_mut(flag.name) {
            Some(earlier) => earlier.add(value),
            None => drop(self.given.insert(flag.name, value)),
        }
        Ok(())
    }

    /// Refuses missing required flags, and unsupported ones.
    pub(super) fn check_flags(&self) -> Result<(), Error> {
        for flag in self.table.flags(self.command) {
            let is_changed = self.given(flag.name).is_some_and(|value| value != flag.default);
            if is_changed && flag.attribute("unsupported").is_some() {
                return Err(format!("--{} is not supported by this kubectl", flag.name).into());
            }
        }
        let required = self.command.flags.iter().filter(|it| it.attribute("required").is_some());
        let missing: Vec<_> = required.map(|it| it.name).filter(|it| !self.is_set(it)).collect();
        let message = format!("required flag(s) \"{}\" not set", missing.join("\", \""));
        Error::when(!missing.is_empty(), &message)
    }

    /// Warnings about the flags that are set.
    pub(super) fn warnings(&self) -> impl Iterator<Item = String> {
        self.table.flags(self.command).filter(|flag| self.is_set(flag.name)).filter_map(|flag| {
            let Flag { name, help, .. } = flag;
            match (flag.is_deprecated(), flag.attribute("no-effect")) {
                (true, _) => Some(format!("Flag --{name} has been deprecated, {help}")),
                (false, Some(_)) => {
                    Some(format!("Warning: --{name} has no effect in this kubectl"))
                }
                (false, None) => None,
            }
        })
    }

    /// Whether the command line or kuberc sets a flag.
    pub fn is_set(&self, name: &str) -> bool {
        self.given.contains_key(name)
    }

    fn value(&self, name: &str) -> Option<&FlagValue> {
        let mut flags = self.table.commands().iter().flat_map(|command| &command.flags);
        debug_assert!(flags.any(|flag| flag.name == name), "no command has the flag --{name}");
        self.given.get(name).or_else(|| self.defaults.get(name))
    }

    /// The value of a string flag.
    pub fn text(&self, name: &str) -> &str {
        if let Some(FlagValue::Text(text)) = self.value(name) { text } else { "" }
    }

    /// The value of a string flag, if it is set.
    pub fn given(&self, name: &str) -> Option<&str> {
        self.is_set(name).then(|| self.text(name))
    }

    /// Whether a string flag is not empty.
    pub fn has(&self, name: &str) -> bool {
        !self.text(name).is_empty()
    }

    /// The value of a boolean flag.
    pub fn is_on(&self, name: &str) -> bool {
        self.value(name) == Some(&FlagValue::Bool(true))
    }

    /// The value of an integer flag.
    pub fn integer(&self, name: &str) -> i64 {
        if let Some(FlagValue::Int(value)) = self.value(name) { *value } else { 0 }
    }

    /// The value of a duration flag.
    pub fn duration(&self, name: &str) -> SignedDuration {
        if let Some(FlagValue::Duration(it)) = self.value(name) {
            *it
        } else {
            SignedDuration::ZERO
        }
    }

    /// The values of a list or array flag.
    pub fn list(&self, name: &str) -> &[String] {
        if let Some(FlagValue::List(list)) = self.value(name) { list } else { &[] }
    }

    /// The entries of a map or pairs flag.
    pub fn map(&self, name: &str) -> &BTreeMap<String, String> {
        static EMPTY: BTreeMap<String, String> = BTreeMap::new();
        if let Some(FlagValue::Map(map)) = self.value(name) { map } else { &EMPTY }
    }

    /// The value of a global string flag; empty if the command has its own flag of that name.
    pub fn global(&self, name: &str) -> String {
        let is_hidden = self.command.flags.iter().any(|flag| flag.name == name);
        if is_hidden { String::new() } else { self.text(name).to_string() }
    }

    /// The command line that `--record` stores as an object's change cause.
    pub fn change_cause(&self) -> String {
        let args: String = self.args.iter().map(|arg| format!(" {arg}")).collect();
        format!("{}{args}{}", self.command.full_name(), self.recorded)
    }

    /// An error that points to the command's help.
    pub fn usage_error(&self, message: impl core::fmt::Display) -> Error {
        format!("{message}\nSee '{} -h' for help and examples", self.command.full_name()).into()
    }
}

type Args<'a> = core::slice::Iter<'a, String>;
