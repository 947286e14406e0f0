//! The scheduler cache: nodes with the totals of their Pods, updated incrementally.
//!
//! Once its binding is sent, a Pod is *assumed* to be on its node until a watch confirms it or the
//! binding fails. Each decision thus sees the previous one, however late the watch is.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::{Features, ObjectKey};

use crate::extender::Extender;
use crate::listers::Listers;
use crate::node_info::{Interner, Node, NodeInfo};
use crate::nominator::Nominator;
use crate::pod_index::{PodCount, PodIndex};
use crate::pod_info::{Pod, PodInfo, Termination};
use crate::profile::Profiles;
use crate::resources::ResourceNames;

/// A node's slot in the cache. It may be reused after the node is removed.
pub(crate) type NodeIndex = usize;

/// A Pod that is bound or assumed on a node.
pub(crate) struct CachedPod {
    pub(crate) uid: String,
    pub(crate) revision: u64,
    pub(crate) generation: Option<i64>,
    pub(crate) info: Arc<PodInfo>,
    /// The Pod's start time; `MAX` if it has not started.
    pub(crate) started: Timestamp,
    pub(crate) termination: Termination,
    node: NodeIndex,
    assumed: bool,
}

/// The effect of an update of an assigned Pod.
pub(crate) enum PodChange {
    /// The Pod is new on the node, or its [`PodInfo`] has changed. Holds the previous one, if any.
    Placed(Option<Arc<PodInfo>>),
    /// The Pod has started terminating.
    Terminating,
    /// Nothing that plugins use has changed.
    Unchanged,
}

/// The effect of a node update.
pub(crate) enum NodeChange {
    Added,
    Updated(Arc<Node>),
    /// Nothing that plugins use has changed.
    Unchanged,
}

struct Slot {
    info: NodeInfo,
    pods: BTreeSet<Arc<ObjectKey>>,
    /// Whether the Node object exists. Its Pods may be seen before or after it.
    present: bool,
}

#[derive(Default)]
pub(crate) struct Cache {
    pub(crate) profiles: Profiles,
    pub(crate) extenders: Vec<Extender>,
    pub(crate) features: Features,
    pub(crate) resources: ResourceNames,
    strings: Interner,
    slots: Vec<Slot>,
    /// Each node's generation, in a separate array because every cycle scans them all.
    generations: Vec<u64>,
    free: Vec<NodeIndex>,
    by_name: BTreeMap<Arc<str>, NodeIndex>,
    /// All nodes, interleaved by zone, so that any window of them is spread over zones.
    order: Vec<NodeIndex>,
    order_is_stale: bool,
    /// For each image, the number of nodes that have it.
    images: BTreeMap<Arc<str>, usize>,
    pods: BTreeMap<Arc<ObjectKey>, CachedPod>,
    pub(crate) pod_index: PodIndex,
    pub(crate) nominator: Nominator,
    pub(crate) listers: Listers,
    generation: u64,
    epoch: u64,
}

impl Cache {
    /// Records a change that is not specific to a node.
    pub(crate) fn note_change(&mut self) {
        self.generation += 1;
    }

    /// Invalidates all cached plugin results.
    pub(crate) fn forget_results(&mut self) {
        self.generation += 1;
        self.epoch = self.generation;
    }

    pub(crate) fn len(&self) -> usize {
        self.order.len()
    }

    /// The number of slots, including those of removed nodes.
    pub(crate) fn slots(&self) -> usize {
        self.slots.len()
    }

    /// All nodes, interleaved by zone.
    pub(crate) fn order(&self) -> &[NodeIndex] {
        &self.order
    }

    pub(crate) fn node(&self, at: NodeIndex) -> &NodeInfo {
        &self.slots[at].info
    }

    pub(crate) fn find(&self, name: &str) -> Option<NodeIndex> {
        self.by_name.get(name).copied().filter(|at| self.slots[*at].present)
    }

    /// The generation of the node's last change. Generations are unique within the process.
    pub(crate) fn generation_of(&self, at: NodeIndex) -> u64 {
        self.generations[at]
    }

    /// The generation of the latest change.
    pub(crate) fn generation(&self) -> u64 {
        self.generation
    }

    /// A counter that advances when the set of nodes or of their images changes.
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(crate) fn nodes_with_image(&self, name: &str) -> usize {
        self.images.get(name).copied().unwrap_or(0)
    }

    fn touch(&mut self, at: NodeIndex) {
        self.generation += 1;
        self.generations[at] = self.generation;
    }

