//! `--tls-min-version`, for every component that serves TLS with the cluster's certificates.

use clap::builder::{PossibleValue, PossibleValuesParser};
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};

const ID: &str = "tls_min_version";
const TLS12: &str = "VersionTLS12";
const TLS13: &str = "VersionTLS13";

/// The value of `--tls-min-version`. Several flag groups of a command may flatten it; they share
/// one flag.
#[derive(Clone, Copy, Debug, Default)]
pub struct TlsFlags {
    requires_tls13: bool,
}

impl TlsFlags {
    /// Applies the flag to this process. Call it before anything listens.
    pub fn apply(self) {
        if self.requires_tls13 {
            knarr_pki::require_tls13();
        }
    }
}

impl Args for TlsFlags {
    fn augment_args(command: Command) -> Command {
        if command.get_arguments().any(|arg| arg.get_id() == ID) {
            return command;
        }

        let help = "Oldest TLS version that Kubernetes components accept [default: VersionTLS12]";
        let scope = "It does not apply to the gateway.";
        let values = [TLS12.into(), TLS13.into(), PossibleValue::new("").hide(true)];
        let arg = Arg::new(ID)
            .long("tls-min-version")
            .value_name("VERSION")
            .value_parser(PossibleValuesParser::new(values))
            .help(help)
            .long_help(format!("{help}.\n\n{scope}"))
            .help_heading("Features");
        command.arg(arg)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for TlsFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let version = matches.get_one::<String>(ID);
        Ok(Self { requires_tls13: version.is_some_and(|version| version == TLS13) })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
