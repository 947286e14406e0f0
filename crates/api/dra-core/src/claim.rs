//! The fields of ResourceClaims and DeviceClasses that the allocator reads.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::quantity::Quantity;
use knarr_json_core::Value;
use serde::{Deserialize, Serialize};

use crate::device::{DeviceId, DeviceToleration, NodeSelector};
use crate::extended::EXTENDED_CLAIM_ANNOTATION;
use crate::selector::Selector;

/// `spec.devices` of a claim.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct DeviceClaim {
    /// The device requests.
    pub requests: Vec<DeviceRequest>,
    pub(crate) constraints: Vec<ConstraintFields>,
    pub(crate) config: Vec<DeviceConfig>,
}

/// One request: either exact, or the first satisfiable of several alternatives.
#[derive(Debug, Deserialize)]
#[serde(from = "RequestFields")]
pub struct DeviceRequest {
    /// Its name.
    pub name: Box<str>,
    /// A single one, or subrequests.
    pub alternatives: Vec<Request>,
    /// Whether they are subrequests.
    pub is_prioritized: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RequestFields {
    name: Box<str>,
    exactly: Option<Request>,
    first_available: Vec<Request>,
}

impl From<RequestFields> for DeviceRequest {
    fn from(fields: RequestFields) -> Self {
        let RequestFields { name, exactly, first_available } = fields;
        let is_prioritized = exactly.is_none() && !first_available.is_empty();
        let mut alternatives = exactly.map_or(first_available, |request| Vec::from([request]));
        for request in &mut alternatives {
            let full =
                if is_prioritized { format!("{name}/{}", request.name) } else { (*name).into() };
            request.name = full.into();
        }
        Self { name, alternatives, is_prioritized }
    }
}

/// The selection and number of requested devices.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Request {
    /// `REQUEST`, or `REQUEST/SUBREQUEST`.
    pub name: Box<str>,
    /// Their class.
    pub device_class_name: Box<str>,
    pub(crate) selectors: Vec<Selector>,
    pub(crate) allocation_mode: Box<str>,
    pub(crate) count: i64,
    pub(crate) admin_access: bool,
    pub(crate) tolerations: Vec<DeviceToleration>,
    capacity: CapacityRequirements,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct CapacityRequirements {
    requests: BTreeMap<Box<str>, Quantity>,
}

impl Request {
    /// Its capacity requests.
    pub(crate) fn capacities(&self) -> &BTreeMap<Box<str>, Quantity> {
        &self.capacity.requests
    }
}

/// A `matchAttribute` or `distinctAttribute` constraint on some requests.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ConstraintFields {
    pub(crate) requests: Vec<Box<str>>,
    pub(crate) match_attribute: Option<Box<str>>,
    pub(crate) distinct_attribute: Option<Box<str>>,
}

/// Driver configuration for some requests.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct DeviceConfig {
    pub(crate) requests: Vec<Box<str>>,
    pub(crate) opaque: Value,
}

/// A DeviceClass.
#[derive(Debug, Deserialize)]
#[serde(from = "ClassObject")]
pub struct DeviceClass {
    /// Its name.
    pub name: Box<str>,
    pub(crate) created: Option<Box<str>>,
    pub(crate) selectors: Vec<Selector>,
    pub(crate) config: Vec<DeviceConfig>,
    /// The extended resource that its devices stand for.
    pub extended_resource: Option<Box<str>>,
}

#[derive(Deserialize)]
struct ClassObject {
    metadata: ClassMeta,
    #[serde(default)]
    spec: ClassSpec,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ClassMeta {
    name: Box<str>,
    creation_timestamp: Option<Box<str>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ClassSpec {
    selectors: Vec<Selector>,
    config: Vec<DeviceConfig>,
    extended_resource_name: Option<Box<str>>,
}

impl From<ClassObject> for DeviceClass {
    fn from(ClassObject { metadata, spec }: ClassObject) -> Self {
        Self {
            name: metadata.name,
            created: metadata.creation_timestamp,
            selectors: spec.selectors,
            config: spec.config,
            extended_resource: spec.extended_resource_name,
        }
    }
}

/// A ResourceClaim.
#[derive(Debug, Default, Deserialize)]
#[serde(from = "ClaimObject")]
pub struct ResourceClaim {
    /// Its namespace.
    pub namespace: Box<str>,
    /// Its name.
    pub name: Box<str>,
    /// Its uid.
    pub uid: Box<str>,
    /// The version that was read.
    pub resource_version: Box<str>,
    /// Whether it is being deleted.
    pub is_deleting: bool,
    /// The claim's finalizers.
    pub finalizers: Vec<Box<str>>,
    /// The uid of its controller.
    pub controller: Option<Box<str>>,
    /// The Pod for whose extended resources it was made.
    pub extended_for: Option<Box<str>>,
    /// The device requests.
    pub devices: DeviceClaim,
    /// The allocation result.
    pub allocation: Option<Allocation>,
    /// The consumers that may use the allocation.
    pub reserved_for: Vec<ConsumerReference>,
    /// The device statuses that drivers report.
    pub device_statuses: Vec<DeviceStatus>,
}

/// A consumer of a claim.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ConsumerReference {
    /// The API group of the consumer's resource.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub api_group: Box<str>,
    /// `pods`
    pub resource: Box<str>,
    /// The consumer's name.
    pub name: Box<str>,
    /// The consumer's uid.
    pub uid: Box<str>,
}

impl ConsumerReference {
    /// A Pod.
    pub fn pod(name: &str, uid: &str) -> Self {
        let api_group = Box::default();
        Self { api_group, resource: "pods".into(), name: name.into(), uid: uid.into() }
    }
}

/// `status.allocation`
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Allocation {
    devices: AllocatedDevices,
    /// The nodes on which the devices are available; `None` for all.
    pub node_selector: Option<NodeSelector>,
    /// The time of the allocation.
    pub allocation_timestamp: Option<Box<str>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct AllocatedDevices {
    results: Vec<DeviceResult>,
}

impl Allocation {
    /// The devices.
    pub fn results(&self) -> &[DeviceResult] {
        &self.devices.results
    }
}

/// A device that was allocated.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DeviceResult {
    /// The request, or `REQUEST/SUBREQUEST`.
    pub request: Box<str>,
    /// The driver's name.
    pub driver: Box<str>,
    /// Its pool.
    pub pool: Box<str>,
    /// Its name.
    pub device: Box<str>,
    /// Admin access: the device may also be allocated to others.
    pub admin_access: bool,
    /// Identifies the share, if the device is shared.
    #[serde(rename = "shareID")]
    pub share_id: Option<Box<str>>,
    pub(crate) consumed_capacity: BTreeMap<Box<str>, Quantity>,
    /// Conditions that have to hold before a Pod is bound.
    pub binding_conditions: Vec<Box<str>>,
    /// The conditions that indicate a binding failure.
    pub binding_failure_conditions: Vec<Box<str>>,
}

impl DeviceResult {
    /// The device's id.
    pub fn id(&self) -> DeviceId {
        DeviceId::new(&self.driver, &self.pool, &self.device)
    }
}

/// `status.devices[]`
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct DeviceStatus {
    /// The driver's name.
    pub driver: Box<str>,
    /// Its pool.
    pub pool: Box<str>,
    /// Its name.
    pub device: Box<str>,
    /// The device's conditions.
    pub conditions: Vec<Condition>,
}

/// A condition of a device.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Condition {
    /// The condition type.
    #[serde(rename = "type")]
    pub kind: Box<str>,
    /// `True`, `False` or `Unknown`
    pub status: Box<str>,
    /// The machine-readable reason.
    pub reason: Box<str>,
    /// The human-readable message.
    pub message: Box<str>,
}

