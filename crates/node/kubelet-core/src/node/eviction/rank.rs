//! Ranks Pods for eviction and builds the eviction message.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Reverse;

use knarr_api_core::quantity::Quantity;
use knarr_typed_core::{Container, Pod};

use super::{Shortage, Signal};
use crate::pod::resources;

/// Disk usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUse {
    /// Bytes.
    pub bytes: i64,
    /// Files and folders.
    pub inodes: i64,
}

impl DiskUse {
    /// Both together.
    #[must_use]
    pub fn plus(self, other: DiskUse) -> DiskUse {
        DiskUse {
            bytes: self.bytes.saturating_add(other.bytes),
            inodes: self.inodes.saturating_add(other.inodes),
        }
    }
}

/// A container's resource usage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainerUsage {
    /// Bytes of its working set, if it runs.
    pub memory: Option<i64>,
    /// The usage of its writable layer.
    pub writable_layer: DiskUse,
    /// Its logs.
    pub logs: DiskUse,
}

/// A Pod's resource usage. Only the starved resource has to be measured.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodStats {
    /// Bytes of its working set.
    pub memory: i64,
    /// Its processes.
    pub processes: i64,
    /// Its containers, by name.
    pub containers: BTreeMap<String, ContainerUsage>,
    /// Its volumes on the node's disk.
    pub volumes: DiskUse,
}

/// A Pod that may be evicted.
#[derive(Clone, Debug)]
pub struct Candidate {
    /// The Pod.
    pub pod: Arc<Pod>,
    /// The Pod's usage, if known.
    pub stats: Option<PodStats>,
}

/// A Pod that uses less than this percentage of a disk's threshold is not evicted for that disk.
const NEGLIGIBLE_PERCENT: i64 = 1;
/// A Pod that uses this percentage is evicted even if the shortage remains. Otherwise it could fill
/// the rest of the disk.
const LARGE_PERCENT: i64 = 10;

/// A Pod's usage of the starved resource.
struct Usage {
    exceeds_request: bool,
    /// Its usage above its request.
    excess: Quantity,
}

impl Shortage {
    fn usage(&self, pod: &Pod, stats: &PodStats) -> Usage {
        let request = |name| resources::request(pod, name);
        let (used, request) = match self.signal {
            Signal::MemoryAvailable | Signal::AllocatableMemoryAvailable => {
                (Quantity::from_bytes(stats.memory), request("memory"))
            }
            Signal::PidAvailable => (Quantity::from_units(stats.processes), Quantity::default()),
            Signal::NodeFsAvailable | Signal::ImageFsAvailable | Signal::ContainerFsAvailable => {
                (Quantity::from_bytes(self.disk_use(stats).bytes), request("ephemeral-storage"))
            }
            Signal::NodeFsInodesFree
            | Signal::ImageFsInodesFree
            | Signal::ContainerFsInodesFree => {
                let inodes = Quantity::from_units(self.disk_use(stats).inodes);
                // Inodes cannot be requested, but upstream subtracts the requested bytes.
                let excess = &inodes - &request("ephemeral-storage");
                return Usage { exceeds_request: !inodes.is_zero(), excess };
            }
        };

        Usage { exceeds_request: used > request, excess: &used - &request }
    }

    /// A Pod's usage on the file system under pressure. Images count for no Pod.
    fn disk_use(&self, stats: &PodStats) -> DiskUse {
        let mut sum = DiskUse::default();
        if self.contents.has_volumes_and_logs {
            sum = stats.containers.values().map(|it| it.logs).fold(stats.volumes, DiskUse::plus);
        }
        if self.contents.has_writable_layers {
            sum = stats.containers.values().map(|it| it.writable_layer).fold(sum, DiskUse::plus);
        }
        sum
    }

