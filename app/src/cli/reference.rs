//! Generates `docs/reference/cli.md` from the clap definitions and checks that it is current.
//! With `KNARR_BLESS=1` the test writes the file instead.

use std::fs;
use std::path::Path;

use clap::{Arg, Command, CommandFactory as _};
use knarr_config::settings::{COMMAND_LINE_ONLY, FILE, RENAMED};

use crate::cli::{Cli, help};

const TABLE_HEAD: &str = "\
| Flag | Default | Configuration key | Environment variable | Description |
| --- | --- | --- | --- | --- |
";

/// Escapes text for a Markdown paragraph or table cell, and joins its lines.
fn escape(text: &str) -> String {
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|");
    let parts = text.split('`').enumerate().map(|(at, part)| match at % 2 {
        0 => part.replace('<', "&lt;").replace('*', "\\*"),
        _ => part.to_owned(),
    });
    parts.collect::<Vec<_>>().join("`")
}

fn code(text: &str) -> String {
    if text.is_empty() { String::new() } else { escape(&format!("`{text}`")) }
}

/// For example `-o, --output OUTPUT` or `--witness[=BOOL]`.
fn synopsis(arg: &Arg) -> String {
    let value = arg.get_value_names().and_then(<[_]>::first);
    let value = value.filter(|_| arg.get_action().takes_values());
    let short = arg.get_short().map(|short| format!("-{short},"));
    let long = arg.get_long().map(|long| format!("--{long}"));
    if let (true, Some(long), Some(value)) = (arg.is_require_equals_set(), &long, value) {
        return format!("{long}[={value}]");
    }
    let words = [short, long, value.map(ToString::to_string)];
    words.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

fn description(arg: &Arg) -> String {
    let help = arg.get_long_help().or(arg.get_help()).map(ToString::to_string);
    let mut text = escape(&help.unwrap_or_default()).trim_end_matches('.').to_owned() + ".";
    let values = arg.get_possible_values();
    let values: Vec<_> =
        values.iter().filter(|it| !it.is_hide_set()).map(|it| code(it.get_name())).collect();
    if arg.get_action().takes_values() && !values.is_empty() {
        text += &format!(" One of {}.", values.join(", "));
    }
    if let Some(variable) = arg.get_env() {
        text += &format!(" Also read from `{}`.", variable.to_string_lossy());
    }
    text
}

fn row(arg: &Arg, path: &str) -> String {
    let prefix = if path == "knarr etcd" { "ETCD_" } else { "KNARR_" };
    let is_setting =
        |flag: &&str| !COMMAND_LINE_ONLY.contains(flag) && (path, *flag) != ("knarr why", "wait");
    let defaults = arg.get_default_values().iter().map(|value| value.to_string_lossy());
    let default = defaults.collect::<Vec<_>>().join(",");
    let key = arg.get_long().filter(is_setting).unwrap_or_default();
    let variable = match key {
        "" => String::new(),
        key => format!("{prefix}{}", key.to_uppercase().replace('-', "_")),
    };
    let cells = [code(&synopsis(arg)), code(&default), code(key), code(&variable)];
    format!("| {} | {} |\n", cells.join(" | "), description(arg))
}

/// A flag, and the commands in which it has this row.
struct Flag {
    row: String,
    /// Its section under "Shared flags": its first help heading, or else its name.
    section: String,
    commands: Vec<String>,
}

/// A command and its visible subcommands, each with its path, such as `knarr store log`.
fn commands(command: &Command, path: String) -> Vec<(String, &Command)> {
    let mut all = vec![(path.clone(), command)];
    for inner in command.get_subcommands().filter(|inner| !inner.is_hide_set()) {
        all.extend(commands(inner, format!("{path} {}", inner.get_name())));
    }
    all
}

fn visible_args(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|arg| !arg.is_hide_set())
}

/// The flags that have the same row in several commands. Positional arguments are never shared.
fn shared_flags(commands: &[(String, &Command)]) -> Vec<Flag> {
    let mut flags: Vec<Flag> = Vec::new();
    for (path, command) in commands {
        for arg in visible_args(command) {
            let Some(long) = arg.get_long() else { continue };
            let row = row(arg, path);
            if let Some(flag) = flags.iter_mut().find(|flag| flag.row == row) {
                flag.commands.push(path.clone());
                continue;
            }

            let section = arg.get_help_heading().map_or(format!("`--{long}`"), str::to_owned);
            flags.push(Flag { row, section, commands: vec![path.clone()] });
        }
    }

    flags.retain(|flag| flag.commands.len() > 1);
    flags
}

/// Renders every command with its own flags, and then the shared flags.
fn render(root: &Command, out: &mut String) {
    let commands = commands(root, root.get_name().to_owned());
    let shared = shared_flags(&commands);

    for (path, command) in &commands {
        render_summary(command, path, out);
        render_own_flags(command, path, &shared, out);
    }
    render_shared_flags(&shared, out);
}

fn render_summary(command: &Command, path: &str, out: &mut String) {
    let about = command.get_long_about().or(command.get_about()).map(ToString::to_string);
    let about = escape(&about.unwrap_or_default());
    *out += &format!("\n## {path}\n\n{}.\n", about.trim_end_matches('.'));

    let aliases: Vec<_> = command.get_visible_aliases().map(code).collect();
    if !aliases.is_empty() {
        *out += &format!("\nAliases: {}.\n", aliases.join(", "));
    }

    let examples = help::examples(path);
    if !examples.is_empty() && !command.has_subcommands() {
        let lines = examples.iter().map(|it| format!("# {}\n{}\n", it.purpose, it.line));
        *out += &format!("\n```sh\n{}```\n", lines.collect::<String>());
    }
}

