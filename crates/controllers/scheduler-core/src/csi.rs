//! The CSI objects that the scheduler reads: attach limits, attachments and storage capacity.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::LabelSelector;
use knarr_api_core::quantity::Quantity;
use knarr_json_core::Value;
use serde::Deserialize;

#[derive(Deserialize)]
#[serde(from = "NodeObject")]
pub(crate) struct CsiNode {
    /// The drivers that are registered on the node.
    pub(crate) drivers: BTreeSet<String>,
    /// The node's volume limit for each driver.
    pub(crate) volume_limits: BTreeMap<String, usize>,
}

#[derive(Deserialize)]
#[serde(from = "DriverObject")]
pub(crate) struct CsiDriver {
    /// Whether the driver publishes CSIStorageCapacity objects.
    pub(crate) storage_capacity: bool,
    /// Whether Pods with its volumes avoid nodes where it is not registered.
    pub(crate) prevents_scheduling_if_missing: bool,
}

/// The capacity for volumes of one class in a topology segment.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct CsiStorageCapacity {
    storage_class_name: String,
    node_topology: Option<Value>,
    capacity: Option<String>,
    maximum_volume_size: Option<String>,
}

impl CsiStorageCapacity {
    /// Whether a volume of this size can be provisioned for a node with these labels.
    pub(crate) fn has_room<'a>(
        &self,
        class: &str,
        size: i64,
        label: impl Fn(&str) -> Option<&'a str>,
    ) -> bool {
        let most = self.maximum_volume_size.as_ref().or(self.capacity.as_ref());
        let most = most.and_then(|most| most.parse::<Quantity>().ok());
        let nodes = self.node_topology.as_ref().and_then(LabelSelector::from_object);
        self.storage_class_name == class
            && most.is_some_and(|most| most.value() >= size)
            && nodes.is_some_and(|nodes| nodes.matches_with(label))
    }

    /// The free bytes. A driver may report only the size of its largest volume.
    pub(crate) fn available(&self) -> Option<i64> {
        let available = self.capacity.as_ref().or(self.maximum_volume_size.as_ref())?;
        Some(available.parse::<Quantity>().ok()?.value())
    }
}

#[derive(Deserialize)]
pub(crate) struct VolumeAttachment {
    spec: AttachmentSpec,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct AttachmentSpec {
    attacher: String,
    node_name: String,
    source: AttachmentSource,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct AttachmentSource {
    persistent_volume_name: Option<String>,
}

/// The VolumeAttachments, indexed by node.
#[derive(Default)]
pub(crate) struct VolumeAttachments {
    /// Each attachment's node.
    nodes: BTreeMap<String, String>,
    /// Keyed by the names of node and attachment.
    specs: BTreeMap<(String, String), AttachmentSpec>,
}

impl VolumeAttachments {
    pub(crate) fn put(&mut self, name: String, VolumeAttachment { spec }: VolumeAttachment) {
        self.remove(&name);
        self.nodes.insert(name.clone(), spec.node_name.clone());
        self.specs.insert((spec.node_name.clone(), name), spec);
    }

    pub(crate) fn remove(&mut self, name: &str) {
        if let Some((name, node)) = self.nodes.remove_entry(name) {
            self.specs.remove(&(node, name));
        }
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.nodes.contains_key(name)
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &String> {
        self.nodes.keys()
    }

    /// The driver and the PersistentVolume of each attachment to a node.
    pub(crate) fn on_node<'a>(&'a self, node: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
        let specs = self.specs.range((node.into(), String::new())..).map(|(_, spec)| spec);
        specs.take_while(move |spec| spec.node_name == node).filter_map(|spec| {
            Some((&*spec.attacher, spec.source.persistent_volume_name.as_deref()?))
        })
    }
}

#[derive(Deserialize)]
struct NodeObject {
    spec: NodeSpec,
}

#[derive(Deserialize)]
struct NodeSpec {
    drivers: Option<Vec<NodeDriver>>,
}

#[derive(Deserialize)]
struct NodeDriver {
    name: String,
    allocatable: Option<VolumeNodeResources>,
}

#[derive(Deserialize)]
struct VolumeNodeResources {
    count: Option<usize>,
}

impl From<NodeObject> for CsiNode {
    fn from(object: NodeObject) -> Self {
        let drivers = object.spec.drivers.unwrap_or_default();
        let names = drivers.iter().map(|driver| driver.name.clone()).collect();

        let limit = |driver: NodeDriver| Some((driver.name, driver.allocatable?.count?));
        Self { drivers: names, volume_limits: drivers.into_iter().filter_map(limit).collect() }
    }
}

#[derive(Deserialize)]
struct DriverObject {
    spec: DriverSpec,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct DriverSpec {
    storage_capacity: Option<bool>,
    prevent_pod_scheduling_if_missing: Option<bool>,
}

impl From<DriverObject> for CsiDriver {
    fn from(DriverObject { spec }: DriverObject) -> Self {
        Self {
            storage_capacity: spec.storage_capacity == Some(true),
            prevents_scheduling_if_missing: spec.prevent_pod_scheduling_if_missing == Some(true),
        }
    }
}
