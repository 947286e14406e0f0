//! `NodeInfo`: a node and the resources that its Pods use.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_pod_api_core::storage::LOCAL_VOLUMES_AVAILABLE;
use knarr_pod_api_core::taint::Taint;
use serde::Deserialize;

use crate::pod_info::{HostPort, PodInfo};
use crate::resources::{PODS, ResourceId, ResourceNames, Resources, amounts};

/// Interns the strings that many nodes share, such as labels.
#[derive(Default)]
pub(crate) struct Interner {
    strings: BTreeSet<Arc<str>>,
    /// The size at which unused strings are dropped.
    limit: usize,
}

impl Interner {
    pub(crate) fn intern(&mut self, text: &str) -> Arc<str> {
        if let Some(known) = self.strings.get(text) {
            return known.clone();
        }
        if self.strings.len() >= self.limit {
            self.strings.retain(|known| Arc::strong_count(known) > 1);
            self.limit = 1024 + 2 * self.strings.len();
        }
        let new: Arc<str> = Arc::from(text);
        self.strings.insert(new.clone());
        new
    }
}

pub(crate) const HOSTNAME: &str = "kubernetes.io/hostname";
pub(crate) const ZONE: &str = "topology.kubernetes.io/zone";

/// The fields of a Node that plugins use.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Node {
    pub(crate) name: Arc<str>,
    /// The labels, sorted by key.
    labels: Vec<(Arc<str>, Arc<str>)>,
    /// The values of [`HOSTNAME`] and [`ZONE`]. The default spread constraints read them for every
    /// node that is scored, and a search in `labels` misses the CPU cache.
    topology: [Option<Arc<str>>; 2],
    pub(crate) taints: Vec<Taint>,
    pub(crate) unschedulable: bool,
    pub(crate) allocatable: Resources,
    /// The images on the node, with their sizes.
    pub(crate) images: BTreeMap<Arc<str>, i64>,
    /// The node's `status.declaredFeatures`.
    pub(crate) declared_features: Vec<Arc<str>>,
    /// The free bytes for local volumes, if the node reports them.
    pub(crate) local_volumes_available: Option<i64>,
}

#[derive(Deserialize)]
struct NodeObject {
    metadata: ObjectMeta,
    #[serde(default)]
    spec: NodeSpec,
    #[serde(default)]
    status: NodeStatus,
}

#[derive(Deserialize)]
struct ObjectMeta {
    name: String,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeSpec {
    unschedulable: bool,
    taints: Option<Vec<Taint>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct NodeStatus {
    allocatable: BTreeMap<String, String>,
    images: Option<Vec<ContainerImage>>,
    declared_features: Option<Vec<String>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ContainerImage {
    names: Vec<String>,
    size_bytes: i64,
}

impl Node {
    /// Parses a Node's JSON; `None` if it is invalid.
    pub(crate) fn read(
        bytes: &[u8],
        strings: &mut Interner,
        names: &mut ResourceNames,
    ) -> Option<Self> {
        let NodeObject { metadata, spec, status } = serde_json::from_slice(bytes).ok()?;
        let mut intern = |text: &String| strings.intern(text);
        let labels = metadata.labels.iter().map(|(key, value)| (intern(key), intern(value)));
        let labels = labels.collect();
        let topology = [HOSTNAME, ZONE].map(|key| metadata.labels.get(key).map(&mut intern));

        let taints = spec.taints.unwrap_or_default();
        let images = status.images.iter().flatten();
        let images = images.flat_map(|image| image.names.iter().map(move |name| (name, image)));
        let available = metadata.annotations.get(LOCAL_VOLUMES_AVAILABLE);

        Some(Self {
            local_volumes_available: available.and_then(|bytes| bytes.parse().ok()),
            images: images.map(|(name, image)| (intern(name), image.size_bytes)).collect(),
            declared_features: status.declared_features.iter().flatten().map(&mut intern).collect(),
            name: intern(&metadata.name),
            labels,
            topology,
            taints,
            unschedulable: spec.unschedulable,
            allocatable: names.resources(&amounts(&status.allocatable)),
        })
    }

    /// A placeholder for a node that is known only from its Pods.
    pub(crate) fn unknown(name: Arc<str>) -> Self {
        Self { name, ..Self::default() }
    }

    pub(crate) fn label(&self, key: &str) -> Option<&str> {
        if let Some(at) = [HOSTNAME, ZONE].iter().position(|known| *known == key) {
            return self.topology[at].as_deref();
        }
        let at = self.labels.binary_search_by(|(known, _)| (**known).cmp(key)).ok()?;
        Some(&self.labels[at].1)
    }

    pub(crate) fn labels(&self) -> impl Iterator<Item = (&str, &str)> {
        self.labels.iter().map(|(key, value)| (&**key, &**value))
    }

    /// Region and zone.
    pub(crate) fn zone(&self) -> (&str, &str) {
        let label = |key| self.label(key).unwrap_or_default();
        (label("topology.kubernetes.io/region"), label(ZONE))
    }
}

fn remove_one<T: PartialEq>(from: &mut Vec<T>, it: &T) {
    if let Some(at) = from.iter().position(|one| one == it) {
        from.swap_remove(at);
    }
}

/// A node and the sums over its Pods.
#[derive(Clone)]
pub(crate) struct NodeInfo {
    pub(crate) node: Arc<Node>,
    pub(crate) requested: Resources,
    /// As `requested`, with defaults for containers without requests.
    pub(crate) non_zero_requested: Resources,
    pub(crate) pods: i64,
    pub(crate) used_ports: Vec<HostPort>,
    /// The PersistentVolumeClaims of its Pods, once for each Pod.
    pub(crate) claims: Vec<ObjectKey>,
}

impl NodeInfo {
    pub(crate) fn new(node: Node) -> Self {
        let node = Arc::new(node);
        Self {
            node,
            requested: Resources::default(),
            non_zero_requested: Resources::default(),
            pods: 0,
            used_ports: Vec::new(),
            claims: Vec::new(),
        }
    }

    pub(crate) fn allocatable(&self, id: ResourceId) -> i64 {
        self.node.allocatable.get(id)
    }

    pub(crate) fn allowed_pods(&self) -> i64 {
        self.allocatable(PODS)
    }

    pub(crate) fn add_pod(&mut self, pod: &PodInfo) {
        self.requested.add(&pod.requests);
        self.non_zero_requested.add(&pod.non_zero_requests);
        self.used_ports.extend(pod.host_ports.iter().cloned());
        self.claims.extend(pod.claim_keys());
        self.pods += 1;
    }

    pub(crate) fn remove_pod(&mut self, pod: &PodInfo) {
        self.requested.subtract(&pod.requests);
        self.non_zero_requested.subtract(&pod.non_zero_requests);
        pod.host_ports.iter().for_each(|port| remove_one(&mut self.used_ports, port));
        pod.claim_keys().for_each(|claim| remove_one(&mut self.claims, &claim));
        self.pods -= 1;
    }
}
