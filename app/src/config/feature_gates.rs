//! `--feature-gates`, for every component: a gate of upstream's is switchable, or is accepted only
//! with the value that describes knarr (`feature_gates.txt`).

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use knarr_api_core::{Feature, Features};

const ID: &str = "feature_gates";
const FIXED: &str = include_str!("feature_gates.txt");
const SWITCHABLE: [(&str, Gate); 5] = [
    ("APIResponseCompression", Gate::ResponseCompression),
    ("CBORServingAndStorage", Gate::Optional(Feature::CborServingAndStorage)),
    ("ClusterTrustBundle", Gate::Optional(Feature::ClusterTrustBundle)),
    ("ClusterTrustBundleProjection", Gate::Optional(Feature::ClusterTrustBundleProjection)),
    ("PodCertificateRequest", Gate::Optional(Feature::PodCertificateRequest)),
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Gate {
    /// Off by default.
    Optional(Feature),
    /// On by default.
    ResponseCompression,
}

/// The value of `--feature-gates`. Several flag groups of a command may flatten it; they share one
/// flag.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FeatureGates {
    pub(crate) enabled: Features,
    pub(crate) disables_response_compression: bool,
}

impl FeatureGates {
    /// Passes the gates that differ from their default to a child process.
    pub(crate) fn add_to(self, command: &mut std::process::Command) {
        command.args(SWITCHABLE.iter().filter_map(|(name, gate)| {
            let value = match gate {
                Gate::Optional(feature) => self.enabled.has(*feature).then_some(true),
                Gate::ResponseCompression => self.disables_response_compression.then_some(false),
            };
            Some(format!("--feature-gates={name}={}", value?))
        }));
    }

    fn with(self, gate: Gate, is_enabled: bool) -> Self {
        match gate {
            Gate::Optional(it) => Self { enabled: self.enabled.with(it, is_enabled), ..self },
            Gate::ResponseCompression => {
                Self { disables_response_compression: !is_enabled, ..self }
            }
        }
    }
}

