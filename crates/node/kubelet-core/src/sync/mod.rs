//! The Pod sync: from the observed state to actions and status.

mod backoff;
mod draining;
mod failure;
mod lost;
mod pod_actions;
mod pod_view;
pub mod probes;
pub mod pulls;
pub mod resize;
mod resource_status;
mod restart;
mod status;
mod status_patch;
pub mod stop_plan;
mod written_status;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_cri_core as cri;
use knarr_json_core::Value;

pub use backoff::MaxRestartPeriod;
pub use draining::{EndpointState, PodEndpoints};
pub use failure::{Failure, FailureReason, OrFail, StepError};
pub use pod_actions::decide;
pub use pod_view::{grace, target_id};
pub use pulls::{ImageState, Pull, PullOutcome};
pub use status_patch::{has_conditions, status_patch};
pub use written_status::WrittenStatus;

use crate::container::mounts::RecursiveReadOnly;
use crate::node::eviction::Eviction;
use crate::pod::allocation::PendingResize;
use crate::pod::{PodEvent, Rejection};
use crate::sync::backoff::Backoffs;
use crate::sync::probes::{ProbeKind, Probes};
use crate::sync::resize::ResizeProgress;

/// Why a healthy container is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Replacement {
    /// Its image changed.
    Definition,
    /// A resource with the resize policy `RestartContainer` changed.
    Resize,
}

/// A Pod's state between syncs. Soft state: it may be lost at any time.
#[derive(Clone, Debug, Default)]
pub struct PodSyncState {
    pub(crate) backoffs: Backoffs,
    /// The probe results.
    pub probes: Probes,
    /// When the Pod's deletion was first observed.
    pub(crate) leaving: Option<Timestamp>,
    /// The IDs of the containers that were killed because their spec changed.
    pub(crate) replaced: BTreeMap<String, Replacement>,
    /// The last instance of each container that `RestartAllContainers` has removed, by name, until
    /// the reported status has a later one.
    pub(crate) reset: BTreeMap<String, cri::ContainerStatus>,
    pub(crate) resize_progress: ResizeProgress,
}

impl PodSyncState {
    /// The state before a Pod's first sync, on a node with this limit on the restart back-off.
    #[must_use]
    pub fn new(max_restart_period: MaxRestartPeriod) -> Self {
        Self { backoffs: Backoffs::new(max_restart_period), ..Self::default() }
    }
}

/// The progress of drivers on a Pod's volumes (CSI) and devices (DRA).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DriverMounts {
    /// No driver is involved.
    #[default]
    None,
    /// An operation is in progress; its completion is reported separately.
    Pending,
    /// Drivers hold, or may hold, resources for the Pod.
    Present,
}

/// The observed state of a Pod on the node.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// The container runtime's name.
    pub runtime_name: String,
    /// Its sandboxes.
    pub sandboxes: Vec<cri::PodSandboxStatus>,
    /// Its containers, of all sandboxes.
    pub containers: Vec<cri::ContainerStatus>,
    /// The sandbox of each container, by its id.
    pub sandbox_of: BTreeMap<String, String>,
    /// Addresses of its network namespace (the node's own with hostNetwork).
    pub addresses: Vec<String>,
    /// Images by the name that the Pod gives them.
    pub images: BTreeMap<String, ImageState>,
    /// The last pull of each image, by the same name.
    pub pulls: BTreeMap<String, Pull>,
    /// The node's addresses.
    pub node_addresses: Vec<String>,
    /// Failures to start (by container name), stop (by id) or resize (by [`resize::failure_name`]).
    /// The sandbox's is under the empty name.
    pub failures: BTreeMap<String, Failure>,
    /// Whether the volumes and the log directory exist.
    pub prepared: bool,
    /// The progress of drivers on a Pod's volumes (CSI) and devices (DRA).
    pub driver_mounts: DriverMounts,
    /// Whether its directory of volumes exists.
    pub has_volumes: bool,
    /// The containers that are starting, including their `postStart` hook.
    pub starting: BTreeSet<String>,
    /// The ids of containers that are being stopped, with their kill deadlines.
    pub stopping: BTreeMap<String, Timestamp>,
    /// Whether Services send new connections to it.
    pub endpoint_state: EndpointState,
    /// The eviction in progress, if any.
    pub eviction: Option<Eviction>,
    /// Whether it is being preempted by a critical Pod.
    pub preempted: bool,
    /// The admission rejection, if any.
    pub rejection: Option<Rejection>,
    /// The Pod generation whose resources are allocated, and appear in the spec passed here.
    pub allocated_generation: Option<i64>,
    /// The pending resize, if any.
    pub pending_resize: Option<PendingResize>,
    /// Device health by container name, as in `allocatedResourcesStatus`.
    pub device_health: BTreeMap<String, Vec<Value>>,
    /// Whether the runtime supports recursive read-only mounts.
    pub recursive_read_only: RecursiveReadOnly,
}

