//! The commands and flags of `data/commands.txt`, and the search for a command among arguments.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_kubeconfig_core::Host;

use super::value::FlagType;

const COMMANDS: &str = include_str!("../../data/commands.txt");

/// All commands. The first is the root, whose flags are global.
#[derive(Clone, Debug)]
pub struct Table {
    commands: Vec<Command>,
}

/// A command.
#[derive(Clone, Debug, Default)]
pub struct Command {
    /// Its words after `kubectl`, such as `create secret tls`.
    pub path: &'static str,
    /// One line of help.
    pub summary: &'static str,
    /// Its arguments; `None` if it only groups other commands.
    pub usage: Option<&'static str>,
    /// Its own flags, sorted by name. They hide global flags of the same name.
    pub flags: Vec<Flag>,
    pub(super) aliases: Vec<&'static str>,
    pub(super) suggested_for: Vec<&'static str>,
    pub(super) completion: Vec<&'static str>,
}

/// A flag.
#[derive(Clone, Copy, Debug)]
pub struct Flag {
    /// The long name, without dashes.
    pub name: &'static str,
    /// The one-letter name.
    pub shorthand: Option<char>,
    /// The type of its value.
    pub kind: FlagType,
    /// The default value; empty for the type's zero.
    pub default: &'static str,
    /// One line of help, or the warning of a deprecated flag.
    pub help: &'static str,
    attributes: &'static str,
}

impl Flag {
    /// The value of an attribute, which is empty for one such as `required`.
    pub(super) fn attribute(&self, name: &str) -> Option<&'static str> {
        let mut pairs = self.attributes.split(' ').map(|it| it.split_once('=').unwrap_or((it, "")));
        pairs.find(|(key, _)| *key == name).map(|(_, value)| value)
    }

    /// The value that the flag has without `=VALUE`. Such a flag never takes the next argument.
    pub(super) fn bare_value(&self) -> Option<&'static str> {
        if self.kind == FlagType::Bool { Some("true") } else { self.attribute("bare") }
    }

    /// Whether help and completion leave the flag out.
    pub fn is_deprecated(&self) -> bool {
        self.attribute("deprecated").is_some()
    }

    fn parse(line: &'static str) -> Self {
        let (spec, help) = line.split_once(" # ").expect("a flag has a help text");
        let (shorthand, spec) = spec.split_once("--").expect("a flag has a long name");
        let (name, spec) = spec.split_once(' ').expect("a flag has a type");
        let (kind, attributes) = spec.split_once(' ').unwrap_or((spec, ""));
        let (kind, default) = kind.split_once('=').unwrap_or((kind, ""));
        let kind = FlagType::named(kind).expect("the type is one of the header's");
        Self { name, shorthand: shorthand.chars().nth(1), kind, default, help, attributes }
    }
}

impl Command {
    /// The last word of its path.
    pub fn name(&self) -> &'static str {
        self.path.rsplit(' ').next().unwrap_or_default()
    }

    /// `kubectl` and its path.
    pub fn full_name(&self) -> String {
        String::from(["kubectl", self.path].join(" ").trim_end())
    }

    fn parent_path(&self) -> Option<&'static str> {
        (!self.path.is_empty()).then(|| self.path.rsplit_once(' ').map_or("", |it| it.0))
    }

    fn add_line(&mut self, line: &'static str, shared: &BTreeMap<&str, Flag>) {
        let (keyword, rest) = line.split_once(' ').unwrap_or((line, ""));
        match keyword {
            "usage" => self.usage = Some(rest),
            "alias" => self.aliases.extend(rest.split(' ')),
            "suggest" => self.suggested_for.extend(rest.split(' ')),
            "complete" => self.completion.extend(rest.split(' ')),
            "flags" => self.flags.extend(rest.split(' ').map(|word| match word.split_once('=') {
                Some((name, default)) => Flag { default, ..shared[name] },
                None => shared[word],
            })),
            _ => self.flags.push(Flag::parse(line)),
        }
    }
}

