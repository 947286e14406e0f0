//! The Container Runtime Interface (CRI) between the kubelet and its container runtime.
//!
//! The traits are CRI v1's services, shaped as in upstream's `cri-api`; the messages are in
//! [`knarr_cri_core`]. Calls that the kubelet does not use are omitted.
//!
//! [`RemoteRuntime`] is the client for any runtime that serves CRI on a socket, and [`serve`]
//! serves the embedded runtime on one. Both convert through the table in `messages`.
//!
//! Invariant: a runtime that does not answer is never treated as one without containers.

mod client;
mod extensions;
mod host;
mod image_fs;
mod messages;
mod relist;
mod server;
mod systemd;
mod users;
mod wire;

pub use client::{CGROUP_PARENT, RemoteConfig, RemoteRuntime};
pub use extensions::{ContainerDetails, ImageDetails, ImageExtensions, OomRecord, PullProgress};
pub use host::CgroupManager;
pub use image_fs::ImageFsInfo;
pub use knarr_copier::Pause;
pub use server::serve;

use std::io;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use knarr_cri_core::{
    AttachRequest, Container, ContainerConfig, ContainerEventResponse, ContainerFilter,
    ContainerStats, ContainerStatus, ExecRequest, ExecSyncResponse, Image, ImageSpec,
    LinuxContainerResources, NamespaceOption, PodSandbox, PodSandboxConfig, PodSandboxFilter,
    PodSandboxStats, PodSandboxStatus, PortForwardRequest, RuntimeConfig, StatusResponse,
    VersionResponse,
};
use knarr_images_core::credentials::AuthConfig;
use tokio::sync::mpsc;

/// The gRPC status codes that the kubelet distinguishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    /// Anything else.
    Unknown,
    /// There is no sandbox, container or image of this name.
    NotFound,
    /// The call timed out.
    DeadlineExceeded,
}

/// A failed runtime call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct CriError {
    /// The kind of failure.
    pub code: Code,
    /// A human-readable message.
    pub message: String,
}

/// CRI's RuntimeService: sandboxes and containers. Stopping and removing are idempotent.
#[async_trait]
pub trait RuntimeService: Send + Sync {
    /// Name and version of the runtime.
    async fn version(&self) -> Result<VersionResponse, CriError>;

    /// The runtime's conditions and features.
    async fn status(&self) -> Result<StatusResponse, CriError>;

    /// Passes cluster configuration, such as the Pod CIDR, to the runtime.
    async fn update_runtime_config(&self, config: &RuntimeConfig) -> Result<(), CriError>;

    /// Subscribes to container events. When the channel closes, resubscribe and relist.
    async fn get_container_events(
        &self,
    ) -> Result<mpsc::Receiver<ContainerEventResponse>, CriError>;

    /// Whether it attaches a sandbox's secondary `networks`. No remote runtime does.
    fn attaches_networks(&self) -> bool {
        false
    }

    /// The JSON `info` of a container's or a sandbox's verbose status. Only [`serve`] asks for it.
    async fn verbose_info(&self, _id: &str) -> Option<String> {
        None
    }

    /// A container's process and file system. No remote runtime reports them.
    async fn container_details(&self, _container_id: &str) -> Option<ContainerDetails> {
        None
    }

    /// The path of a sandbox's own network namespace. No remote runtime reports it.
    fn network_namespace(&self, _pod_sandbox_id: &str) -> Option<String> {
        None
    }

    /// Pauses the Pods that can write to these local volumes, for at most `limit`. It blocks.
    /// `None` from a remote runtime, which would not end the pause if the kubelet died.
    fn pause_writers(
        &self,
        _volumes: &[String],
        _limit: Duration,
    ) -> Option<io::Result<Box<dyn Pause>>> {
        None
    }

    /// When the last pause of a container's Pod has ended, or will at the latest.
    fn pause_end(&self, _container_id: &str) -> Option<Instant> {
        None
    }

    /// The namespace modes of a sandbox. Only [`serve`] asks for them.
    fn namespace_options(&self, _pod_sandbox_id: &str) -> Option<NamespaceOption> {
        None
    }

    /// Creates a sandbox with its network and returns its ID. A failure leaves nothing behind. The
    /// handler is that of the Pod's RuntimeClass, or empty.
    async fn run_pod_sandbox(
        &self,
        config: &PodSandboxConfig,
        runtime_handler: &str,
    ) -> Result<String, CriError>;

