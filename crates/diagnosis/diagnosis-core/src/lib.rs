//! Troubleshooting: `knarr why` explains why an object is unhealthy and suggests a fix;
//! `knarr trace` follows the path of a connection.
//!
//! [`why`], [`denied`], [`connection`] and [`trace`] are pure functions of a [`Snapshot`]. They
//! discover what they need as they run, so the snapshot records every missing API path. The caller
//! must fetch those and call again until nothing is missing.
//!
//! Each kind that can be unhealthy has a row in [`EXPLAINERS`]. Deletion and conditions are handled
//! for all kinds, and a kind without a row is also judged by its Warning Events. The values of
//! a Pod's Secrets are redacted from what its containers have written.
//!
//! A finding is a suspicion if the evidence does not prove it, or the user may intend it. An object
//! with only suspicions counts as healthy. [`Survey`] groups the findings of many objects by
//! [`Code`].
#![no_std]

extern crate alloc;

mod acme;
mod admission;
mod announcers;
mod autoscaling;
mod change;
pub mod checks;
mod code;
mod conditions;
mod connection;
mod container;
pub mod copies;
mod credentials;
mod deletion;
mod demand;
mod denied;
mod dependencies;
mod devices;
mod disruption;
mod edits;
mod error;
mod events;
mod explanation;
mod facts;
mod finding;
mod gateway_api;
mod gateway_service;
mod grants;
mod helm;
mod host_firewall;
mod image;
mod ingress;
mod ingress_backends;
mod inspection;
mod intent;
mod jobs;
mod kinds;
mod labels;
mod listeners;
mod logs;
mod names;
mod namespaces;
mod network_policy;
mod node;
mod node_paths;
mod object;
mod owners;
mod passed_over_volumes;
mod pod;
mod pod_cidr;
mod policies;
mod policy_rules;
mod ports;
mod probes;
mod projection;
mod quantities;
mod rbac;
mod readiness;
mod recent_log;
mod references;
mod regression;
mod relevance;
mod responses;
mod rollouts;
mod scheduling;
pub mod server_status;
pub mod sites;
mod sleep;
mod snapshot;
mod store_keys;
mod subject;
mod survey;
mod target;
mod target_ports;
mod tiers;
pub mod timeline;
mod trace;
mod traffic;
pub mod undecryptable;
mod unserved;
mod volumes;
mod waiting;
mod workloads;

use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::Resource;
pub(crate) use knarr_api_core::json::{items, text};
use knarr_views_core::{ConditionStatus, PersistentVolumeClaimPhase};

pub use change::{Change, Line, Revision, redacted, to_yaml};
pub use code::{CODES, Code, Role};
pub use connection::connection;
pub use denied::denied;
pub use dependencies::reads_key;
pub use edits::edits_on_trace;
pub use error::DiagnosisError;
pub use events::time as event_time;
pub use explanation::Explanation;
pub use finding::{Finding, Reference, quoted, split_remedy, visible};
pub(crate) use object::Object;
pub use projection::{BRIEF, METADATA, NODE_SUMMARIES, Projection, TABLE};
pub use regression::{Edit, configuration, suspects, works};
pub use sleep::{has_sleeping_workload, request_autoscaler};
pub use snapshot::{Answer, FACTS, LOG, LOOKUP, Snapshot};
pub use store_keys::{StoreKey, store_keys};
pub use subject::{Diagnosis, why_named};
pub use survey::{Affected, Case, Group, Limits, Selection, Survey, sample};
pub use target::{Target, TargetError};
pub use trace::bisect::{Bisection, Breakage, Outcome, changes, owner_revision};
pub use trace::{HOST, Step, Trace, trace};
pub use waiting::{Observation, Verdict, Wait};

pub(crate) const CLAIMS: Resource = Resource::new("v1", "persistentvolumeclaims");
pub(crate) const CONFIG_MAPS: Resource = Resource::new("v1", "configmaps");
pub(crate) const NAMESPACES: Resource = Resource::new("v1", "namespaces");
pub(crate) const NODES: Resource = Resource::new("v1", "nodes");
pub(crate) const PODS: Resource = Resource::new("v1", "pods");
pub(crate) const SECRETS: Resource = Resource::new("v1", "secrets");
pub(crate) const SERVICE_ACCOUNTS: Resource = Resource::new("v1", "serviceaccounts");
pub(crate) const SERVICES: Resource = Resource::new("v1", "services");

