//! Listers for volumes and for the objects that select Pods by label.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{Feature, Features, LabelSelector, ObjectKey, Resource};
use knarr_json_core::Value;
use knarr_pod_api_core::storage::{PersistentVolume, PersistentVolumeClaim, StorageClass};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use crate::assume_cache::AssumeCache;
use crate::csi::{CsiDriver, CsiNode, CsiStorageCapacity, VolumeAttachments};
use crate::dra_manager::DraManager;
use crate::pod_info::PodMeta;

/// A kind that the scheduler watches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "the names are the kinds'")]
pub enum Kind {
    Pod,
    Node,
    Namespace,
    Service,
    ReplicationController,
    ReplicaSet,
    StatefulSet,
    PodDisruptionBudget,
    PersistentVolumeClaim,
    PersistentVolume,
    StorageClass,
    CSINode,
    CSIDriver,
    CSIStorageCapacity,
    VolumeAttachment,
    ResourceClaim,
    ResourceSlice,
    DeviceClass,
    DeviceTaintRule,
}

impl Kind {
    /// The kinds that every cluster serves, in discriminant order.
    pub const ALL: [Self; 18] = [
        Self::Pod,
        Self::Node,
        Self::Namespace,
        Self::Service,
        Self::ReplicationController,
        Self::ReplicaSet,
        Self::StatefulSet,
        Self::PodDisruptionBudget,
        Self::PersistentVolumeClaim,
        Self::PersistentVolume,
        Self::StorageClass,
        Self::CSINode,
        Self::CSIDriver,
        Self::CSIStorageCapacity,
        Self::VolumeAttachment,
        Self::ResourceClaim,
        Self::ResourceSlice,
        Self::DeviceClass,
    ];

    /// The kinds that a scheduler with these features waits for.
    pub fn watched(features: Features) -> impl DoubleEndedIterator<Item = Self> {
        let rules = features.has(Feature::DraDeviceTaintRules).then_some(Self::DeviceTaintRule);
        Self::ALL.into_iter().chain(rules)
    }

    /// The resource to watch. DeviceTaintRules may be served in another version, or not at all.
    pub const fn resource(self) -> Resource {
        match self {
            Self::Pod => Resource::new("v1", "pods"),
            Self::Node => Resource::new("v1", "nodes"),
            Self::Namespace => Resource::new("v1", "namespaces"),
            Self::Service => Resource::new("v1", "services"),
            Self::ReplicationController => Resource::new("v1", "replicationcontrollers"),
            Self::ReplicaSet => Resource::new("apps/v1", "replicasets"),
            Self::StatefulSet => Resource::new("apps/v1", "statefulsets"),
            Self::PodDisruptionBudget => Resource::new("policy/v1", "poddisruptionbudgets"),
            Self::PersistentVolumeClaim => Resource::new("v1", "persistentvolumeclaims"),
            Self::PersistentVolume => Resource::new("v1", "persistentvolumes"),
            Self::StorageClass => Resource::new("storage.k8s.io/v1", "storageclasses"),
            Self::CSINode => Resource::new("storage.k8s.io/v1", "csinodes"),
            Self::CSIDriver => Resource::new("storage.k8s.io/v1", "csidrivers"),
            Self::CSIStorageCapacity => Resource::new("storage.k8s.io/v1", "csistoragecapacities"),
            Self::VolumeAttachment => Resource::new("storage.k8s.io/v1", "volumeattachments"),
            Self::ResourceClaim => Resource::new("resource.k8s.io/v1", "resourceclaims"),
            Self::ResourceSlice => Resource::new("resource.k8s.io/v1", "resourceslices"),
            Self::DeviceClass => Resource::new("resource.k8s.io/v1", "deviceclasses"),
            Self::DeviceTaintRule => Resource::new("resource.k8s.io/v1", "devicetaintrules"),
        }
    }
}

/// The used fields of a PodDisruptionBudget.
pub(crate) struct PodDisruptionBudget {
    /// `None` selects no Pod, and an empty selector all of the namespace.
    selector: Option<LabelSelector>,
    pub(crate) allowed: i64,
    /// `status.disruptedPods`: Pods whose eviction is already counted.
    disrupted: BTreeSet<String>,
}