    /// Leaves the Pods whose eviction helps a full disk. One whose usage is unknown may.
    pub(super) fn retain_helpful(&self, candidates: &mut Vec<Candidate>) {
        let freed = |candidate: &Candidate| {
            let usage = self.disk_use(candidate.stats.as_ref()?);
            Some(if self.signal.resource() == "inodes" { usage.inodes } else { usage.bytes })
        };
        let threshold = self.threshold.value();
        let uses = |percent: i64, candidate: &Candidate| {
            freed(candidate).is_none_or(|used| used > 0 && used >= threshold / 100 * percent)
        };

        candidates.retain(|candidate| uses(NEGLIGIBLE_PERCENT, candidate));
        let total = candidates.iter().filter_map(freed).fold(0, i64::saturating_add);
        if self.available.value().saturating_add(total) < threshold {
            candidates.retain(|candidate| uses(LARGE_PERCENT, candidate));
        }
    }

    /// Sorts by eviction order: Pods without statistics, then those above their requests, then by
    /// lowest priority and largest excess. PIDs cannot be requested, so for them priority comes
    /// first.
    pub(super) fn rank(&self, candidates: &mut [Candidate]) {
        candidates.sort_by_cached_key(|Candidate { pod, stats }| {
            let priority = pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
            let usage = stats.as_ref().map(|stats| self.usage(pod, stats));
            let is_known = usage.is_some();
            let is_within = usage.as_ref().is_some_and(|usage| !usage.exceeds_request);
            let excess = Reverse(usage.map(|usage| usage.excess));
            match self.signal {
                Signal::PidAvailable => (false, false, priority, is_known, excess),
                _ => (is_known, is_within, priority, false, excess),
            }
        });
    }

    /// The eviction message, and the Event's annotations.
    pub(super) fn message(&self, candidate: &Candidate) -> (String, BTreeMap<String, String>) {
        let resource = self.signal.resource();
        let pod = &candidate.pod;
        let threshold = &self.threshold;
        let available = &self.available;
        let mut message = format!(
            "The node was low on resource: {resource}. \
             Threshold quantity: {threshold}, available: {available}. "
        );

        let mut annotations = BTreeMap::new();
        let Some(stats) = &candidate.stats else { return (message, annotations) };
        let mut annotate = |key: &str, text: String| annotations.insert(key.to_owned(), text);

        if resource == "memory"
            && let Some(request) = pod_request(pod)
        {
            let name = pod.metadata.name.clone().unwrap_or_default();
            let used = Quantity::from_bytes(stats.memory).to_string();
            message += &consumption("Pod", &name, &used, &request, resource);
            annotate("offending_pod", name);
            annotate("offending_pod_usage", used);
        }

        let mut names = Vec::new();
        let mut usages = Vec::new();
        for (container, used, request) in exceeding(pod, stats, resource) {
            message += &consumption("Container", &container.name, &used, &request, resource);
            names.push(container.name.as_str());
            usages.push(used);
        }

        annotate("offending_containers", names.join(","));
        annotate("offending_containers_usage", usages.join(","));
        annotate("starved_resource", resource.to_owned());
        (message, annotations)
    }
}

fn consumption(what: &str, name: &str, used: &str, request: &str, resource: &str) -> String {
    format!(
        "{what} {name} was using {used}, request is {request}, has larger consumption of \
         {resource}. "
    )
}

/// The Pod-level memory request.
fn pod_request(pod: &Pod) -> Option<String> {
    let requests = pod.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?;
    requests.get("memory").map(|request| request.0.clone())
}

/// Containers above their requests, with their usage and request.
fn exceeding<'a>(
    pod: &'a Pod,
    stats: &'a PodStats,
    resource: &'a str,
) -> impl Iterator<Item = (&'a Container, String, String)> {
    let spec = pod.spec.as_ref();
    // Ephemeral containers have no requests.
    let containers = spec
        .into_iter()
        .flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));

    containers.filter_map(move |container| {
        let usage = stats.containers.get(&container.name)?;
        let used = Quantity::from_bytes(match resource {
            "memory" => usage.memory?,
            "ephemeral-storage" => usage.writable_layer.plus(usage.logs).bytes,
            _ => return None,
        });

        let requests = container.resources.as_ref().and_then(|it| it.requests.as_ref());
        let request = requests.and_then(|list| list.get(resource));
        let request: Quantity = request.and_then(|it| it.0.parse().ok()).unwrap_or_default();
        (used > request).then(|| (container, used.to_string(), request.to_string()))
    })
}