#[derive(Deserialize)]
struct ClaimObject {
    metadata: ClaimMeta,
    #[serde(default)]
    spec: ClaimSpec,
    #[serde(default)]
    status: ClaimStatus,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ClaimMeta {
    namespace: Box<str>,
    name: Box<str>,
    uid: Box<str>,
    resource_version: Box<str>,
    deletion_timestamp: Option<Box<str>>,
    finalizers: Vec<Box<str>>,
    owner_references: Vec<OwnerReference>,
    annotations: BTreeMap<Box<str>, Box<str>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct OwnerReference {
    controller: bool,
    name: Box<str>,
    uid: Box<str>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ClaimSpec {
    devices: DeviceClaim,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ClaimStatus {
    allocation: Option<Allocation>,
    reserved_for: Vec<ConsumerReference>,
    devices: Vec<DeviceStatus>,
}

impl From<ClaimObject> for ResourceClaim {
    fn from(ClaimObject { metadata, spec, status }: ClaimObject) -> Self {
        let controller = metadata.owner_references.into_iter().find(|owner| owner.controller);
        let annotation = metadata.annotations.get(EXTENDED_CLAIM_ANNOTATION);
        let is_extended = annotation.is_some_and(|value| **value == *"true");
        let extended_for = match &controller {
            Some(owner) if is_extended => Some(owner.name.clone()),
            _ => None,
        };

        Self {
            namespace: metadata.namespace,
            name: metadata.name,
            uid: metadata.uid,
            resource_version: metadata.resource_version,
            is_deleting: metadata.deletion_timestamp.is_some(),
            finalizers: metadata.finalizers,
            extended_for,
            controller: controller.map(|owner| owner.uid),
            devices: spec.devices,
            allocation: status.allocation,
            reserved_for: status.reserved_for,
            device_statuses: status.devices,
        }
    }
}

/// The state of the binding conditions of a claim's devices.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// All binding conditions hold.
    Ready,
    /// Not all binding conditions hold.
    Waiting,
    /// A binding failure condition holds.
    Failed(String),
}

impl ResourceClaim {
    /// The state of the binding conditions of a claim's devices.
    pub fn readiness(&self) -> Readiness {
        let results = self.allocation.iter().flat_map(Allocation::results);
        let mut readiness = Readiness::Ready;
        for result in results.filter(|result| !result.binding_conditions.is_empty()) {
            let id = [&result.driver, &result.pool, &result.device];
            let mut statuses = self.device_statuses.iter();
            let status = statuses.find(|it| [&it.driver, &it.pool, &it.device] == id);
            let true_condition = |kind: &str| {
                let mut conditions = status.into_iter().flat_map(|status| &status.conditions);
                conditions
                    .find(|condition| *condition.kind == *kind && *condition.status == *"True")
            };

            if let Some(failure) =
                result.binding_failure_conditions.iter().find_map(|k| true_condition(k))
            {
                return Readiness::Failed(format!(
                    "device binding failed: claim={}, reason={}, message={:?}",
                    self.name, failure.reason, failure.message
                ));
            }
            if !result.binding_conditions.iter().all(|kind| true_condition(kind).is_some()) {
                readiness = Readiness::Waiting;
            }
        }
        readiness
    }

    /// As logs name it: `NAMESPACE/NAME`.
    pub fn key(&self) -> String {
        match &*self.namespace {
            "" => (*self.name).into(),
            namespace => format!("{namespace}/{}", self.name),
        }
    }

    /// Whether the Pod of this uid may use it.
    pub fn is_reserved_for(&self, uid: &str) -> bool {
        self.reserved_for.iter().any(|consumer| *consumer.uid == *uid)
    }
}
