//! The CRI client for an external container runtime (`--container-runtime-endpoint`).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use knarr_cri_core::{
    AttachRequest, Container, ContainerConfig, ContainerEventResponse, ContainerFilter,
    ContainerStats, ContainerStatus, ExecRequest, ExecSyncResponse, FilesystemUsage, Image,
    ImageSpec, LinuxContainerResources, NamespaceOption, PodSandbox, PodSandboxConfig,
    PodSandboxFilter, PodSandboxStats, PodSandboxStatus, PortForwardRequest, RuntimeConfig,
    RuntimeHandler, StatusResponse, UserNamespace, VersionResponse,
};
use knarr_images_core::credentials::AuthConfig;
use tokio::sync::mpsc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};

use crate::host::Host;
use crate::messages::{Field, credentials};
use crate::systemd::Slices;
use crate::users::{self, Reserved};
use crate::wire::image_service_client::ImageServiceClient;
use crate::wire::runtime_service_client::RuntimeServiceClient;
use crate::{
    CgroupManager, Code, CriError, ImageExtensions, ImageFsInfo, ImageService, RuntimeService,
    relist, wire,
};

/// The default call timeout; upstream's `runtimeRequestTimeout`.
const WITHIN: Duration = Duration::from_secs(120);
/// Stands in for no timeout: one year, which fits in a `grpc-timeout` header.
const FOREVER: Duration = Duration::from_secs(365 * 24 * 3600);
/// The response size limit: at least upstream's, and enough for a full stdout and stderr of
/// `ExecSync`.
const MAX_MESSAGE: usize = 33 << 20;
/// The annotation with the Pod's cgroup, on every sandbox that this client creates.
pub const CGROUP_PARENT: &str = "knarr.io/cgroup-parent";

/// The endpoints of an external runtime, and the host resources that the kubelet manages for it.
#[derive(Clone)]
pub struct RemoteConfig {
    /// The RuntimeService socket, such as `unix:///run/containerd/containerd.sock`.
    pub runtime_endpoint: String,
    /// The ImageService socket, if different.
    pub image_endpoint: Option<String>,
    /// Pods' directories, by uid (`/var/lib/kubelet/pods`).
    pub pods_dir: PathBuf,
    /// The cgroup of all Pods.
    pub cgroup_root: String,
    /// Creates the Pods' cgroups.
    pub cgroups: Arc<dyn CgroupManager>,
    /// Whether a runtime that does not report its cgroup driver uses systemd's.
    pub assumes_systemd: bool,
}

/// A runtime that speaks CRI v1 at a socket.
#[derive(Clone)]
pub struct RemoteRuntime {
    runtime: RuntimeServiceClient<Channel>,
    images: ImageServiceClient<Channel>,
    host: Arc<Host>,
}

fn failed(status: &Status) -> CriError {
    let code = match status.code() {
        tonic::Code::NotFound => Code::NotFound,
        tonic::Code::DeadlineExceeded => Code::DeadlineExceeded,
        _ => Code::Unknown,
    };
    CriError { code, message: status.message().to_owned() }
}

fn unknown(error: impl std::fmt::Display) -> CriError {
    CriError { code: Code::Unknown, message: error.to_string() }
}

/// Connects lazily, with the authority `localhost`, which Go's servers expect.
fn connect(endpoint: &str) -> Result<Channel, CriError> {
    let known = endpoint.strip_prefix("unix://").unwrap_or(endpoint);
    if !known.starts_with('/') {
        let why = "the container runtime endpoint must be a Unix socket, such as";
        return Err(unknown(format!("{endpoint:?}: {why} unix:///run/containerd/containerd.sock")));
    }
    let endpoint = Endpoint::from_shared(format!("unix://{known}")).map_err(unknown)?;
    let origin = tonic::codegen::http::Uri::from_static("http://localhost");
    Ok(endpoint.origin(origin).connect_lazy())
}

fn request<T>(message: T, within: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(within);
    request
}

/// Calls a method, with the timeout [`WITHIN`] or the given one.
macro_rules! call {
    ($client:expr, $method:ident, $message:expr) => {
        call!($client, $method, $message, WITHIN)
    };
    ($client:expr, $method:ident, $message:expr, $within:expr) => {{
        let answer = $client.clone().$method(request($message, $within)).await;
        answer.map(Response::into_inner).map_err(|status| failed(&status))
    }};
}

/// Requires a field of a response.
fn require_field<T>(part: Option<T>) -> Result<T, CriError> {
    part.ok_or_else(|| unknown("the container runtime's response is incomplete"))
}

