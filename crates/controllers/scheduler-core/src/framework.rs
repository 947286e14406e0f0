//! The scheduling framework: extension points and statuses, with upstream's names.
//!
//! A plugin is a [`Plugin`] value with a function per extension point, in its own file under
//! `plugins/`, and an entry in the table there. It reads its input from [`CycleState`]; add further
//! Pod or Node fields to `PodSpec` or `Node`.

use alloc::borrow::Cow;
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cell::Cell;

use knarr_api_core::ObjectKey;

use crate::cache::{Cache, NodeIndex};
use crate::extender::ExtenderResponses;
use crate::node_info::{Node, NodeInfo};
use crate::plugins::{PLUGINS, inter_pod_affinity, pod_topology_spread, volume_restrictions};
use crate::pod_index::PodCount;
use crate::pod_info::{Pod, PodInfo};
use crate::profile::Profile;

/// The best score of a node, after normalising.
pub(crate) const MAX_NODE_SCORE: i64 = 100;

/// Whether a rejection can be lifted by evicting Pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    Unschedulable,
    UnschedulableAndUnresolvable,
}

/// Why a plugin rejects a node, or a Pod as a whole.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Status {
    pub(crate) code: Code,
    pub(crate) reasons: Vec<Cow<'static, str>>,
}

impl Status {
    pub(crate) fn unschedulable(reason: impl Into<Cow<'static, str>>) -> Self {
        Self { code: Code::Unschedulable, reasons: [reason.into()].into() }
    }

    pub(crate) fn unresolvable(reason: impl Into<Cow<'static, str>>) -> Self {
        Self { code: Code::UnschedulableAndUnresolvable, ..Self::unschedulable(reason) }
    }
}

/// The first rejection of a node, with its plugin.
#[derive(Clone, Debug)]
pub(crate) struct Rejection {
    pub(crate) plugin: usize,
    pub(crate) status: Status,
}

/// The state that plugins may read during one scheduling cycle.
#[derive(Clone)]
pub(crate) struct CycleState<'a> {
    pub(crate) key: &'a ObjectKey,
    pub(crate) pod: &'a PodInfo,
    pub(crate) cache: &'a Cache,
    pub(crate) spread: pod_topology_spread::PreFilterState<'a>,
    pub(crate) affinity: inter_pod_affinity::PreFilterState<'a>,
    pub(crate) volumes: volume_restrictions::PreFilterState,
    /// The remaining budget of device allocation steps.
    pub(crate) device_steps: Cell<u64>,
    /// Whether a node was rejected because the Pod's devices are allocated elsewhere.
    pub(crate) has_misplaced_claim: Cell<bool>,
    /// The extenders' responses, if there are extenders.
    pub(crate) extender_responses: Option<&'a ExtenderResponses>,
}

impl<'a> CycleState<'a> {
    pub(crate) fn new(key: &'a ObjectKey, pod: &'a PodInfo, cache: &'a Cache) -> Self {
        let spread = pod_topology_spread::PreFilterState::new(pod, cache);
        let affinity = inter_pod_affinity::PreFilterState::new(pod, cache);
        let volumes = volume_restrictions::PreFilterState::new(pod, cache);
        let device_steps = Cell::new(cache.profiles.get(pod.meta.profile).device_steps);
        let has_misplaced_claim = Cell::new(false);

        Self {
            key,
            pod,
            cache,
            spread,
            affinity,
            volumes,
            device_steps,
            has_misplaced_claim,
            extender_responses: None,
        }
    }

    /// The profile of the Pod's scheduler.
    pub(crate) fn profile(&self) -> &'a Profile {
        self.cache.profiles.get(self.pod.meta.profile)
    }

    /// Upstream's AddPod and RemovePod: updates the state as if a Pod were added to or removed from
    /// a node.
    pub(crate) fn count_pod(&mut self, other: &'a PodInfo, node: &'a Node, change: PodCount) {
        self.spread.count_pod(self.pod, other, node, change);
        self.affinity.count_pod(self.pod, other, node, change, &self.cache.listers);
        self.volumes.count_pod(other, change);
    }
}

