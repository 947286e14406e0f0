//! The Pod lifecycle of light mode: one status patch to start a Pod, one request to delete it.

use std::net::IpAddr;

use knarr_api_core::Reason;
use knarr_client::PatchType;
use knarr_informer::now;
use knarr_json_core::{Value, json};

use crate::api::Request;
use crate::node::{Node, RUNTIME};
use crate::pods::{self, Container, PODS, PodSummary};
use crate::rfc3339;

const CONDITIONS: [&str; 4] =
    ["PodReadyToStartContainers", "Initialized", "ContainersReady", "Ready"];

/// Makes the request that a Pod needs, if any.
pub(crate) async fn sync(node: &Node, pod: &PodSummary, ip: Option<IpAddr>) {
    match (pod.metadata.deletion_grace_period_seconds, ip) {
        // The Pod is already deleted, and only finalizers keep it.
        (Some(0), _) => {}
        (Some(_), _) => pods::delete(node, &pod.key(), &pod.metadata.uid).await,
        (None, Some(ip)) if pod.is_active() && !pod.is_ready() => start(node, pod, ip).await,
        (None, _) => {}
    }
}

async fn start(node: &Node, pod: &PodSummary, ip: IpAddr) {
    let patch = json!({"metadata": {"uid": pod.metadata.uid}, "status": status(node, pod, ip)});
    let target = PODS.object_path(&pod.key(), "status");
    if let Err(error) = node.api.send(&Request::patch(target, PatchType::Strategic, &patch)).await
        && !error.is(Reason::NotFound)
    {
        node.api.stats.fail(&format!("update the status of Pod {}", pod.key()), &error);
    }
}

fn status(node: &Node, pod: &PodSummary, ip: IpAddr) -> Value {
    let now = rfc3339(now());
    let condition = |kind| json!({"type": kind, "status": "True", "lastTransitionTime": now});
    let container = |Container { name, image }: &Container| {
        json!({"name": name, "image": image, "imageID": image,
            "containerID": format!("{RUNTIME}://{}-{name}", pod.metadata.uid),
            "ready": true, "started": true, "restartCount": 0,
            "state": {"running": {"startedAt": now}}})
    };

    json!({
        "phase": "Running", "startTime": now,
        "conditions": CONDITIONS.map(condition),
        "containerStatuses": pod.spec.containers.iter().map(container).collect::<Value>(),
        "hostIP": node.ip, "hostIPs": [{"ip": node.ip}],
        "podIP": ip, "podIPs": [{"ip": ip}],
    })
}
