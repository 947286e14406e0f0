//! A CSI driver for tests, with directory-backed volumes and fault injection.
//!
//! `csi-driver NAME DIR REGISTRY` serves volume `HANDLE` from `DIR/volumes/HANDLE`, and registers
//! through a socket in REGISTRY. A block volume is the device named in `DIR/volumes/HANDLE/device`.
//! `DIR/limit` overrides its volume limit.
//! An inline ephemeral volume is a tmpfs with a file for each attribute and secret of the request.
//!
//! Its controller service creates and deletes the directories, and injects faults after doing so.
#![allow(clippy::print_stdout, reason = "the test reads it")]
#![allow(clippy::unwrap_used, reason = "a test may fail by panicking")]

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use knarr_csi::wire::controller_server::{Controller, ControllerServer};
use knarr_csi::wire::controller_service_capability::{Rpc as ControllerRpc, rpc};
use knarr_csi::wire::identity_server::{Identity, IdentityServer};
use knarr_csi::wire::node_server::{Node, NodeServer};
use knarr_csi::wire::node_service_capability::Rpc;
use knarr_csi::wire::plugin_capability::{Service, service};
use knarr_csi::wire::{
    ControllerExpandVolumeRequest, ControllerExpandVolumeResponse,
    ControllerGetCapabilitiesRequest, ControllerGetCapabilitiesResponse,
    ControllerModifyVolumeRequest, ControllerModifyVolumeResponse, ControllerPublishVolumeRequest,
    ControllerPublishVolumeResponse, ControllerServiceCapability, ControllerUnpublishVolumeRequest,
    ControllerUnpublishVolumeResponse, CreateVolumeRequest, CreateVolumeResponse,
    DeleteVolumeRequest, DeleteVolumeResponse, GetCapacityRequest, GetCapacityResponse,
    GetPluginCapabilitiesRequest, GetPluginCapabilitiesResponse, NodeExpandVolumeRequest,
    NodeExpandVolumeResponse, NodeGetCapabilitiesRequest, NodeGetCapabilitiesResponse,
    NodeGetInfoRequest, NodeGetInfoResponse, NodePublishVolumeRequest, NodePublishVolumeResponse,
    NodeServiceCapability, NodeStageVolumeRequest, NodeStageVolumeResponse,
    NodeUnpublishVolumeRequest, NodeUnpublishVolumeResponse, NodeUnstageVolumeRequest,
    NodeUnstageVolumeResponse, PluginCapability, Topology, Volume,
};
use knarr_e2e::Plugin;
use rustix::mount::{MountFlags, UnmountFlags, mount, mount_bind, mount_remount, unmount};
use tonic::transport::Server;
use tonic::{Request, Response, Status};

/// STAGE_UNSTAGE_VOLUME and EXPAND_VOLUME.
const CAPABILITIES: [i32; 2] = [1, 3];

type Answer<T> = Result<Response<T>, Status>;

const CONTROLLER_CAPABILITIES: [rpc::Type; 5] = [
    rpc::Type::CreateDeleteVolume,
    rpc::Type::PublishUnpublishVolume,
    rpc::Type::ExpandVolume,
    rpc::Type::ModifyVolume,
    rpc::Type::GetCapacity,
];
/// Total capacity, and the maximum size of a volume.
const CAPACITY: i64 = 10 << 30;

#[derive(Clone)]
struct Driver(Plugin);

impl Driver {
    fn topology(&self) -> Topology {
        let segments = [(format!("topology.{}/zone", self.0.name), "near".to_owned())].into();
        Topology { segments }
    }
}

fn failed(error: impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}

fn is_mounted(path: &str) -> bool {
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
    table.lines().any(|line| line.split(' ').nth(4) == Some(path))
}

/// Unmounts and removes a folder or a device's file, if it is there.
fn undo(path: &str) -> Result<(), Status> {
    if is_mounted(path) {
        unmount(path, UnmountFlags::empty()).map_err(failed)?;
    }
    let removed =
        if Path::new(path).is_file() { fs::remove_file(path) } else { fs::remove_dir(path) };
    removed.or_else(|error| match error.kind() {
        std::io::ErrorKind::NotFound => Ok(()),
        _ => Err(failed(error)),
    })
}

/// Writes the files that an inline volume contains.
fn write_all(target: &Path, kind: &str, texts: &BTreeMap<String, String>) -> Result<(), Status> {
    fs::create_dir_all(target.join(kind)).map_err(failed)?;
    texts.iter().try_for_each(|(name, text)| {
        let name = name.rsplit('/').next().unwrap_or_default();
        fs::write(target.join(kind).join(name), text).map_err(failed)
    })
}