fn has_own_users(options: &NamespaceOption) -> bool {
    options.users == UserNamespace::Pod
}

fn seconds(time: Duration) -> i64 {
    i64::try_from(time.as_millis().div_ceil(1000)).unwrap_or(i64::MAX)
}

/// Whether the runtime's cgroup driver is systemd; `None` if it does not report one.
async fn uses_systemd(
    mut runtime: RuntimeServiceClient<Channel>,
) -> Result<Option<bool>, CriError> {
    let linux = match runtime.runtime_config(request(wire::RuntimeConfigRequest {}, WITHIN)).await {
        Ok(config) => config.into_inner().linux,
        Err(status) if status.code() == tonic::Code::Unimplemented => None,
        Err(status) => return Err(failed(&status)),
    };
    Ok(linux.map(|linux| linux.cgroup_driver() == wire::CgroupDriver::Systemd))
}

impl RemoteRuntime {
    /// Connects to the runtime and waits for its first response.
    ///
    /// # Errors
    /// It does not respond, or uses the systemd cgroup driver and systemd does not respond.
    pub async fn connect(config: RemoteConfig) -> Result<Self, CriError> {
        let images = config.image_endpoint.as_ref().unwrap_or(&config.runtime_endpoint);
        let runtime = connect(&config.runtime_endpoint)?;
        let images = connect(images)?;
        let runtime = RuntimeServiceClient::new(runtime).max_decoding_message_size(MAX_MESSAGE);
        let images = ImageServiceClient::new(images).max_decoding_message_size(MAX_MESSAGE);

        let RemoteConfig { mut cgroups, cgroup_root, pods_dir, assumes_systemd, .. } = config;
        if uses_systemd(runtime.clone()).await?.unwrap_or(assumes_systemd) {
            let unavailable =
                |error| unknown(format!("its cgroup driver needs the D-Bus system bus: {error}"));
            cgroups = Arc::new(Slices::connect(cgroups).await.map_err(unavailable)?);
        }

        let (limits, users) = Default::default();
        let host = Arc::new(Host { cgroups, cgroup_root, pods_dir, limits, users });
        Ok(Self { runtime, images, host })
    }

    /// The cgroup manager for the runtime's cgroup driver.
    #[must_use]
    pub fn cgroups(&self) -> Arc<dyn CgroupManager> {
        self.host.cgroups.clone()
    }

    /// Removes the Pods whose cgroups are below `group`, and that cgroup's slice if it has one.
    ///
    /// # Errors
    /// One of them cannot be removed.
    pub async fn remove_pods(&self, group: &str) -> Result<(), CriError> {
        for sandbox in self.sandboxes_below(group).await? {
            self.stop_pod_sandbox(&sandbox.id).await?;
            self.remove_pod_sandbox(&sandbox.id).await?;
        }

        let group = group.to_owned();
        self.on_host(move |host| host.cgroups.remove_if_empty(&group)).await;
        Ok(())
    }

    /// The sandboxes whose cgroups are below `group`.
    ///
    /// # Errors
    /// The runtime does not answer.
    pub async fn sandboxes_below(&self, group: &str) -> Result<Vec<PodSandbox>, CriError> {
        let mut sandboxes = self.list_pod_sandbox(&PodSandboxFilter::default()).await?;
        sandboxes.retain(|sandbox| {
            let parent = sandbox.annotations.get(CGROUP_PARENT);
            parent.is_some_and(|parent| Path::new(parent).starts_with(group))
        });
        Ok(sandboxes)
    }

    /// A sandbox's configuration with the cgroup path that the runtime expects.
    fn encode_sandbox(&self, mut config: PodSandboxConfig) -> wire::PodSandboxConfig {
        config.linux.cgroup_parent = self.host.cgroups.path(&config.linux.cgroup_parent);
        config.encode()
    }