/// An action for the sync loop to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Create directories and volumes, and start the drivers' mounts.
    Prepare,
    /// Have drivers unmount their volumes.
    Unmount,
    /// Remove a terminal Pod's remaining volumes: emptyDirs, Secrets, ConfigMaps and the like.
    RemoveVolumes,
    /// Create a sandbox with its network.
    RunSandbox {
        /// The attempt number, counted from 0.
        attempt: u32,
    },
    /// Start to pull a container's image. The result is reported separately.
    Pull {
        /// The image, as the Pod names it.
        image: String,
        /// The container.
        name: String,
        /// The attempt number, counted from 0.
        attempt: u32,
    },
    /// Create and start a container and run its hook. The result is reported separately. Adjacent
    /// actions of this kind run in sequence.
    StartContainer {
        /// Its name.
        name: String,
        /// The sandbox to create it in.
        sandbox: String,
        /// The attempt number, counted from 0.
        attempt: u32,
    },
    /// Stop a container: run its hook, send SIGTERM once the containers in `after` have exited, and
    /// SIGKILL after the grace period. The exit is reported separately.
    Kill {
        /// Its id.
        id: String,
        /// The container's name, for messages.
        name: String,
        /// Seconds.
        grace: u64,
        /// Ids of containers.
        after: Vec<String>,
    },
    /// Change the limits of the Pod as a whole.
    UpdatePodSandboxResources {
        /// The sandbox.
        id: String,
        /// The resources to set on the Pod's cgroup.
        resources: cri::LinuxContainerResources,
    },
    /// Change the limits of a container while it runs.
    UpdateContainerResources {
        /// Its id.
        id: String,
        /// Its new limits.
        resources: cri::LinuxContainerResources,
    },
    /// Run a probe. The result is reported separately.
    Probe {
        /// The container's name.
        name: String,
        /// The probe type.
        kind: ProbeKind,
        /// The container's id.
        id: String,
    },
    /// Remove an exited container and its logs.
    RemoveContainer {
        /// Its id.
        id: String,
    },
    /// Remove a container that restarts with its whole Pod. Its logs are kept as long as the Pod.
    ResetContainer {
        /// Its id.
        id: String,
    },
    /// Stop a sandbox and tear down its network.
    StopSandbox {
        /// Its id.
        id: String,
    },
    /// Remove a stopped sandbox.
    RemoveSandbox {
        /// Its id.
        id: String,
    },
    /// Unmount and remove volumes, folders and logs.
    CleanUp,
    /// Report to the API server that the Pod is fully cleaned up.
    Forget,
}

/// The result of one Pod sync.
#[derive(Clone, Debug, Default)]
pub struct Decision {
    /// The actions to perform, in order.
    pub actions: Vec<Action>,
    /// The Pod's status as it should be reported.
    pub status: Value,
    /// Whether the status is not reported yet, because a container is about to be replaced.
    pub holds_status: bool,
    /// When to sync again even if nothing happens.
    pub wake: Option<Timestamp>,
    /// The Events to record.
    pub events: Vec<PodEvent>,
}
