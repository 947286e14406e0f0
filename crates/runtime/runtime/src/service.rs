//! CRI's RuntimeService over sandboxes, their network and their streams.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use knarr_cri::{Code, ContainerDetails, CriError, OomRecord, Pause, RuntimeService};
use knarr_cri_core::{
    AttachRequest, Container, ContainerAttributes, ContainerConfig, ContainerEventResponse,
    ContainerEventType, ContainerFilter, ContainerState, ContainerStats, ContainerStatus,
    EMBEDDED_RUNTIME, ExecRequest, ExecSyncResponse, Image, LinuxContainerResources, Mount,
    NamespaceMode, NamespaceOption, PodSandbox, PodSandboxAttributes, PodSandboxConfig,
    PodSandboxFilter, PodSandboxState, PodSandboxStats, PodSandboxStatus, PortForwardRequest,
    RUNTIME_READY, RuntimeCondition, RuntimeConfig, RuntimeFeatures, RuntimeHandler,
    RuntimeHandlerFeatures, StatusResponse, VersionResponse,
};
use knarr_images::Unpacked;
use knarr_images_core::reference::Reference;
use knarr_sandbox::{CreateContainer, Error};
use knarr_sandbox_core::nvidia;
use knarr_sandbox_core::spec::NetworkNs;
use tokio::sync::mpsc;
use tracing::info;

use crate::exec_sync::exec_sync;
use crate::streaming::Request;
use crate::{Inner, Runtime, cdi, events, unique_addresses, unknown};

/// The handler names that RuntimeClasses may use: the default, and other runtimes' names for their
/// default.
const HANDLERS: [&str; 4] = ["", "knarr", "runc", "crun"];
/// The wait for a container's exit after SIGKILL.
const KILLED_WITHIN: Duration = Duration::from_secs(10);

/// Whether the runtime runs Pods whose RuntimeClass has this handler.
pub fn has_handler(name: &str) -> bool {
    handlers().any(|handler| handler == name)
}

/// All handlers. They create the same sandboxes: the kubelet selects the GPUs for NVIDIA's.
fn handlers() -> impl Iterator<Item = &'static str> {
    HANDLERS.into_iter().chain(nvidia::HANDLERS)
}

/// Converts a sandbox error to a CRI error.
fn refused(error: Error) -> CriError {
    let code = match error {
        Error::NotFound(_) => Code::NotFound,
        Error::Timeout => Code::DeadlineExceeded,
        _ => Code::Unknown,
    };
    CriError { code, message: error.to_string() }
}

/// The status of a sandbox with its addresses.
pub(crate) fn pod_sandbox_status(inner: &Inner, id: &str) -> Result<PodSandboxStatus, CriError> {
    let mut status = inner.sandboxes.pod_sandbox_status(id).map_err(refused)?;
    status.network = inner.network.status(id);
    Ok(status)
}

#[async_trait]
impl RuntimeService for Runtime {
    async fn version(&self) -> Result<VersionResponse, CriError> {
        Ok(VersionResponse {
            runtime_name: EMBEDDED_RUNTIME.to_owned(),
            runtime_version: env!("CARGO_PKG_VERSION").to_owned(),
        })
    }

    async fn status(&self) -> Result<StatusResponse, CriError> {
        let ready = RuntimeCondition {
            r#type: RUNTIME_READY.to_owned(),
            status: true,
            ..RuntimeCondition::default()
        };
        let user_namespaces = knarr_mount::UserNamespace::current().is_none();
        let features = RuntimeHandlerFeatures { recursive_read_only_mounts: true, user_namespaces };
        let handler = |name: &str| RuntimeHandler { name: name.to_owned(), features };

        Ok(StatusResponse {
            conditions: vec![ready, self.inner.network.condition().await],
            runtime_handlers: handlers().map(handler).collect(),
            features: RuntimeFeatures { supplemental_groups_policy: true },
        })
    }

    async fn update_runtime_config(&self, config: &RuntimeConfig) -> Result<(), CriError> {
        let network = &self.inner.network;
        let ranges = &config.network_config.pod_cidr;
        network.set_pod_cidr(ranges).map_err(unknown)?;
        // A Node that registers again may get another range, and another node its old one.
        for PodSandbox { id, .. } in self.inner.sandboxes.list_pod_sandbox() {
            if network.is_outside(&id, ranges) {
                info!(sandbox = id, "stopping a sandbox whose address is outside the Pod CIDR");
                self.stop_pod_sandbox(&id).await?;
            }
        }
        Ok(())
    }

    async fn get_container_events(
        &self,
    ) -> Result<mpsc::Receiver<ContainerEventResponse>, CriError> {
        Ok(self.inner.events.listen())
    }

    fn attaches_networks(&self) -> bool {
        self.inner.network.attaches()
    }

