//! Normalizes the configuration of `knarr etcd` before clap parses it: Go-style flags, `ETCD_`
//! variables, or a file that replaces both.

use std::collections::BTreeMap;

use clap::{Arg, ArgAction, Args as _};
use knarr_process::fatal::Fatal;
use knarr_process::parse::yaml_file;
use knarr_yaml_core::{Error, Node};

use super::EtcdFlags;
use crate::etcd::ignored_flags::is_duration;
use crate::scalar::Scalar;

/// The subcommand. The binary also runs it when invoked under this name.
const ETCD: &str = "etcd";
/// The supported flags that take a duration.
const DURATIONS: &[&str] = &[
    "corrupt-check-time",
    "grpc-keepalive-interval",
    "grpc-keepalive-timeout",
    "watch-progress-notify-interval",
];

/// Values by flag name.
type FlagValues = BTreeMap<String, String>;

/// A normalized command line.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct CommandLine {
    /// The arguments for clap.
    pub args: Vec<String>,
    /// Warnings to log once logging is set up.
    pub notes: Vec<String>,
}

impl CommandLine {
    /// Normalizes the arguments of `knarr etcd`; those of other subcommands are unchanged. `root`
    /// is only called if an argument is `etcd`.
    ///
    /// Fails if a flag and a variable conflict, or the file cannot be read.
    pub fn read(
        root: fn() -> clap::Command,
        mut args: Vec<String>,
        env: impl Iterator<Item = (String, String)>,
    ) -> Result<Self, Fatal> {
        let program = args.first().and_then(|path| path.rsplit('/').next());
        if program == Some(ETCD) {
            args.insert(1, ETCD.to_owned());
        }
        let Some(index) = subcommand(root, &args) else {
            return Ok(Self { args, notes: Vec::new() });
        };

        let known_flags = KnownFlags::new();
        let mut notes = Vec::new();
        let (mut given, rest) = known_flags.flags(args.split_off(index + 1).into_iter());
        let env: FlagValues = env.filter_map(|(name, value)| variable(&name, value)).collect();

        let file = given.remove("config-file").or_else(|| env.get("config-file").cloned());
        match file.filter(|file| !file.is_empty()) {
            Some(file) => {
                given = known_flags.read_config_file(&file, &mut notes)?;
                notes.push(format!("using {file}; other flags and ETCD_ variables are ignored"));
            }
            None => known_flags.add_variables(env, &mut given, &mut notes)?,
        }

        given.retain(|_, value| !value.is_empty());
        args.extend(rest);
        args.extend(given.into_iter().map(|(name, value)| format!("--{name}={value}")));
        Ok(Self { args, notes })
    }
}

/// The position of `etcd`, if it is the subcommand.
fn subcommand(root: fn() -> clap::Command, args: &[String]) -> Option<usize> {
    let at = args.iter().skip(1).position(|arg| arg == ETCD)? + 1;
    let matches = root().ignore_errors(true).try_get_matches_from(args).ok()?;
    (matches.subcommand_name() == Some(ETCD)).then_some(at)
}

/// The flag a variable stands for, and its value.
fn variable(name: &str, value: String) -> Option<(String, String)> {
    let name = name.strip_prefix("ETCD_")?;
    Some((name.to_lowercase().replace('_', "-"), value))
}

/// Maps each flag name and alias to the canonical name, and whether it takes a value.
struct KnownFlags(BTreeMap<String, (String, bool)>);

impl KnownFlags {
    fn new() -> Self {
        let command = EtcdFlags::augment_args(clap::Command::new(ETCD));
        let switch = Arg::new("log-format").long("log-format");
        let args = command.get_arguments().chain([&switch]);
        let names = args.flat_map(|arg| {
            let name = arg.get_long().unwrap_or_default();
            let takes = arg.get_num_args().is_none_or(|range| range.min_values() > 0)
                && matches!(arg.get_action(), ArgAction::Set | ArgAction::Append);
            let aliases = arg.get_all_aliases().unwrap_or_default().into_iter();
            let names: Vec<_> = aliases.chain([name]).map(str::to_owned).collect();
            names.into_iter().map(move |alias| (alias, (name.to_owned(), takes)))
        });
        Self(names.collect())
    }

