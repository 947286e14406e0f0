//! Changes to kubectl's existing behaviour after 1.36.
//!
//! knarr has one kubectl for all versions. It applies such a change only to a server that is at
//! least as new, so that scripts keep working until their cluster is upgraded. New commands and
//! flags apply to every server, and are not listed here.

use knarr_api_core::json::text;
use knarr_json_core::Value;

/// A change of output, or a new error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// `describe statefulset` shows the Service's name and the two policies.
    StatefulSetPolicies,
    /// A probe's description has `successThreshold=` instead of `#success=`.
    ProbeThresholdNames,
    /// `get` refuses `--label-columns` with custom columns.
    LabelColumnsError,
    /// `exec` refuses arguments between the Pod and `--`.
    ExecArgumentsError,
    /// Only the owner can read the files of `cluster-info dump`.
    PrivateDump,
}

impl Change {
    /// The first minor version that has the change.
    fn since(self) -> u32 {
        match self {
            Self::StatefulSetPolicies
            | Self::ProbeThresholdNames
            | Self::LabelColumnsError
            | Self::ExecArgumentsError
            | Self::PrivateDump => 37,
        }
    }

    /// Whether the change applies to a server with this response of `/version`. If the version is
    /// unknown, only a change that protects data applies.
    pub fn applies_to(self, version: Option<&Value>) -> bool {
        match version.and_then(minor_version) {
            Some(minor) => minor >= self.since(),
            None => self == Self::PrivateDump,
        }
    }
}

/// The emulated minor version, or else the binary's. Some providers append a `+`.
fn minor_version(version: &Value) -> Option<u32> {
    let parse = |text: &str| text.trim_end_matches('+').parse::<u32>().ok();
    parse(text(version, "/emulationMinor")).or_else(|| parse(text(version, "/minor")))
}
