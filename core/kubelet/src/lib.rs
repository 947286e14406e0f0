//! The kubelet's Pod lifecycle logic: from (Pod, observed state, time) to actions and status.
//!
//! [`decide`] is a pure function of the Pod's spec, the runtime's state and the time. The sync loop
//! runs the actions in order, stops at the first failure, observes again and repeats. Every step is
//! therefore idempotent, and a kubelet restart is just another sync.
#![no_std]

extern crate alloc;

pub mod allocation;
pub mod apparmor;
mod backoff;
pub mod cloud_provider;
pub mod config;
mod container_hash;
pub mod cpu_manager;
pub mod credential_provider;
pub mod devices;
pub mod dns_config;
mod draining;
pub mod env;
pub mod env_file;
mod ephemeral;
pub mod ephemeral_storage;
pub mod eviction;
mod expansion;
pub mod handlers;
pub mod huge_pages;
pub mod image_archives;
pub mod image_gc;
pub mod image_peers;
pub mod log_rotation;
pub mod logs;
mod lost;
pub mod memory_manager;
pub mod mounts;
pub mod node_resources;
pub mod node_shutdown;
pub mod nvidia;
mod oom;
pub mod platform;
mod pod_actions;
pub mod pod_certificates;
pub mod probes;
pub mod pulls;
pub mod resize;
mod resources;
mod restart;
pub mod running_pods;
pub mod services;
pub mod static_pods;
pub mod stats;
mod status;
pub mod swap;
pub mod sysctls;
pub mod termination;
pub mod tokens;
pub mod topology_manager;
pub mod trust_bundles;
pub mod volume_plugins;
pub mod volumes;

use alloc::borrow::Cow;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_oci_core::cri;
use serde_json::Value;

pub use draining::{EndpointState, PodEndpoints};
pub use ephemeral::{containers, field_path, target_id};
pub use pod_actions::{END_FAILED, decide, grace};

use crate::allocation::PendingResize;
use crate::backoff::Backoffs;
use crate::eviction::Eviction;
use crate::probes::{ProbeKind, Probes};
use crate::resize::ResizeProgress;

/// Why a run is ended though nothing is wrong with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Replacement {
    /// Its container is to be made of another image.
    Definition,
    /// Its container gets other resources, and may not while it runs.
    Resize,
}

/// A Pod's state between syncs. Soft state: it may be lost at any time.
#[derive(Clone, Debug, Default)]
pub struct Memory {
    pub(crate) backoffs: Backoffs,
    /// The probe results.
    pub probes: Probes,
    /// Since when it is seen to go.
    pub(crate) leaving: Option<Timestamp>,
    /// Ids of runs that were ended so that the next is as the Pod says by now.
    pub(crate) replaced: BTreeMap<String, Replacement>,
    pub(crate) resize_progress: ResizeProgress,
}

pub use pulls::{ImageState, Pull, PullOutcome};

/// A failed step, with the back-off before its retry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The container's waiting reason, such as `CreateContainerError`.
    pub reason: String,
    /// The error message.
    pub message: String,
    /// When.
    pub at: Timestamp,
    /// The number of consecutive failures.
    pub times: u32,
}

/// Why the kubelet refuses to admit a Pod, which then fails.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    /// Upstream's reason, of the Pod's status and the event.
    pub reason: Cow<'static, str>,
    /// The human-readable message.
    pub message: String,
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
    pub recursive_read_only: mounts::RecursiveReadOnly,
}

/// An action for the sync loop to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Create directories and volumes, and start the drivers' mounts.
    Prepare,
    /// Have drivers unmount their volumes.
    Unmount,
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

/// An event to record about the Pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodEvent {
    /// Whether the Event's type is Warning.
    pub warning: bool,
    /// Upstream's reason.
    pub reason: Cow<'static, str>,
    /// The human-readable message.
    pub message: String,
    /// The name of the container that it is about, if any.
    pub container: Option<String>,
}

impl PodEvent {
    /// A Normal Event about the Pod as a whole.
    pub fn normal(reason: impl Into<Cow<'static, str>>, message: impl Into<String>) -> Self {
        Self { warning: false, reason: reason.into(), message: message.into(), container: None }
    }

    /// A Warning Event about the Pod as a whole.
    pub fn warning(reason: impl Into<Cow<'static, str>>, message: impl Into<String>) -> Self {
        Self { warning: true, ..Self::normal(reason, message) }
    }

    /// The same Event about one container.
    #[must_use]
    pub fn about(self, container: &str) -> Self {
        Self { container: Some(container.into()), ..self }
    }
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
