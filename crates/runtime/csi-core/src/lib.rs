//! CSI volumes: driver requests, persisted records and names.
//!
//! `knarr-csi` talks to the drivers and `knarr-kubelet` to the API server. Names and records match
//! upstream's, so drivers and their sidecars work unchanged. `controllers::csi` uses the Controller
//! service requests and their records.
#![no_std]

extern crate alloc;

mod access_mode;
mod attachment;
mod call;
mod capabilities;
mod data_source;
mod driver;
mod expansion;
mod modify;
mod names;
mod node;
mod parameters;
mod provision;
mod publish;
mod request;
mod resize;
mod secret;
mod topology;
mod volume;

pub use access_mode::AccessMode;
pub use attachment::{is_attached_to, is_resource_exhausted, publish_context};
pub use call::{CallError, call_path};
pub use capabilities::{CAPABILITIES, DriverCapabilities, capabilities, with_capabilities};
pub use data_source::{clone_source, snapshot_source};
pub use driver::{ControllerMode, CsiDriver, TokenRequest};
pub use expansion::{Expansion, volume_size};
pub use modify::Modify;
pub use names::{
    attachment_name, capacity_name, device_publish_dir, device_staging_path, pod_device_link,
    pod_volume_dir, pod_volumes_dir, staging_dir, unique_name,
};
pub use node::{
    MANAGED_ATTACH, NODE_IDS, NodeInfo, csi_node, is_owned_by, node_patch, with_driver,
    without_driver,
};
pub use provision::{
    DataSource, PROVISIONER_FINALIZER, Provision, ProvisionInputs, deletion_secret,
    provisioned_name,
};
pub use publish::{
    NODE_ID, attached, attacher_finalizer, node_id, publish_request, publish_secret,
    unpublish_request, volume_error,
};
pub use request::{Capabilities, MountContext, MountRequest, Token};
pub use resize::{Resize, bytes_of, size_of};
pub use secret::credentials;
pub use topology::{ClusterTopology, Segments, Strictness, place, topology_keys};
pub use volume::{LifecycleMode, PodInfo, Volume, VolumeRecord};

use alloc::string::String;

use knarr_json_core::Value;
use serde::{Deserialize, Deserializer};

/// Treats `null` as absent.
fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    from: D,
) -> Result<T, D::Error> {
    Option::<T>::deserialize(from).map(Option::unwrap_or_default)
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().into()
}
