//! kind's command lines, which follow the rules of Go's cobra. Arguments exclude the program name.

use alloc::string::String;
use alloc::vec::Vec;

/// The flags that take no separate value.
const SWITCHES: [&str; 10] = [
    "--all",
    "--all-clusters",
    "--help",
    "--internal",
    "--quiet",
    "--retain",
    "--version",
    "-A",
    "-h",
    "-q",
];

/// Moves the two command words before all flags, and resolves `--switch=BOOL`.
pub fn normalize(args: &[String]) -> Vec<String> {
    let mut command = Vec::new();
    let mut rest = Vec::new();

    let mut args = args.iter().map(String::as_str);
    while let Some(arg) = args.next() {
        match arg.split_once('=') {
            Some((flag, "true" | "1")) if SWITCHES.contains(&flag) => rest.push(flag),
            Some((flag, "false" | "0")) if SWITCHES.contains(&flag) => {}
            None if takes_next(arg) => rest.extend([arg].into_iter().chain(args.next())),
            _ if !arg.starts_with('-') && command.len() < 2 => command.push(arg),
            _ => rest.push(arg),
        }
    }
    command.into_iter().chain(rest).map(String::from).collect()
}

/// A short flag may have its value attached, as in `-v7`.
fn takes_next(arg: &str) -> bool {
    let is_bare_flag = arg.starts_with("--") || (arg.starts_with('-') && arg.len() == 2);
    is_bare_flag && !SWITCHES.contains(&arg)
}

/// A command line of `knarr create cluster`, `delete cluster` or `load`, without kind's flags.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Adapted {
    /// The arguments in knarr's terms.
    pub args: Vec<String>,
    /// The value of `--image`.
    pub image: String,
    /// Whether `--quiet` was set.
    pub is_quiet: bool,
}

/// Replaces the flags that only kind has; the result needs no second pass. `default_alias` is a
/// name by which `load` means the default cluster.
pub fn adapt(args: &[String], default_alias: Option<&str>) -> Adapted {
    let verb = args.first().map_or("", String::as_str);
    let mut out = Adapted::default();

    let mut args = args.iter().map(String::as_str).peekable();
    while let Some(arg) = args.next() {
        let (flag, attached) = arg.split_once('=').map_or((arg, None), |it| (it.0, Some(it.1)));
        let value = attached.or(args.peek().copied());

        let mut drops_value = false;
        match (verb, flag) {
            _ if matches!(arg, "-q" | "--quiet") => out.is_quiet = true,
            // A cluster that fails to start is always kept.
            ("create", "--retain") => {}
            ("create", "--image") if value.is_some() => {
                out.image = value.unwrap_or_default().into();
                drops_value = true;
            }
            ("create", "--wait") if matches!(value, Some("0" | "0s")) => drops_value = true,
            // The entries are removed from every file that knarr has put them in.
            ("delete", "--kubeconfig") if value.is_some_and(|it| !it.starts_with('-')) => {
                drops_value = true;
            }
            ("load", "-n" | "--name") if value.is_some() && value == default_alias => {
                drops_value = true;
            }
            ("load", "--nodes") => out.args.push(arg.replacen(flag, "--only-nodes", 1)),
            (_, "-n") => out.args.push(arg.replacen(flag, "--name", 1)),
            (_, "--verbosity") => out.args.push(arg.replacen(flag, "--v", 1)),
            _ => out.args.push(arg.into()),
        }

        if drops_value && attached.is_none() {
            args.next();
        }
    }
    out
}
