//! Separates problems from states that may be intended: a problem needs evidence of harm.
//!
//! Only the object in question is weighed. A Deployment at zero replicas is a suspicion by itself,
//! but an established cause for the Ingress that needs it.

use alloc::format;
use alloc::vec::Vec;

use knarr_ingress_annotations_core::INGRESSES;

use crate::ingress_backends::routes;
use crate::object::pairs;
use crate::workloads::replicas_of;
use crate::{
    CODES, Code, Finding, Object, Role, SERVICES, Snapshot, disruption, pod, text, traffic,
};

/// The annotation with the codes that are not reported for an object, separated by commas.
const INTENDED: &str = "why.knarr.io/intended";
/// How long after its deletion timestamp an object counts as stuck.
const DELETION_MINUTES: i64 = 1;

/// Makes an object's finding a suspicion if nothing in it shows harm.
pub(crate) fn weigh(object: &Object<'_>, finding: Finding, cluster: &Snapshot) -> Option<Finding> {
    let mut finding = without_intended(object, finding, cluster)?;
    let is_newly_deleted = object.is_deleting()
        && cluster.is_recent(object.text("/metadata/deletionTimestamp"), DELETION_MINUTES);
    // Charts ship DaemonSets for hardware and systems that a cluster may not have.
    let needs_no_daemon = object.kind == "daemonset"
        && finding.has(&[Code::NodeLabelsMismatch])
        && object.count("/status/desiredNumberScheduled") == 0;

    if is_newly_deleted || needs_no_daemon || is_harmless(object, &finding, cluster) {
        demote(&mut finding);
    }
    Some(finding)
}

fn demote(finding: &mut Finding) {
    if !finding.is_suspicion && finding.code.role() == Role::Symptom {
        finding.causes.iter_mut().filter(|it| it.code != Code::Hint).for_each(demote);
    }
    finding.is_suspicion = true;
}

fn is_harmless(object: &Object<'_>, finding: &Finding, cluster: &Snapshot) -> bool {
    if finding.code.role() != Role::Symptom {
        return may_be_deliberate(object, finding, cluster);
    }

    // A symptom without a known cause is still harm.
    let mut established = finding.causes.iter().filter(|it| !it.is_suspicion).peekable();
    established.peek().is_some() && established.all(|it| is_harmless(object, it, cluster))
}

/// Whether a cause only restates a setting. Its harm, such as a rejected Pod, is another cause.
fn may_be_deliberate(object: &Object<'_>, cause: &Finding, cluster: &Snapshot) -> bool {
    match (object.kind, cause.code) {
        (_, Code::ScaledToZero)
        | ("node", Code::NodeCordoned)
        | ("resourcequota", Code::QuotaExceeded)
        | ("statefulset" | "daemonset", Code::UpdateHeld)
        | ("networkpolicy" | "poddisruptionbudget", Code::SelectorMatchesNothing) => true,
        (kind, Code::ContainerRecycled) => {
            matches!(kind, "pod" | "replicaset" | "deployment" | "statefulset" | "daemonset")
        }
        (_, Code::Suspended) => object.is("/spec/suspend"),
        ("deployment", Code::RolloutPaused) => {
            object.count("/status/availableReplicas") >= replicas_of(object)
        }
        ("poddisruptionbudget", Code::BudgetExhausted) => {
            cause.causes.is_empty() && !disruption::blocks_drain(object, cluster)
        }
        ("service", Code::SelectorMatchesNothing) => {
            let is_idle = cause.has(&[Code::ScaledToZero])
                || (cause.cause().code == cause.code && is_standby(object, cluster));
            is_idle && !is_published(object, cluster)
        }
        _ => false,
    }
}

/// Whether a Service is for a role that no Pod has now: another Service reaches Ready Pods with a
/// part of its labels.
fn is_standby(service: &Object<'_>, cluster: &Snapshot) -> bool {
    let shares_label = |pod: &Object<'_>| {
        pairs(service.at("/spec/selector")).any(|(key, value)| pod.labels()[key] == value)
    };
    let services = cluster.objects(SERVICES, service.namespace());
    let mut served = services.filter_map(|it| traffic::selected(&it, cluster)).flatten();

    traffic::selected(service, cluster).is_some_and(|pods| pods.is_empty())
        && served.any(|it| pod::is_ready(&it) && shares_label(&it))
}

fn is_published(service: &Object<'_>, cluster: &Snapshot) -> bool {
    let mut paths = cluster.objects(INGRESSES, service.namespace()).flat_map(|it| routes(&it));
    matches!(service.text("/spec/type"), "LoadBalancer" | "NodePort")
        || paths.any(|(_, path)| text(path, "/backend/service/name") == service.name())
}

/// Removes the findings that the object's annotation marks as intended, and notes that it did.
pub(crate) fn without_intended(
    object: &Object<'_>,
    finding: Finding,
    cluster: &Snapshot,
) -> Option<Finding> {
    let places = ["/metadata/annotations", "/spec/template/metadata/annotations"];
    let lists = places.into_iter().filter_map(|at| object.at(at)[INTENDED].as_str());
    let names: Vec<&str> = lists.flat_map(|list| list.split(',')).map(str::trim).collect();
    if names.is_empty() {
        return Some(finding);
    }

    if let Some(name) = names.iter().find(|name| CODES.iter().all(|(code, ..)| code != *name)) {
        cluster.note_unchecked(format!("{INTENDED} of {}: {name:?} is not a code", object.id()));
    }
    if finding.flattened().iter().any(|it| names.contains(&it.code.name())) {
        cluster.note_unchecked(format!("findings that the annotation {INTENDED} names"));
    }
    pruned(finding, &names)
}

/// A finding without some codes; `None` if it rests only on them.
fn pruned(mut finding: Finding, names: &[&str]) -> Option<Finding> {
    if names.contains(&finding.code.name()) {
        return None;
    }

    // A hint explains nothing, and neither does a suspicion under an established finding.
    let is_suspicion = finding.is_suspicion;
    let explains = |it: &Finding| {
        let is_evidence = matches!(it.code, Code::Condition | Code::WarningEvent);
        (is_evidence || it.code.role() != Role::Detail) && (is_suspicion || !it.is_suspicion)
    };

    let was_explained = finding.causes.iter().any(explains);
    finding.causes = finding.causes.into_iter().filter_map(|it| pruned(it, names)).collect();
    (!was_explained || finding.causes.iter().any(explains)).then_some(finding)
}
