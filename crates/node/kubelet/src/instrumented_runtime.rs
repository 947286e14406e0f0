//! Wraps the container runtime to record `kubelet_runtime_operations_*`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use knarr_cri::{
    ContainerDetails, CriError, ImageDetails, ImageExtensions, ImageFsInfo, ImageService, Pause,
    PullProgress, RuntimeService,
};
use knarr_cri_core::{
    AttachRequest, Container, ContainerConfig, ContainerEventResponse, ContainerFilter,
    ContainerStats, ContainerStatus, ExecRequest, ExecSyncResponse, Image, ImageSpec,
    LinuxContainerResources, PodSandbox, PodSandboxConfig, PodSandboxFilter, PodSandboxStats,
    PodSandboxStatus, PortForwardRequest, RuntimeConfig, StatusResponse, VersionResponse,
};
use knarr_images_core::credentials::AuthConfig;
use knarr_metrics::{count, kubelet, observe};
use tokio::sync::mpsc;

use crate::agent::Cri;

struct Instrumented<T: ?Sized>(Arc<T>);

pub(crate) fn instrumented(Cri { runtime, images }: Cri) -> Cri {
    Cri { runtime: Arc::new(Instrumented(runtime)), images: Arc::new(Instrumented(images)) }
}

fn record(operation: &str, began: Instant, is_ok: bool) {
    let labels = [operation];
    let seconds = began.elapsed().as_secs_f64();
    count(kubelet::kubelet_runtime_operations_total, &labels);
    observe(kubelet::kubelet_runtime_operations_duration_seconds, &labels, seconds);
    if !is_ok {
        count(kubelet::kubelet_runtime_operations_errors_total, &labels);
    }
}

/// Implements a service. Each row is upstream's operation type and the method.
macro_rules! instrument {
    ($service:ident { $($other:item)* } $(extension $extension:ident -> $extension_result:ty;)* $(
        $operation:literal $method:ident($($name:ident: $type:ty),*) -> $result:ty;
    )*) => {
        #[async_trait]
        impl $service for Instrumented<dyn $service> {
            $($other)*

            $(async fn $extension(&self, id: &str) -> $extension_result {
                self.0.$extension(id).await
            })*
            $(async fn $method(&self, $($name: $type),*) -> Result<$result, CriError> {
                let began = Instant::now();
                let result = self.0.$method($($name),*).await;
                record($operation, began, result.is_ok());
                result
            })*
        }
    };
}

instrument! {
    RuntimeService {
        fn attaches_networks(&self) -> bool {
            self.0.attaches_networks()
        }

        fn pause_writers(
            &self,
            volumes: &[String],
            limit: Duration,
        ) -> Option<std::io::Result<Box<dyn Pause>>> {
            self.0.pause_writers(volumes, limit)
        }

        fn pause_end(&self, id: &str) -> Option<Instant> {
            self.0.pause_end(id)
        }

        fn network_namespace(&self, id: &str) -> Option<String> {
            self.0.network_namespace(id)
        }
    }
    extension container_details -> Option<ContainerDetails>;
    "version" version() -> VersionResponse;
    "status" status() -> StatusResponse;
    "update_runtime_config" update_runtime_config(config: &RuntimeConfig) -> ();
    "get_container_events" get_container_events() -> mpsc::Receiver<ContainerEventResponse>;
    "run_podsandbox" run_pod_sandbox(config: &PodSandboxConfig, handler: &str) -> String;
    "stop_podsandbox" stop_pod_sandbox(id: &str) -> ();
    "remove_podsandbox" remove_pod_sandbox(id: &str) -> ();
    "podsandbox_status" pod_sandbox_status(id: &str) -> PodSandboxStatus;
    "list_podsandbox" list_pod_sandbox(filter: &PodSandboxFilter) -> Vec<PodSandbox>;
    "create_container"
        create_container(id: &str, config: &ContainerConfig, sandbox: &PodSandboxConfig) -> String;
    "start_container" start_container(id: &str) -> ();
    "stop_container" stop_container(id: &str, timeout: Duration) -> ();
    "remove_container" remove_container(id: &str) -> ();
    "list_containers" list_containers(filter: &ContainerFilter) -> Vec<Container>;
    "container_status" container_status(id: &str) -> ContainerStatus;
    "update_podsandbox_resources"
        update_pod_sandbox_resources(id: &str, resources: &LinuxContainerResources) -> ();
    "update_container"
        update_container_resources(id: &str, resources: &LinuxContainerResources) -> ();
    "container_stats" container_stats(id: &str) -> ContainerStats;
    "list_container_stats" list_container_stats(filter: &ContainerFilter) -> Vec<ContainerStats>;
    "list_podsandbox_stats"
        list_pod_sandbox_stats(filter: &PodSandboxFilter) -> Vec<PodSandboxStats>;
    "reopen_container_log" reopen_container_log(id: &str) -> ();
    "exec_sync" exec_sync(id: &str, command: &[String], timeout: Duration) -> ExecSyncResponse;
    "exec" exec(request: &ExecRequest) -> String;
    "attach" attach(request: &AttachRequest) -> String;
    "port_forward" port_forward(request: &PortForwardRequest) -> String;
}

instrument! {
    ImageService {}
    "list_images" list_images() -> Vec<Image>;
    "image_status" image_status(image: &ImageSpec) -> Option<Image>;
    "pull_image" pull_image(image: &ImageSpec, auth: Option<&AuthConfig>) -> String;
    "remove_image" remove_image(image: &ImageSpec) -> ();
    "image_fs_info" image_fs_info() -> ImageFsInfo;
}

#[async_trait]
impl ImageExtensions for Instrumented<dyn ImageService> {
    async fn import_images(&self, archive: &Path) -> Result<Vec<Image>, CriError> {
        self.0.import_images(archive).await
    }

    async fn pull_progress(&self, image: &ImageSpec) -> Option<PullProgress> {
        self.0.pull_progress(image).await
    }

    async fn image_details(&self, image: &ImageSpec) -> Option<ImageDetails> {
        self.0.image_details(image).await
    }

    async fn blobs(&self) -> BTreeMap<String, PathBuf> {
        self.0.blobs().await
    }
}