/// Finds the problem of an object of one kind; `None` if it has no known problem.
type Explainer = fn(&Object<'_>, &Snapshot) -> Option<Finding>;

const RESPONDS: &str = "whether DNS points at the gateway, and how the backends respond";
const WEBHOOK: &str = "whether the webhooks respond, and their certificates";
const INTENT: &str = "whether it grants what its subjects need (knarr why denied)";
const POD_NAMES: &str = "whether its Pods need DNS names: serviceName names no headless Service";
const GENERIC: &str = "its spec and the objects that it refers to; for this kind, only conditions \
                       and recent Warning Events are read";

/// Each qualified resource, its explainer, and a note on what the explainer does not check.
const EXPLAINERS: &[(&str, Explainer, &str)] = &[
    ("pods", pod::explain, ""),
    ("nodes", node::explain, ""),
    ("namespaces", namespaces::explain, "objects other than workloads, claims and their traffic"),
    ("resourcequotas", namespaces::quota, ""),
    ("limitranges", namespaces::limit_range, ""),
    ("secrets", credentials::secret, "its values, and whether a TLS key matches its certificate"),
    ("serviceaccounts", credentials::service_account, "its permissions (knarr why denied)"),
    ("certificatesigningrequests.certificates.k8s.io", credentials::signing_request, ""),
    ("leases.coordination.k8s.io", node::lease, ""),
    ("runtimeclasses.node.k8s.io", node::runtime_class, ""),
    ("deployments.apps", workloads::deployment, ""),
    ("replicasets.apps", workloads::replicas, ""),
    ("replicationcontrollers", workloads::replicas, ""),
    ("statefulsets.apps", workloads::stateful_set, POD_NAMES),
    ("daemonsets.apps", workloads::daemon_set, ""),
    ("jobs.batch", jobs::job_problem, "whether a Job that is still running will complete"),
    ("cronjobs.batch", jobs::cron_job, ""),
    ("helmcharts.helm.cattle.io", helm::chart, "the objects of its release"),
    ("horizontalpodautoscalers.autoscaling", autoscaling::explain, ""),
    ("poddisruptionbudgets.policy", disruption::explain, ""),
    ("services", traffic::service, ""),
    ("endpoints", traffic::endpoints, ""),
    ("endpointslices.discovery.k8s.io", traffic::endpoint_slice, ""),
    ("ingresses.networking.k8s.io", ingress::explain, RESPONDS),
    ("ingressclasses.networking.k8s.io", ingress::ingress_class, ""),
    (
        "networkpolicies.networking.k8s.io",
        network_policy::explain,
        "single connections (knarr trace)",
    ),
    ("gateways.gateway.networking.k8s.io", gateway_api::gateway, RESPONDS),
    ("httproutes.gateway.networking.k8s.io", gateway_api::route, RESPONDS),
    ("grpcroutes.gateway.networking.k8s.io", gateway_api::route, RESPONDS),
    ("tlsroutes.gateway.networking.k8s.io", gateway_api::route, RESPONDS),
    ("tcproutes.gateway.networking.k8s.io", gateway_api::route, RESPONDS),
    ("udproutes.gateway.networking.k8s.io", gateway_api::route, RESPONDS),
    ("persistentvolumeclaims", volumes::claim, ""),
    ("persistentvolumes", volumes::volume, "the storage behind it"),
    ("storageclasses.storage.k8s.io", volumes::class, "whether its provisioner is running"),
    ("volumeattachments.storage.k8s.io", volumes::attachment, ""),
    ("csidrivers.storage.k8s.io", volumes::driver, "whether the driver responds"),
    ("resourceclaims.resource.k8s.io", devices::claim, ""),
    ("resourceclaimtemplates.resource.k8s.io", devices::template, ""),
    ("roles.rbac.authorization.k8s.io", rbac::role, INTENT),
    ("clusterroles.rbac.authorization.k8s.io", rbac::role, INTENT),
    ("rolebindings.rbac.authorization.k8s.io", rbac::binding, INTENT),
    ("clusterrolebindings.rbac.authorization.k8s.io", rbac::binding, INTENT),
    ("mutatingwebhookconfigurations.admissionregistration.k8s.io", admission::webhooks, WEBHOOK),
    ("validatingwebhookconfigurations.admissionregistration.k8s.io", admission::webhooks, WEBHOOK),
    ("mutatingadmissionpolicies.admissionregistration.k8s.io", admission::policy, ""),
    ("validatingadmissionpolicies.admissionregistration.k8s.io", admission::policy, ""),
    ("mutatingadmissionpolicybindings.admissionregistration.k8s.io", admission::binding, ""),
    ("validatingadmissionpolicybindings.admissionregistration.k8s.io", admission::binding, ""),
    ("apiservices.apiregistration.k8s.io", admission::api_service, ""),
    ("customresourcedefinitions.apiextensions.k8s.io", admission::definition, ""),
];

fn explainer_for(resource: &str) -> Option<Explainer> {
    let (_, explainer, _) = EXPLAINERS.iter().find(|(name, ..)| *name == resource)?;
    Some(*explainer)
}

/// A note on what `why` cannot check about an object; empty if it needs none.
fn limitation_for(resource: &str, object: &Object<'_>, cluster: &Snapshot) -> &'static str {
    let is_moot = match resource {
        "jobs.batch" => object.condition_is("Complete", ConditionStatus::True).is_some(),
        "statefulsets.apps" => !workloads::lacks_headless_service(object, cluster),
        _ => false,
    };
    if is_moot {
        return "";
    }

    let row = EXPLAINERS.iter().find(|(name, ..)| *name == resource);
    row.map_or(GENERIC, |&(.., limitation)| limitation)
}

/// Explains why an object is not healthy, or else says what was not checked.
///
/// # Errors
/// When it cannot be read, or does not exist.
pub fn why(target: &Target, cluster: &Snapshot) -> Result<Finding, DiagnosisError> {
    // Discards the notes of earlier questions to the same snapshot.
    cluster.take_refusals();
    cluster.missing_facts.take();

    if cluster.peek(&target.path) == Some(&Answer::Absent) {
        let deletion = edits::deletion(target, cluster).unwrap_or_default();
        return Err((target.absent(cluster) + &deletion).into());
    }

    let mut diagnosis = problem(target, cluster)?;
    let tree = cluster.try_read(&target.path).unwrap_or(&knarr_json_core::Value::Null);
    let object = Object::new(&target.kind, tree);
    let (closed_ports, port_notes): (Vec<_>, Vec<_>) =
        host_firewall::of_object(&object, cluster).into_iter().partition(|it| it.is_suspicion);
    if diagnosis.as_ref().is_none_or(|finding| finding.is_suspicion) {
        let mut suspicions = traffic::of_workload(&object, cluster);
        suspicions.extend(closed_ports);
        suspicions.extend(unserved::check(&target.resource, &object, cluster));
        suspicions.extend(node::host_faults(&target.resource, &object, cluster));
        suspicions.extend(edits::repeated(target, &object, cluster));

        diagnosis = match diagnosis {
            Some(suspected) => Some(suspected.because(suspicions)),
            None => object.detail("").because(suspicions).if_caused(),
        };
        diagnosis = diagnosis.and_then(|it| intent::without_intended(&object, it, cluster));
    }

    // Not in `problem`, because a survey would hold an election for each Service.
    let (unannounced, announced): (Vec<_>, Vec<_>) = announcers::of_service(&object, cluster)
        .into_iter()
        .partition(|finding| finding.code == Code::AddressNotAnnounced);
    if !unannounced.is_empty() {
        let exposure = object.finding(Code::ServiceNotExposed, "is not exposed as specified");
        let base = diagnosis.filter(|it| !it.is_suspicion).unwrap_or(exposure);
        diagnosis = Some(base.because(unannounced));
    }

    let unchecked_facts = facts::unchecked(cluster);
    let healthy = format!("{}/{} has no known problems", target.kind, target.name);
    let finding = match diagnosis {
        Some(problem) if !problem.is_suspicion => {
            let unchecked = unchecked_facts.into_iter().chain(cluster.take_refusals()).collect();
            return Ok(Finding { unchecked, ..problem }.because(announced));
        }
        Some(it) => {
            // The headline replaces the finding's text, so keep one that its causes do not repeat.
            let is_informative = it.code.role() == Role::Cause
                || matches!(it.code, Code::Terminating | Code::EvictionBlocked);
            let it = if is_informative { object.detail("").suspicion().because([it]) } else { it };
            Finding { code: Code::Suspected, text: format!("{healthy}, only suspicions"), ..it }
        }
        None => Finding::new(Code::Healthy, healthy).about(target.reference()),
    };

    let limitation = limitation_for(&target.resource, &object, cluster);
    let mut unchecked = Vec::new();
    if !limitation.is_empty() {
        unchecked.push(limitation.into());
    }
    if target.kind == "ingress" {
        unchecked.extend(ingress_backends::unchecked(&object));
    }
    unchecked.extend(unchecked_facts);
    unchecked.extend(cluster.take_refusals());

    let recent = edits::before_moment(target, cluster);
    unchecked.extend(recent.unchecked);
    let finding = finding.because(copies::note(&target.resource, &object, cluster));
    let finding = finding.because(sleep::note(&object, cluster)).because(port_notes);
    Ok(Finding { unchecked, is_healthy: true, ..finding }.because(announced).because(recent.causes))
}

/// As [`why`]; `None` if the object has neither a known problem nor a suspected one.
///
/// # Errors
/// As [`why`].
pub fn problem(target: &Target, cluster: &Snapshot) -> Result<Option<Finding>, DiagnosisError> {
    match cluster.read(&target.path) {
        None => Ok(None),
        Some(Answer::Found(tree)) => Ok(diagnose((&target.resource, &target.kind), tree, cluster)),
        Some(Answer::Absent) => Err(target.absent(cluster).into()),
        Some(Answer::Refused(why)) => Err(why.clone()),
    }
}

/// The problem of an object that has been read already, if it has a known one. `resource` and
/// `kind` are as in [`Target`].
pub fn diagnose(
    (resource, kind): (&str, &str),
    tree: &knarr_json_core::Value,
    cluster: &Snapshot,
) -> Option<Finding> {
    let object = Object::new(kind, tree);
    let finding = cluster.follow(object.reference(), || explain(resource, &object, cluster))?;
    intent::weigh(&object, finding, cluster)
}

/// The problem of an object of any resource, such as `deployments.apps`, as a cause for another.
pub(crate) fn explain(resource: &str, object: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    if object.is_deleting() {
        return Some(deletion::explain(object, cluster));
    }

    let Some(explain_kind) = explainer_for(resource) else {
        return explain_unknown_kind(object, cluster);
    };

    let from_conditions = explain_conditions(resource, object);
    let Some(from_kind) = explain_kind(object, cluster) else { return from_conditions };

    match from_conditions {
        // An unmet condition proves a problem, so it outranks a suspicion.
        Some(unready) if from_kind.is_suspicion && !unready.is_suspicion => {
            Some(unready.because(from_kind.causes))
        }
        _ => Some(from_kind),
    }
}

/// Judges a kind without an explainer by its conditions and Warning Events.
fn explain_unknown_kind(object: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let unmet = conditions::of_any_kind(object);
    let is_unready = unmet.iter().any(|it| !it.is_suspicion);
    let summary = match (is_unready, unmet.is_empty()) {
        (true, _) => "is not ready",
        (false, false) => "has conditions that may be problems",
        (false, true) => "has recent Warning Events",
    };

    // An Event outlasts the failure that it reports.
    let warnings = events::warnings(object, cluster).into_iter();
    let warnings = warnings.map(|it| it.suspicion_if(!is_unready));
    let awaited = if is_unready { owners::awaited(object, cluster) } else { Vec::new() };

    let finding = object.finding(Code::NotReady, summary);
    finding.because(unmet).because(warnings).because(awaited).if_caused()
}

fn explain_conditions(resource: &str, object: &Object<'_>) -> Option<Finding> {
    // A Pod that has completed is not Ready, and most conditions of a healthy Node are false.
    // A claim is Pending until its first use.
    let is_pending_claim = resource == CLAIMS.plural
        && object.as_claim().status().phase() == PersistentVolumeClaimPhase::Pending;
    if matches!(resource, "pods" | "nodes") || is_pending_claim {
        return None;
    }
    object.finding(Code::NotReady, "is not ready").because(conditions::unmet(object)).if_caused()
}
