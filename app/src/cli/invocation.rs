//! Converts between command lines and the [`Invocation`] that `knarr check security` examines.

use std::path::PathBuf;

use clap::{CommandFactory as _, Parser as _};
use knarr_config::named_clusters::Caller;
use knarr_config::security::is_credential;
use knarr_config::settings::{Completed, environment};
use knarr_process::fatal::Fatal;
use knarr_process::invocation::Invocation;

use super::{Cli, Command};
use crate::commands::check::security::{CommandLines, Role};
use crate::commands::support_bundle::redact;

/// The invocation of a merged command line. `typed` is the command line before the merge.
pub(super) fn of(completed: &Completed, typed: &[String]) -> Invocation {
    let absolute = completed.files.iter().filter_map(|file| std::path::absolute(file).ok());
    let files: Vec<_> = absolute.map(|it| it.display().to_string()).collect();

    let mut secret_files = Vec::new();
    for (name, setting) in &completed.added {
        let is_secret = setting.values.iter().any(|value| is_credential(name, &value.text));
        if is_secret && let Some((file, _line)) = setting.origin.rsplit_once(", line ") {
            secret_files.push(file.to_owned());
        }
    }

    Invocation {
        args: redacted(&completed.args),
        started: None,
        missing_controllers: Vec::new(),
        directory: std::env::current_dir().unwrap_or_default().display().to_string(),
        secret_files,
        files,
        has_secret_argument: redacted(typed) != typed,
    }
}

/// Records the invocation of this process. Call it inside the namespaces that it runs in.
pub(super) fn publish(completed: &Completed) {
    let missing = knarr_sandbox::Hierarchies::detect().and_then(|it| it.missing_controllers());
    let missing_controllers = missing.into_iter().flatten().map(str::to_owned).collect();

    let typed: Vec<String> = std::env::args().collect();
    Invocation { missing_controllers, ..of(completed, &typed) }.publish();
}

/// Replaces tokens and passwords, so that the command line still parses.
fn redacted(args: &[String]) -> Vec<String> {
    let mut previous = "";
    args.iter().map(|arg| redact_argument(arg, std::mem::replace(&mut previous, arg))).collect()
}

/// `previous` is the argument before `arg`, which may be the flag that it is the value of.
fn redact_argument(arg: &str, previous: &str) -> String {
    let (flag, value) = match arg.strip_prefix("--") {
        Some(long) => long.split_once('=').unwrap_or(("", "")),
        None => (previous.strip_prefix("--").filter(|it| !it.contains('=')).unwrap_or(""), arg),
    };
    if !is_credential(flag, value) {
        return arg.to_owned();
    }

    let replacement = if value.contains("://") {
        value.split(",http").map(redact::urls).collect::<Vec<_>>().join(",http")
    } else {
        "REDACTED".to_owned()
    };
    format!("{}{replacement}", &arg[..arg.len() - value.len()])
}

/// Reads command lines as [`super::run`] does.
pub(super) struct Parser {
    /// The value of `--config`.
    pub(super) config: Option<PathBuf>,
}

impl CommandLines for Parser {
    fn merge(
        &self,
        words: &[String],
        extra_variables: Vec<(String, String)>,
    ) -> Result<Invocation, Fatal> {
        let args = [&["knarr".to_owned()], words].concat();
        let config = self.config.iter().map(|it| ("KNARR_CONFIG".into(), it.display().to_string()));
        let variables = environment().chain(config).chain(extra_variables);
        let caller = Caller::of_this_process();
        Ok(of(&Completed::of(Cli::command(), args.clone(), variables, &caller)?, &args))
    }

    fn parse(&self, invocation: &Invocation) -> Result<Role, Fatal> {
        let cli = Cli::try_parse_from(&invocation.args).map_err(|error| {
            let error = error.to_string();
            let cause = error.trim_start_matches("error: ").split("\n\n").next().unwrap_or("");
            Fatal(format!("invalid command line to check: {cause}"))
        })?;
        match cli.command {
            Command::Up(mut flags) => {
                flags.choose_admission_plugins();
                Ok(Role::Up(flags))
            }
            Command::Server(flags) => Ok(Role::Server(flags.server)),
            Command::Agent(flags) => Ok(Role::Agent(flags)),
            _ => Err(Fatal("only `up`, `server` and `agent` can be checked".to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorded_command_line_has_no_secrets_and_parses() {
        for (line, expected) in [
            ("--token hunter2 --server https://a", "--token REDACTED --server https://a"),
            ("--token=hunter2 --server=https://a", "--token=REDACTED --server=https://a"),
            (
                "--server https://a,https://u:hunter2@b --token-file token",
                "--server https://a,https://REDACTED@b --token-file token",
            ),
        ] {
            let args = format!("knarr agent {line}").split(' ').map(str::to_owned).collect();
            let completed = Completed { args, ..Completed::default() };
            let invocation = of(&completed, &completed.args);

            assert_eq!(invocation.args[2..].join(" "), expected);
            assert!(invocation.has_secret_argument);
            assert!(matches!(Parser { config: None }.parse(&invocation), Ok(Role::Agent(_))));
        }
    }
}
