//! Version constants.

use knarr_api_core::{KubernetesVersion, kubernetes_version};

/// The default Kubernetes version.
pub const KUBERNETES: &str = kubernetes_version!();
/// The commit of a release build, set by `scripts/build`.
pub const COMMIT: Option<&str> = option_env!("KNARR_COMMIT");
/// The [`git_version`] of the default version.
pub const VERSION: &str = concat!(kubernetes_version!(), "+knarr", env!("CARGO_PKG_VERSION"));

/// The `gitVersion` of `/version`, and a Node's `kubeletVersion`. Upstream reports its binary's
/// version there, but clients choose their APIs by it.
pub fn git_version(version: KubernetesVersion) -> String {
    format!("{}+knarr{}", version.release(), env!("CARGO_PKG_VERSION"))
}
