//! Help texts, in upstream's layout so that scripts can find a flag in them.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_gostd_core::spelling::distance;

use super::table::{Command, Flag, Table};
use super::value::FlagType;

pub(super) fn command(table: &Table, command: &Command) -> String {
    let name = command.full_name();
    let children = table.children(command);
    let mut sections = alloc::vec![format!("{}.\n", command.summary)];
    if !command.aliases.is_empty() {
        sections.push(format!("Aliases:\n{}, {}\n", command.name(), command.aliases.join(", ")));
    }

    if !children.is_empty() {
        let width = children.iter().map(|child| child.name().len()).max().unwrap_or_default();
        let line = |child: &&Command| format!("  {:width$}   {}\n", child.name(), child.summary);
        let lines: String = children.iter().map(line).collect();
        sections.push(format!("Available Commands:\n{lines}"));
    }

    // The root's flags are listed by `kubectl options`.
    if !command.path.is_empty() {
        let (extensions, options): (Vec<_>, Vec<_>) =
            command.flags.iter().copied().partition(|it| it.attribute("extension").is_some());
        if !options.is_empty() {
            sections.push(format!("Options:\n{}", flags(&options)));
        }
        if !extensions.is_empty() {
            sections.push(format!("Options of knarr's kubectl only:\n{}", flags(&extensions)));
        }
    }

    let usage = [name.as_str(), command.usage.unwrap_or("COMMAND"), "[options]"];
    sections.push(format!("Usage:\n  {}\n", usage.join(" ").replace("  ", " ")));

    let subcommand_hint = format!("Run \"{name} COMMAND --help\" for the help of a command.\n");
    let subcommand_hint = if children.is_empty() { "" } else { &subcommand_hint };
    sections.push(format!(
        "{subcommand_hint}Run \"kubectl options\" for the flags that all commands accept.\n"
    ));
    sections.join("\n")
}

pub(super) fn global_flags(table: &Table) -> String {
    format!("All commands accept these flags:\n\n{}", flags(&table.root().flags))
}

fn flags(flags: &[Flag]) -> String {
    let entry = |flag: &Flag| {
        let short = flag.shorthand.map(|letter| format!("-{letter}, ")).unwrap_or_default();
        format!("    {short}--{}={}:\n\t{}\n", flag.name, default(flag), flag.help)
    };
    flags.iter().filter(|flag| !flag.is_deprecated()).map(entry).collect::<Vec<_>>().join("\n")
}

fn default(flag: &Flag) -> String {
    match (flag.kind, flag.default) {
        (FlagType::String, text) => format!("'{text}'"),
        (FlagType::List | FlagType::Array | FlagType::Map, text) => format!("[{text}]"),
        (FlagType::Bool, "") => "false".to_string(),
        (FlagType::Int | FlagType::Int32, "") => "0".to_string(),
        (FlagType::Duration, "") => "0s".to_string(),
        (_, text) => text.to_string(),
    }
}

/// cobra's error, with the commands that the word resembles.
pub(super) fn unknown_command(table: &Table, word: &str) -> String {
    let mut text = format!("unknown command {word:?} for \"kubectl\"");

    let lower = word.to_lowercase();
    let resembles = |command: &&Command| {
        let name = command.name();
        let is_close = distance(&lower, name) <= 2 || name.starts_with(&lower);
        name != "help" && (is_close || command.suggested_for.contains(&lower.as_str()))
    };
    let similar: Vec<_> = table.children(table.root()).into_iter().filter(resembles).collect();

    if !similar.is_empty() {
        text += "\n\nDid you mean this?\n";
        text.extend(similar.iter().map(|command| format!("\t{}\n", command.name())));
    }
    text
}
