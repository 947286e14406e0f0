//! Collects the flags that `/flagz` shows.
//!
//! Components that share a process have different readers: kube-proxy's page needs no
//! authentication. So each shows only the flags that its own subcommand has.

use clap::{Arg, ArgMatches, Command, FromArgMatches as _};
use knarr_config::feature_gates::FeatureGates;
use knarr_metrics::zpages::{Component, Flags, Process};

use crate::commands::support_bundle::redact;

/// Upstream's replacement for a secret value.
const CLASSIFIED: &str = "CLASSIFIED";

/// `None` unless `args` are valid and run a component.
pub(super) fn process(mut root: Command, args: &[String]) -> Option<Process> {
    let matches = root.try_get_matches_from_mut(args).ok()?;
    let (name, matches) = matches.subcommand()?;
    let command = root.find_subcommand(name).filter(|it| FeatureGates::is_flag_of(it))?;

    let flags_of = |component: Component| {
        let flags = component_flags(&root, component.command, command, matches);
        (component, flags)
    };

    Some(Process {
        started: knarr_os::clock::now(),
        features: FeatureGates::from_arg_matches(matches).ok()?.enabled,
        flags: Component::ALL.map(flags_of).into(),
    })
}

/// The values of those flags of the `running` subcommand that are global, or that the `component`
/// subcommand has too.
fn component_flags(
    root: &Command,
    component: &str,
    running: &Command,
    matches: &ArgMatches,
) -> Flags {
    let commands = root.find_subcommand(component).into_iter().chain([root]);
    let names: Vec<_> =
        commands.flat_map(Command::get_arguments).filter_map(Arg::get_long).collect();

    let mut flags = Flags::new();
    for arg in running.get_arguments() {
        let Some(name) = arg.get_long() else { continue };
        if name != "help" && names.contains(&name) {
            flags.insert(name.to_owned(), value(arg, matches));
        }
    }
    flags
}

/// A flag's values or its default, without secrets.
fn value(arg: &Arg, matches: &ArgMatches) -> String {
    let values = matches.try_get_raw(arg.get_id().as_str()).ok().flatten().into_iter().flatten();
    let joined = values.map(|value| value.to_string_lossy()).collect::<Vec<_>>().join(",");
    if !joined.is_empty() && arg.get_long().is_some_and(redact::is_secret_flag) {
        return CLASSIFIED.to_owned();
    }
    // A comma separates URLs, but may also be part of a password.
    joined.split(",http").map(redact::urls).collect::<Vec<_>>().join(",http")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::Cli;

    fn of(line: &str) -> Option<Process> {
        process(Cli::command(), &line.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn flagz_has_no_secrets() {
        for line in [
            "knarr agent --server https://s --token hunter2",
            "knarr server --join https://s --token hunter2",
            "knarr kube-apiserver --etcd-servers https://a:hunter2@x,https://b:hunter2@y",
            "knarr kube-apiserver --service-account-issuer https://a:hunter2,x@y/?hunter2",
        ] {
            let process = of(line).expect(line);
            assert!(!format!("{process:?}").contains("hunter2"), "{line}: {process:?}");
        }
    }

    #[test]
    fn component_shows_only_the_flags_of_its_own_subcommand() {
        let flags = of("knarr up --admission-control-config-file /a --cluster-cidr 10.1.0.0/16")
            .unwrap()
            .flags;
        let server = &flags[&Component::API_SERVER];
        let proxy = &flags[&Component::PROXY];
        assert_eq!(
            (&*server["admission-control-config-file"], &*server["secure-port"]),
            ("/a", "6443")
        );
        assert_eq!((&*proxy["cluster-cidr"], &*proxy["v"]), ("10.1.0.0/16", "1"));
        assert!(!proxy.contains_key("admission-control-config-file"));
        assert!(of("knarr version").is_none());
    }
}
