//! HelmChart objects, with Helm itself and a chart repository on this machine.

/// Needs `scripts/fetch-upstream`.
pub mod long;
