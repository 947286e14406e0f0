//! Explains why a Pod is not running, not Ready, or not working although it is Ready.

use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use serde_json::Value;

use crate::container::{self, Container};
use crate::{
    Finding, NODES, Object, SERVICE_ACCOUNTS, Snapshot, conditions, dependencies, events, hosts,
    network_policy, quantities, rbac, references, scheduling, text, volumes,
};

/// The reasons of Events about the steps before a container is created.
const SETUP_FAILURES: &[&str] = &[
    "FailedMount",
    "FailedAttachVolume",
    "FailedCreatePodSandBox",
    "FailedPrepareDynamicResources",
];

pub(crate) fn is_ready(pod: &Object<'_>) -> bool {
    pod.condition_is("Ready", "True").is_some()
}

/// Whether a Pod has neither ended nor been deleted.
pub(crate) fn is_active(pod: &Object<'_>) -> bool {
    !pod.is_deleting() && !matches!(pod.text("/status/phase"), "Succeeded" | "Failed")
}

pub(crate) fn explain(pod: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let mut finding = match pod.text("/status/phase") {
        "Succeeded" => return None,
        "Failed" => failed(pod, cluster),
        _ if pod.text("/spec/nodeName").is_empty() => scheduling::explain(pod, cluster),
        _ if is_ready(pod) => return impaired(pod, cluster),
        _ => match unreachable_node(pod, cluster) {
            Some(node) => pod.finding("is not Ready").because([node]),
            None => pod.finding("is not Ready").because(on_node(pod, cluster)),
        },
    };
    let slips = quantities::of_pod(pod.at("/spec"));
    if !slips.is_empty() {
        // A mistyped quantity is the real cause, so the remedies for the symptom would mislead.
        finding.remedies.clear();
        finding.causes.splice(..0, slips);
    }
    Some(finding)
}

/// The problems of a Ready Pod.
fn impaired(pod: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let restarts = container::all(pod).filter_map(|it| it.recent_restart(cluster));
    let mut causes: Vec<Finding> = restarts.collect();
    let summary = match causes.is_empty() {
        true => "is Ready, but has problems",
        false => "is Ready, but has restarted recently",
    };
    causes.extend(hosts::unreachable(pod, cluster));
    causes.extend(network_policy::blocked_dns(pod, cluster));
    causes.extend(conditions::with_status(pod, "PodResizePending", "True"));
    causes.extend(conditions::with_status(pod, "DisruptionTarget", "True"));
    pod.finding(summary).because(causes).if_caused()
}

/// Why a Pod has failed: by the node's decision, or by its containers.
fn failed(pod: &Object<'_>, cluster: &Snapshot) -> Finding {
    let finding = pod.finding("has failed");
    let [reason, message] = ["/status/reason", "/status/message"].map(|at| pod.text(at));
    if reason.is_empty() {
        let ended = container::all(pod).filter_map(|it| it.failure(cluster));
        return finding.because(ended).because(environment_problems(pod, cluster));
    }
    let cause = Finding::new(format!("{reason}: {message}"));
    finding.because([match reason {
        "DeadlineExceeded" => cause.remedy(format!(
            "raise activeDeadlineSeconds, which is {}",
            pod.count("/spec/activeDeadlineSeconds")
        )),
        _ => cause,
    }])
}

fn unreachable_node(pod: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let name = pod.text("/spec/nodeName");
    if let Some(missing) = references::missing(NODES, "", name, cluster) {
        return Some(missing.remedy("correct or remove spec.nodeName"));
    }
    let node = Object::new("node", cluster.object(NODES, &ObjectKey::new("", name))?);
    node.condition_is("Ready", "Unknown")?;
    Some(node.finding("is unreachable").remedy(format!("knarr why node/{name}")))
}

/// The reasons that a Pod on a working node is not Ready.
fn on_node(pod: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let containers: Vec<Container<'_>> = container::all(pod).collect();
    let is_waiting = containers.is_empty() || containers.iter().any(Container::is_waiting);
    let mut causes = match is_waiting {
        true => dependencies::of_containers(pod.at("/spec"), pod.namespace(), cluster),
        false => Vec::new(),
    };
    // The kubelet's message about a missing object says less than the causes above.
    let is_explained = !causes.is_empty();
    let unexplained = containers.iter().filter(|it| !(is_explained && it.is_misconfigured()));
    causes.extend(unexplained.filter_map(|container| container.explain(cluster)));
    causes.extend(outlived(pod, &containers));
    if containers.iter().any(Container::has_run) {
        causes.extend(environment_problems(pod, cluster));
    }
    if causes.is_empty() && is_waiting {
        causes.extend(volumes::of_pod(pod, cluster));
        causes.extend(starting(pod, cluster));
    }
    let gates = pod.list("/spec/readinessGates").map(|gate| text(gate, "/conditionType"));
    let unmet = gates.filter(|gate| pod.condition_is(gate, "True").is_none());
    causes.extend(unmet.map(|gate| {
        Finding::new(format!(
            "its readiness gate {gate:?} is not met: the gate's controller has to set it"
        ))
    }));
    if causes.is_empty() {
        causes.extend(conditions::with_status(pod, "Ready", "False"));
    }
    causes
}

/// Problems with the network or its permissions that may be why a Pod's programs fail.
fn environment_problems(pod: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let mut causes = hosts::unreachable(pod, cluster);
    causes.extend(network_policy::blocked_dns(pod, cluster));
    let name = pod.text("/spec/serviceAccountName");
    if let Some(account) = cluster.find(SERVICE_ACCOUNTS, pod.namespace(), name) {
        let bindings = rbac::bindings_of(&account, cluster);
        causes.extend(account.finding("may lack permissions").because(bindings).if_caused());
    }
    causes
}

/// The pending setup step of a Pod whose containers have not been created.
fn starting(pod: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let is_step = |event: &&Value| {
        let reason = text(event, "/reason");
        SETUP_FAILURES.contains(&reason) || ["Pulling", "PullProgress", "Pulled"].contains(&reason)
    };
    let last = events::about(pod, cluster).into_iter().find(is_step);
    match last.map(|event| (text(event, "/reason"), text(event, "/message"))) {
        Some(("Pulling" | "PullProgress", message)) => {
            let pull =
                Finding::new("an image is still being pulled").because([Finding::new(message)]);
            [pull.remedy("wait, or check that the node can reach the registry")].into()
        }
        Some((reason, message)) if reason != "Pulled" => [Finding::new(message)].into(),
        _ => {
            let node = pod.text("/spec/nodeName");
            let creating = Finding::new(format!("node/{node} has not started its containers yet"));
            [creating.because(events::warnings(pod, cluster))].into()
        }
    }
}

/// A container that blocks the Pod's completion by running on after another has finished.
fn outlived(pod: &Object<'_>, containers: &[Container<'_>]) -> Option<Finding> {
    let regular = || containers.iter().filter(|it| !it.is_init);
    let is_batch = matches!(pod.text("/spec/restartPolicy"), "Never" | "OnFailure");
    let done = regular().find(|it| is_batch && it.has_completed())?.name();
    let running = regular().find(|it| it.is_running())?.name();
    let why = format!("container {done} has completed, but container {running} is still running");
    Some(Finding::new(why).remedy(format!(
        "if {running} is a sidecar, move it to initContainers with restartPolicy: Always"
    )))
}