    async fn verbose_info(&self, id: &str) -> Option<String> {
        let id = id.to_owned();
        self.blocking(move |inner| inner.sandboxes.inspect(&id)).await.map(|info| info.to_string())
    }

    async fn container_details(&self, id: &str) -> Option<ContainerDetails> {
        let id = id.to_owned();
        self.blocking(move |inner| container_details(inner, &id)).await
    }

    fn network_namespace(&self, id: &str) -> Option<String> {
        self.inner.sandboxes.config_and_netns(id).ok()?.1
    }

    fn pause_writers(
        &self,
        volumes: &[String],
        limit: Duration,
    ) -> Option<std::io::Result<Box<dyn Pause>>> {
        Some(self.inner.sandboxes.pause_writers(volumes, limit))
    }

    fn pause_end(&self, id: &str) -> Option<Instant> {
        self.inner.sandboxes.pause_end(id)
    }

    fn namespace_options(&self, id: &str) -> Option<NamespaceOption> {
        let (config, _) = self.inner.sandboxes.config_and_netns(id).ok()?;
        Some(config.linux.security_context.namespace_options)
    }

    async fn run_pod_sandbox(
        &self,
        config: &PodSandboxConfig,
        runtime_handler: &str,
    ) -> Result<String, CriError> {
        if !has_handler(runtime_handler) {
            return Err(unknown(format!("no runtime for {runtime_handler:?} is configured")));
        }

        let options = &config.linux.security_context.namespace_options;
        let netns = match options.network {
            NamespaceMode::Node => NetworkNs::Node,
            _ => NetworkNs::New,
        };
        let has_pod_network = netns != NetworkNs::Node;
        let wanted = config.clone();
        let created =
            self.blocking(move |inner| inner.sandboxes.run_pod_sandbox(&wanted, netns)).await;
        let id = created.map_err(refused)?;

        if has_pod_network
            && let Err(error) = unique_addresses::connect(&self.inner, &id, config).await
        {
            // The periodic sweep detaches whatever stays attached.
            self.stop_pod_sandbox(&id).await.ok();
            let gone = id.clone();
            self.blocking(move |inner| inner.sandboxes.remove_pod_sandbox(&gone)).await.ok();
            self.inner.network.release_lost(&id).await;
            let what = "failed to setup network for sandbox";
            return Err(unknown(format!("{what} {id:?}: {error}")));
        }

        events::report(&self.inner, &id, ContainerEventType::Created);
        events::report(&self.inner, &id, ContainerEventType::Started);
        Ok(id)
    }

    async fn stop_pod_sandbox(&self, id: &str) -> Result<(), CriError> {
        self.inner.network.disconnect(id).await.map_err(unknown)?;
        let owned_id = id.to_owned();
        let stopped = self.blocking(move |inner| inner.sandboxes.stop_pod_sandbox(&owned_id)).await;
        stopped.map_err(refused)?;
        self.inner.network.release(id).map_err(unknown)
    }

    async fn remove_pod_sandbox(&self, id: &str) -> Result<(), CriError> {
        // A sandbox that ended by itself still has its network.
        self.inner.network.disconnect(id).await.map_err(unknown)?;
        let owned_id = id.to_owned();
        let removed =
            self.blocking(move |inner| inner.sandboxes.remove_pod_sandbox(&owned_id)).await;
        removed.map_err(refused)?;

        events::report(&self.inner, id, ContainerEventType::Deleted);
        self.inner.network.release(id).map_err(unknown)
    }

    async fn pod_sandbox_status(&self, id: &str) -> Result<PodSandboxStatus, CriError> {
        pod_sandbox_status(&self.inner, id)
    }

    async fn list_pod_sandbox(
        &self,
        filter: &PodSandboxFilter,
    ) -> Result<Vec<PodSandbox>, CriError> {
        let mut list = self.inner.sandboxes.list_pod_sandbox();
        list.retain(|sandbox| filter.admits(sandbox));
        Ok(list)
    }

    async fn create_container(
        &self,
        pod_sandbox_id: &str,
        config: &ContainerConfig,
        _: &PodSandboxConfig,
    ) -> Result<String, CriError> {
        let sandbox = pod_sandbox_id.to_owned();
        let config = config.clone();
        let id = self.blocking(move |inner| create(inner, &sandbox, config)).await?;
        events::report(&self.inner, &id, ContainerEventType::Created);
        Ok(id)
    }

    async fn start_container(&self, id: &str) -> Result<(), CriError> {
        let owned_id = id.to_owned();
        let started = self.blocking(move |inner| inner.sandboxes.start_container(&owned_id)).await;
        started.map_err(refused)?;
        events::report(&self.inner, id, ContainerEventType::Started);
        Ok(())
    }