    fn slot(&mut self, name: &str) -> NodeIndex {
        if let Some(index) = self.by_name.get(name) {
            return *index;
        }

        let name = self.strings.intern(name);
        let node = NodeInfo::new(Node::unknown(name.clone()));
        let slot = Slot { info: node, pods: BTreeSet::new(), present: false };

        let index = match self.free.pop() {
            Some(index) => {
                self.slots[index] = slot;
                index
            }
            None => {
                self.slots.push(slot);
                self.generations.push(0);
                self.slots.len() - 1
            }
        };
        self.by_name.insert(name, index);
        index
    }

    fn release(&mut self, at: NodeIndex) {
        let slot = &self.slots[at];
        let wanted = !slot.pods.is_empty() || self.nominator.on_node(at).next().is_some();
        if !slot.present && !wanted {
            self.by_name.remove(&slot.info.node.name);
            self.free.push(at);
        }
    }

    /// Adds or updates a Node.
    pub(crate) fn update_node(&mut self, bytes: &[u8]) -> Option<(NodeIndex, NodeChange)> {
        let node = Node::read(bytes, &mut self.strings, &mut self.resources)?;
        let index = self.slot(&node.name);
        let slot = &mut self.slots[index];
        let was_present = core::mem::replace(&mut slot.present, true);
        if was_present && *slot.info.node == node {
            return Some((index, NodeChange::Unchanged));
        }

        let old = core::mem::replace(&mut slot.info.node, Arc::new(node));
        self.touch(index);
        self.order_is_stale |= !was_present || old.zone() != self.slots[index].info.node.zone();
        if !was_present || old.images != self.slots[index].info.node.images {
            self.count_images(&old, Some(index));
        }

        let change = if was_present { NodeChange::Updated(old) } else { NodeChange::Added };
        Some((index, change))
    }

    pub(crate) fn remove_node(&mut self, name: &str) -> Option<Arc<Node>> {
        let at = self.find(name)?;
        let slot = &mut self.slots[at];
        slot.present = false;
        let unknown = Node::unknown(slot.info.node.name.clone());
        let old = core::mem::replace(&mut slot.info.node, Arc::new(unknown));
        self.count_images(&old, None);
        self.touch(at);
        self.order_is_stale = true;
        self.release(at);
        Some(old)
    }

    fn count_images(&mut self, old: &Node, new: Option<NodeIndex>) {
        self.forget_results();
        for name in old.images.keys() {
            if let Some(count) = self.images.get_mut(name) {
                *count -= 1;
                if *count == 0 {
                    self.images.remove(name);
                }
            }
        }
        for name in new.iter().flat_map(|at| self.slots[*at].info.node.images.keys()) {
            *self.images.entry(name.clone()).or_default() += 1;
        }
    }

    /// Recomputes the node order if the set of nodes has changed. Call it before each cycle.
    pub(crate) fn refresh_order(&mut self) {
        if !core::mem::take(&mut self.order_is_stale) {
            return;
        }

        // Interleave the zones: round n has the n-th node of each zone.
        let mut zones: BTreeMap<(&str, &str), usize> = BTreeMap::new();
        let present = self.by_name.values().filter(|index| self.slots[**index].present);
        let numbered = present.map(|index| {
            let round = zones.entry(self.slots[*index].info.node.zone()).or_default();
            *round += 1;
            (*round, *index)
        });
        let mut numbered: Vec<(usize, NodeIndex)> = numbered.collect();

        numbered.sort_by_key(|(round, _)| *round);
        self.order = numbered.into_iter().map(|(_, index)| index).collect();
    }

    /// The uid of a bound or assumed Pod.
    pub(crate) fn uid_of(&self, pod: &ObjectKey) -> Option<&str> {
        self.pods.get(pod).map(|pod| &*pod.uid)
    }

    pub(crate) fn is_assumed(&self, pod: &ObjectKey) -> bool {
        self.pods.get(pod).is_some_and(|pod| pod.assumed)
    }

    pub(crate) fn pods(&self) -> impl Iterator<Item = &ObjectKey> {
        self.pods.keys().map(|key| &**key)
    }

    pub(crate) fn pods_on(
        &self,
        node: NodeIndex,
    ) -> impl Iterator<Item = (&Arc<ObjectKey>, &CachedPod)> {
        self.slots[node].pods.iter().filter_map(|key| self.pods.get_key_value(key))
    }

    pub(crate) fn node_names(&self) -> impl Iterator<Item = &Arc<str>> {
        self.by_name.iter().filter(|(_, at)| self.slots[**at].present).map(|(name, _)| name)
    }

