//! Version constants.

/// The Kubernetes version that knarr implements.
pub(crate) const KUBERNETES: &str = "v1.36.2";
/// The commit of a release build, set by `scripts/build`.
pub(crate) const COMMIT: Option<&str> = option_env!("KNARR_COMMIT");
/// The `gitVersion` reported by `/version`.
pub(crate) const VERSION: &str = concat!("v1.36.2+knarr", env!("CARGO_PKG_VERSION"));
