//! Explains why an object is stuck in Terminating.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_views_core::ConditionStatus;

use crate::admission::API_SERVICES;
use crate::finding::quoted;
use crate::workloads::DEPLOYMENTS;
use crate::{
    Code, Finding, NODES, Object, PODS, Snapshot, Target, denied, events, owners, regression,
    volumes,
};

/// Finalizers that belong to Kubernetes, and what each waits for.
const FINALIZERS: &[(&str, &str)] = &[
    ("foregroundDeletion", "waiting for its dependents to be deleted"),
    ("local-path.knarr.io/kept", "waiting for its node to remove the data"),
    ("local-path.knarr.io/snapshot", "waiting for the claims that are restored from it"),
    ("local-path.knarr.io/snapshotting", "waiting until its snapshot is taken"),
    ("orphan", "waiting for its dependents to be orphaned"),
    ("kubernetes.io/pvc-protection", "Pods still use it"),
    ("kubernetes.io/pv-protection", "a claim is still bound to it"),
    ("batch.kubernetes.io/job-tracking", "its Job has not counted it yet"),
    ("service.kubernetes.io/load-balancer-cleanup", "waiting for its load balancer to be removed"),
    (CRD_CLEANUP, "waiting for its objects to be deleted"),
];
const CRD_CLEANUP: &str = "customresourcecleanup.apiextensions.k8s.io";
const OPERATOR_WORDS: [&str; 3] = ["controller", "manager", "operator"];
/// Words of finalizers and kinds that identify no operator.
const GENERIC_WORDS: [&str; 6] = ["cluster", "com", "io", "k8s", "kube", "kubernetes"];
/// The number of remaining kinds that are followed, and of the objects of each.
const MAX_KINDS: usize = 20;
const MAX_OBJECTS: usize = 3;

pub(crate) fn explain(object: &Object<'_>, cluster: &Snapshot) -> Finding {
    let timestamp = object.metadata().deletion_timestamp().as_str().unwrap_or_default();
    let mut causes: Vec<Finding> = object
        .metadata()
        .finalizers()
        .map(|finalizer| explain_finalizer(object, finalizer, cluster))
        .collect();
    causes.extend(namespace(object, cluster));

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
            CRD_CLEANUP => finding.because(terminating(object.name(), "", cluster)),
            "foregroundDeletion" => {
                let is_awaited = |it: &Object<'_>| it.is_deleting() && owners::owns(object, it);
                finding.because(owners::problems_where(object.namespace(), &is_awaited, cluster))
            }
            _ => finding,
        };
    }

    // A client only copies a finalizer from a manifest.
    let controller =
        writer(object, finalizer).filter(|it| !it.starts_with("kubectl") && it != "helm");
    let message = match controller {
        Some(manager) => format!("finalizer {finalizer}, set by {manager}, which has to remove it"),
        None => format!("finalizer {finalizer}: its controller has to remove it"),
    };
    let kind = quoted(object.kind);
    let name = quoted(object.name());
    let flag = object.namespace_flag();
    Finding::new(Code::FinalizerPending, message)
        .because(failing_operator(object, finalizer, cluster))
        .remedy("check that the controller is running, and read its logs")
        .remedy(format!(
            "only if the controller is gone for good (this skips its cleanup): kubectl patch \
             {kind} {name}{flag} --type=merge -p '{{\"metadata\":{{\"finalizers\":null}}}}'"
        ))
}

/// The problem of an operator that is named after the object's kind or a word of the finalizer.
fn failing_operator(object: &Object<'_>, finalizer: &str, cluster: &Snapshot) -> Option<Finding> {
    let is_candidate = |deployment: &Object<'_>| {
        let (roles, subjects): (Vec<_>, Vec<_>) =
            deployment.name().split('-').partition(|word| OPERATOR_WORDS.contains(word));
        let mut words = finalizer.split(['.', '/', '-']).chain([object.kind]);
        !roles.is_empty()
            && words.any(|word| subjects.contains(&word) && !GENERIC_WORDS.contains(&word))
    };

    let deployments = owners::first_page(&DEPLOYMENTS.path(""), cluster);
    let candidates = deployments.map(|tree| Object::of(DEPLOYMENTS, tree)).filter(is_candidate);
    let problem = candidates
        .take(MAX_OBJECTS)
        .find_map(|it| owners::problem(&DEPLOYMENTS.to_string(), &it, cluster))?;

    Some(Finding::detail("by its name, this may be the controller").suspicion().because([problem]))
}

