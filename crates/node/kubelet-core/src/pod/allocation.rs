//! The resources allocated to a Pod's containers (upstream's `pkg/kubelet/allocation`).
//!
//! They are the Pod's requests at admission, and change when a resize is admitted. Until then the
//! kubelet uses them instead of the Pod's current spec.

mod record;

use alloc::collections::BTreeMap;
use alloc::string::String;
use core::cmp::Reverse;

use jiff::Timestamp;
use knarr_api_core::quantity::Quantity;
use knarr_api_core::resources::{Requirement, pod_total};
use knarr_typed_core::k8s_openapi::api::core::v1::ResourceRequirements;
use knarr_typed_core::{Container, Pod, Typed};
use serde::{Deserialize, Serialize};

/// The resources allocated to a Pod's containers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "record::Record", into = "record::Record")]
pub struct Allocation {
    /// The Pod generation that requested them.
    pub generation: Option<i64>,
    /// The resources of each container, by name.
    containers: BTreeMap<String, ResourceRequirements>,
    /// The Pod-level resources.
    pod: Option<ResourceRequirements>,
}

/// Whether a pending resize is deferred or infeasible.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PendingReason {
    /// The resize is retried when resources become free.
    Deferred,
    /// The resize can never fit on this node.
    Infeasible,
}

/// A resize that cannot be applied now: the condition `PodResizePending`.
#[derive(Clone, Debug, PartialEq)]
pub struct PendingResize {
    /// The requested resources.
    pub wanted: Allocation,
    /// Whether it may be applied later.
    pub reason: PendingReason,
    /// Why it has to wait.
    pub message: String,
    /// Since when.
    pub since: Timestamp,
}

fn resizable(pod: &mut Pod) -> impl Iterator<Item = &mut Container> {
    let spec = pod.spec.iter_mut();
    spec.flat_map(|spec| spec.init_containers.iter_mut().flatten().chain(&mut spec.containers))
}

impl Allocation {
    /// The resources that a Pod's spec requests.
    #[must_use]
    pub fn of(pod: &Pod) -> Self {
        let containers = pod.spec.iter().flat_map(|spec| {
            let inits = spec.init_containers.iter().flatten();
            inits.chain(&spec.containers)
        });
        let entry = |it: &Container| (it.name.clone(), it.resources.clone().unwrap_or_default());
        Allocation {
            generation: pod.metadata.generation,
            containers: containers.map(entry).collect(),
            pod: pod.spec.as_ref().and_then(|spec| spec.resources.clone()),
        }
    }

    /// Whether a Pod's spec differs from this allocation.
    #[must_use]
    pub fn differs(&self, pod: &Pod) -> bool {
        let wanted = Self::of(pod);
        (&self.containers, &self.pod) != (&wanted.containers, &wanted.pod)
    }

    /// Whether any container's request for this resource differs from its allocation.
    pub(crate) fn differs_in(&self, resource: &str, pod: &Pod) -> bool {
        let amount = |resources: &ResourceRequirements| {
            resources
                .requests
                .as_ref()
                .and_then(|list| list.get(resource)?.0.parse::<Quantity>().ok())
        };
        let wanted = Self::of(pod).containers;
        wanted.iter().any(|(name, resources)| {
            self.containers.get(name).and_then(amount) != amount(resources)
        })
    }

    /// The Pod with this allocation in its spec (upstream's `UpdatePodFromAllocation`).
    #[must_use]
    pub fn applied(&self, pod: &Pod) -> Pod {
        let mut pod = pod.clone();
        pod.spec.iter_mut().for_each(|spec| spec.resources = self.pod.clone());
        for container in resizable(&mut pod) {
            if let Some(resources) = self.containers.get(&container.name) {
                container.resources = Some(resources.clone());
            }
        }
        pod
    }

    /// The sort key of pending resizes: those that need no additional resources first, then by
    /// priority, QoS class and waiting time.
    #[must_use]
    pub fn resize_order(&self, pod: &Pod, pending: Option<&PendingResize>) -> impl Ord + use<> {
        let requests = |pod: &Pod| pod_total(&pod.to_tree()["spec"], Requirement::Requests);
        let has = requests(&self.applied(pod));
        let wants = requests(pod);
        let grows = ["cpu", "memory"].iter().any(|name| wants.get(*name) > has.get(*name));
        let priority = pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
        let class = pod.status.as_ref().and_then(|status| status.qos_class.as_deref());
        let since = pending.map_or(Timestamp::MAX, |pending| pending.since);
        (grows, Reverse(priority), class != Some("Guaranteed"), since)
    }
}
