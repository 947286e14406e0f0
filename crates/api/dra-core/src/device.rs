//! The fields of ResourceSlices that the allocator reads: device pools and their node selection.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;

use knarr_api_core::NameMetadata;
use knarr_api_core::quantity::Quantity;
use knarr_json_core::Value;
use knarr_pod_api_core::placement::NodeSelectorTerm;
use knarr_pod_api_core::taint::Taint;
use serde::{Deserialize, Serialize};
use spin::Once;

use crate::selector::DeviceVariable;

/// A pool of a driver's devices.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PoolId {
    /// The driver's name.
    pub driver: Arc<str>,
    /// The pool's name.
    pub pool: Arc<str>,
}

impl fmt::Display for PoolId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.driver, self.pool)
    }
}

/// A device of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeviceId {
    /// Its pool.
    pub pool: PoolId,
    /// Its name there.
    pub device: Arc<str>,
}

impl DeviceId {
    /// The one with these names.
    pub fn new(driver: &str, pool: &str, device: &str) -> Self {
        let pool = PoolId { driver: driver.into(), pool: pool.into() };
        Self { pool, device: device.into() }
    }
}

impl fmt::Display for DeviceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.pool, self.device)
    }
}

/// A node's name and labels, for matching the node selection of devices.
#[derive(Clone, Copy)]
pub struct Node<'a> {
    /// Its name.
    pub name: &'a str,
    /// Looks one of its labels up.
    pub label: &'a dyn Fn(&str) -> Option<&'a str>,
}

/// A NodeSelector (v1).
#[derive(Clone, Debug, Deserialize)]
#[serde(from = "Value")]
pub struct NodeSelector {
    /// The original JSON.
    pub(crate) tree: Value,
    terms: Vec<NodeSelectorTerm>,
}

impl From<Value> for NodeSelector {
    fn from(tree: Value) -> Self {
        let terms = tree["nodeSelectorTerms"].as_array().into_iter().flatten();
        let terms = terms.filter_map(NodeSelectorTerm::read).collect();
        Self { tree, terms }
    }
}

impl NodeSelector {
    /// Whether one of its terms holds for the node.
    pub fn matches(&self, node: &Node<'_>) -> bool {
        self.terms.iter().any(|term| term.matches(node.name, node.label))
    }
}

/// The nodes that can access a device, or all devices of a slice.
#[derive(Clone, Debug, Default)]
pub(crate) enum NodeSelection {
    /// No field that this version knows is set.
    #[default]
    Unknown,
    Name(Box<str>),
    Selector(NodeSelector),
    All,
    PerDevice,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct NodeSelectionFields {
    node_name: Option<Box<str>>,
    node_selector: Option<NodeSelector>,
    all_nodes: Option<bool>,
    per_device_node_selection: Option<bool>,
}

impl From<NodeSelectionFields> for NodeSelection {
    fn from(fields: NodeSelectionFields) -> Self {
        match fields {
            NodeSelectionFields { node_name: Some(name), .. } if !name.is_empty() => {
                Self::Name(name)
            }
            NodeSelectionFields { all_nodes: Some(true), .. } => Self::All,
            NodeSelectionFields { node_selector: Some(selector), .. } => Self::Selector(selector),
            NodeSelectionFields { per_device_node_selection: Some(true), .. } => Self::PerDevice,
            _ => Self::Unknown,
        }
    }
}

impl NodeSelection {
    pub(crate) fn matches(&self, node: &Node<'_>) -> bool {
        match self {
            Self::Name(name) => **name == *node.name,
            Self::Selector(selector) => selector.matches(node),
            Self::All => true,
            Self::PerDevice | Self::Unknown => false,
        }
    }
}

/// The value of a device's attribute.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(from = "AttributeFields")]
pub enum Attribute {
    /// `int`
    Int(i64),
    /// `bool`
    Bool(bool),
    /// `string`
    String(Box<str>),
    /// `version`
    Version(Box<str>),
    /// A list, or a type from a later API version.
    Unsupported,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AttributeFields {
    int: Option<i64>,
    bool: Option<bool>,
    string: Option<Box<str>>,
    version: Option<Box<str>>,
}

impl From<AttributeFields> for Attribute {
    fn from(fields: AttributeFields) -> Self {
        match fields {
            AttributeFields { int: Some(value), .. } => Self::Int(value),
            AttributeFields { bool: Some(value), .. } => Self::Bool(value),
            AttributeFields { string: Some(value), .. } => Self::String(value),
            AttributeFields { version: Some(value), .. } => Self::Version(value),
            _ => Self::Unsupported,
        }
    }
}

/// One capacity of a device.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct DeviceCapacity {
    pub(crate) value: Quantity,
    pub(crate) request_policy: Option<RequestPolicy>,
}

/// The policy for allocating shares of a capacity.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct RequestPolicy {
    pub(crate) default: Option<Quantity>,
    pub(crate) valid_values: Vec<Quantity>,
    pub(crate) valid_range: Option<ValidRange>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ValidRange {
    pub(crate) min: Option<Quantity>,
    pub(crate) max: Option<Quantity>,
    pub(crate) step: Option<Quantity>,
}

/// The counters of a set: their totals, or a device's consumption.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Counters {
    #[serde(alias = "counterSet")]
    pub(crate) name: Box<str>,
    pub(crate) counters: BTreeMap<Box<str>, Counter>,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Counter {
    pub(crate) value: Quantity,
}

/// A toleration of a taint.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DeviceToleration {
    #[serde(skip_serializing_if = "str::is_empty")]
    key: Box<str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    operator: Box<str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    value: Box<str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    effect: Box<str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    toleration_seconds: Option<i64>,
}