impl Table {
    /// The commands, with the flags that the environment's feature gates enable.
    pub fn new(host: &dyn Host) -> Self {
        let mut shared_flags = BTreeMap::new();
        let mut commands = Vec::<Command>::new();
        // Indented lines belong to the last command; before the first, they define shared flags.
        for line in COMMANDS.lines() {
            if let Some((path, summary)) = line.strip_prefix("command").and_then(split_summary) {
                commands.push(Command { path, summary, ..Command::default() });
            } else if let Some(line) = line.strip_prefix(' ') {
                match commands.last_mut() {
                    Some(command) => command.add_line(line, &shared_flags),
                    None => shared_flags.extend([Flag::parse(line)].map(|flag| (flag.name, flag))),
                }
            }
        }

        let is_on = |gate| host.variable(gate).is_some_and(|it| it.eq_ignore_ascii_case("true"));
        for command in &mut commands {
            command.flags.retain(|flag| flag.attribute("gate").is_none_or(is_on));
            command.flags.sort_by_key(|flag| flag.name);
        }
        Self { commands }
    }

    /// All commands, in the order of the help.
    pub fn commands(&self) -> &[Command] {
        &self.commands
    }

    pub(super) fn root(&self) -> &Command {
        &self.commands[0]
    }

    pub(super) fn children(&self, parent: &Command) -> Vec<&Command> {
        self.commands.iter().filter(|it| it.parent_path() == Some(parent.path)).collect()
    }

    /// A command's own flags, and the global ones that they do not hide.
    pub(super) fn flags<'t>(&'t self, command: &'t Command) -> impl Iterator<Item = &'t Flag> {
        let is_hidden = |flag: &Flag| command.flags.iter().any(|local| local.name == flag.name);
        command.flags.iter().chain(self.root().flags.iter().filter(move |flag| !is_hidden(flag)))
    }

    /// A flag by its long name, in which `_` may stand for `-`.
    pub(super) fn long<'t>(&'t self, command: &'t Command, name: &str) -> Option<&'t Flag> {
        let name = name.replace('_', "-");
        self.flags(command).find(|flag| flag.name == name)
    }

    pub(super) fn short<'t>(&'t self, command: &'t Command, letter: char) -> Option<&'t Flag> {
        self.flags(command).find(|flag| flag.shorthand == Some(letter))
    }

    /// The innermost command that the arguments name, and the arguments without its words.
    pub(super) fn find(&self, args: &[String]) -> (&Command, Vec<String>) {
        let mut command = self.root();
        let mut args = args.to_vec();
        while let Some(at) = self.first_word(command, &args) {
            let word = args[at].as_str();
            let is_named = |child: &&Command| child.name() == word || child.aliases.contains(&word);
            let Some(child) = self.children(command).into_iter().find(is_named) else { break };
            command = child;
            args.remove(at);
        }
        (command, args)
    }

    /// The index of the first argument that is neither a flag nor a flag's value. As in cobra, a
    /// flag that `command` does not know is assumed to take a value.
    pub(super) fn first_word(&self, command: &Command, args: &[String]) -> Option<usize> {
        let mut args = args.iter().enumerate().take_while(|(_, arg)| *arg != "--");
        while let Some((index, arg)) = args.next() {
            if !arg.is_empty() && !arg.starts_with('-') {
                return Some(index);
            }
            if arg.contains('=') {
                continue;
            }

            let flag = match (arg.strip_prefix("--"), arg.as_bytes()) {
                (Some(name), _) => self.long(command, name),
                (None, [b'-', letter]) => self.short(command, char::from(*letter)),
                // Such as `-ojson`, which never takes the next argument.
                _ => continue,
            };
            if flag.is_none_or(|flag| flag.bare_value().is_none()) {
                args.next();
            }
        }
        None
    }
}

fn split_summary(line: &'static str) -> Option<(&'static str, &'static str)> {
    line.split_once(" # ").map(|(path, summary)| (path.trim_start(), summary))
}
