//! The fields of PersistentVolumes, PersistentVolumeClaims and StorageClasses that binding reads.

use alloc::borrow::ToOwned;
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::{Value, json};
use knarr_views_core::{
    self as api, PersistentVolumeAccessMode, PersistentVolumeClaimPhase, PersistentVolumeMode,
    PersistentVolumePhase, PersistentVolumeReclaimPolicy, VolumeBindingMode,
};
use serde::{Deserialize, Deserializer};

use crate::placement::RequiredNodeAffinity;
use crate::volume_transfers::{OWNERSHIP, Ownership};
use knarr_api_core::quantity::Quantity;
use knarr_api_core::{LabelSelector, ObjectKey};

/// The annotation that marks a binding as made by a controller rather than a user.
pub const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// The annotation that marks a claim as having been bound.
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// The annotation that names a volume's provisioner.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// The node that the scheduler has chosen for the first Pod of a claim.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// The annotation that names a claim's provisioner, in both spellings.
pub const STORAGE_PROVISIONER: [&str; 2] =
    ["volume.kubernetes.io/storage-provisioner", "volume.beta.kubernetes.io/storage-provisioner"];
/// The provisioner of classes whose volumes are created manually.
pub const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";
/// The name of the local-path provisioner in StorageClasses.
pub const LOCAL_PATH_PROVISIONER: &str = "knarr.io/local-path";
/// A Node annotation: the directory for local-path volumes.
pub const LOCAL_VOLUMES_DIR: &str = "local-path.knarr.io/volumes-dir";
/// A Node annotation: the approximate bytes available for local-path volumes.
pub const LOCAL_VOLUMES_AVAILABLE: &str = "local-path.knarr.io/available";
/// A Node annotation: the comma-separated volumes whose directories are to be removed.
pub const LOCAL_VOLUMES_RELEASED: &str = "local-path.knarr.io/released";
/// A PersistentVolume's annotation: no Pod has run on it yet, so its node may create its directory.
pub const LOCAL_VOLUME_UNUSED: &str = "local-path.knarr.io/unused";
const OLD_CLASS: &str = "volume.beta.kubernetes.io/storage-class";

/// The name of the claim for a Pod's generic ephemeral volume.
pub fn ephemeral_claim(pod: &str, volume: &str) -> String {
    format!("{pod}-{volume}")
}

/// The name of the claim behind a Pod's `persistentVolumeClaim` or `ephemeral` volume.
pub fn volume_claim(pod: &Value, volume: &Value) -> Option<String> {
    let volume = api::Volume(volume);
    if volume.ephemeral().is_set() {
        let pod_name = api::Pod(pod).metadata().name();
        let has_names = !pod_name.is_empty() && !volume.name().is_empty();
        return has_names.then(|| ephemeral_claim(pod_name, volume.name()));
    }

    let name = volume.persistent_volume_claim().claim_name();
    (!name.is_empty()).then(|| name.to_owned())
}

/// `spec.claimRef` of a PersistentVolume. A user may omit the uid.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ClaimRef {
    /// Its namespace.
    pub namespace: Box<str>,
    /// Its name.
    pub name: Box<str>,
    /// Its uid, or empty.
    pub uid: Box<str>,
}

impl ClaimRef {
    /// The claim's key.
    pub fn key(&self) -> ObjectKey {
        ObjectKey::new(&*self.namespace, &*self.name)
    }

    /// Whether it refers to exactly this claim.
    pub fn means(&self, claim: &ObjectKey, uid: &str) -> bool {
        *self.namespace == *claim.namespace
            && *self.name == *claim.name
            && (self.uid.is_empty() || *self.uid == *uid)
    }
}

/// The properties that must match between a volume and its claim.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Terms {
    /// Bytes.
    pub size: i64,
    /// `accessModes`
    pub access_modes: Vec<Box<str>>,
    /// `volumeMode`
    pub volume_mode: Box<str>,
    /// `volumeAttributesClassName`
    pub attributes_class: Box<str>,
}