    /// Assumes a Pod on the node that was chosen for it.
    pub(crate) fn assume_pod(
        &mut self,
        key: Arc<ObjectKey>,
        uid: String,
        info: Arc<PodInfo>,
        node: NodeIndex,
    ) {
        let pod = CachedPod {
            uid,
            revision: 0,
            generation: None,
            info,
            started: Timestamp::MAX,
            termination: Termination::None,
            node,
            assumed: true,
        };
        self.insert(key, pod);
    }

    /// Adds a Pod that a watch reports as bound.
    pub(crate) fn add_pod(&mut self, pod: Pod, node: &str) -> PodChange {
        let Pod { key, uid, revision, generation, info, started, termination, .. } = pod;
        let mut pod = CachedPod {
            uid,
            revision,
            generation,
            info,
            started,
            termination,
            node: 0,
            assumed: false,
        };

        // The same Pod on the same node leaves the node's totals as they are.
        if let Some(cached) = self.pods.get_mut(&key)
            && *self.slots[cached.node].info.node.name == *node
            && cached.info.id == pod.info.id
        {
            // The watch may lag behind an eviction.
            pod.termination = cached.termination;
            pod.node = cached.node;
            *cached = pod;
            return self.terminate(&key, termination);
        }

        let old = self.remove_pod(&key);
        pod.node = self.slot(node);
        self.insert(Arc::new(key), pod);
        PodChange::Placed(old)
    }

    /// Records that a Pod is terminating, if it is.
    pub(crate) fn terminate(&mut self, key: &ObjectKey, termination: Termination) -> PodChange {
        match self.pods.get(key).map(|pod| pod.termination) {
            Some(known) if known < termination => {
                self.set_termination(key, termination);
                if known == Termination::None {
                    PodChange::Terminating
                } else {
                    PodChange::Unchanged
                }
            }
            _ => PodChange::Unchanged,
        }
    }

    pub(crate) fn set_termination(&mut self, key: &ObjectKey, termination: Termination) {
        let Some(pod) = self.pods.get_mut(key) else { return };
        let old = core::mem::replace(&mut pod.termination, termination);
        self.pod_index.count(&pod.info, pod.node, PodCount::one(termination));
        self.pod_index.count(&pod.info, pod.node, PodCount::one(old).negated());
        self.generation += 1;
    }

    pub(crate) fn insert(&mut self, key: Arc<ObjectKey>, pod: CachedPod) {
        let slot = &mut self.slots[pod.node];
        slot.info.add_pod(&pod.info);
        slot.pods.insert(key.clone());
        self.pod_index.count(&pod.info, pod.node, PodCount::one(pod.termination));
        self.touch(pod.node);
        self.pods.insert(key, pod);
    }

    pub(crate) fn pod(&self, key: &ObjectKey) -> Option<&CachedPod> {
        self.pods.get(key)
    }

    /// Removes a Pod and frees its resources.
    pub(crate) fn remove_pod(&mut self, key: &ObjectKey) -> Option<Arc<PodInfo>> {
        self.take_pod(key).map(|pod| pod.info)
    }

    /// Removes and returns a Pod, which [`Cache::insert`] can put back while its node exists.
    pub(crate) fn take_pod(&mut self, key: &ObjectKey) -> Option<CachedPod> {
        let pod = self.pods.remove(key)?;
        let slot = &mut self.slots[pod.node];
        slot.info.remove_pod(&pod.info);
        slot.pods.remove(key);
        self.pod_index.count(&pod.info, pod.node, PodCount::one(pod.termination).negated());
        self.touch(pod.node);
        self.release(pod.node);
        Some(pod)
    }

    /// Nominates a node for a Pod, replacing any earlier nomination.
    pub(crate) fn nominate(&mut self, key: Arc<ObjectKey>, info: Arc<PodInfo>, node: &str) {
        let at = self.slot(node);
        let old = self.nominator.remove(&key);
        self.nominator.add(key, info, at);
        self.generation += 1;
        if let Some((old, _)) = old {
            self.release(old);
        }
    }

    /// Removes a Pod's nomination, and returns it.
    pub(crate) fn withdraw(&mut self, pod: &ObjectKey) -> Option<(NodeIndex, Arc<PodInfo>)> {
        let (node, info) = self.nominator.remove(pod)?;
        self.generation += 1;
        self.release(node);
        Some((node, info))
    }

    pub(crate) fn nominated_node(&self, pod: &ObjectKey) -> Option<NodeIndex> {
        self.nominator.node_of(pod).filter(|at| self.slots[*at].present)
    }
}
