//! Version constants.

use std::sync::OnceLock;

use knarr_api_core::{KubernetesVersion, kubernetes_version};

/// The default Kubernetes version.
pub const KUBERNETES: &str = kubernetes_version!();
/// The commit that `scripts/build` built. `main` sets it, so a new commit recompiles no library.
pub static COMMIT: OnceLock<&str> = OnceLock::new();
/// The [`git_version`] of the default version.
pub const VERSION: &str = concat!(kubernetes_version!(), "+knarr", env!("CARGO_PKG_VERSION"));

/// The `gitVersion` of `/version`, and a Node's `kubeletVersion`. Upstream reports its binary's
/// version there, but clients choose their APIs by it.
pub fn git_version(version: KubernetesVersion) -> String {
    format!("{}+knarr{}", version.release(), env!("CARGO_PKG_VERSION"))
}
