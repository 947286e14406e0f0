//! Upstream's flags that knarr does not implement, so that a component can be started with an
//! existing command line.
//!
//! Each component has a table. A line that is not indented is a reason, and applies to the
//! indented words below it:
//!
//! - `NAME=A|B` is accepted with these values, which are what knarr does anyway.
//! - `NAME=A~B` also accepts `B`, with a warning: it is upstream's default, which knarr does not
//!   follow when the flag is omitted either.
//! - `NAME=*` has no effect, and gets a warning.
//! - `NAME` is accepted only with an empty value.
//! - `NAME=--OWN` is another name of `--OWN`, on the command line only.
//!
//! Any other value is refused. A flag that the command implements never reaches the tables.

use clap::{Arg, ArgAction, Command};
use knarr_process::fatal::Fatal;
use knarr_process::parse::{duration_or_zero, parse_bool};

use crate::etcd::sources::CommandLine;

/// Logging and metrics, which all components share.
const COMMON: &str = include_str!("upstream_flags/common.txt");
const SERVING: &str = include_str!("upstream_flags/serving.txt");
const NODE: &str = include_str!("upstream_flags/node.txt");
const LEADER: &str = include_str!("upstream_flags/leader.txt");
/// The tables of each subcommand. The binary also runs it when invoked under this name.
const COMPONENTS: [(&str, &[&str]); 5] = [
    ("kube-apiserver", &[include_str!("upstream_flags/kube-apiserver.txt"), SERVING, COMMON]),
    (
        "kube-controller-manager",
        &[include_str!("upstream_flags/kube-controller-manager.txt"), LEADER, SERVING, COMMON],
    ),
    (
        "kube-scheduler",
        &[include_str!("upstream_flags/kube-scheduler.txt"), LEADER, SERVING, COMMON],
    ),
    ("kubelet", &[include_str!("upstream_flags/kubelet.txt"), NODE, COMMON]),
    ("kube-proxy", &[include_str!("upstream_flags/kube-proxy.txt"), NODE, COMMON]),
];

/// A word of a table.
struct Row {
    name: &'static str,
    accepted: &'static str,
    /// Upstream's default, if it is not among `accepted`.
    default: Option<&'static str>,
    reason: &'static str,
}

fn rows(table: &'static str) -> impl Iterator<Item = Row> {
    let mut reason = "";
    table.lines().flat_map(move |line| {
        // A line without indentation is the reason for the flags below it.
        let words = line.strip_prefix("  ");
        if words.is_none() {
            reason = line;
        }
        words.unwrap_or_default().split_whitespace().map(move |word| parse_row(word, reason))
    })
}

/// Parses `NAME[=ACCEPTED[~DEFAULT]]`.
fn parse_row(word: &'static str, reason: &'static str) -> Row {
    let (name, values) = word.split_once('=').unwrap_or((word, ""));
    match values.split_once('~') {
        Some((accepted, default)) => Row { name, accepted, default: Some(default), reason },
        None => Row { name, accepted: values, default: None, reason },
    }
}

impl Row {
    /// Returns the warning, if any. Values are not repeated: they may be secret.
    fn check(&self, value: &str) -> Result<Option<String>, String> {
        let Self { name, accepted, default, reason } = self;
        match *accepted {
            _ if *accepted == "*" || default.is_some_and(|it| is_same(it, value)) => {
                Ok(Some(format!("--{name} has no effect: {reason}")))
            }
            _ if value.is_empty() || accepted.split('|').any(|it| is_same(it, value)) => Ok(None),
            "" => Err(format!("--{name} is not supported: {reason}")),
            _ => Err(format!("--{name} must be {}: {reason}", accepted.replace('|', " or "))),
        }
    }
}

fn is_same(accepted: &str, value: &str) -> bool {
    let is_bool = accepted == "true" || accepted == "false";
    accepted == value
        || is_bool && parse_bool(accepted) == parse_bool(value)
        || duration_or_zero(accepted).is_ok_and(|it| duration_or_zero(value) == Ok(it))
}