    /// Runs a blocking operation on the node.
    async fn on_host<R: Send + 'static>(
        &self,
        call: impl FnOnce(&Host) -> R + Send + 'static,
    ) -> R {
        let host = self.host.clone();
        tokio::task::spawn_blocking(move || call(&host)).await.expect("blocking calls do not panic")
    }

    /// Reserves an ID range for a Pod with a user namespace.
    async fn reserve_users(
        &self,
        config: &PodSandboxConfig,
        runtime_handler: &str,
    ) -> Result<Option<Reserved<'_>>, CriError> {
        if !has_own_users(&config.linux.security_context.namespace_options) {
            return Ok(None);
        }

        // A runtime without support would run the Pod in the node's user namespace.
        let handlers = self.status().await?.runtime_handlers;
        let is_supported = |handler: &RuntimeHandler| {
            handler.name == runtime_handler && handler.features.user_namespaces
        };
        if !handlers.iter().any(is_supported) {
            let message =
                "can't set `spec.hostUsers: false`, runtime does not support user namespaces";
            return Err(unknown(message));
        }

        let _turn = self.host.users.turn.lock().await;
        let reserved = self.host.users.reserved();
        let sandboxes = self.list_pod_sandbox(&PodSandboxFilter::default()).await?;
        let users = self.host.users.reserve(reserved, &sandboxes);
        users.map(Some).ok_or_else(|| unknown("no free user ID range for another Pod"))
    }

    async fn cgroup_parent(&self, id: &str) -> Result<String, CriError> {
        let mut status = self.pod_sandbox_status(id).await?;
        match status.annotations.remove(CGROUP_PARENT) {
            Some(group) => Ok(group),
            None => Ok(self.on_host(move |host| host.find_cgroup(&status.metadata.uid)).await),
        }
    }
}

#[async_trait]
impl RuntimeService for RemoteRuntime {
    async fn version(&self) -> Result<VersionResponse, CriError> {
        let asked = wire::VersionRequest { version: "0.1.0".to_owned() };
        call!(self.runtime, version, asked).map(Field::decode)
    }

    async fn status(&self) -> Result<StatusResponse, CriError> {
        let answer = call!(self.runtime, status, wire::StatusRequest::default())?;
        Ok(StatusResponse {
            conditions: Field::decode(require_field(answer.status)?.conditions),
            runtime_handlers: Field::decode(answer.runtime_handlers),
            features: Field::decode(answer.features),
        })
    }

    async fn update_runtime_config(&self, config: &RuntimeConfig) -> Result<(), CriError> {
        let runtime_config = config.clone().encode();
        let asked = wire::UpdateRuntimeConfigRequest { runtime_config };
        call!(self.runtime, update_runtime_config, asked).map(drop)
    }

    async fn get_container_events(
        &self,
    ) -> Result<mpsc::Receiver<ContainerEventResponse>, CriError> {
        relist::events(Arc::new(self.clone())).await
    }

    async fn run_pod_sandbox(
        &self,
        config: &PodSandboxConfig,
        runtime_handler: &str,
    ) -> Result<String, CriError> {
        let users = self.reserve_users(config, runtime_handler).await?;
        let mut config = config.clone();
        if let Some(reserved) = &users {
            users::annotate_range(reserved.range, &mut config.annotations);
        }
        let cgroup = config.linux.cgroup_parent.clone();
        config.annotations.insert(CGROUP_PARENT.to_owned(), cgroup.clone());

        let for_host = config.clone();
        self.on_host(move |host| host.prepare_sandbox(&for_host)).await.map_err(unknown)?;

        let limits = config.linux.resources.clone();
        let mut wire_config = self.encode_sandbox(config);
        // The sandbox's process gets the seccomp profile that upstream gives it.
        let context = wire_config.linux.as_mut().and_then(|linux| linux.security_context.as_mut());
        if let Some(context) = context {
            context.seccomp = Some(wire::SecurityProfile::default());
        }
        if let Some(reserved) = &users {
            users::map_sandbox(reserved.range, &mut wire_config);
        }

        let request = wire::RunPodSandboxRequest {
            config: Some(wire_config),
            runtime_handler: runtime_handler.to_owned(),
        };
        let response = call!(self.runtime, run_pod_sandbox, request, WITHIN * 2);
        let id = match response {
            Ok(response) => response.pod_sandbox_id,
            Err(error) => {
                self.on_host(move |host| host.cgroups.remove_if_empty(&cgroup)).await;
                return Err(error);
            }
        };

        if let Some(limits) = limits {
            self.host.limits().insert(id.clone(), limits);
        }
        Ok(id)
    }

    async fn stop_pod_sandbox(&self, id: &str) -> Result<(), CriError> {
        let asked = wire::StopPodSandboxRequest { pod_sandbox_id: id.to_owned() };
        call!(self.runtime, stop_pod_sandbox, asked).map(drop)
    }

    async fn remove_pod_sandbox(&self, id: &str) -> Result<(), CriError> {
        let group = match self.cgroup_parent(id).await {
            Err(error) if error.code == Code::NotFound => return Ok(()),
            group => group?,
        };
        let asked = wire::RemovePodSandboxRequest { pod_sandbox_id: id.to_owned() };
        call!(self.runtime, remove_pod_sandbox, asked)?;
        self.host.limits().remove(id);
        if !group.is_empty() {
            self.on_host(move |host| host.cgroups.remove_if_empty(&group)).await;
        }
        Ok(())
    }