    /// Returns the last value of each etcd flag, and the remaining arguments.
    fn flags(&self, mut words: impl Iterator<Item = String>) -> (FlagValues, Vec<String>) {
        let mut given = FlagValues::new();
        let mut rest = Vec::new();

        while let Some(word) = words.next() {
            let flag = word.strip_prefix("--").or_else(|| word.strip_prefix('-'));
            let spelling = flag.and_then(|flag| flag.split('=').next());
            let Some((name, takes_value)) = spelling.and_then(|it| self.0.get(it)) else {
                rest.push(word);
                continue;
            };

            let value = match word.split_once('=') {
                Some((_, value)) => Some(value.to_owned()),
                None if *takes_value => words.next(),
                None => Some("true".to_owned()),
            };
            match value {
                Some(value) => drop(given.insert(name.clone(), value)),
                None => rest.push(word),
            }
        }
        (given, rest)
    }

    fn add_variables(
        &self,
        env: FlagValues,
        given: &mut FlagValues,
        notes: &mut Vec<String>,
    ) -> Result<(), Fatal> {
        let command_line = given.clone();
        for (flag, value) in env {
            let variable = || format!("ETCD_{}", flag.to_uppercase().replace('-', "_"));
            // Container images of etcd set ETCD_VERSION, which is not a flag.
            match self.0.get(&flag).filter(|(name, _)| name != "version") {
                None => notes.push(format!("ignoring unknown environment variable {}", variable())),
                Some((name, _)) if command_line.contains_key(name) => {
                    return Err(Fatal(format!(
                        "both {} and --{name} are set: remove one of them",
                        variable()
                    )));
                }
                Some((name, _)) => drop(given.insert(name.clone(), value)),
            }
        }
        Ok(())
    }

    fn read_config_file(&self, path: &str, notes: &mut Vec<String>) -> Result<FlagValues, Fatal> {
        let invalid = |message: String| Fatal(format!("--config-file {path}: {message}"));
        let root = yaml_file(path).map_err(invalid)?.root;
        if root.entries().is_none() && !root.is_null() {
            return Err(invalid(format!("{}: expected a mapping", root.position())));
        }

        let command = EtcdFlags::augment_args(clap::Command::new(ETCD));
        let mut given = FlagValues::new();
        for (name, value) in root.entries().into_iter().flatten().flat_map(flatten_entry) {
            let position = value.position();
            let Some((name, _)) = self.0.get(&name) else {
                let error = Error::unknown_key(position, &name, self.0.keys().map(String::as_str));
                notes.push(format!("{path}: line {}: ignoring {}", position.line, error.message));
                continue;
            };

            let flag = command.get_arguments().find(|flag| flag.get_long() == Some(name));
            let wrong_type =
                || invalid(format!("{position}: {name}: expected a value or a list of values"));
            given.insert(name.clone(), flag_value(name, flag, value).ok_or_else(wrong_type)?);
        }
        Ok(given)
    }
}

/// Flattens an entry of the file to flag names: three sections map to prefixes.
fn flatten_entry<'a>((key, value): (&Node, &'a Node)) -> Vec<(String, &'a Node)> {
    let key = key.text().unwrap_or_default();
    let (section, prefix, allowed) = match (key, value.entries()) {
        ("client-transport-security", Some(section)) => (section, "", "client-cert-"),
        ("peer-transport-security", Some(section)) => (section, "peer-", "peer-cert-"),
        ("socket-options", Some(section)) => (section, "socket-", ""),
        _ => return vec![(key.to_owned(), value)],
    };
    let name = |key: &str| match key.starts_with("allowed-") {
        true => format!("{allowed}{key}"),
        false => format!("{prefix}{key}"),
    };
    section.map(|(key, value)| (name(key.text().unwrap_or_default()), value)).collect()
}