#[derive(Default)]
pub(crate) struct Listers {
    namespaces: BTreeMap<String, BTreeMap<String, String>>,
    /// The selectors of Services and workloads.
    selectors: BTreeMap<(Kind, ObjectKey), LabelSelector>,
    budgets: BTreeMap<ObjectKey, PodDisruptionBudget>,
    pub(crate) claims: AssumeCache<ObjectKey, PersistentVolumeClaim>,
    pub(crate) volumes: AssumeCache<String, PersistentVolume>,
    pub(crate) classes: BTreeMap<String, StorageClass>,
    pub(crate) csi_nodes: BTreeMap<String, CsiNode>,
    pub(crate) csi_drivers: BTreeMap<String, CsiDriver>,
    pub(crate) capacities: BTreeMap<ObjectKey, CsiStorageCapacity>,
    pub(crate) attachments: VolumeAttachments,
    pub(crate) devices: DraManager,
}

#[derive(Deserialize)]
struct Object {
    metadata: ObjectMeta,
    #[serde(default)]
    spec: Spec,
    #[serde(default)]
    status: Status,
}

#[derive(Deserialize)]
struct ObjectMeta {
    #[serde(default)]
    namespace: String,
    name: String,
    labels: Option<BTreeMap<String, String>>,
}

#[derive(Default, Deserialize)]
struct Spec {
    #[serde(default)]
    selector: Value,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Status {
    disruptions_allowed: i64,
    disrupted_pods: Option<BTreeMap<String, IgnoredAny>>,
}

pub(crate) fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    serde_json::from_slice(bytes).ok()
}

impl Listers {
    /// Adds or updates an object, and returns its key.
    pub(crate) fn put(&mut self, kind: Kind, bytes: &[u8], revision: u64) -> Option<ObjectKey> {
        let Object { metadata, spec, status } = parse(bytes)?;
        let key = ObjectKey { namespace: metadata.namespace, name: metadata.name };
        let name = || key.name.clone();

        match kind {
            Kind::PersistentVolumeClaim => self.claims.put(key.clone(), parse(bytes)?, revision),
            Kind::PersistentVolume => self.volumes.put(name(), parse(bytes)?, revision),
            Kind::StorageClass => drop(self.classes.insert(name(), parse(bytes)?)),
            Kind::CSINode => drop(self.csi_nodes.insert(name(), parse(bytes)?)),
            Kind::CSIDriver => drop(self.csi_drivers.insert(name(), parse(bytes)?)),
            Kind::CSIStorageCapacity => drop(self.capacities.insert(key.clone(), parse(bytes)?)),
            Kind::VolumeAttachment => self.attachments.put(name(), parse(bytes)?),
            Kind::ResourceClaim
            | Kind::ResourceSlice
            | Kind::DeviceClass
            | Kind::DeviceTaintRule => {
                self.devices.put(kind, &key, bytes, revision)?;
            }
            Kind::Namespace => {
                self.namespaces.insert(name(), metadata.labels.unwrap_or_default());
            }
            Kind::PodDisruptionBudget => {
                let budget = PodDisruptionBudget {
                    selector: LabelSelector::from_object(&spec.selector),
                    allowed: status.disruptions_allowed,
                    disrupted: status.disrupted_pods.unwrap_or_default().into_keys().collect(),
                };
                self.budgets.insert(key.clone(), budget);
            }
            Kind::Service | Kind::ReplicationController => {
                self.selectors.insert((kind, key.clone()), LabelSelector::from_map(&spec.selector));
            }
            _ => {
                // A ReplicaSet or a StatefulSet.
                let selector = LabelSelector::from_object(&spec.selector).unwrap_or_default();
                self.selectors.insert((kind, key.clone()), selector);
            }
        }
        Some(key)
    }