    async fn pod_sandbox_status(&self, id: &str) -> Result<PodSandboxStatus, CriError> {
        let pod_sandbox_id = id.to_owned();
        let asked = wire::PodSandboxStatusRequest { pod_sandbox_id, verbose: false };
        let answer = call!(self.runtime, pod_sandbox_status, asked)?;
        let status = PodSandboxStatus::decode(require_field(answer.status)?);
        Ok(PodSandboxStatus { resources: self.host.limits().get(id).cloned(), ..status })
    }

    async fn list_pod_sandbox(
        &self,
        filter: &PodSandboxFilter,
    ) -> Result<Vec<PodSandbox>, CriError> {
        let asked = wire::ListPodSandboxRequest { filter: filter.clone().encode() };
        Ok(Field::decode(call!(self.runtime, list_pod_sandbox, asked)?.items))
    }

    async fn create_container(
        &self,
        pod_sandbox_id: &str,
        config: &ContainerConfig,
        sandbox_config: &PodSandboxConfig,
    ) -> Result<String, CriError> {
        let mut container = config.clone();
        let sandbox = sandbox_config.clone();
        let prepared = self.on_host(move |host| {
            host.prepare_container(&mut container, &sandbox)?;
            Ok::<_, std::io::Error>(container)
        });
        let mut config: wire::ContainerConfig = prepared.await.map_err(unknown)?.encode();

        let mut sandbox = self.encode_sandbox(sandbox_config.clone());
        if has_own_users(&sandbox_config.linux.security_context.namespace_options) {
            let status = self.pod_sandbox_status(pod_sandbox_id).await?;
            let range = require_field(users::range(&status.annotations))?;
            users::map_sandbox(range, &mut sandbox);
            users::map_container(range, &mut config);
        }

        let request = wire::CreateContainerRequest {
            pod_sandbox_id: pod_sandbox_id.to_owned(),
            config: Some(config),
            sandbox_config: Some(sandbox),
        };
        Ok(call!(self.runtime, create_container, request)?.container_id)
    }

    async fn start_container(&self, id: &str) -> Result<(), CriError> {
        let asked = wire::StartContainerRequest { container_id: id.to_owned() };
        call!(self.runtime, start_container, asked).map(drop)
    }

    async fn stop_container(&self, id: &str, timeout: Duration) -> Result<(), CriError> {
        let within = WITHIN.saturating_add(timeout);
        let timeout = seconds(timeout);
        let asked = wire::StopContainerRequest { container_id: id.to_owned(), timeout };
        call!(self.runtime, stop_container, asked, within).map(drop)
    }

    async fn remove_container(&self, id: &str) -> Result<(), CriError> {
        let asked = wire::RemoveContainerRequest { container_id: id.to_owned() };
        call!(self.runtime, remove_container, asked).map(drop)
    }

    async fn list_containers(&self, filter: &ContainerFilter) -> Result<Vec<Container>, CriError> {
        let asked = wire::ListContainersRequest { filter: filter.clone().encode() };
        Ok(Field::decode(call!(self.runtime, list_containers, asked)?.containers))
    }

    async fn container_status(&self, id: &str) -> Result<ContainerStatus, CriError> {
        let container_id = id.to_owned();
        let asked = wire::ContainerStatusRequest { container_id, verbose: false };
        let answer = call!(self.runtime, container_status, asked)?;
        Ok(Field::decode(require_field(answer.status)?))
    }

    async fn update_pod_sandbox_resources(
        &self,
        id: &str,
        resources: &LinuxContainerResources,
    ) -> Result<(), CriError> {
        let group = self.cgroup_parent(id).await?;
        let limits = resources.clone();
        let set = self.on_host(move |host| host.update_limits(&group, &limits)).await;
        set.map_err(unknown)?;
        self.host.limits().insert(id.to_owned(), resources.clone());
        Ok(())
    }

    async fn update_container_resources(
        &self,
        id: &str,
        linux: &LinuxContainerResources,
    ) -> Result<(), CriError> {
        let linux = linux.clone().encode();
        let asked = wire::UpdateContainerResourcesRequest { container_id: id.to_owned(), linux };
        call!(self.runtime, update_container_resources, asked).map(drop)
    }

    async fn container_stats(&self, id: &str) -> Result<ContainerStats, CriError> {
        let asked = wire::ContainerStatsRequest { container_id: id.to_owned() };
        Ok(Field::decode(require_field(call!(self.runtime, container_stats, asked)?.stats)?))
    }