/// The field manager that added a finalizer.
fn writer(object: &Object<'_>, finalizer: &str) -> Option<String> {
    let field = format!("v:\"{finalizer}\"");
    let mut entries = object.metadata().managed_fields();
    let entry = entries
        .find(|entry| entry.fields_v1()["f:metadata"]["f:finalizers"].get(&field).is_some())?;
    Some(entry.manager().to_owned())
}

/// The Pods that use a claim.
fn users(claim: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let pods = cluster.list(PODS, claim.namespace()).map(|tree| Object::new("pod", tree));
    let users =
        pods.filter(|it| !it.as_pod().has_ended() && volumes::uses(it.as_pod(), claim.name()));
    users.map(|pod| pod.detail("uses it").remedy(release_remedy(&pod, cluster))).collect()
}

/// The advice for a Pod that keeps a claim from being deleted.
fn release_remedy(pod: &Object<'_>, cluster: &Snapshot) -> String {
    const CAVEAT: &str = "only if the claim's data may be deleted";
    let flag = pod.namespace_flag();
    if pod.is_deleting() {
        return format!("knarr why {}{flag}", quoted(&pod.id()));
    }

    let workload = regression::workload_of(pod, cluster);
    match workload.kind.as_str() {
        "pod" => format!("{CAVEAT}, stop the Pod: {}", pod.kubectl("delete")),
        kind @ ("deployment" | "statefulset" | "replicaset" | "replicationcontroller") => {
            let name = quoted(&workload.name);
            format!("{CAVEAT}, stop its workload: kubectl scale {kind} {name}{flag} --replicas=0")
        }
        _ => format!("{CAVEAT}, stop the Pod's workload, and delete the Pod"),
    }
}

/// The conditions of a terminating namespace, and the objects that they point to.
fn namespace(object: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let unmet = object.conditions().filter(|condition| {
        condition.type_().starts_with("Namespace") && condition.status() == ConditionStatus::True
    });

    let mut findings = Vec::new();
    for condition in unmet {
        let message = condition.message();
        findings.push(Finding::new(Code::Condition, message));

        match condition.type_() {
            "NamespaceContentRemaining" => {
                // Some resources are remaining: pods. has 1 resource instances, …
                let parts = message.split([':', ',']).filter_map(|it| it.split_once(" has "));
                for (resource, _) in parts.take(MAX_KINDS) {
                    findings.extend(terminating(resource.trim(), object.name(), cluster));
                }
            }
            "NamespaceDeletionContentFailure" => {
                findings.extend(denied::by_admission(message, cluster))
            }
            "NamespaceDeletionDiscoveryFailure" => findings.extend(unavailable_apis(cluster)),
            _ => {}
        }
    }
    findings
}

/// Explains the first terminating objects of a resource.
fn terminating(resource: &str, namespace: &str, cluster: &Snapshot) -> Vec<Finding> {
    let Some(kind) = Target::find(resource, namespace, "", cluster) else { return Vec::new() };
    let trees = owners::first_page(kind.path.trim_end_matches('/'), cluster);
    let objects = trees.map(|tree| Object::new(&kind.kind, tree)).filter(Object::is_deleting);
    objects
        .take(MAX_OBJECTS)
        .filter_map(|it| owners::problem(&kind.resource, &it, cluster))
        .collect()
}

fn unavailable_apis(cluster: &Snapshot) -> Vec<Finding> {
    let apis = cluster.objects(API_SERVICES, "");
    let unavailable =
        apis.filter(|it| it.condition_is("Available", ConditionStatus::False).is_some());
    let findings = unavailable.take(MAX_OBJECTS).filter_map(|api| {
        let finding = owners::problem(&API_SERVICES.to_string(), &api, cluster)?;
        Some(finding.remedy(format!("only if it is gone for good: {}", api.kubectl("delete"))))
    });
    findings.collect()
}

/// Why a Pod's containers still run: an unreachable node, or the grace period.
fn running(pod: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let node = pod.as_pod().spec().node_name();
    let node_tree = cluster.object(NODES, &ObjectKey::new("", node));
    let is_unreachable = !node.is_empty()
        && node_tree.is_some_and(|tree| {
            Object::new("node", tree).condition_is("Ready", ConditionStatus::Unknown).is_some()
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

    let seconds = pod.metadata().deletion_grace_period_seconds().unwrap_or_default();
    let mut statuses = pod.as_pod().status().container_statuses();
    let running = statuses.find(|status| status.state().running().is_set())?;
    let name = running.name();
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