/// Makes a component's name the first argument, whether it is the program name or follows global
/// flags.
pub fn with_subcommand(mut args: Vec<String>) -> Vec<String> {
    let program = args.first().and_then(|path| path.rsplit('/').next());
    if let Some((name, _)) = COMPONENTS.iter().find(|(name, _)| program == Some(name)) {
        args.insert(1, (*name).to_owned());
    }

    // Skips the global flags, to find the subcommand.
    let mut index = 1;
    while let Some(flag) = args.get(index).filter(|word| word.starts_with('-')) {
        let takes_value =
            ["-v", "--v", "--log-filter", "--log-format", "--config"].contains(&&**flag);
        index += if takes_value { 2 } else { 1 };
    }

    if args.get(index).is_some_and(|word| tables(word).is_some()) {
        args[1..=index].rotate_right(1);
    }
    args
}

/// Whether a component is asked for its version, which kubeadm parses.
pub fn asks_for_version(args: &[String]) -> bool {
    matches!(args, [_, command, flag] if flag == "--version" && tables(command).is_some())
}

fn tables(command: &str) -> Option<&'static [&'static str]> {
    COMPONENTS.iter().find(|(name, _)| *name == command).map(|(_, tables)| *tables)
}

/// Checks the value of an upstream flag that `component` does not implement. Returns an optional
/// warning, or an error if the value is refused. Returns `None` for any other flag.
pub fn check(component: &str, name: &str, value: &str) -> Option<Result<Option<String>, String>> {
    let row = tables(component)?.iter().flat_map(|it| rows(it)).find(|it| it.name == name)?;
    (!row.accepted.starts_with("--")).then(|| row.check(value))
}

/// Removes the flags of a component's tables from `line`, and converts Go's `--switch=BOOL`. Other
/// subcommands are unchanged.
///
/// Fails with a line for each flag that is refused.
pub fn remove(root: fn() -> Command, line: &mut CommandLine) -> Result<(), Fatal> {
    let Some(tables) = line.args.get(1).and_then(|name| tables(name)) else { return Ok(()) };
    let root = root();
    let command = root.find_subcommand(&line.args[1]).expect("each component is a subcommand");

    let mut words = line.args.split_off(2).into_iter().peekable();
    let mut errors = Vec::new();
    while let Some(word) = words.next() {
        let flag = word.strip_prefix("--").unwrap_or_default();
        let (name, value) = match flag.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (flag, None),
        };
        let name = name.replace('_', "-");
        if let Some(arg) = command.get_arguments().find(|arg| is_named(arg, &name)) {
            line.args.push(own_flag(arg, &name, value));
            continue;
        }

        let Some(row) = tables.iter().flat_map(|it| rows(it)).find(|it| it.name == name) else {
            line.args.push(word);
            continue;
        };
        // The table names knarr's own flag for this one.
        if row.accepted.starts_with("--") {
            line.args.extend([row.accepted].into_iter().chain(value).map(str::to_owned));
            continue;
        }

        // Components have no positional arguments.
        let next_word = || words.next_if(|it| !it.starts_with('-') || it.parse::<f64>().is_ok());
        let value = value.map(str::to_owned).or_else(next_word).unwrap_or("true".into());
        match row.check(&value) {
            Ok(note) => line.notes.extend(note),
            Err(error) => errors.push(error),
        }
    }

    if errors.is_empty() { Ok(()) } else { Err(Fatal(errors.join("\n"))) }
}

fn is_named(flag: &Arg, name: &str) -> bool {
    flag.get_long() == Some(name)
        || flag.get_all_aliases().is_some_and(|aliases| aliases.contains(&name))
}

/// A flag as clap takes it. A switch that is off stays, so that it overrides files.
fn own_flag(flag: &Arg, name: &str, value: Option<&str>) -> String {
    match (flag.get_action(), value.map(|value| (value, parse_bool(value)))) {
        (_, None) | (ArgAction::SetTrue, Some((_, Ok(true)))) => format!("--{name}"),
        (ArgAction::SetTrue, Some((_, Ok(false)))) => format!("--{name}=false"),
        (_, Some((value, _))) => format!("--{name}={value}"),
    }
}