impl Terms {
    /// The access modes, to compare them.
    pub fn access_modes(&self) -> impl Iterator<Item = PersistentVolumeAccessMode<'_>> {
        self.access_modes.iter().map(|mode| PersistentVolumeAccessMode::parse(mode))
    }

    /// The volume mode, to compare it.
    pub fn volume_mode(&self) -> PersistentVolumeMode<'_> {
        PersistentVolumeMode::parse(&self.volume_mode)
    }
}

/// A PersistentVolume.
#[derive(Debug, Default, Deserialize)]
#[serde(from = "Object")]
pub struct PersistentVolume {
    /// The claim that it is bound or pre-bound to.
    pub claim: Option<ClaimRef>,
    /// `storageClassName`
    pub class: Box<str>,
    /// The properties that it offers.
    pub terms: Terms,
    /// The nodes that can access it.
    pub node_affinity: RequiredNodeAffinity,
    /// `status.phase`
    pub phase: Box<str>,
    /// `persistentVolumeReclaimPolicy`
    pub reclaim_policy: Box<str>,
    /// [`BOUND_BY_CONTROLLER`]
    pub bound_by_controller: bool,
    /// [`PROVISIONED_BY`]
    pub provisioned_by: Box<str>,
    /// The CSI driver and volume handle, for a CSI volume.
    pub csi: Option<CsiSource>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Whether a move keeps new Pods from using it.
    pub is_moving: bool,
    /// Whether it is being deleted.
    pub is_deleting: bool,
}

impl PersistentVolume {
    /// The phase, to compare it.
    pub fn phase(&self) -> PersistentVolumePhase<'_> {
        PersistentVolumePhase::parse(&self.phase)
    }

    /// The reclaim policy, to compare it.
    pub fn reclaim_policy(&self) -> PersistentVolumeReclaimPolicy<'_> {
        PersistentVolumeReclaimPolicy::parse(&self.reclaim_policy)
    }
}

/// The fields of a PersistentVolume's `spec.csi` that identify the volume.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CsiSource {
    /// The driver's name.
    pub driver: Box<str>,
    /// The driver's id for the volume.
    pub volume_handle: Box<str>,
}

/// A PersistentVolumeClaim.
#[derive(Debug, Default, Deserialize)]
#[serde(from = "Object")]
pub struct PersistentVolumeClaim {
    /// Its uid.
    pub uid: Box<str>,
    /// The uid of its controller: the Pod, for a generic ephemeral volume.
    pub controller: Option<Box<str>>,
    /// The StorageClass; `None` uses the default class, once there is one.
    pub class: Option<Box<str>>,
    /// The properties that it requests.
    pub terms: Terms,
    /// The actual capacity, in bytes.
    pub capacity: i64,
    /// Restricts the matching volumes by label.
    pub selector: Option<LabelSelector>,
    /// Whether node-side expansion is infeasible.
    pub is_infeasible_on_node: bool,
    /// `volumeName`
    pub volume: Box<str>,
    /// `status.phase`
    pub phase: Box<str>,
    /// [`BIND_COMPLETED`]
    pub is_bound: bool,
    /// [`SELECTED_NODE`]
    pub selected_node: Box<str>,
    /// [`STORAGE_PROVISIONER`]
    pub provisioner: Box<str>,
    /// The claim in its namespace that it clones.
    pub clone_source: Option<Box<str>>,
    /// The VolumeSnapshot in its namespace that it restores.
    pub snapshot_source: Option<Box<str>>,
    /// Whether it is being deleted.
    pub is_deleting: bool,
}

/// A StorageClass.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StorageClass {
    /// The provisioner's name.
    pub provisioner: Box<str>,
    /// `Immediate` or `WaitForFirstConsumer`.
    pub volume_binding_mode: Box<str>,
    /// The topologies in which volumes may be provisioned; empty allows all.
    #[serde(deserialize_with = "or_default")]
    pub allowed_topologies: Vec<Value>,
    /// The provisioner's parameters.
    #[serde(deserialize_with = "or_default")]
    pub parameters: BTreeMap<String, String>,
    /// The mount options of its volumes.
    #[serde(deserialize_with = "or_default")]
    pub mount_options: Vec<String>,
}

