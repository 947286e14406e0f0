//! The CRI `Status` response: runtime conditions, handlers and features.

use alloc::string::String;
use alloc::vec::Vec;

/// The condition that says whether a runtime takes sandboxes at all.
pub const RUNTIME_READY: &str = "RuntimeReady";
/// The condition that says whether it takes those with a network of their own.
pub const NETWORK_READY: &str = "NetworkReady";

/// A condition of a runtime: [`RUNTIME_READY`], [`NETWORK_READY`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuntimeCondition {
    /// Which.
    pub r#type: String,
    /// Whether it holds.
    pub status: bool,
    /// Why not, in one word.
    pub reason: String,
    /// Why not, for people.
    pub message: String,
}

/// What a runtime says of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StatusResponse {
    /// Whether it can work.
    pub conditions: Vec<RuntimeCondition>,
    /// What it can run containers by; the first has no name.
    pub runtime_handlers: Vec<RuntimeHandler>,
    /// What it can do, whichever of these runs a container.
    pub features: RuntimeFeatures,
}

/// Something that a RuntimeClass names as its handler.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuntimeHandler {
    /// Its name, empty for what runs Pods without a RuntimeClass.
    pub name: String,
    /// What it can do.
    pub features: RuntimeHandlerFeatures,
}

/// What a runtime handler can do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RuntimeHandlerFeatures {
    /// Mounts that are read-only with all below them.
    pub recursive_read_only_mounts: bool,
    /// Pods with users of their own (`hostUsers: false`).
    pub user_namespaces: bool,
}

/// What a runtime can do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RuntimeFeatures {
    /// `supplementalGroupsPolicy`.
    pub supplemental_groups_policy: bool,
}