/// Removes a component's switches that are off, once files and variables are merged.
pub fn remove_switched_off(root: fn() -> Command, args: &mut Vec<String>) {
    let Some(name) = args.get(1).filter(|name| tables(name).is_some()) else { return };
    let root = root();
    let flags = root.find_subcommand(name).into_iter().flat_map(Command::get_arguments);
    let switches = flags.filter(|flag| matches!(flag.get_action(), ArgAction::SetTrue));
    let off: Vec<_> =
        switches.filter_map(Arg::get_long).map(|it| format!("--{it}=false")).collect();
    args.retain(|word| !off.contains(word));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The remaining arguments and the warnings, or the error.
    fn check(line: &str) -> Result<(String, Vec<String>), String> {
        let args = with_subcommand(line.split(' ').map(Into::into).collect());
        let mut line = CommandLine { args, notes: Vec::new() };
        remove(knarr::command, &mut line).map_err(|Fatal(why)| why)?;
        remove_switched_off(knarr::command, &mut line.args);
        Ok((line.args[1..].join(" "), line.notes))
    }

    #[test]
    fn upstream_flags_without_effect_are_dropped() {
        let line = "/bin/kube-apiserver --profiling=0 --storage_backend etcd3 --secure_port 1 \
                    --enable-garbage-collector --token-auth-file=";
        assert_eq!(check(line), Ok(("kube-apiserver --secure-port 1".to_owned(), Vec::new())));
        let renamed = check("knarr kube-scheduler --secure-port=1").unwrap().0;
        assert_eq!(renamed, "kube-scheduler --health-port 1");
        let switches = check("knarr kubelet --seccomp-default=false --seccomp-default=True");
        assert_eq!(switches.unwrap().0, "kubelet --seccomp-default");
        assert_eq!(check("knarr up --profiling=0").unwrap().0, "up --profiling=0");
    }

    #[test]
    fn upstream_tuning_flags_produce_a_warning() {
        let (rest, notes) = check("knarr -v 2 kube-scheduler --kube-api-qps -1 --colour").unwrap();
        assert_eq!(rest, "kube-scheduler -v 2 --colour");
        assert!(notes[0].starts_with("--kube-api-qps has no effect: "), "{notes:?}");

        let line = "knarr kube-controller-manager --concurrent-disruption-syncs=5";
        assert_eq!(check(line).unwrap().1.len(), 1);
    }

    /// The defaults are those in the components' `--help`.
    #[test]
    fn upstream_default_that_knarr_does_not_follow_produces_a_warning() {
        for line in [
            "kube-apiserver --profiling=true",
            "kube-apiserver --audit-log-mode=blocking",
            "kube-apiserver --authentication-token-webhook-version=v1beta1",
            "kube-apiserver --authorization-webhook-version=v1beta1",
            "kube-controller-manager --use-service-account-credentials=false",
            "kube-controller-manager --node-cidr-mask-size=0",
            "kube-scheduler --contention-profiling",
            "kube-proxy --iptables-localhost-nodeports=true",
        ] {
            assert_eq!(check(&format!("knarr {line}")).unwrap().1.len(), 1, "{line}");
        }
        check("knarr kube-apiserver --audit-log-mode=blocking-strict").unwrap_err();
    }

    #[test]
    fn unsupported_upstream_flags_are_all_listed_without_values() {
        let line = "knarr kube-apiserver --token-auth-file=hunter2 --storage-backend etcd2";
        let expected = "--token-auth-file is not supported: use client certificates, \
                        ServiceAccount tokens or --authentication-config\n\
                        --storage-backend must be etcd3: only the etcd v3 API is used";
        assert_eq!(check(line).unwrap_err(), expected);
    }

    #[test]
    fn no_flag_is_listed_twice() {
        for (component, tables) in COMPONENTS {
            let mut names: Vec<_> =
                tables.iter().flat_map(|it| rows(it)).map(|it| it.name).collect();
            names.sort_unstable();
            assert_eq!(names.windows(2).find(|pair| pair[0] == pair[1]), None, "{component}");
        }
    }
}
