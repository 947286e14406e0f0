//! A container's `oom_score_adj` (upstream's `GetContainerOOMScoreAdjust`): the OOM killer picks
//! 1000 first and -997 last.

use knarr_api_core::quantity::Quantity;
use knarr_api_core::resources::{Requirement, containers_total, pod_level};
use knarr_typed_core::{Container, Pod, PodSpec, Typed};

use crate::pod::{is_sidecar, qos_class};

const LAST: i64 = -997;
const FIRST: i64 = 1000;

pub(crate) fn score_adj(pod: &Pod, container: &Container, node_memory: i64) -> i64 {
    let Some(spec) = &pod.spec else { return FIRST };
    let class = qos_class(pod);
    if spec.priority_class_name.as_deref() == Some("system-node-critical") || class == "Guaranteed"
    {
        return LAST;
    }
    if class != "Burstable" {
        return FIRST;
    }

    let mut request = memory_request(container);
    if is_sidecar(container) {
        // A sidecar must outlive the containers that it serves.
        request = request.max(spec.containers.iter().map(memory_request).min().unwrap_or(0));
    }

    if node_memory <= 0 {
        return FIRST - 1;
    }
    let request = request.saturating_add(unassigned(pod, spec));

    // A larger request is killed later, but always between BestEffort and Guaranteed Pods.
    (1000 - request.saturating_mul(1000) / node_memory).clamp(1000 + LAST, FIRST - 1)
}

fn memory_request(container: &Container) -> i64 {
    let requests = container.resources.as_ref().and_then(|it| it.requests.as_ref());
    let memory = requests.and_then(|list| list.get("memory")?.0.parse::<Quantity>().ok());
    memory.map_or(0, |memory| memory.value())
}

/// A container's share of the Pod-level memory request that no container requests.
fn unassigned(pod: &Pod, spec: &PodSpec) -> i64 {
    if spec.resources.is_none() {
        return 0;
    }

    let tree = &pod.to_tree()["spec"];
    let pod_request =
        pod_level(tree, Requirement::Requests).get("memory").map_or(0, Quantity::value);
    if pod_request == 0 {
        return 0;
    }

    let container_requests = containers_total(tree, Requirement::Requests);
    let container_requests = container_requests.get("memory").map_or(0, Quantity::value);
    let count =
        spec.containers.len() + spec.init_containers.as_ref().map_or(0, alloc::vec::Vec::len);
    pod_request.saturating_sub(container_requests) / i64::try_from(count.max(1)).unwrap_or(i64::MAX)
}