/// A cluster event that may make rejected Pods schedulable.
pub(crate) enum ClusterEvent<'a> {
    NodeAdd(&'a Node),
    NodeUpdate {
        old: &'a Node,
        new: &'a Node,
    },
    NodeDelete(&'a Node),
    /// A Pod was bound or assumed.
    AssignedPodAdd(&'a PodInfo),
    /// An assigned Pod has started terminating.
    AssignedPodTerminating(&'a PodInfo),
    /// A Pod has left its node, or is no longer assumed there.
    AssignedPodDelete(&'a PodInfo),
    /// The named claim has changed; `None` means any PersistentVolume or StorageClass.
    VolumeUpdate(Option<&'a str>),
    VolumeAttachmentDelete,
    /// A ResourceSlice, a DeviceClass or a DeviceTaintRule has changed.
    DeviceUpdate,
    /// A ResourceClaim has changed, and may have freed devices.
    ResourceClaimUpdate {
        claim: &'a str,
        has_freed: bool,
    },
    /// The waiting Pod itself has changed.
    UnscheduledPodUpdate {
        old: &'a PodInfo,
    },
}

impl ClusterEvent<'_> {
    /// The `event` label in metrics. Upstream has finer ones for updates.
    pub(crate) fn label(&self) -> &'static str {
        match self {
            Self::NodeAdd(_) => "NodeAdd",
            Self::NodeUpdate { .. } => "NodeUpdate",
            Self::NodeDelete(_) => "NodeDelete",
            Self::AssignedPodAdd(_) => "AssignedPodAdd",
            Self::AssignedPodTerminating(_) => "AssignedPodUpdate",
            Self::AssignedPodDelete(_) => "AssignedPodDelete",
            Self::VolumeUpdate(Some(_)) => "PersistentVolumeClaimUpdate",
            Self::VolumeUpdate(None) => "PersistentVolumeUpdate",
            Self::VolumeAttachmentDelete => "storage.k8s.io/VolumeAttachmentDelete",
            Self::DeviceUpdate => "resource.k8s.io/ResourceSliceUpdate",
            Self::ResourceClaimUpdate { .. } => "resource.k8s.io/ResourceClaimUpdate",
            Self::UnscheduledPodUpdate { .. } => "UnschedulablePodUpdate",
        }
    }
}

/// Whether an event is worth another attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QueueingHint {
    Queue,
    Skip,
}

impl QueueingHint {
    pub(crate) fn queue_if(useful: bool) -> Self {
        if useful { Self::Queue } else { Self::Skip }
    }
}

/// Returns the names of the candidate nodes; `None` means all.
pub(crate) type PreFilter = fn(&CycleState<'_>) -> Result<Option<BTreeSet<String>>, Status>;
pub(crate) type Filter = fn(&CycleState<'_>, &NodeInfo) -> Result<(), Status>;
/// Returns the nodes' scores in 0..=100; `None` means that they are all equal.
pub(crate) type ClusterScore = fn(&CycleState<'_>, &[NodeIndex]) -> Option<Vec<i64>>;
/// The PostFilter extension point. It takes each node's rejection code and a random number.
pub(crate) type PostFilter =
    fn(&CycleState<'_>, &[(NodeIndex, Code)], random: u64) -> PostFilterResult;

/// Pods to be evicted from a node, so that another one fits there.
#[derive(Debug)]
pub(crate) struct Candidate {
    pub(crate) node: NodeIndex,
    pub(crate) victims: Vec<Arc<ObjectKey>>,
}

/// The node to nominate for an unschedulable Pod.
#[derive(Debug)]
pub(crate) enum Nomination {
    /// Keep the current nomination.
    Unchanged,
    None,
    Candidate(Candidate),
}

/// The result of the PostFilter plugins.
#[derive(Debug)]
pub(crate) struct PostFilterResult {
    pub(crate) nomination: Nomination,
    /// Why the PostFilter plugins cannot help.
    pub(crate) message: String,
}

/// A plugin's function for each extension point that it implements.
///
/// The results of `filter` and `score` depend only on the node and the Pod's spec. They are cached
/// for all Pods of one signature until the node changes, or the set of nodes and their images
/// ([`Cache::epoch`]). Results that depend on other nodes belong in `cluster_filter` and
/// `cluster_score`, which are not cached.
pub(crate) struct Plugin {
    /// Upstream's name.
    pub(crate) name: &'static str,
    /// The weight of its score.
    pub(crate) weight: i64,
    /// Whether the Pod may enter the queue at all.
    pub(crate) pre_enqueue: Option<fn(&Pod) -> bool>,
    /// Narrows the candidate nodes.
    pub(crate) pre_filter: Option<PreFilter>,
    /// Whether the Pod may run on the node.
    pub(crate) filter: Option<Filter>,
    pub(crate) cluster_filter: Option<Filter>,
    /// Whether `cluster_filter` passes every node for this Pod, like upstream's `Skip` status.
    pub(crate) skips: fn(&CycleState<'_>) -> bool,
    pub(crate) post_filter: Option<PostFilter>,
    /// The node's raw score.
    pub(crate) score: Option<fn(&CycleState<'_>, &NodeInfo) -> i64>,
    /// Scales the raw scores to 0..=100, if necessary.
    pub(crate) normalize_score: Option<fn(&mut [i64])>,
    pub(crate) cluster_score: Option<ClusterScore>,
    /// Which events may help a Pod that this plugin rejected.
    pub(crate) queueing_hint: fn(&PodInfo, &ClusterEvent<'_>) -> QueueingHint,
}

impl Plugin {
    /// A plugin without any extension point.
    pub(crate) const fn new(name: &'static str) -> Self {
        Self {
            name,
            weight: 1,
            pre_enqueue: None,
            pre_filter: None,
            filter: None,
            cluster_filter: None,
            skips: |_| false,
            post_filter: None,
            score: None,
            normalize_score: None,
            cluster_score: None,
            queueing_hint: |_, _| QueueingHint::Skip,
        }
    }

    pub(crate) const fn with_weight(mut self, weight: i64) -> Self {
        self.weight = weight;
        self
    }
}

/// Runs the filter plugins on a node; `of` selects the extension point.
pub(crate) fn run_filters(
    state: &CycleState<'_>,
    node: &NodeInfo,
    of: impl Fn(&Plugin) -> Option<Filter>,
) -> Result<(), Rejection> {
    for (plugin, hooks) in PLUGINS.iter().enumerate() {
        if !state.profile().filters.contains(plugin) {
            continue;
        }
        if let Some(filter) = of(hooks) {
            filter(state, node).map_err(|status| Rejection { plugin, status })?;
        }
    }
    Ok(())
}

/// Upstream's DefaultNormalizeScore: the highest becomes 100.
pub(crate) fn normalize(scores: &mut [i64]) {
    let highest = scores.iter().copied().max().unwrap_or(0);
    if highest > 0 {
        scores.iter_mut().for_each(|score| *score = MAX_NODE_SCORE * *score / highest);
    }
}

/// Like [`normalize`], but reversed: the lowest score becomes the best.
pub(crate) fn normalize_reversed(scores: &mut [i64]) {
    normalize(scores);
    scores.iter_mut().for_each(|score| *score = MAX_NODE_SCORE - *score);
}

/// A bit set of plugins, indexed by position in the plugin table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PluginSet(u64);

impl PluginSet {
    pub(crate) const ALL: Self = Self(u64::MAX);

    pub(crate) fn of(plugin: usize) -> Self {
        Self(1 << plugin)
    }

    pub(crate) fn insert(&mut self, plugin: usize) {
        self.0 |= 1 << plugin;
    }

    pub(crate) fn set(&mut self, plugin: usize, is_in: bool) {
        self.0 = self.0 & !(1 << plugin) | u64::from(is_in) << plugin;
    }

    pub(crate) fn contains(self, plugin: usize) -> bool {
        self.0 & (1 << plugin) != 0
    }
}
