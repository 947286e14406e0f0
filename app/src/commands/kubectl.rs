//! `knarr kubectl`, and a link named `kubectl`.
//!
//! It has a command line of its own, so it bypasses knarr's flags, configuration file and logging.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use knarr_process::fatal::Fatal;
use knarr_process::version::VERSION;

const NAME: &str = "kubectl";

/// The entry in knarr's help. [`main`] takes the real command lines.
#[derive(Clone, Debug, Args)]
pub(crate) struct KubectlFlags {
    #[arg(hide = true, trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

/// kubectl's arguments, if the process's arguments ask for kubectl.
pub(crate) fn arguments(args: &[OsString]) -> Option<&[OsString]> {
    match args {
        [program, rest @ ..] if Path::new(program).ends_with(NAME) => Some(rest),
        [_, command, rest @ ..] if command == NAME => Some(rest),
        _ => None,
    }
}

pub(crate) fn main(arguments: &[OsString]) -> ExitCode {
    knarr_kubectl::main(arguments, VERSION)
}

/// Reached only if knarr's own flags precede the subcommand.
pub(crate) fn refuse(flags: &KubectlFlags) -> Result<(), Fatal> {
    let arguments = flags.arguments.join(" ");
    Err(Fatal(format!("knarr's flags do not apply to kubectl; run `knarr kubectl {arguments}`")))
}