    /// Stops a sandbox and its containers, and releases its network.
    async fn stop_pod_sandbox(&self, pod_sandbox_id: &str) -> Result<(), CriError>;

    /// Removes a sandbox with its containers.
    async fn remove_pod_sandbox(&self, pod_sandbox_id: &str) -> Result<(), CriError>;

    /// The status of a sandbox.
    async fn pod_sandbox_status(&self, pod_sandbox_id: &str) -> Result<PodSandboxStatus, CriError>;

    /// The sandboxes that match a filter.
    async fn list_pod_sandbox(
        &self,
        filter: &PodSandboxFilter,
    ) -> Result<Vec<PodSandbox>, CriError>;

    /// Creates a container in the sandbox created with `sandbox_config`, and returns its ID.
    async fn create_container(
        &self,
        pod_sandbox_id: &str,
        config: &ContainerConfig,
        sandbox_config: &PodSandboxConfig,
    ) -> Result<String, CriError>;

    /// Starts a container.
    async fn start_container(&self, container_id: &str) -> Result<(), CriError>;

    /// Sends a container its stop signal, and SIGKILL after `timeout`. Returns when it has exited.
    async fn stop_container(&self, container_id: &str, timeout: Duration) -> Result<(), CriError>;

    /// Removes a container.
    async fn remove_container(&self, container_id: &str) -> Result<(), CriError>;

    /// The containers that match a filter.
    async fn list_containers(&self, filter: &ContainerFilter) -> Result<Vec<Container>, CriError>;

    /// The status of a container.
    async fn container_status(&self, container_id: &str) -> Result<ContainerStatus, CriError>;

    /// Updates the Pod-level limits; unset limits are unchanged.
    async fn update_pod_sandbox_resources(
        &self,
        pod_sandbox_id: &str,
        resources: &LinuxContainerResources,
    ) -> Result<(), CriError>;

    /// Updates a running container's limits; unset limits are unchanged.
    async fn update_container_resources(
        &self,
        container_id: &str,
        linux: &LinuxContainerResources,
    ) -> Result<(), CriError>;

    /// A container's resource usage.
    async fn container_stats(&self, container_id: &str) -> Result<ContainerStats, CriError>;

    /// Resource usage of the running containers that match a filter, excluding their writable
    /// layers.
    async fn list_container_stats(
        &self,
        filter: &ContainerFilter,
    ) -> Result<Vec<ContainerStats>, CriError>;

    /// Resource usage of the Pods whose ready sandboxes match a filter.
    async fn list_pod_sandbox_stats(
        &self,
        filter: &PodSandboxFilter,
    ) -> Result<Vec<PodSandboxStats>, CriError>;

    /// Reopens a container's log file after a rotation.
    async fn reopen_container_log(&self, container_id: &str) -> Result<(), CriError>;

    /// Runs a command in a container and waits for it. A zero `timeout` means no limit.
    async fn exec_sync(
        &self,
        container_id: &str,
        cmd: &[String],
        timeout: Duration,
    ) -> Result<ExecSyncResponse, CriError>;

    /// Prepares a streaming exec session and returns its single-use URL.
    async fn exec(&self, request: &ExecRequest) -> Result<String, CriError>;

    /// Prepares an attach session and returns its single-use URL.
    async fn attach(&self, request: &AttachRequest) -> Result<String, CriError>;

    /// Prepares a port-forward session and returns its single-use URL.
    async fn port_forward(&self, request: &PortForwardRequest) -> Result<String, CriError>;
}

/// CRI's ImageService.
#[async_trait]
pub trait ImageService: ImageExtensions {
    /// All images.
    async fn list_images(&self) -> Result<Vec<Image>, CriError>;

    /// An image's status, if it is present.
    async fn image_status(&self, image: &ImageSpec) -> Result<Option<Image>, CriError>;

    /// Pulls an image and returns its ID.
    async fn pull_image(
        &self,
        image: &ImageSpec,
        auth: Option<&AuthConfig>,
    ) -> Result<String, CriError>;

    /// Removes an image; a missing image is not an error.
    async fn remove_image(&self, image: &ImageSpec) -> Result<(), CriError>;

    /// The file systems that store images and writable layers.
    async fn image_fs_info(&self) -> Result<ImageFsInfo, CriError>;
}