    async fn list_container_stats(
        &self,
        filter: &ContainerFilter,
    ) -> Result<Vec<ContainerStats>, CriError> {
        let ContainerFilter { id, pod_sandbox_id, label_selector, .. } = filter.clone();
        let filter = Some(wire::ContainerStatsFilter { id, pod_sandbox_id, label_selector });
        let asked = wire::ListContainerStatsRequest { filter };
        Ok(Field::decode(call!(self.runtime, list_container_stats, asked)?.stats))
    }

    async fn list_pod_sandbox_stats(
        &self,
        filter: &PodSandboxFilter,
    ) -> Result<Vec<PodSandboxStats>, CriError> {
        let PodSandboxFilter { id, label_selector, .. } = filter.clone();
        let filter = Some(wire::PodSandboxStatsFilter { id, label_selector });
        let asked = wire::ListPodSandboxStatsRequest { filter };
        Ok(Field::decode(call!(self.runtime, list_pod_sandbox_stats, asked)?.stats))
    }

    async fn reopen_container_log(&self, id: &str) -> Result<(), CriError> {
        let asked = wire::ReopenContainerLogRequest { container_id: id.to_owned() };
        call!(self.runtime, reopen_container_log, asked).map(drop)
    }

    async fn exec_sync(
        &self,
        id: &str,
        cmd: &[String],
        timeout: Duration,
    ) -> Result<ExecSyncResponse, CriError> {
        // A zero timeout means no limit.
        let within = if timeout.is_zero() { FOREVER } else { WITHIN.saturating_add(timeout) };
        let request = wire::ExecSyncRequest {
            container_id: id.to_owned(),
            cmd: cmd.to_vec(),
            timeout: seconds(timeout),
        };
        call!(self.runtime, exec_sync, request, within).map(Field::decode)
    }

    async fn exec(&self, wanted: &ExecRequest) -> Result<String, CriError> {
        Ok(call!(self.runtime, exec, wanted.clone().encode())?.url)
    }

    async fn attach(&self, wanted: &AttachRequest) -> Result<String, CriError> {
        Ok(call!(self.runtime, attach, wanted.clone().encode())?.url)
    }

    async fn port_forward(&self, wanted: &PortForwardRequest) -> Result<String, CriError> {
        Ok(call!(self.runtime, port_forward, wanted.clone().encode())?.url)
    }
}

impl ImageExtensions for RemoteRuntime {}

#[async_trait]
impl ImageService for RemoteRuntime {
    async fn list_images(&self) -> Result<Vec<Image>, CriError> {
        let asked = wire::ListImagesRequest::default();
        Ok(Field::decode(call!(self.images, list_images, asked)?.images))
    }

    async fn image_status(&self, image: &ImageSpec) -> Result<Option<Image>, CriError> {
        let asked = wire::ImageStatusRequest { image: image.clone().encode(), verbose: false };
        Ok(Field::decode(call!(self.images, image_status, asked)?.image))
    }

    async fn pull_image(
        &self,
        image: &ImageSpec,
        auth: Option<&AuthConfig>,
    ) -> Result<String, CriError> {
        let image = image.clone().encode();
        let auth = auth.map(credentials);
        let asked = wire::PullImageRequest { image, auth, sandbox_config: None };
        // No timeout: the runtime gives up on a stalled pull.
        let pulled = self.images.clone().pull_image(asked).await;
        pulled.map(|pulled| pulled.into_inner().image_ref).map_err(|status| failed(&status))
    }

    async fn remove_image(&self, image: &ImageSpec) -> Result<(), CriError> {
        let asked = wire::RemoveImageRequest { image: image.clone().encode() };
        call!(self.images, remove_image, asked).map(drop)
    }

    async fn image_fs_info(&self) -> Result<ImageFsInfo, CriError> {
        let asked = wire::ImageFsInfoRequest {};
        let response = call!(self.images, image_fs_info, asked)?;
        let Some(images) = first_file_system(response.image_filesystems) else {
            let message = "the runtime reports no image filesystem".to_owned();
            return Err(CriError { code: Code::Unknown, message });
        };
        Ok(ImageFsInfo { images, containers: first_file_system(response.container_filesystems) })
    }
}

/// The first file system that has a mount point.
fn first_file_system(listed: Vec<wire::FilesystemUsage>) -> Option<FilesystemUsage> {
    let listed: Vec<FilesystemUsage> = Field::decode(listed);
    listed.into_iter().find(|usage| !usage.fs_id.mountpoint.is_empty())
}
