//! The kubelet's Pod lifecycle logic: from (Pod, observed state, time) to actions and status.
//!
//! [`decide`] is a pure function of the Pod's spec, the runtime's state and the time. The sync loop
//! runs the actions in order, stops at the first failure, observes again and repeats. Every step is
//! therefore idempotent, and a kubelet restart is just another sync.
//!
//! The modules are layers, and each imports only those after it: `stats`, `sync`, `container`,
//! `storage`, `resource_managers`, `node`, `images`, `pod`, `error`. `tests/layers.rs` checks that.
#![no_std]

extern crate alloc;

mod container;
mod error;
mod images;
mod node;
mod pod;
mod resource_managers;
pub mod stats;
mod storage;
mod sync;

pub use container::{
    apparmor, config, dns_config, handlers, log_rotation, log_tails, logs, mounts, running_pods,
    start_error, swap, sysctls, termination,
};
pub use error::{ConfigError, DeviceError, SpecError};
pub use images::{credential_provider, image_archives, image_gc, image_peers};
pub use node::{cloud_provider, eviction, node_shutdown, platform, registration};
pub use pod::{
    PodEvent, Rejection, allocation, containers, field_path, huge_pages, static_pods, used_volumes,
};
pub use resource_managers::{
    cpu_manager, devices, memory_manager, node_resources, nvidia, topology_manager,
};
pub use storage::{
    env, env_file, ephemeral_storage, fstab, kept_volumes, mount_checks, node_mounts,
    overgrown_volumes, pod_certificates, services, tokens, trust_bundles, volume_plugins, volumes,
};
pub use sync::{
    Action, Decision, DriverMounts, EndpointState, Failure, FailureReason, ImageState,
    MaxRestartPeriod, Observed, OrFail, PodEndpoints, PodSyncState, Pull, PullOutcome, StepError,
    WrittenStatus, decide, grace, has_conditions, probes, pulls, resize, status_patch, stop_plan,
    target_id,
};
