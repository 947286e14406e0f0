//! Version constants.

use knarr_api_core::kubernetes_version;

/// The Kubernetes version that knarr implements.
pub const KUBERNETES: &str = kubernetes_version!();
/// The commit of a release build, set by `scripts/build`.
pub const COMMIT: Option<&str> = option_env!("KNARR_COMMIT");
/// The `gitVersion` reported by `/version`.
pub const VERSION: &str = concat!(kubernetes_version!(), "+knarr", env!("CARGO_PKG_VERSION"));
