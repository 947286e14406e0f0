//! OCI hooks: the programs that a device's vendor runs at stages of a container's life, and the
//! state that they read on standard input.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use knarr_json_core::{Value, json};
use serde::{Deserialize, Serialize};

/// The version of the OCI runtime specification that the state and `config.json` follow.
pub const OCI_VERSION: &str = "1.2.0";
/// The specification has no default, but a hook that hangs would block its Pod for good.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// When a hook runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// On the node, just before [`Self::CreateRuntime`].
    Prestart,
    /// On the node, once the container has its namespaces and mounts.
    CreateRuntime,
    /// In the container's namespaces, before `pivot_root`. Records up to 0.5 have no other stage.
    #[default]
    CreateContainer,
    /// In the container, as its user, just before its program.
    StartContainer,
    /// On the node, once the program runs.
    Poststart,
    /// On the node, after the container has exited or failed to start.
    Poststop,
}

impl Stage {
    /// All stages, in the order in which they run.
    pub const ALL: [Self; 6] = [
        Self::Prestart,
        Self::CreateRuntime,
        Self::CreateContainer,
        Self::StartContainer,
        Self::Poststart,
        Self::Poststop,
    ];

    /// Its name in CDI and OCI.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Prestart => "prestart",
            Self::CreateRuntime => "createRuntime",
            Self::CreateContainer => "createContainer",
            Self::StartContainer => "startContainer",
            Self::Poststart => "poststart",
            Self::Poststop => "poststop",
        }
    }

    /// The stage with a [`Self::name`].
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|stage| stage.name() == name)
    }

    /// Whether its hooks run in the node's namespaces, which OCI calls the runtime namespace.
    #[must_use]
    pub fn runs_on_node(self) -> bool {
        !matches!(self, Self::CreateContainer | Self::StartContainer)
    }

    /// Whether any of the hooks is of this stage.
    #[must_use]
    pub fn is_in(self, hooks: &[Hook]) -> bool {
        hooks.iter().any(|hook| hook.stage == self)
    }

    fn status(self) -> &'static str {
        match self {
            Self::Prestart | Self::CreateRuntime | Self::CreateContainer => "creating",
            Self::StartContainer => "created",
            Self::Poststart => "running",
            Self::Poststop => "stopped",
        }
    }
}

/// An OCI hook. It is part of a stored format: see [`crate::spec`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Hook {
    /// When it runs.
    pub stage: Stage,
    /// Absolute path.
    pub path: String,
    /// Its arguments, the first of which is its name.
    pub args: Vec<String>,
    /// `NAME=value`.
    pub env: Vec<String>,
    /// The timeout, in seconds.
    pub timeout: Option<i64>,
}

impl Hook {
    /// The time after which it is killed.
    #[must_use]
    pub fn time_limit(&self) -> Duration {
        self.timeout.map_or(DEFAULT_TIMEOUT, |seconds| Duration::from_secs(seconds.unsigned_abs()))
    }
}

/// Whether any of the hooks runs in the node's namespaces.
#[must_use]
pub fn any_on_node(hooks: &[Hook]) -> bool {
    hooks.iter().any(|hook| hook.stage.runs_on_node())
}

/// A container as its hooks see it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct State {
    /// The container's ID.
    pub id: String,
    /// Its first process, in the PID namespace of the hook.
    pub pid: i32,
    /// The absolute path of the directory with its `config.json`.
    pub bundle: String,
    /// Its annotations.
    pub annotations: BTreeMap<String, String>,
}

impl State {
    /// The standard input of a stage's hooks.
    #[must_use]
    pub fn at(&self, stage: Stage) -> Value {
        let mut state = json!({
            "ociVersion": OCI_VERSION,
            "id": self.id,
            "status": stage.status(),
            "bundle": self.bundle,
            "annotations": self.annotations,
        });
        // By then, the PID may belong to another process.
        if stage != Stage::Poststop {
            state["pid"] = json!(self.pid);
        }
        state
    }
}