impl DeviceToleration {
    pub(crate) fn tolerates(&self, taint: &Taint) -> bool {
        (self.effect.is_empty() || *self.effect == *taint.effect)
            && (self.key.is_empty() || *self.key == *taint.key)
            && match &*self.operator {
                "" | "Equal" => *self.value == *taint.value,
                operator => operator == "Exists",
            }
    }
}

/// A device that can be allocated.
#[derive(Debug, Default)]
pub struct Device {
    /// Its names.
    pub id: DeviceId,
    pub(crate) fields: DeviceFields,
    pub(crate) nodes: NodeSelection,
    /// Its CEL value, built on first use.
    pub(crate) variable: Once<Result<DeviceVariable, String>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct DeviceFields {
    name: Box<str>,
    pub(crate) attributes: BTreeMap<Box<str>, Attribute>,
    pub(crate) capacity: BTreeMap<Box<str>, DeviceCapacity>,
    pub(crate) consumes_counters: Vec<Counters>,
    pub(crate) taints: Vec<Taint>,
    pub(crate) binds_to_node: bool,
    pub(crate) binding_conditions: Vec<Box<str>>,
    pub(crate) binding_failure_conditions: Vec<Box<str>>,
    pub(crate) allow_multiple_allocations: bool,
}

/// Some devices of a pool, or the counters that they share.
#[derive(Debug, Deserialize)]
#[serde(from = "SliceObject")]
pub struct ResourceSlice {
    pub(crate) name: Box<str>,
    pub(crate) pool: PoolId,
    pub(crate) generation: i64,
    /// How many slices the pool has in this generation.
    pub(crate) slice_count: i64,
    pub(crate) nodes: NodeSelection,
    pub(crate) shared_counters: Vec<Counters>,
    /// The allocatable devices.
    pub devices: Vec<Device>,
}

#[derive(Deserialize)]
struct SliceObject {
    metadata: NameMetadata,
    spec: SliceSpec,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct SliceSpec {
    driver: Box<str>,
    pool: ResourcePool,
    #[serde(flatten)]
    nodes: NodeSelectionFields,
    shared_counters: Vec<Counters>,
    devices: Vec<DeviceObject>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ResourcePool {
    name: Box<str>,
    generation: i64,
    resource_slice_count: i64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct DeviceObject {
    #[serde(flatten)]
    fields: DeviceFields,
    #[serde(flatten)]
    nodes: NodeSelectionFields,
}

impl From<SliceObject> for ResourceSlice {
    fn from(SliceObject { metadata, spec }: SliceObject) -> Self {
        let pool = PoolId { driver: spec.driver.into(), pool: spec.pool.name.into() };
        let device = |object: DeviceObject| Device {
            id: DeviceId { pool: pool.clone(), device: (*object.fields.name).into() },
            fields: object.fields,
            nodes: object.nodes.into(),
            variable: Once::new(),
        };

        Self {
            name: metadata.name.into(),
            generation: spec.pool.generation,
            slice_count: spec.pool.resource_slice_count,
            nodes: spec.nodes.into(),
            shared_counters: spec.shared_counters,
            devices: spec.devices.into_iter().map(device).collect(),
            pool,
        }
    }
}