impl Args for FeatureGates {
    fn augment_args(command: Command) -> Command {
        if command.get_arguments().any(|arg| arg.get_id() == ID) {
            return command;
        }
        let help = "Feature gates to enable or disable";
        let names = SWITCHABLE.map(|(name, _)| name).join(", ");
        let more = "Other gates of Kubernetes are accepted with the value that knarr implements.";
        let arg = Arg::new(ID).long("feature-gates").value_name("NAME=BOOL").value_delimiter(',');
        let arg = arg.help(help).long_help(format!("{help}.\n\nSwitchable: {names}. {more}"));
        command.arg(arg.action(ArgAction::Append).value_parser(parse).help_heading("Features"))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for FeatureGates {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let entries = matches.get_many::<Entry>(ID).into_iter().flatten().flatten();
        let gates = entries.fold(Self::default(), |all, (gate, on)| all.with(*gate, *on));
        let enabled = gates.enabled;
        if enabled.has(Feature::ClusterTrustBundleProjection)
            && !enabled.has(Feature::ClusterTrustBundle)
        {
            let why = "--feature-gates: ClusterTrustBundleProjection needs ClusterTrustBundle=true";
            return Err(clap::Error::raw(ErrorKind::ValueValidation, why));
        }
        Ok(gates)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// A switchable gate with its value; `None` for an entry that changes nothing.
type Entry = Option<(Gate, bool)>;

/// Splits `[kube:]NAME=BOOL`.
pub(crate) fn split(entry: &str) -> Result<(&str, bool), String> {
    let (name, value) = entry.split_once('=').ok_or("expected NAME=true or NAME=false")?;
    let name = name.trim();
    Ok((name.strip_prefix("kube:").unwrap_or(name), go_bool(value)?))
}

/// A boolean as Go's `strconv.ParseBool` reads it.
pub(crate) fn go_bool(text: &str) -> Result<bool, String> {
    match text.trim() {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Ok(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Ok(false),
        _ => Err("the value must be true or false".to_owned()),
    }
}

/// The gates that are not switchable, each with the heading of its section.
fn fixed() -> impl Iterator<Item = (&'static str, &'static str)> {
    let lines = FIXED.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let mut heading = "";
    lines.filter_map(move |line| {
        if !line.starts_with(' ') {
            heading = line;
        }
        Some((line.strip_prefix(' ')?, heading))
    })
}

fn parse(entry: &str) -> Result<Entry, String> {
    if entry.trim().is_empty() {
        return Ok(None);
    }
    let (name, is_enabled) = split(entry)?;
    if let Some((_, gate)) = SWITCHABLE.iter().find(|(known, _)| *known == name) {
        return Ok(Some((*gate, is_enabled)));
    }
    let Some((_, heading)) = fixed().find(|(known, _)| *known == name) else {
        let known = fixed().map(|row| row.0).chain(SWITCHABLE.map(|row| row.0));
        let hint = knarr_gostd_core::spelling::nearest(name, known);
        let hint = hint.map(|known| format!("; did you mean {known}?")).unwrap_or_default();
        return Err(format!("unrecognized feature gate: {name}{hint}"));
    };
    let (accepted, why) = heading.split_once(": ").unwrap_or((heading, ""));
    match accepted == "any" || accepted.parse() == Ok(is_enabled) {
        true => Ok(None),
        false => Err(format!("{name} cannot be {is_enabled}: {why}; remove the entry")),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::Parser as _;

    use super::*;
    use crate::cli::{self, Cli};

    fn refusal(entry: &str) -> String {
        parse(entry).expect_err(entry)
    }

    #[test]
    fn fixed_feature_gate_accepts_only_its_fixed_value() {
        for entry in ["", "SidecarContainers=true", "kube:KMSv1=0", "BtreeWatchCache=false"] {
            assert_eq!(parse(entry), Ok(None), "{entry}");
        }
        assert!(refusal("SidecarContainers=false").contains("always"));
        assert!(refusal("MemoryQoS=true").contains("does not implement"));
        assert!(refusal("ComponentFlagz=true").contains("does not implement"));
        assert!(refusal("AllBeta=true").contains("by name"));
        assert!(refusal("ClusterTrustBundel=true").ends_with("did you mean ClusterTrustBundle?"));
        assert!(refusal("ClusterTrustBundle").contains("NAME=true"));
        assert!(refusal("ClusterTrustBundle=yes").contains("true or false"));
    }

    #[test]
    fn no_feature_gate_is_listed_twice() {
        let names: Vec<_> = fixed().map(|row| row.0).chain(SWITCHABLE.map(|row| row.0)).collect();
        assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), names.len());
    }

    #[test]
    fn every_component_accepts_feature_gates() {
        let parse = |command: &str, gates: &str| {
            Cli::try_parse_from(format!("knarr {command} --feature-gates {gates}").split(' '))
        };
        for command in [
            "up",
            "server",
            "agent --server https://s",
            "kube-apiserver",
            "kube-controller-manager",
            "kube-scheduler",
            "kube-proxy",
        ] {
            assert!(parse(command, "PodCertificateRequest=true").is_ok(), "{command}");
            assert!(parse(command, "ClusterTrustBundleProjection=true").is_err(), "{command}");
        }
        let gates = "ClusterTrustBundle=true,PodCertificateRequest=true,ClusterTrustBundle=false";
        let cli::Command::Up(up) = parse("up", gates).unwrap().command else { panic!("not up") };
        let expected = Features::default().with(Feature::PodCertificateRequest, true);
        assert_eq!(up.server.feature_gates.enabled, expected);
        assert_eq!(up.node.feature_gates.enabled, expected);
        assert!(!up.server.feature_gates.disables_response_compression);
        let gates = "APIResponseCompression=false";
        let cli::Command::Up(up) = parse("up", gates).unwrap().command else { panic!("not up") };
        assert!(up.server.feature_gates.disables_response_compression);
    }
}