impl StorageClass {
    /// Whether its binding mode is WaitForFirstConsumer.
    pub fn waits(&self) -> bool {
        VolumeBindingMode::parse(&self.volume_binding_mode)
            == VolumeBindingMode::WaitForFirstConsumer
    }
}

/// The message for a StorageClass mismatch, which does not apply to a pre-bound volume.
const OTHER_CLASS: &str = "storageClassName does not match";

impl PersistentVolumeClaim {
    /// The phase, to compare it.
    pub fn phase(&self) -> PersistentVolumeClaimPhase<'_> {
        PersistentVolumeClaimPhase::parse(&self.phase)
    }

    /// Why a volume does not match, with upstream's message.
    pub fn objection(&self, volume: &PersistentVolume) -> Option<&'static str> {
        self.mismatches(volume).next()
    }

    fn mismatches(&self, volume: &PersistentVolume) -> impl Iterator<Item = &'static str> {
        let requested = &self.terms;
        let offered = &volume.terms;
        let has_mode = |mode| offered.access_modes.contains(mode);

        let checks = [
            (offered.size < requested.size, "requested PV is too small"),
            (*volume.class != *self.class.as_deref().unwrap_or_default(), OTHER_CLASS),
            (
                offered.attributes_class != requested.attributes_class,
                "volumeAttributesClassName does not match",
            ),
            (offered.volume_mode != requested.volume_mode, "incompatible volumeMode"),
            (!requested.access_modes.iter().all(has_mode), "incompatible accessMode"),
        ];
        checks.into_iter().filter_map(|(has_failed, reason)| has_failed.then_some(reason))
    }

    /// Whether an unbound volume matches this claim.
    pub fn takes(&self, volume: &PersistentVolume) -> bool {
        let selector = self.selector.as_ref();
        !volume.is_deleting
            && self.objection(volume).is_none()
            && selector.is_none_or(|selector| selector.matches_map(&volume.labels))
    }

    /// Whether a volume pre-bound to this claim can be bound. Its class and labels are ignored.
    pub fn takes_own(&self, volume: &PersistentVolume) -> bool {
        !volume.is_deleting && self.mismatches(volume).all(|why| why == OTHER_CLASS)
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Object {
    metadata: Metadata,
    #[serde(deserialize_with = "or_default")]
    spec: Spec,
    #[serde(deserialize_with = "or_default")]
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Metadata {
    name: Box<str>,
    uid: Box<str>,
    #[serde(deserialize_with = "or_default")]
    labels: BTreeMap<String, String>,
    #[serde(deserialize_with = "or_default")]
    annotations: BTreeMap<String, Box<str>>,
    deletion_timestamp: Option<Box<str>>,
    #[serde(deserialize_with = "or_default")]
    owner_references: Vec<OwnerReference>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct OwnerReference {
    uid: Box<str>,
    controller: Option<bool>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Spec {
    claim_ref: Option<ClaimRef>,
    csi: Option<CsiSource>,
    storage_class_name: Option<Box<str>>,
    #[serde(deserialize_with = "or_default")]
    capacity: BTreeMap<String, String>,
    #[serde(deserialize_with = "or_default")]
    resources: Resources,
    #[serde(deserialize_with = "or_default")]
    access_modes: Vec<Box<str>>,
    volume_mode: Option<Box<str>>,
    volume_attributes_class_name: Option<Box<str>>,
    persistent_volume_reclaim_policy: Box<str>,
    #[serde(deserialize_with = "or_default")]
    volume_name: Box<str>,
    selector: Value,
    node_affinity: Value,
    data_source: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Resources {
    #[serde(deserialize_with = "or_default")]
    requests: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Status {
    phase: Box<str>,
    #[serde(deserialize_with = "or_default")]
    capacity: BTreeMap<String, String>,
    #[serde(deserialize_with = "or_default")]
    allocated_resource_statuses: BTreeMap<String, String>,
}

fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    from: D,
) -> Result<T, D::Error> {
    Option::<T>::deserialize(from).map(Option::unwrap_or_default)
}

fn size(amounts: &BTreeMap<String, String>) -> i64 {
    let size = amounts.get("storage").and_then(|size| size.parse::<Quantity>().ok());
    size.map_or(0, |size| size.value())
}

impl Object {
    fn annotation(&self, name: &str) -> Box<str> {
        self.metadata.annotations.get(name).cloned().unwrap_or_default()
    }

    fn class(&self) -> Option<Box<str>> {
        let old = self.metadata.annotations.get(OLD_CLASS);
        old.or(self.spec.storage_class_name.as_ref()).cloned()
    }

    fn terms(&self, amounts: &BTreeMap<String, String>) -> Terms {
        let spec = &self.spec;
        Terms {
            size: size(amounts),
            access_modes: spec.access_modes.clone(),
            volume_mode: spec.volume_mode.clone().unwrap_or("Filesystem".into()),
            attributes_class: spec.volume_attributes_class_name.clone().unwrap_or_default(),
        }
    }
}

impl From<Object> for PersistentVolume {
    fn from(object: Object) -> Self {
        let required = api::VolumeNodeAffinity(&object.spec.node_affinity).required().json();
        let affinity = json!({"requiredDuringSchedulingIgnoredDuringExecution": required});
        let ownership = object.metadata.annotations.get(OWNERSHIP).map(|text| &**text);
        let ownership = Ownership::parse(&object.metadata.name, ownership).unwrap_or_default();

        Self {
            class: object.class().unwrap_or_default(),
            terms: object.terms(&object.spec.capacity),
            node_affinity: RequiredNodeAffinity::new(&Value::Null, &affinity),
            bound_by_controller: object.metadata.annotations.contains_key(BOUND_BY_CONTROLLER),
            provisioned_by: object.annotation(PROVISIONED_BY),
            is_moving: ownership.last_move.is_some_and(|it| it.holds_pods()),
            claim: object.spec.claim_ref,
            csi: object.spec.csi,
            phase: object.status.phase,
            reclaim_policy: object.spec.persistent_volume_reclaim_policy,
            labels: object.metadata.labels,
            is_deleting: object.metadata.deletion_timestamp.is_some(),
        }
    }
}

impl From<Object> for PersistentVolumeClaim {
    fn from(object: Object) -> Self {
        let selector = Some(&object.spec.selector).filter(|selector| !selector.is_null());
        let source = api::TypedLocalObjectReference(&object.spec.data_source);
        let is_clone = source.kind() == "PersistentVolumeClaim"
            && source.api_group().is_none_or(str::is_empty);

        let is_restore = source.kind() == "VolumeSnapshot"
            && source.api_group() == Some(crate::volume_snapshots::GROUP);

        let mut owners = object.metadata.owner_references.iter();
        let controller = owners.find(|owner| owner.controller == Some(true));

        let clone_source = is_clone.then(|| source.name());
        let resize_state = object.status.allocated_resource_statuses.get("storage");

        Self {
            controller: controller.map(|owner| owner.uid.clone()),
            clone_source: clone_source.map(Box::from),
            snapshot_source: is_restore.then(|| source.name().into()),
            class: object.class(),
            terms: object.terms(&object.spec.resources.requests),
            capacity: size(&object.status.capacity),
            is_infeasible_on_node: resize_state
                .is_some_and(|state| state == "NodeResizeInfeasible"),
            is_bound: object.metadata.annotations.contains_key(BIND_COMPLETED),
            selected_node: object.annotation(SELECTED_NODE),
            provisioner: object.annotation(STORAGE_PROVISIONER[0]),
            selector: selector.and_then(LabelSelector::from_object),
            volume: object.spec.volume_name,
            phase: object.status.phase,
            is_deleting: object.metadata.deletion_timestamp.is_some(),
            uid: object.metadata.uid.to_owned(),
        }
    }
}
