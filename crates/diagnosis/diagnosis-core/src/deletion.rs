//! Explains why an object is stuck in Terminating.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_json_core::Value;

use crate::finding::quoted;
use crate::{Code, Finding, NODES, Object, PODS, Snapshot, events, text, volumes};

/// Finalizers that belong to Kubernetes, and what each waits for.
const FINALIZERS: &[(&str, &str)] = &[
    ("foregroundDeletion", "waiting for its dependents to be deleted"),
    ("local-path.knarr.io/kept", "waiting for its node to remove the data"),
    ("orphan", "waiting for its dependents to be orphaned"),
    ("kubernetes.io/pvc-protection", "Pods still use it"),
    ("kubernetes.io/pv-protection", "a claim is still bound to it"),
    ("batch.kubernetes.io/job-tracking", "its Job has not counted it yet"),
    ("service.kubernetes.io/load-balancer-cleanup", "waiting for its load balancer to be removed"),
];

pub(crate) fn explain(object: &Object<'_>, cluster: &Snapshot) -> Finding {
    let timestamp = object.text("/metadata/deletionTimestamp");
    let mut causes: Vec<Finding> = object
        .list("/metadata/finalizers")
        .filter_map(Value::as_str)
        .map(|finalizer| explain_finalizer(object, finalizer, cluster))
        .collect();
    causes.extend(namespace(object));

    if object.kind == "pod" {
        causes.extend(running(object, cluster));
        let failure = events::newest(object, &["FailedKillPod"], cluster);
        causes.extend(failure.map(|error| {
            Finding::new(Code::ContainerNotStopped, format!("failed to stop it: {error}"))
        }));
    }

    object
        .finding(
            Code::Terminating,
            &format!("is being deleted; its deletion timestamp is {timestamp}"),
        )
        .because(causes)
}

fn explain_finalizer(object: &Object<'_>, finalizer: &str, cluster: &Snapshot) -> Finding {
    let built_in = FINALIZERS.iter().find(|(name, _)| *name == finalizer);
    if let Some((_, meaning)) = built_in {
        let finding =
            Finding::new(Code::FinalizerPending, format!("finalizer {finalizer}: {meaning}"));
        return match finalizer {
            "kubernetes.io/pvc-protection" => finding.because(users(object, cluster)),
            _ => finding,
        };
    }

    let message = match writer(object, finalizer) {
        Some(manager) => format!("finalizer {finalizer}, set by {manager}, which has to remove it"),
        None => format!("finalizer {finalizer}: its controller has to remove it"),
    };
    let kind = quoted(object.kind);
    let name = quoted(object.name());
    let flag = object.namespace_flag();
    Finding::new(Code::FinalizerPending, message)
        .remedy("check that the controller is running, and read its logs")
        .remedy(format!(
            "only if the controller is gone for good (this skips its cleanup): kubectl patch \
             {kind} {name}{flag} --type=merge -p '{{\"metadata\":{{\"finalizers\":null}}}}'"
        ))
}

/// The field manager that added a finalizer.
fn writer(object: &Object<'_>, finalizer: &str) -> Option<String> {
    let field = format!("v:\"{finalizer}\"");
    let mut entries = object.list("/metadata/managedFields");
    let entry = entries.find(|entry| {
        let owned = entry.pointer("/fieldsV1/f:metadata/f:finalizers");
        owned.is_some_and(|set| set.get(&field).is_some())
    })?;
    Some(text(entry, "/manager").to_owned())
}

/// The Pods that use a claim.
fn users(claim: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let pods = cluster.list(PODS, claim.namespace()).map(|tree| Object::new("pod", tree));
    let users = pods.filter(|pod| {
        let ended = matches!(pod.text("/status/phase"), "Succeeded" | "Failed");
        !ended && volumes::uses(pod.tree, claim.name())
    });
    users.map(|pod| pod.detail("uses it")).collect()
}

/// The remaining content that a namespace's conditions report.
fn namespace(object: &Object<'_>) -> impl Iterator<Item = Finding> {
    let left = object.list("/status/conditions").filter(|condition| {
        text(condition, "/type").starts_with("Namespace") && condition["status"] == "True"
    });
    left.map(|condition| Finding::new(Code::Condition, text(condition, "/message")))
}

/// Why a Pod's containers still run: an unreachable node, or the grace period.
fn running(pod: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let node = pod.text("/spec/nodeName");
    let node_tree = cluster.object(NODES, &ObjectKey::new("", node));
    let is_unreachable = !node.is_empty()
        && node_tree.is_some_and(|tree| {
            Object::new("node", tree).condition_is("Ready", "Unknown").is_some()
        });
    if is_unreachable {
        let name = pod.name();
        let flag = pod.namespace_flag();
        let message =
            format!("node/{node} is unreachable, and only its kubelet can stop the containers");
        return Some(Finding::new(Code::NodeUnreachable, message).remedy(format!(
            "only if that machine is permanently off: kubectl delete pod {name}{flag} --force"
        )));
    }

    let seconds = pod.count("/metadata/deletionGracePeriodSeconds");
    let mut statuses = pod.list("/status/containerStatuses");
    let running = statuses.find(|status| status.pointer("/state/running").is_some())?;
    let name = text(running, "/name");
    Some(
        Finding::new(
            Code::ContainerNotStopped,
            format!(
                "container {name} is still running; its termination grace period is {seconds}s"
            ),
        )
        .remedy(
            "make it end on SIGTERM: process 1 ignores a signal without a handler, and a \
         shell needs exec to pass it on",
        ),
    )
}