#[tonic::async_trait]
impl Node for Driver {
    async fn node_stage_volume(
        &self,
        request: Request<NodeStageVolumeRequest>,
    ) -> Answer<NodeStageVolumeResponse> {
        let request = request.into_inner();
        self.0.record_call("NodeStageVolume", &request.volume_id).await?;
        println!("publish context {:?}", request.publish_context);
        let folder = self.0.dir.join("volumes").join(&request.volume_id);
        if !is_mounted(&request.staging_target_path) {
            mount_bind(&folder, &*request.staging_target_path).map_err(failed)?;
        }
        Ok(Response::new(NodeStageVolumeResponse {}))
    }

    async fn node_unstage_volume(
        &self,
        request: Request<NodeUnstageVolumeRequest>,
    ) -> Answer<NodeUnstageVolumeResponse> {
        let request = request.into_inner();
        self.0.record_call("NodeUnstageVolume", &request.volume_id).await?;
        undo(&request.staging_target_path)?;
        Ok(Response::new(NodeUnstageVolumeResponse {}))
    }

    async fn node_publish_volume(
        &self,
        request: Request<NodePublishVolumeRequest>,
    ) -> Answer<NodePublishVolumeResponse> {
        let request = request.into_inner();
        self.0.record_call("NodePublishVolume", &request.volume_id).await?;

        let staging = &*request.staging_target_path;
        let target = &*request.target_path;
        let is_new = !is_mounted(target);

        if request.volume_capability.is_some_and(|capability| capability.block.is_some()) {
            let device = self.0.dir.join("volumes").join(&request.volume_id).join("device");
            let device = fs::read_to_string(device).map_err(failed)?;
            if is_new {
                fs::File::create(target).map_err(failed)?;
                mount_bind(device.trim(), target).map_err(failed)?;
            }
            return Ok(Response::new(NodePublishVolumeResponse {}));
        }

        fs::create_dir_all(target).map_err(failed)?;
        if staging.is_empty() {
            if is_new {
                mount("tmpfs", target, "tmpfs", MountFlags::empty(), None).map_err(failed)?;
            }
            write_all(Path::new(target), "attributes", &request.volume_context)?;
            write_all(Path::new(target), "secrets", &request.secrets)?;
        } else if !is_mounted(staging) {
            return Err(Status::failed_precondition("the volume is not staged"));
        } else if is_new {
            mount_bind(staging, target).map_err(failed)?;
            if request.readonly {
                mount_remount(target, MountFlags::BIND | MountFlags::RDONLY, "").map_err(failed)?;
            }
        }
        Ok(Response::new(NodePublishVolumeResponse {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<NodeUnpublishVolumeRequest>,
    ) -> Answer<NodeUnpublishVolumeResponse> {
        let request = request.into_inner();
        self.0.record_call("NodeUnpublishVolume", &request.volume_id).await?;
        undo(&request.target_path)?;
        Ok(Response::new(NodeUnpublishVolumeResponse {}))
    }

    async fn node_get_volume_stats(
        &self,
        _: Request<knarr_csi::wire::NodeGetVolumeStatsRequest>,
    ) -> Answer<knarr_csi::wire::NodeGetVolumeStatsResponse> {
        Err(Status::unimplemented("the driver lacks GET_VOLUME_STATS"))
    }

    async fn node_expand_volume(
        &self,
        request: Request<NodeExpandVolumeRequest>,
    ) -> Answer<NodeExpandVolumeResponse> {
        let request = request.into_inner();
        let size = request.capacity_range.unwrap_or_default().required_bytes;
        self.0.record_call("NodeExpandVolume", &format!("{} {size}", request.volume_id)).await?;
        if !is_mounted(&request.volume_path) || !is_mounted(&request.staging_target_path) {
            return Err(Status::not_found("the volume is not mounted there"));
        }
        Ok(Response::new(NodeExpandVolumeResponse { capacity_bytes: size }))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<NodeGetCapabilitiesRequest>,
    ) -> Answer<NodeGetCapabilitiesResponse> {
        let capability = |kind| NodeServiceCapability { rpc: Some(Rpc { r#type: kind }) };
        let capabilities = CAPABILITIES.map(capability).into();
        Ok(Response::new(NodeGetCapabilitiesResponse { capabilities }))
    }

    async fn node_get_info(&self, _: Request<NodeGetInfoRequest>) -> Answer<NodeGetInfoResponse> {
        let limit = fs::read_to_string(self.0.dir.join("limit")).unwrap_or_default();
        Ok(Response::new(NodeGetInfoResponse {
            node_id: "the-node".to_owned(),
            max_volumes_per_node: limit.parse().unwrap_or(7),
            accessible_topology: Some(self.topology()),
        }))
    }
}

#[tonic::async_trait]
impl Identity for Driver {
    async fn get_plugin_capabilities(
        &self,
        _: Request<GetPluginCapabilitiesRequest>,
    ) -> Answer<GetPluginCapabilitiesResponse> {
        let can = [service::Type::ControllerService, service::Type::VolumeAccessibilityConstraints];
        let capability = |kind: service::Type| PluginCapability {
            service: Some(Service { r#type: kind.into() }),
        };
        let capabilities = can.map(capability).into();
        Ok(Response::new(GetPluginCapabilitiesResponse { capabilities }))
    }
}

#[tonic::async_trait]
impl Controller for Driver {
    async fn create_volume(
        &self,
        request: Request<CreateVolumeRequest>,
    ) -> Answer<CreateVolumeResponse> {
        let request = request.into_inner();
        let size = request.capacity_range.unwrap_or_default().required_bytes;
        if size > CAPACITY {
            return Err(Status::resource_exhausted("there is not so much"));
        }

        let folder = self.0.dir.join("volumes").join(&request.name);
        fs::create_dir_all(folder).map_err(failed)?;
        println!("parameters {:?} secrets {:?}", request.parameters, request.secrets);
        self.0.record_call("CreateVolume", &request.name).await?;

        Ok(Response::new(CreateVolumeResponse {
            volume: Some(Volume {
                capacity_bytes: size,
                volume_id: request.name,
                accessible_topology: vec![self.topology()],
                ..Volume::default()
            }),
        }))
    }

    async fn delete_volume(
        &self,
        request: Request<DeleteVolumeRequest>,
    ) -> Answer<DeleteVolumeResponse> {
        let DeleteVolumeRequest { volume_id, secrets } = request.into_inner();
        let folder = self.0.dir.join("volumes").join(&volume_id);
        if folder.exists() {
            fs::remove_dir_all(folder).map_err(failed)?;
        }
        println!("secrets {secrets:?}");
        self.0.record_call("DeleteVolume", &volume_id).await?;
        Ok(Response::new(DeleteVolumeResponse {}))
    }

    async fn controller_publish_volume(
        &self,
        request: Request<ControllerPublishVolumeRequest>,
    ) -> Answer<ControllerPublishVolumeResponse> {
        let ControllerPublishVolumeRequest { volume_id, node_id, .. } = request.into_inner();
        self.0.record_call("ControllerPublishVolume", &format!("{volume_id} {node_id}")).await?;
        let publish_context = [("disk".to_owned(), "sdb".to_owned())].into();
        Ok(Response::new(ControllerPublishVolumeResponse { publish_context }))
    }

    async fn controller_unpublish_volume(
        &self,
        request: Request<ControllerUnpublishVolumeRequest>,
    ) -> Answer<ControllerUnpublishVolumeResponse> {
        let ControllerUnpublishVolumeRequest { volume_id, node_id, .. } = request.into_inner();
        self.0.record_call("ControllerUnpublishVolume", &format!("{volume_id} {node_id}")).await?;
        Ok(Response::new(ControllerUnpublishVolumeResponse {}))
    }

    async fn controller_expand_volume(
        &self,
        request: Request<ControllerExpandVolumeRequest>,
    ) -> Answer<ControllerExpandVolumeResponse> {
        let request = request.into_inner();
        let capacity_bytes = request.capacity_range.unwrap_or_default().required_bytes;
        if capacity_bytes > CAPACITY {
            return Err(Status::out_of_range("there is not so much"));
        }

        let details = format!("{} {capacity_bytes}", request.volume_id);
        self.0.record_call("ControllerExpandVolume", &details).await?;
        let node_expansion_required = true;
        Ok(Response::new(ControllerExpandVolumeResponse {
            capacity_bytes,
            node_expansion_required,
        }))
    }

    async fn controller_modify_volume(
        &self,
        request: Request<ControllerModifyVolumeRequest>,
    ) -> Answer<ControllerModifyVolumeResponse> {
        let request = request.into_inner();
        let what = format!("{} {:?}", request.volume_id, request.mutable_parameters);
        self.0.record_call("ControllerModifyVolume", &what).await?;
        Ok(Response::new(ControllerModifyVolumeResponse {}))
    }

    async fn get_capacity(&self, _: Request<GetCapacityRequest>) -> Answer<GetCapacityResponse> {
        let maximum_volume_size = None;
        let available_capacity = CAPACITY;
        Ok(Response::new(GetCapacityResponse { available_capacity, maximum_volume_size }))
    }

    async fn controller_get_capabilities(
        &self,
        _: Request<ControllerGetCapabilitiesRequest>,
    ) -> Answer<ControllerGetCapabilitiesResponse> {
        let capability = |kind: rpc::Type| ControllerServiceCapability {
            rpc: Some(ControllerRpc { r#type: kind.into() }),
        };
        let capabilities = CONTROLLER_CAPABILITIES.map(capability).into();
        Ok(Response::new(ControllerGetCapabilitiesResponse { capabilities }))
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let plugin = Plugin::new("CSIPlugin", "1.0.0");
    let driver = Driver(plugin.clone());
    let service = Server::builder()
        .add_service(IdentityServer::new(driver.clone()))
        .add_service(ControllerServer::new(driver.clone()))
        .add_service(NodeServer::new(driver));
    plugin.serve(service).await;
}