    pub(crate) fn remove(&mut self, kind: Kind, key: &ObjectKey) {
        match kind {
            Kind::Namespace => drop(self.namespaces.remove(&key.name)),
            Kind::PodDisruptionBudget => drop(self.budgets.remove(key)),
            Kind::PersistentVolumeClaim => self.claims.remove(key),
            Kind::PersistentVolume => self.volumes.remove(&key.name),
            Kind::StorageClass => drop(self.classes.remove(&key.name)),
            Kind::CSINode => drop(self.csi_nodes.remove(&key.name)),
            Kind::CSIDriver => drop(self.csi_drivers.remove(&key.name)),
            Kind::CSIStorageCapacity => drop(self.capacities.remove(key)),
            Kind::VolumeAttachment => self.attachments.remove(&key.name),
            Kind::ResourceClaim
            | Kind::ResourceSlice
            | Kind::DeviceClass
            | Kind::DeviceTaintRule => {
                self.devices.remove(kind, key);
            }
            _ => drop(self.selectors.remove(&(kind, key.clone()))),
        }
    }

    pub(crate) fn keys(&self, kind: Kind) -> BTreeSet<ObjectKey> {
        let cluster_scoped = |name: &String| ObjectKey::new("", &**name);
        match kind {
            Kind::Namespace => self.namespaces.keys().map(cluster_scoped).collect(),
            Kind::PersistentVolumeClaim => self.claims.keys().cloned().collect(),
            Kind::PersistentVolume => self.volumes.keys().map(cluster_scoped).collect(),
            Kind::StorageClass => self.classes.keys().map(cluster_scoped).collect(),
            Kind::CSINode => self.csi_nodes.keys().map(cluster_scoped).collect(),
            Kind::CSIDriver => self.csi_drivers.keys().map(cluster_scoped).collect(),
            Kind::CSIStorageCapacity => self.capacities.keys().cloned().collect(),
            Kind::VolumeAttachment => self.attachments.names().map(cluster_scoped).collect(),
            Kind::ResourceClaim
            | Kind::ResourceSlice
            | Kind::DeviceClass
            | Kind::DeviceTaintRule => self.devices.keys(kind),
            Kind::PodDisruptionBudget => self.budgets.keys().cloned().collect(),
            _ => {
                let keys = self.selectors.keys().filter(|(of, _)| *of == kind);
                keys.map(|(_, key)| key.clone()).collect()
            }
        }
    }

    /// Whether the selector selects the namespace by its labels.
    pub(crate) fn selects_namespace(&self, selector: &LabelSelector, namespace: &str) -> bool {
        let labels = self.namespaces.get(namespace);
        selector.matches_with(|key| labels?.get(key).map(String::as_str))
    }

    /// The default selectors for topology spread: those of the Pod's Services and of its
    /// controller. Empty if it has neither.
    pub(crate) fn default_selector(&self, pod: &PodMeta) -> Vec<&LabelSelector> {
        let first = (Kind::Service, ObjectKey::new(&*pod.namespace, ""));
        let services = self.selectors.range(first..).take_while(|((kind, key), _)| {
            *kind == Kind::Service && key.namespace == pod.namespace
        });
        let services = services.map(|(_, selector)| selector);
        let workload = pod.controller.as_ref().and_then(|(kind, name)| {
            self.selectors.get(&(*kind, ObjectKey::new(&*pod.namespace, &**name)))
        });

        let selectors =
            services.filter(|selector| selector.matches_map(&pod.labels)).chain(workload);
        selectors.filter(|selector| !selector.is_empty()).collect()
    }

    /// The budgets that an eviction of this Pod is charged to.
    pub(crate) fn budgets<'a>(
        &'a self,
        pod: &'a ObjectKey,
        labels: &'a BTreeMap<String, String>,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a PodDisruptionBudget)> {
        let first = ObjectKey::new(&*pod.namespace, "");
        let budgets = self.budgets.range(first..);
        budgets.take_while(|(key, _)| key.namespace == pod.namespace).filter(|(_, budget)| {
            budget.selector.as_ref().is_some_and(|selector| selector.matches_map(labels))
                && !budget.disrupted.contains(&pod.name)
        })
    }
}
