//! The kubelet: applies the decisions of `knarr_kubelet_core` to the container runtime, and reports
//! status.
//!
//! One worker task per Pod calls [`knarr_kubelet_core::decide`], performs the result, and repeats.
//! It sleeps until its Pod or containers change, or until the decision's deadline. The runtime owns
//! the processes, so a stopped or killed kubelet leaves its Pods running and adopts them on
//! restart. Containers, images and Pod networking are accessed only through CRI.

mod agent;
mod atomic;
mod authorization;
mod cgroups;
mod container_lifecycle;
mod container_manager;
mod cpus;
mod credential_providers;
mod csi;
mod device_allocation;
mod devices;
mod disk_health;
mod disk_usage;
mod docker_config;
mod dra;
mod dra_health;
mod etc_files;
mod eviction;
mod facts;
mod files;
mod health;
mod host_ports;
mod image_archives;
mod image_gc;
mod image_peers;
mod instrumented_runtime;
mod limitations;
mod local_volumes;
mod log_links;
mod log_rotation;
mod log_tails;
mod logs;
mod machine;
mod metrics;
mod networks;
mod node_shutdown;
mod node_status;
mod offline;
mod pod_certificates;
mod pod_key;
mod pod_resources;
mod pod_status;
mod pod_volumes;
mod pod_workers;
mod probe_tls;
mod prober;
mod pull_records;
mod pulls;
mod query;
mod resume;
mod runtime_class;
mod secret_configmap_manager;
mod serve;
mod service_links;
mod single_pod_volumes;
mod standalone;
mod static_pods;
mod stats;
mod streams;
mod system_logs;
mod trust_bundles;
mod volume_dirs;
mod volume_stats;
mod worker;

pub use agent::{AgentError, Cri, ImageConfig, NodeConfig, run};
pub use credential_providers::CredentialProviderConfig;
pub use disk_health::DISK_CHECK_FILE;
pub use docker_config::node_credentials;
pub use facts::{FactSources, LookupQuery};
pub use image_peers::ImagePeers;
pub use knarr_kubelet_core::MaxRestartPeriod;
pub use knarr_kubelet_core::cloud_provider::CloudConfig;
pub use knarr_kubelet_core::cpu_manager::CpuManagerConfig;
pub use knarr_kubelet_core::eviction::Config as EvictionConfig;
pub use knarr_kubelet_core::image_gc::Policy as ImageGcPolicy;
pub use knarr_kubelet_core::log_rotation::Policy as LogRotationPolicy;
pub use knarr_kubelet_core::memory_manager::MemoryManagerConfig;
pub use knarr_kubelet_core::node_mounts::NodeMount;
pub use knarr_kubelet_core::node_resources::Reservations;
pub use knarr_kubelet_core::node_shutdown::{GracePeriod, grace_periods};
pub use knarr_kubelet_core::swap::SwapBehavior;
pub use knarr_kubelet_core::sysctls::Allowlist as SysctlAllowlist;
pub use knarr_kubelet_core::topology_manager::TopologyManagerConfig;
pub use knarr_node_identity::Certificates;
pub use local_volumes::{
    ExportRequest, kept_volume_dirs, mounted_volumes, remove_kept_volumes, volume_successor,
};
pub use log_links::remove_log_links;
pub use machine::swap_capacity;
pub use node_status::HEARTBEAT;
pub use offline::run_offline;
pub use prober::http_hook;
pub use standalone::StandaloneConfig;
pub use static_pods::has_manifests;

use std::time::{SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use knarr_api_core::{ObjectKey, Resource};
use knarr_typed_core::Pod;

pub(crate) const PODS: Resource = Resource::new("v1", "pods");
pub(crate) const NODES: Resource = Resource::new("v1", "nodes");
pub(crate) const LEASES: Resource = Resource::new("coordination.k8s.io/v1", "leases");

/// The wall clock.
pub(crate) fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp::from_nanosecond(since.as_nanos() as i128).unwrap_or(Timestamp::MAX)
}

/// RFC 3339 in whole seconds.
pub(crate) fn stamp(at: Timestamp) -> String {
    at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// A Pod's namespace and name.
pub(crate) fn key(pod: &Pod) -> ObjectKey {
    let word = |text: &Option<String>| text.clone().unwrap_or_default();
    ObjectKey::new(word(&pod.metadata.namespace), word(&pod.metadata.name))
}
