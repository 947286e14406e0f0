//! The Container Runtime Interface (CRI): everything the kubelet asks of its container runtime.
//!
//! The traits are CRI v1's services, shaped as in upstream's `cri-api`; the messages are in
//! [`knarr_oci_core::cri`]. Calls that the kubelet does not use are omitted.
//!
//! [`RemoteRuntime`] is the client for any runtime that serves CRI on a socket, and [`serve`]
//! serves the embedded runtime on one. Both convert through the table in `messages`.

mod client;
mod extensions;
mod host;
mod messages;
mod relist;
mod server;
mod users;
mod wire;

pub use client::{RemoteConfig, RemoteRuntime};
pub use extensions::{ImageExtensions, PullProgress};
pub use host::CgroupManager;
pub use server::serve;

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;
use knarr_oci_core::credentials::AuthConfig;
use knarr_oci_core::cri::{
    AttachRequest, Container, ContainerConfig, ContainerEventResponse, ContainerFilter,
    ContainerStats, ContainerStatus, ExecRequest, ExecSyncResponse, FilesystemUsage, Image,
    ImageSpec, LinuxContainerResources, PodSandbox, PodSandboxConfig, PodSandboxFilter,
    PodSandboxStats, PodSandboxStatus, PortForwardRequest, RuntimeConfig, StatusResponse,
    VersionResponse,
};
use tokio::sync::mpsc;

/// What kind of failure it is; gRPC's codes, as far as a node tells them apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    /// Anything else.
    Unknown,
    /// There is no sandbox, container or image of this name.
    NotFound,
    /// It took longer than allowed.
    DeadlineExceeded,
}

/// Why a runtime has not done what it was asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CriError {
    /// What kind of failure it is.
    pub code: Code,
    /// What went wrong, for people.
    pub message: String,
}

impl fmt::Display for CriError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for CriError {}

/// Sandboxes and containers. Stopping and removing are safe to repeat.
#[async_trait]
pub trait RuntimeService: Send + Sync {
    /// Name and version of the runtime.
    async fn version(&self) -> Result<VersionResponse, CriError>;

    /// Whether it can work, and what it can do.
    async fn status(&self) -> Result<StatusResponse, CriError>;

    /// Tells it what only the cluster knows.
    async fn update_runtime_config(&self, config: &RuntimeConfig) -> Result<(), CriError>;

    /// What happens from now on. When the channel ends, whoever listens asks anew and lists.
    async fn get_container_events(
        &self,
    ) -> Result<mpsc::Receiver<ContainerEventResponse>, CriError>;

    /// Whether it makes the sandbox's further `networks`. Through a socket no runtime does.
    fn attaches_networks(&self) -> bool {
        false
    }

    /// Makes a sandbox with its network; its id. Nothing is left of one that fails. The handler is
    /// that of the Pod's RuntimeClass, or empty.
    async fn run_pod_sandbox(
        &self,
        config: &PodSandboxConfig,
        runtime_handler: &str,
    ) -> Result<String, CriError>;

    /// Ends a sandbox with what runs in it, and gives its network back.
    async fn stop_pod_sandbox(&self, pod_sandbox_id: &str) -> Result<(), CriError>;

    /// Removes a sandbox with its containers.
    async fn remove_pod_sandbox(&self, pod_sandbox_id: &str) -> Result<(), CriError>;

    /// The status of a sandbox.
    async fn pod_sandbox_status(&self, pod_sandbox_id: &str) -> Result<PodSandboxStatus, CriError>;

    /// The sandboxes that fit a filter.
    async fn list_pod_sandbox(
        &self,
        filter: &PodSandboxFilter,
    ) -> Result<Vec<PodSandbox>, CriError>;

    /// Makes a container in a sandbox, which was made by `sandbox_config`; its id.
    async fn create_container(
        &self,
        pod_sandbox_id: &str,
        config: &ContainerConfig,
        sandbox_config: &PodSandboxConfig,
    ) -> Result<String, CriError>;

    /// Starts a container.
    async fn start_container(&self, container_id: &str) -> Result<(), CriError>;

    /// Ends a container: its stop signal, and SIGKILL after `timeout`. Returns when it has ended.
    async fn stop_container(&self, container_id: &str, timeout: Duration) -> Result<(), CriError>;

    /// Removes a container.
    async fn remove_container(&self, container_id: &str) -> Result<(), CriError>;

    /// The containers that fit a filter.
    async fn list_containers(&self, filter: &ContainerFilter) -> Result<Vec<Container>, CriError>;

    /// The status of a container.
    async fn container_status(&self, container_id: &str) -> Result<ContainerStatus, CriError>;

    /// Changes the limits of a Pod as a whole; those that are unset stay.
    async fn update_pod_sandbox_resources(
        &self,
        pod_sandbox_id: &str,
        resources: &LinuxContainerResources,
    ) -> Result<(), CriError>;

    /// Changes the limits of a container while it runs; those that are unset stay.
    async fn update_container_resources(
        &self,
        container_id: &str,
        linux: &LinuxContainerResources,
    ) -> Result<(), CriError>;

    /// What a container uses.
    async fn container_stats(&self, container_id: &str) -> Result<ContainerStats, CriError>;

    /// What running containers use that fit a filter; their writable layers are not measured.
    async fn list_container_stats(
        &self,
        filter: &ContainerFilter,
    ) -> Result<Vec<ContainerStats>, CriError>;

    /// What the Pods of ready sandboxes use that fit a filter.
    async fn list_pod_sandbox_stats(
        &self,
        filter: &PodSandboxFilter,
    ) -> Result<Vec<PodSandboxStats>, CriError>;

    /// Opens a container's log by its path again, after a rotation.
    async fn reopen_container_log(&self, container_id: &str) -> Result<(), CriError>;

    /// Runs a command in a container and waits for it. A zero `timeout` is none.
    async fn exec_sync(
        &self,
        container_id: &str,
        cmd: &[String],
        timeout: Duration,
    ) -> Result<ExecSyncResponse, CriError>;

    /// Prepares a command with live streams: the URL that serves it, once.
    async fn exec(&self, request: &ExecRequest) -> Result<String, CriError>;

    /// Prepares an attachment to what runs: the URL that serves it, once.
    async fn attach(&self, request: &AttachRequest) -> Result<String, CriError>;

    /// Prepares connections to ports of a sandbox: the URL that serves them, once.
    async fn port_forward(&self, request: &PortForwardRequest) -> Result<String, CriError>;
}

/// Images.
#[async_trait]
pub trait ImageService: ImageExtensions {
    /// All images.
    async fn list_images(&self) -> Result<Vec<Image>, CriError>;

    /// An image, if it is here.
    async fn image_status(&self, image: &ImageSpec) -> Result<Option<Image>, CriError>;

    /// Pulls an image; its id.
    async fn pull_image(
        &self,
        image: &ImageSpec,
        auth: Option<&AuthConfig>,
    ) -> Result<String, CriError>;

    /// Removes an image; one that is not here is fine.
    async fn remove_image(&self, image: &ImageSpec) -> Result<(), CriError>;

    /// The file systems that images lie on.
    async fn image_fs_info(&self) -> Result<Vec<FilesystemUsage>, CriError>;
}