/// Renders a table of the command's own flags for each help heading, and links to its shared ones.
fn render_own_flags(command: &Command, path: &str, shared: &[Flag], out: &mut String) {
    let mut own = Vec::new();
    let mut links = Vec::new();
    for arg in visible_args(command) {
        let row = row(arg, path);
        let Some(Flag { section, .. }) = shared.iter().find(|flag| flag.row == row) else {
            own.push((arg.get_help_heading(), row));
            continue;
        };

        let anchor = section.to_lowercase().replace(' ', "-").replace('`', "");
        let link = format!("[{section}](#{anchor})");
        if !links.contains(&link) {
            links.push(link);
        }
    }

    for (heading, rows) in group_in_order(own) {
        // Not a Markdown heading, which would take the anchor of the shared section.
        if let Some(heading) = heading {
            *out += &format!("\n**{heading}**\n");
        }
        *out += &format!("\n{TABLE_HEAD}{}", rows.concat());
    }
    if !links.is_empty() {
        *out += &format!("\nShared flags: {}.\n", links.join(", "));
    }
}

/// Renders each section with one table for each set of commands. Single flags come last.
fn render_shared_flags(shared: &[Flag], out: &mut String) {
    let mut sections = group_in_order(shared.iter().map(|flag| (flag.section.as_str(), flag)));
    sections.sort_by_key(|(section, _)| section.starts_with('`').then_some(*section));

    *out += "\n## Shared flags\n";
    for (section, flags) in sections {
        *out += &format!("\n### {section}\n");
        let rows = flags.iter().map(|flag| (&flag.commands, flag.row.as_str()));
        for (commands, rows) in group_in_order(rows) {
            let commands = Vec::from_iter(commands.iter().map(|path| code(path))).join(", ");
            *out += &format!("\nFor {commands}:\n\n{TABLE_HEAD}{}", rows.concat());
        }
    }
}

/// Groups values by key, in the order in which the keys first occur.
fn group_in_order<K: PartialEq, V>(pairs: impl IntoIterator<Item = (K, V)>) -> Vec<(K, Vec<V>)> {
    let mut groups: Vec<(K, Vec<V>)> = Vec::new();
    for (key, value) in pairs {
        match groups.iter_mut().find(|(known, _)| *known == key) {
            Some((_, values)) => values.push(value),
            None => groups.push((key, vec![value])),
        }
    }
    groups
}

fn reference() -> String {
    let renamed = RENAMED.map(|(old, new)| format!("`{old}` for `{new}`")).join(", ");
    let mut out = format!(
        "# Command-line reference\n\n\
         <!-- Generated by app/src/cli/reference.rs. Do not edit. -->\n\n\
         A flag can also be set by an environment variable or in the configuration file. The \
         order of precedence is: command line, environment, the settings of a cluster selected \
         with `--name`, drop-in files in `{FILE}.d/`, `{FILE}`. A key that ends in `+` appends \
         to a list.\n\n\
         `knarr etcd` follows etcd instead: it reads `ETCD_` variables, or the file given by \
         `--config-file`.\n\n\
         Former names still work as flags, keys and variables: {renamed}.\n\n\
         The flags of `knarr` itself apply to every subcommand. Each command lists its own \
         flags, and links to the [shared flags](#shared-flags) that it takes.\n"
    );

    // Not built, so that global flags are listed once and `help` not at all.
    render(&Cli::command(), &mut out);
    out
}

#[test]
fn cli_reference_is_up_to_date() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference");
    let file = dir.join("cli.md");
    let text = reference();
    if std::env::var("KNARR_BLESS").is_ok_and(|value| value == "1") {
        fs::create_dir_all(dir).unwrap();
        return fs::write(file, text).unwrap();
    }
    let is_current = fs::read_to_string(file).is_ok_and(|old| old == text);
    assert!(is_current, "docs/reference/cli.md is out of date: run this test with KNARR_BLESS=1");
}

#[test]
fn own_flags_are_described_in_place_and_shared_flags_once() {
    let command = |name, port_help| {
        let name_flag = Arg::new("name").long("name").help("Name of the cluster");
        Command::new(name).arg(name_flag).arg(Arg::new("port").long("port").help(port_help))
    };
    let root = Command::new("tool").subcommands([command("a", "Listen"), command("b", "Connect")]);

    let mut page = String::new();
    render(&root, &mut page);

    let (own, shared) = page.split_once("## Shared flags").unwrap();
    for help in ["Listen", "Connect"] {
        let end = format!("| {help}. |\n\nShared flags: [`--name`](#--name).\n");
        assert!(own.contains(&end), "{page}");
    }
    assert!(shared.contains("### `--name`\n\nFor `tool a`, `tool b`:"), "{page}");
    assert_eq!(page.matches("Name of the cluster").count(), 1, "{page}");
}

#[test]
fn flags_have_no_generated_placeholders() {
    let mut commands = vec![Cli::command()];
    while let Some(command) = commands.pop() {
        for arg in command.get_arguments().filter(|arg| !arg.is_hide_set() && !arg.is_positional())
        {
            // clap's placeholder is the field's name. That suits `--port PORT`, but no switch.
            let generated = arg.get_id().as_str().to_uppercase();
            let is_unclear = generated.contains('_') || arg.is_require_equals_set();
            let text = synopsis(arg);
            assert!(!(is_unclear && text.contains(&generated)), "{text} needs a value_name");
        }
        commands.extend(command.get_subcommands().filter(|inner| !inner.is_hide_set()).cloned());
    }
}
