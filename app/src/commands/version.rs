//! `knarr version`: prints the versions and the commit.

use clap::Args;
use knarr_api_core::KubernetesVersion;
use knarr_json_core::json;
use knarr_process::fatal::Fatal;
use knarr_process::output::Format;
use knarr_process::state_format;
use knarr_process::version::{COMMIT, KUBERNETES, VERSION};

/// Flags of `knarr version`.
#[derive(Clone, Debug, Args)]
pub(crate) struct VersionFlags {
    /// Output format.
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    pub(crate) output: Format,
}

/// Prints the versions. JSON and YAML use the field names of upstream's `/version`.
pub(crate) fn run(flags: &VersionFlags) -> Result<(), Fatal> {
    let version = env!("CARGO_PKG_VERSION");
    let commit = COMMIT.get().copied().unwrap_or("unknown");
    let platform = format!("{}/{}", std::env::consts::OS, architecture());
    let emulated = KubernetesVersion::ALL.map(|version| version.to_string()).join(", ");

    let tree = json!({"gitVersion": VERSION, "gitCommit": commit, "platform": platform,
        "kubernetesVersion": KUBERNETES, "knarrVersion": version,
        "stateFormat": state_format::FORMAT.to_string()});
    let text = format!(
        "Kubernetes {KUBERNETES}\nknarr {version}\ncommit {commit}\n{platform}\n\
         emulated versions {emulated}"
    );
    flags.output.print(&tree, &text)
}

/// The architecture's `GOARCH` name, as images and Nodes use it.
pub(crate) fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}