    async fn stop_container(&self, id: &str, timeout: Duration) -> Result<(), CriError> {
        // Wait without a thread: hundreds of slow stops would exhaust the blocking pool.
        let owned_id = id.to_owned();
        let begun =
            self.blocking(move |inner| inner.sandboxes.begin_stop(&owned_id, timeout)).await;
        begun.map_err(refused)?;

        let within = timeout.saturating_add(KILLED_WITHIN);
        if tokio::time::timeout(within, events::exited(&self.inner, id)).await.is_ok() {
            return Ok(());
        }

        // The container's shim is unresponsive; this kills both.
        let owned_id = id.to_owned();
        let stop = move |inner: &Inner| inner.sandboxes.stop_container(&owned_id, Duration::ZERO);
        self.blocking(stop).await.map_err(refused)
    }

    async fn remove_container(&self, id: &str) -> Result<(), CriError> {
        let owned_id = id.to_owned();
        let removed = self.blocking(move |inner| inner.sandboxes.remove_container(&owned_id)).await;
        removed.map_err(refused)?;
        events::report(&self.inner, id, ContainerEventType::Deleted);
        Ok(())
    }

    async fn list_containers(&self, filter: &ContainerFilter) -> Result<Vec<Container>, CriError> {
        Ok(self.inner.sandboxes.list_containers(filter))
    }

    async fn container_status(&self, id: &str) -> Result<ContainerStatus, CriError> {
        self.inner.sandboxes.container_status(id).map_err(refused)
    }

    async fn update_pod_sandbox_resources(
        &self,
        id: &str,
        resources: &LinuxContainerResources,
    ) -> Result<(), CriError> {
        let id = id.to_owned();
        let resources = resources.clone();
        let update =
            move |inner: &Inner| inner.sandboxes.update_pod_sandbox_resources(&id, &resources);
        self.blocking(update).await.map_err(refused)
    }

    async fn update_container_resources(
        &self,
        id: &str,
        linux: &LinuxContainerResources,
    ) -> Result<(), CriError> {
        let id = id.to_owned();
        let linux = linux.clone();
        let update = move |inner: &Inner| inner.sandboxes.update_container_resources(&id, &linux);
        self.blocking(update).await.map_err(refused)
    }

    async fn container_stats(&self, id: &str) -> Result<ContainerStats, CriError> {
        let status = self.inner.sandboxes.container_status(id).map_err(refused)?;
        let owned_id = id.to_owned();
        let measured = self.blocking(move |inner| inner.sandboxes.writable_layer_usage(&owned_id));
        let writable_layer = measured.await.map_err(refused)?;

        // An exited container has no usage.
        let (cpu, memory) = self.inner.sandboxes.container_usage(id).unwrap_or_default();
        let ContainerStatus { id, metadata, labels, annotations, .. } = status;
        let attributes = ContainerAttributes { id, metadata, labels, annotations };
        Ok(ContainerStats { attributes, cpu, memory, writable_layer })
    }

    async fn list_container_stats(
        &self,
        filter: &ContainerFilter,
    ) -> Result<Vec<ContainerStats>, CriError> {
        let running = self.list_containers(filter).await?;
        self.blocking(move |inner| {
            Ok(running.iter().filter_map(|container| container_stats(inner, container)).collect())
        })
        .await
    }

    async fn list_pod_sandbox_stats(
        &self,
        filter: &PodSandboxFilter,
    ) -> Result<Vec<PodSandboxStats>, CriError> {
        let mut ready = self.list_pod_sandbox(filter).await?;
        ready.retain(|sandbox| sandbox.state == PodSandboxState::Ready);
        let containers = self.list_containers(&ContainerFilter::default()).await?;
        self.blocking(move |inner| {
            let stats = |sandbox| sandbox_stats(inner, sandbox, &containers).transpose();
            ready.into_iter().filter_map(stats).collect()
        })
        .await
    }

    async fn reopen_container_log(&self, id: &str) -> Result<(), CriError> {
        let id = id.to_owned();
        let reopened = self.blocking(move |inner| inner.sandboxes.reopen_container_log(&id));
        reopened.await.map_err(refused)
    }

    async fn exec_sync(
        &self,
        id: &str,
        cmd: &[String],
        timeout: Duration,
    ) -> Result<ExecSyncResponse, CriError> {
        exec_sync(&self.inner, id, cmd, timeout).await.map_err(refused)
    }

    async fn exec(&self, request: &ExecRequest) -> Result<String, CriError> {
        self.inner.streaming.url(Request::Exec(request.clone()))
    }

    async fn attach(&self, request: &AttachRequest) -> Result<String, CriError> {
        self.inner.streaming.url(Request::Attach(request.clone()))
    }

