//! `--feature-gates` and `--emulated-version`, for every component. A gate of upstream's is
//! switchable, or is accepted only with the value that describes knarr ([`FeatureGate`]).

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use knarr_api_core::{Feature, FeatureGate, Features, GateState, KubernetesVersion};
use tracing::warn;

const ID: &str = "feature_gates";
const VERSION_ID: &str = "emulated_version";

/// The values of `--feature-gates` and `--emulated-version`. Several flag groups of a command may
/// flatten it; they share the flags.
#[derive(Clone, Copy, Debug, Default)]
pub struct FeatureGates {
    /// The settings, at the default version. [`Features::at`] moves them to the cluster's.
    pub enabled: Features,
    /// For a server, a request to change the cluster's version; for other components, a limit.
    pub emulated_version: Option<KubernetesVersion>,
}

impl FeatureGates {
    /// Whether a command has the flag.
    pub fn is_flag_of(command: &Command) -> bool {
        command.get_arguments().any(|arg| arg.get_id() == ID)
    }
}

impl Args for FeatureGates {
    fn augment_args(command: Command) -> Command {
        if Self::is_flag_of(&command) {
            return command;
        }
        let help = "Feature gates to enable or disable";
        let names = Vec::from_iter(Feature::GATES.iter().map(|(name, _)| *name)).join(", ");
        let more = "Other gates of Kubernetes are accepted with the value that knarr implements.";
        let arg = Arg::new(ID).long("feature-gates").value_name("NAME=BOOL").value_delimiter(',');
        let arg = arg.help(help).long_help(format!("{help}.\n\nSwitchable: {names}. {more}"));
        let gates = arg.action(ArgAction::Append).value_parser(parse).help_heading("Features");
        command.arg(version_flag()).arg(gates)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for FeatureGates {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let entries = matches.get_many::<Entry>(ID).into_iter().flatten().flatten();
        let enabled =
            entries.fold(Features::default(), |features, (gate, on)| features.with(*gate, *on));
        let emulated_version =
            matches.get_one::<Option<KubernetesVersion>>(VERSION_ID).copied().flatten();

        let mut ineffective = enabled.at(emulated_version.unwrap_or_default()).ineffective_gates();
        if ineffective.any(|gate| gate == Feature::ClusterTrustBundleProjection) {
            let message =
                "--feature-gates: ClusterTrustBundleProjection needs ClusterTrustBundle=true";
            return Err(clap::Error::raw(ErrorKind::ValueValidation, message));
        }
        Ok(Self { enabled, emulated_version })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

fn version_flag() -> Arg {
    let versions = KubernetesVersion::ALL.map(|version| version.to_string()).join(" or ");
    let help = format!("Kubernetes version, {versions} [default: the cluster's]");
    let more = format!(
        "On a server, it changes the cluster's version once all servers can serve it. A new \
         cluster has {}. Other components follow their API server, up to this version.",
        KubernetesVersion::DEFAULT
    );

    let arg = Arg::new(VERSION_ID).long("emulated-version").value_name("VERSION");
    let arg = arg.long_help(format!("{help}.\n\n{more}")).help(help);
    arg.value_parser(parse_version).help_heading("Features")
}

/// Parses `[kube=]VERSION`. An empty value is the same as none.
fn parse_version(text: &str) -> Result<Option<KubernetesVersion>, String> {
    if text.is_empty() {
        return Ok(None);
    }

    let version = text.strip_prefix("kube=").unwrap_or(text).parse::<KubernetesVersion>();
    version.map(Some).map_err(|error| error.to_string())
}

/// Logs the gates that `--feature-gates` enables and the cluster's version does not have.
pub fn warn_of_ineffective(features: Features) {
    let version = features.version();
    for gate in features.ineffective_gates().map(Feature::gate) {
        warn!("the feature gate {gate} has no effect, as Kubernetes {version} does not have it");
    }
}

/// A switchable gate with its value; `None` for an entry that changes nothing.
type Entry = Option<(Feature, bool)>;

/// Splits `[kube:]NAME=BOOL`.
pub fn split(entry: &str) -> Result<(&str, bool), String> {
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

/// The gates of every version, as flags are parsed before the version is known.
fn gates() -> impl Iterator<Item = FeatureGate> {
    FeatureGate::all(KubernetesVersion::LATEST).filter(|gate| gate.state != GateState::Marker)
}

fn parse(entry: &str) -> Result<Entry, String> {
    if entry.trim().is_empty() {
        return Ok(None);
    }

    let (name, is_enabled) = split(entry)?;
    let state = gates().find(|gate| gate.name == name).map(|gate| gate.state);
    let reason = match state {
        Some(GateState::Switchable(feature)) => return Ok(Some((feature, is_enabled))),
        Some(GateState::Present) if !is_enabled => "knarr always has this feature",
        Some(GateState::Missing) if is_enabled => "knarr does not implement this feature",
        // The entry changes nothing.
        Some(_) => return Ok(None),
        None if name == "AllAlpha" && !is_enabled => return Ok(None),
        None if name == "AllAlpha" => "knarr implements few alpha features, so set gates by name",
        None if name == "AllBeta" => "knarr cannot switch most beta features, so set gates by name",
        None => {
            let hint = knarr_gostd_core::spelling::nearest(name, gates().map(|gate| gate.name));
            let hint = hint.map(|known| format!("; did you mean {known}?")).unwrap_or_default();
            return Err(format!("unrecognized feature gate: {name}{hint}"));
        }
    };
    Err(format!("{name} cannot be {is_enabled}: {reason}; remove the entry"))
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert!(refusal("ContainerCheckpoint=true").contains("does not implement"));
        assert!(refusal("PodCertificateProjection=true").contains("unrecognized"));
        assert!(refusal("AllAlpha=true").contains("by name"));
        assert!(refusal("AllBeta=true").contains("by name"));
        assert!(refusal("ClusterTrustBundel=true").ends_with("did you mean ClusterTrustBundle?"));
        assert!(refusal("ClusterTrustBundle").contains("NAME=true"));
        assert!(refusal("ClusterTrustBundle=yes").contains("true or false"));
    }

    #[test]
    fn names_that_differ_from_upstream_list_are_accepted() {
        for name in
            ["AllAlpha", "CustomCPUCFSQuotaPeriod", "RuntimeClassInImageCriApi", "WatchListClient"]
        {
            assert_eq!(parse(&format!("{name}=false")), Ok(None), "{name}");
        }
    }

    #[test]
    fn gates_of_every_version_are_accepted() {
        for entry in ["GangScheduling=false", "AnyVolumeDataSource=true", "EtcdRangeStream=true"] {
            assert_eq!(parse(entry), Ok(None), "{entry}");
        }
        assert_eq!(parse("HPAGeneration=false"), Ok(Some((Feature::HpaGeneration, false))));
        assert!(refusal("H2CContainerProbe=true").contains("does not implement"));
    }

    #[test]
    fn emulated_version_has_upstream_syntax() {
        assert_eq!(parse_version("1.37"), Ok(Some(KubernetesVersion::V1_37)));
        assert_eq!(parse_version("kube=1.36"), Ok(Some(KubernetesVersion::V1_36)));
        assert_eq!(parse_version(""), Ok(None));
        assert!(parse_version("1.35").is_err() && parse_version("wardle=1.37").is_err());
    }

    #[test]
    fn every_component_accepts_feature_gates() {
        let parse = |command: &str, gates: &str| {
            knarr::check_arguments(format!("knarr {command} --feature-gates {gates}").split(' '))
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

            let at_1_37 = "ClusterTrustBundleProjection=true --emulated-version kube=1.37";
            assert!(parse(command, at_1_37).is_ok(), "{command}");
        }

        let gates = "ClusterTrustBundle=true,PodCertificateRequest=true,ClusterTrustBundle=false";
        let up: crate::local::UpFlags =
            crate::test_support::parse(["knarr", "up", "--feature-gates", gates]).unwrap();
        let expected = Features::default()
            .with(Feature::ClusterTrustBundle, false)
            .with(Feature::PodCertificateRequest, true);
        assert_eq!(up.server.feature_gates.enabled, expected);
        assert_eq!(up.node.feature_gates.enabled, expected);
        assert!(expected.has(Feature::ApiResponseCompression));

        let gates = "APIResponseCompression=false";
        let up: crate::local::UpFlags =
            crate::test_support::parse(["knarr", "up", "--feature-gates", gates]).unwrap();
        assert!(!up.server.feature_gates.enabled.has(Feature::ApiResponseCompression));
    }
}
