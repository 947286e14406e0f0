//! The flags that the additional nodes of `knarr up --nodes` inherit.
//!
//! Every flag of `knarr agent` that `knarr up` was given is passed on, unless a table here names
//! it. So a new flag reaches all nodes without a change to this file.

use std::ffi::OsString;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};

/// Flags that `local::nodes` derives for each node, or that have another meaning in `knarr up`.
const DERIVED: [&str; 22] = [
    "cluster-cidr",
    "component-bind-address",
    "config",
    "emulated-version",
    "end-with-stdin",
    "forget",
    "former-node-name",
    "host-address",
    "host-loopback-dir",
    "image-archives",
    "mount",
    "node-index",
    "node-ip",
    "node-labels",
    "node-name",
    "private-registry",
    "publish",
    "register-with-taints",
    "resolv-conf",
    "root-dir",
    "token",
    "token-file",
];

const OWN_RUNTIME: &str = "the others use the embedded runtime, as kubelets cannot share one";
const OF_THE_HOST: &str = "it describes the host";

/// Flags that apply only to the first node, with the reason for the warning.
const FIRST_NODE_ONLY: [(&str, &str); 7] = [
    ("cloud-provider", OF_THE_HOST),
    ("cni-conf-dir", "each of the others has its own directory"),
    ("container-runtime-endpoint", OWN_RUNTIME),
    ("image-service-endpoint", OWN_RUNTIME),
    ("node-external-ip", OF_THE_HOST),
    ("pod-manifest-path", "the others run no static Pods"),
    ("provider-id", OF_THE_HOST),
];

/// The flags that a command was given, as text. It must precede the fields that take the values out
/// of clap's matches.
#[derive(Clone, Debug)]
pub struct GivenArguments(ArgMatches);

/// The part of a child node's command line that is the same for all of them.
#[derive(Clone, Debug, Default)]
pub struct Inherited {
    pub arguments: Vec<OsString>,
    pub warnings: Vec<String>,
}

impl GivenArguments {
    /// Selects from the flags that a child node accepts.
    pub fn inherited<'a>(&self, accepted: impl Iterator<Item = &'a Arg>) -> Inherited {
        let mut inherited = Inherited::default();

        for flag in accepted {
            let Some(name) = flag.get_long() else { continue };
            let arguments = self.arguments(flag, name);
            if arguments.is_empty() || DERIVED.contains(&name) {
                continue;
            }

            match FIRST_NODE_ONLY.iter().find(|(other, _)| *other == name) {
                Some((_, reason)) => {
                    let warning = format!("--{name} applies only to the first node: {reason}");
                    inherited.warnings.push(warning);
                }
                None => inherited.arguments.extend(arguments),
            }
        }
        inherited
    }

    /// One argument for each occurrence of a flag.
    fn arguments(&self, flag: &Arg, name: &str) -> Vec<OsString> {
        let id = flag.get_id().as_str();
        let Ok(Some(occurrences)) = self.0.try_get_raw_occurrences(id) else { return Vec::new() };
        if self.0.value_source(id) == Some(ValueSource::DefaultValue) {
            return Vec::new();
        }
        if !flag.get_action().takes_values() {
            return vec![format!("--{name}").into()];
        }

        let delimiter = OsString::from(flag.get_value_delimiter().unwrap_or(',').to_string());
        let to_argument = |values: Vec<&std::ffi::OsStr>| {
            let mut argument = OsString::from(format!("--{name}="));
            argument.push(values.join(&*delimiter));
            argument
        };
        occurrences.map(|values| to_argument(values.collect())).collect()
    }
}

impl Args for GivenArguments {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

impl FromArgMatches for GivenArguments {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self(matches.clone()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0 = matches.clone();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inherited(flags: &str) -> Inherited {
        let up: crate::local::UpFlags =
            crate::test_support::parse(format!("knarr up {flags}").split_whitespace()).unwrap();
        up.given.inherited(knarr::agent_command().get_arguments())
    }

    #[test]
    fn child_node_inherits_the_flags_of_a_node_and_no_others() {
        let Inherited { mut arguments, warnings } = inherited(
            "--cluster-dns 10.0.0.10,fd00::a --selinux --container-log-max-size -1 -v 2 \
             --stub-domain a=1.1.1.1,2.2.2.2 --stub-domain b=3.3.3.3 --eviction-hard= \
             --feature-gates HPAScaleToZero=true --node-name a --secure-port 1 --nodes 2 \
             --emulated-version 1.37",
        );
        arguments.sort();

        let expected = [
            "--cluster-dns=10.0.0.10,fd00::a",
            "--container-log-max-size=-1",
            "--eviction-hard=",
            "--feature-gates=HPAScaleToZero=true",
            "--selinux",
            "--stub-domain=a=1.1.1.1,2.2.2.2",
            "--stub-domain=b=3.3.3.3",
            "--v=2",
        ];
        assert_eq!(arguments, expected);
        assert!(warnings.is_empty());

        let agent = ["knarr", "agent", "--server=https://a"].iter().chain(&expected);
        knarr::check_arguments(agent).unwrap();
    }

    #[test]
    fn external_runtime_is_not_inherited() {
        let Inherited { arguments, warnings } = inherited("--container-runtime-endpoint /a.sock");

        assert!(arguments.is_empty());
        assert!(matches!(&warnings[..], [only] if only.contains("only to the first node")));
    }

    #[test]
    fn tables_name_existing_flags() {
        let mut root = knarr::command();
        root.build();
        let agent = root.find_subcommand("agent").unwrap();

        for name in DERIVED.into_iter().chain(FIRST_NODE_ONLY.map(|(name, _)| name)) {
            assert!(agent.get_arguments().any(|flag| flag.get_long() == Some(name)), "{name}");
        }
    }
}