    async fn port_forward(&self, request: &PortForwardRequest) -> Result<String, CriError> {
        self.inner.streaming.url(Request::PortForward(request.clone()))
    }
}

fn container_details(inner: &Inner, id: &str) -> Option<ContainerDetails> {
    let (spec, writable_layer) = inner.sandboxes.container_layout(id).ok()?;
    let oom = inner.sandboxes.last_oom_kill(id);
    Some(ContainerDetails {
        process: spec.process,
        layers: spec.rootfs.lower,
        writable_layer,
        mounts: spec.mounts,
        users: spec.users,
        oom: oom.map(|it| OomRecord {
            time: it.time,
            peak: it.peak,
            limit: it.limit,
            shared: it.shared,
        }),
    })
}

/// A Pod's usage, unless its sandbox has stopped. A failed read is an error: the kubelet evicts a
/// Pod without statistics first.
fn sandbox_stats(
    inner: &Inner,
    sandbox: PodSandbox,
    containers: &[Container],
) -> Result<Option<PodSandboxStats>, CriError> {
    let (cpu, memory, process_count) = match inner.sandboxes.pod_usage(&sandbox.id) {
        Ok(usage) => usage,
        Err(Error::NotFound(_)) => return Ok(None),
        Err(Error::Io(_, error)) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(refused(error)),
    };

    let of_sandbox = containers.iter().filter(|container| container.pod_sandbox_id == sandbox.id);
    let containers = of_sandbox.filter_map(|container| container_stats(inner, container)).collect();

    let PodSandbox { id, metadata, labels, annotations, .. } = sandbox;
    let attributes = PodSandboxAttributes { id, metadata, labels, annotations };
    Ok(Some(PodSandboxStats { attributes, cpu, memory, process_count, containers }))
}

/// A container's usage, if it runs.
fn container_stats(inner: &Inner, container: &Container) -> Option<ContainerStats> {
    if container.state != ContainerState::Running {
        return None;
    }
    // The container may have exited meanwhile.
    let (cpu, memory) = inner.sandboxes.container_usage(&container.id).ok()?;
    let Container { id, metadata, labels, annotations, .. } = container.clone();
    let attributes = ContainerAttributes { id, metadata, labels, annotations };
    Some(ContainerStats { attributes, cpu, memory, ..ContainerStats::default() })
}

/// A stored image and its unpacked layers.
fn unpacked(inner: &Inner, name: &str) -> Result<(Image, Unpacked), CriError> {
    let image = inner.images.status(name).map_err(unknown)?;
    let image = image
        .ok_or_else(|| CriError { code: Code::NotFound, message: format!("no image {name:?}") })?;
    let unpacked = inner.images.unpacked(&image.id).map_err(unknown)?;
    Ok((image, unpacked))
}

/// Creates a container from stored images.
fn create(inner: &Inner, sandbox: &str, mut config: ContainerConfig) -> Result<String, CriError> {
    let (image, unpacked) = unpacked(inner, &config.image.image)?;

    let mounted = config.mounts.iter().filter_map(|mount| Some((mount, mount.image.as_ref()?)));
    let image_volumes = mounted.map(|(mount, image)| {
        let (_, volume) = self::unpacked(inner, &image.image)?;
        let Mount { sub_path, container_path, .. } = mount;
        if !volume.contains(sub_path) {
            let message =
                format!("no {sub_path:?} in the image that is to be mounted at {container_path:?}");
            return Err(CriError { code: Code::NotFound, message });
        }
        Ok((image.image.clone(), volume.rootfs))
    });
    let image_volumes = image_volumes.collect::<Result<_, _>>()?;

    for mount in &config.mounts {
        knarr_sandbox::prepare_propagation(mount, &inner.volume_dirs).map_err(refused)?;
    }
    let gpus = nvidia::selected(&config, &unpacked.config.config.env);
    config.cdi_devices.extend(gpus);
    let edits = cdi::edits(&inner.cdi_dirs, &config)?;

    config.image.image_ref = image_ref(&config.image.user_specified_image, &image);
    config.image.image = image.id;
    let request = CreateContainer {
        sandbox_id: sandbox,
        config: &config,
        image: &unpacked.config,
        rootfs: unpacked.rootfs,
        image_volumes,
        edits,
    };
    inner.sandboxes.create_container(request).map_err(refused)
}

/// An image's reference for the status: its digest under the user's repository name, or else its
/// ID.
fn image_ref(name: &str, image: &Image) -> String {
    let name = Reference::parse(name).map(|reference| format!("{}@", reference.name()));
    let is_same_repository =
        |digest: &&String| name.as_ref().is_ok_and(|name| digest.starts_with(name));
    let digests = &image.repo_digests;
    digests.iter().find(is_same_repository).or(digests.first()).unwrap_or(&image.id).clone()
}
