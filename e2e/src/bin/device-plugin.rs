//! A device plugin for tests. `device-plugin FOLDER RESOURCE ID…` advertises the devices as
//! `test.io/RESOURCE`, and registers in FOLDER whenever a kubelet starts there.
//!
//! Devices named `far…` are on a NUMA node that does not exist, and those named `refused…` always
//! fail to be prepared. `FOLDER/RESOURCE.broken` lists the unhealthy devices, one per line.
#![allow(clippy::print_stdout, reason = "the test reads it")]
#![allow(clippy::unwrap_used, reason = "a test may fail by panicking")]

use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::Duration;

use knarr_csi::device_wire::device_plugin_server::{DevicePlugin, DevicePluginServer};
use knarr_csi::device_wire::registration_client::RegistrationClient;
use knarr_csi::device_wire::{
    AllocateRequest, AllocateResponse, ContainerAllocateResponse,
    ContainerPreferredAllocationResponse, Device, DevicePluginOptions, DeviceSpec, Empty,
    ListAndWatchResponse, Mount, NumaNode, PreStartContainerRequest, PreStartContainerResponse,
    PreferredAllocationRequest, PreferredAllocationResponse, RegisterRequest, TopologyInfo,
};
use tokio::net::UnixListener;
use tokio_stream::wrappers::{IntervalStream, UnixListenerStream};
use tokio_stream::{Stream, StreamExt};
use tonic::transport::{Endpoint, Server};
use tonic::{Request, Response, Status};

/// The polling interval for that file.
const LOOK: Duration = Duration::from_millis(20);

type Answer<T> = Result<Response<T>, Status>;

#[derive(Clone)]
struct Plugin {
    ids: Vec<String>,
    broken: PathBuf,
}

impl Plugin {
    fn devices(&self) -> ListAndWatchResponse {
        let broken = std::fs::read_to_string(&self.broken).unwrap_or_default();
        let device = |id: &String| Device {
            id: id.clone(),
            health: match broken.lines().any(|line| line == id) {
                true => "Unhealthy".to_owned(),
                false => "Healthy".to_owned(),
            },
            topology: Some(TopologyInfo {
                nodes: vec![NumaNode { id: if id.starts_with("far") { 63 } else { 0 } }],
            }),
        };
        ListAndWatchResponse { devices: self.ids.iter().map(device).collect() }
    }
}

#[tonic::async_trait]
impl DevicePlugin for Plugin {
    async fn get_device_plugin_options(&self, _: Request<Empty>) -> Answer<DevicePluginOptions> {
        Ok(Response::new(DevicePluginOptions {
            pre_start_required: true,
            get_preferred_allocation_available: true,
        }))
    }

    type ListAndWatchStream =
        Pin<Box<dyn Stream<Item = Result<ListAndWatchResponse, Status>> + Send>>;

    async fn list_and_watch(&self, _: Request<Empty>) -> Answer<Self::ListAndWatchStream> {
        let plugin = self.clone();
        let mut last_sent = None;
        let ticks = IntervalStream::new(tokio::time::interval(LOOK));
        let updates = ticks.filter_map(move |_| {
            let devices = plugin.devices();
            let is_new = last_sent.as_ref() != Some(&devices);
            last_sent = Some(devices.clone());
            is_new.then_some(Ok(devices))
        });
        Ok(Response::new(Box::pin(updates)))
    }

    /// Prefers the last devices in sorted order.
    async fn get_preferred_allocation(
        &self,
        request: Request<PreferredAllocationRequest>,
    ) -> Answer<PreferredAllocationResponse> {
        let choose = |mut ids: Vec<String>, count: i32| {
            ids.sort();
            let first = ids.len() - usize::try_from(count).unwrap();
            ContainerPreferredAllocationResponse { device_i_ds: ids.split_off(first) }
        };

        let requests = request.into_inner().container_requests.into_iter();
        let container_responses = requests
            .map(|container| choose(container.available_device_i_ds, container.allocation_size))
            .collect();
        Ok(Response::new(PreferredAllocationResponse { container_responses }))
    }

    async fn allocate(&self, request: Request<AllocateRequest>) -> Answer<AllocateResponse> {
        let requests = request.into_inner().container_requests;
        if requests
            .iter()
            .flat_map(|container| &container.devices_ids)
            .any(|id| id.starts_with("refused"))
        {
            return Err(Status::internal("it is on fire"));
        }

        let container_responses = requests.into_iter().map(|container| {
            let ids = container.devices_ids.join(",");
            println!("Allocate {ids}");
            let cdi = ("cdi.k8s.io/test".to_owned(), "test.io/thing=cdi".to_owned());
            let variable = if ids == "nvidia" { "NVIDIA_VISIBLE_DEVICES" } else { "THINGS" };

            ContainerAllocateResponse {
                annotations: (ids == "cdi").then_some(cdi).into_iter().collect(),
                envs: [(variable.to_owned(), ids)].into(),
                mounts: vec![Mount {
                    container_path: "/thing".to_owned(),
                    host_path: "/etc/hostname".to_owned(),
                    read_only: true,
                }],
                devices: vec![DeviceSpec {
                    container_path: "/dev/thing".to_owned(),
                    host_path: "/dev/zero".to_owned(),
                    permissions: "r".to_owned(),
                }],
                ..ContainerAllocateResponse::default()
            }
        });
        Ok(Response::new(AllocateResponse { container_responses: container_responses.collect() }))
    }

    async fn pre_start_container(
        &self,
        request: Request<PreStartContainerRequest>,
    ) -> Answer<PreStartContainerResponse> {
        println!("PreStartContainer {}", request.into_inner().devices_ids.join(","));
        Ok(Response::new(PreStartContainerResponse {}))
    }
}

async fn register(folder: &Path, resource: &str) -> Result<(), Box<dyn std::error::Error>> {
    let socket = format!("unix://{}", folder.join("kubelet.sock").display());
    let mut node = RegistrationClient::new(Endpoint::from_shared(socket)?.connect().await?);
    let request = RegisterRequest {
        version: "v1beta1".to_owned(),
        endpoint: format!("{resource}.sock"),
        resource_name: format!("test.io/{resource}"),
        options: None,
    };
    node.register(request).await?;
    println!("registered");
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let mut args = std::env::args().skip(1);
    let folder = PathBuf::from(args.next().expect("FOLDER RESOURCE ID…"));
    let resource = args.next().expect("FOLDER RESOURCE ID…");
    let ids: Vec<String> = args.collect();
    let socket = folder.join(format!("{resource}.sock"));
    let plugin = Plugin { ids, broken: folder.join(format!("{resource}.broken")) };

    // A starting kubelet removes the socket, which tells plugins to register again.
    loop {
        std::fs::remove_file(&socket).ok();
        let Ok(listener) = UnixListener::bind(&socket) else {
            tokio::time::sleep(Duration::from_millis(20)).await;
            continue;
        };

        let service = Server::builder().add_service(DevicePluginServer::new(plugin.clone()));
        let served = tokio::spawn(service.serve_with_incoming(UnixListenerStream::new(listener)));

        let mut is_registered = false;
        while socket.exists() {
            is_registered = is_registered || register(&folder, &resource).await.is_ok();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        served.abort();
    }
}