/// Converts a YAML value to flag syntax. A numeric duration is in nanoseconds.
fn flag_value(name: &str, flag: Option<&Arg>, value: &Node) -> Option<String> {
    let json = value.to_json().unwrap_or_default();
    if json.is_number() && (is_duration(name) || DURATIONS.contains(&name)) {
        return Some(format!("{json}ns"));
    }
    let values = Scalar::all(value)?;
    let words = values.iter().map(|it| flag.map_or(&*it.text, |flag| it.for_flag(flag)));
    Some(words.collect::<Vec<_>>().join(","))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn read(args: &str, env: &[(&str, &str)]) -> Result<CommandLine, String> {
        let args = args.split_whitespace().map(str::to_owned).collect();
        let env = env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        CommandLine::read(knarr::command, args, env).map_err(|error| error.0)
    }

    fn args(args: &str, env: &[(&str, &str)]) -> String {
        read(args, env).expect("it is understood").args.join(" ")
    }

    #[test]
    fn etcd_flags_are_parsed_in_go_flag_syntax() {
        for (given, read) in [
            ("knarr etcd -name a --auto-tls", "knarr etcd --auto-tls=true --name=a"),
            ("knarr etcd --name=a --name b", "knarr etcd --name=b"),
            ("knarr etcd --auto-tls=false --cors=", "knarr etcd --auto-tls=false"),
            ("/bin/etcd --snapshot-count 7", "/bin/etcd etcd --snapshot-count=7"),
            ("knarr -v 2 etcd --log-format json", "knarr -v 2 etcd --log-format=json"),
            ("knarr etcd --nonsense 1 -v 3 --name", "knarr etcd --nonsense 1 -v 3 --name"),
            ("knarr server -name a", "knarr server -name a"),
            (
                "knarr etcd --experimental-watch-progress-notify-interval 5s",
                "knarr etcd --watch-progress-notify-interval=5s",
            ),
        ] {
            assert_eq!(args(given, &[]), read);
        }
    }

    #[test]
    fn etcd_env_vars_set_flags_and_conflict_with_explicit_ones() {
        let env = [("ETCD_NAME", "b"), ("ETCD_NOTHING", "x"), ("ETCD_PROXY", ""), ("HOME", "/")];
        let env = [&env[..], &[("ETCD_VERSION", "3.5.9")]].concat();
        let read = read("knarr etcd", &env).expect("it is understood");
        assert_eq!(read.args.join(" "), "knarr etcd --name=b");
        let note = |name: &str| format!("ignoring unknown environment variable {name}");
        assert_eq!(read.notes, [note("ETCD_NOTHING"), note("ETCD_VERSION")]);
        let both = super::tests::read("knarr etcd --name a", &env);
        assert!(both.expect_err("they contradict").contains("ETCD_NAME and --name"));
        assert_eq!(args("knarr server", &env), "knarr server");
    }

    #[test]
    fn etcd_config_file_replaces_flags_and_env_vars() {
        let file = tempfile::NamedTempFile::new().expect("a file can be made");
        let text = "name: 01\nlog-outputs: [stderr, /x]\nquota-backend-bytes: 5\nstrange: 1\n\
                    grpc-keepalive-interval: 7000\nclient-transport-security:\n  auto-tls: yes\n  \
                    allowed-hostname: h\npeer-transport-security:\n  cert-file: /p\n";
        fs::write(file.path(), text).expect("it can be written");
        let path = file.path().display().to_string();
        let line = format!("knarr etcd --config-file {path} --name a --snapshot-count 1");
        let read = read(&line, &[("ETCD_NAME", "b")]).expect("it is understood");
        assert_eq!(
            read.args[2..].join(" "),
            "--auto-tls=true --client-cert-allowed-hostname=h --grpc-keepalive-interval=7000ns \
             --log-outputs=stderr,/x --name=01 --peer-cert-file=/p --quota-backend-bytes=5"
        );
        assert_eq!(read.notes.len(), 2, "{:?}", read.notes);

        let env = [("ETCD_CONFIG_FILE", path.as_str()), ("ETCD_DATA_DIR", "/ignored")];
        assert_eq!(args("knarr etcd --snapshot-count 1", &env), read.args.join(" "));

        fs::write(file.path(), "name: {a: b}").expect("it can be written");
        assert!(super::tests::read(&line, &[]).is_err());
    }
}
