//! Finds the unhealthy objects of a namespace or a cluster, with few requests.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::{Resource, encoded};
use knarr_json_core::Value;
use knarr_views_core::{
    Condition, ConditionStatus, DaemonSet, Job, Node, OwnerReference, PersistentVolume,
    PersistentVolumeClaim, PersistentVolumeClaimPhase, PersistentVolumePhase, Pod, PodPhase,
    ValidatingWebhookConfiguration, VolumeAttachment,
};

use super::{Limits, Survey, sample};
use crate::admission::{API_SERVICES, WEBHOOKS};
use crate::error::DiagnosisError;
use crate::object::{metadata, singular};
use crate::workloads::{DAEMON_SETS, DEPLOYMENTS, JOBS, STATEFUL_SETS};
use crate::{
    CLAIMS, NODES, Object, PODS, SERVICES, Snapshot, announcers, helm, items, node, node_paths,
    pod, pod_cidr, readiness, server_status, undecryptable,
};

const GATEWAY_API: &str = "gateway.networking.k8s.io/v1";

/// Whether an object is worth a diagnosis.
type Suspect = fn(&Value) -> bool;

/// The kinds that are checked besides Pods, each with a quick health test. Without a test, every
/// object needs a full diagnosis, which also reads the Pods of its namespace.
const KINDS: [(Resource, Option<Suspect>); 11] = [
    (DEPLOYMENTS, Some(lacks_replicas)),
    (STATEFUL_SETS, Some(lacks_replicas)),
    (DAEMON_SETS, Some(lacks_daemons)),
    (JOBS, Some(is_stuck)),
    (CLAIMS, Some(is_unbound)),
    (Resource::new("batch/v1", "cronjobs"), None),
    (Resource::new("autoscaling/v2", "horizontalpodautoscalers"), None),
    (SERVICES, None),
    (Resource::new("networking.k8s.io/v1", "ingresses"), None),
    (Resource::new(GATEWAY_API, "gateways"), None),
    (Resource::new(GATEWAY_API, "httproutes"), None),
];

/// As [`KINDS`], for the kinds that are checked only for the whole cluster.
const CLUSTER_KINDS: [(Resource, Option<Suspect>); 6] = [
    (NODES, Some(has_bad_condition)),
    (API_SERVICES, Some(is_unavailable)),
    (WEBHOOKS[0].1, Some(has_webhooks)),
    (WEBHOOKS[1].1, Some(has_webhooks)),
    (Resource::new("v1", "persistentvolumes"), Some(has_failed)),
    (Resource::new("storage.k8s.io/v1", "volumeattachments"), Some(has_attach_error)),
];
/// The number of nodes whose load is read, with a request to each.
const MAX_METERED_NODES: usize = 16;

fn all_kinds() -> impl Iterator<Item = (Resource, Option<Suspect>)> {
    CLUSTER_KINDS.into_iter().chain(KINDS)
}

pub(super) fn is_scanned(resource: &str) -> bool {
    all_kinds().any(|(known, _)| known.to_string() == resource)
}

fn is_deleting(object: &Value) -> bool {
    metadata(object).is_terminating()
}

fn is_unavailable(api: &Value) -> bool {
    conditions(api).any(|condition| condition == ("Available", false))
}

fn has_webhooks(configuration: &Value) -> bool {
    !ValidatingWebhookConfiguration(configuration).webhooks().is_empty()
}

fn has_failed(volume: &Value) -> bool {
    PersistentVolume(volume).status().phase() == PersistentVolumePhase::Failed
}

fn has_attach_error(attachment: &Value) -> bool {
    VolumeAttachment(attachment).status().attach_error().is_set()
}

fn count(object: &Value, pointer: &str) -> u64 {
    object.pointer(pointer).and_then(Value::as_u64).unwrap_or_default()
}

fn conditions(object: &Value) -> impl Iterator<Item = (&str, bool)> {
    let conditions = items(object, "/status/conditions").map(Condition);
    conditions.map(|it| (it.type_(), it.status() == ConditionStatus::True))
}

fn is_ready(object: &Value) -> bool {
    conditions(object).any(|condition| condition == ("Ready", true))
}

fn has_bad_condition(node: &Value) -> bool {
    let has_other = conditions(node).any(|(kind, is_true)| is_true && kind != "Ready");
    !is_ready(node) || has_other || Node(node).spec().unschedulable()
}

fn lacks_replicas(workload: &Value) -> bool {
    let counts = ["/status/readyReplicas", "/status/updatedReplicas", "/status/replicas"];
    counts.iter().any(|it| count(workload, it) != count(workload, "/spec/replicas"))
}

fn lacks_daemons(set: &Value) -> bool {
    let status = DaemonSet(set).status();
    status.number_ready() < status.desired_number_scheduled()
}

fn is_stuck(job: &Value) -> bool {
    Job(job).status().ready().unwrap_or_default() == 0
        && !conditions(job).any(|it| it == ("Complete", true))
}

fn is_unbound(claim: &Value) -> bool {
    PersistentVolumeClaim(claim).status().phase() != PersistentVolumeClaimPhase::Bound
}

fn needs_own_diagnosis(pod: &Value) -> bool {
    let is_built_in =
        |owner: OwnerReference<'_>| matches!(owner.api_version(), "apps/v1" | "batch/v1");
    // A built-in controller replaces its failed Pods, or gets its own diagnosis.
    is_deleting(pod)
        || Pod(pod).status().phase() != PodPhase::Failed
        || !metadata(pod).controller().is_some_and(is_built_in)
}

/// A key that the Pods of one template share.
fn template(pod: &Value) -> String {
    if let Some(owner) = metadata(pod).controller() {
        let revision = metadata(pod).label("controller-revision-hash").unwrap_or_default();
        return format!("{} {revision}", owner.uid().unwrap_or_default());
    }
    // The volume of the service account's token has a random name.
    let spec = Pod(pod).spec().json().to_string();
    spec.split("kube-api-access-").map(|it| it.get(5..).unwrap_or(it)).collect()
}

/// The ordinal of a StatefulSet's first two Pods, which are often a primary and a replica.
fn role(pod: &Value) -> &str {
    let is_stateful = metadata(pod).controller().is_some_and(|it| it.kind() == "StatefulSet");
    let ordinal = metadata(pod).name().rsplit('-').next();
    ordinal.filter(|it| is_stateful && matches!(*it, "0" | "1")).unwrap_or_default()
}

/// A key for a Pod's symptom. Pods with equal keys share a diagnosis, so only one is explained.
fn symptom(pod: &Value) -> String {
    let status = Pod(pod).status();
    let states = status.init_container_statuses().chain(status.container_statuses()).map(|it| {
        let exits = [it.state().terminated(), it.last_state().terminated()];
        let code = exits.into_iter().find(|it| it.is_set()).map(|it| it.exit_code());
        (it.state().waiting().reason(), code, it.ready())
    });
    let scheduled =
        status.conditions().find(|it| it.type_() == "PodScheduled").map(|it| it.message());

    let namespace = metadata(pod).namespace();
    let phase = status.phase();
    let states = Vec::from_iter(states);
    let is_alive = !is_deleting(pod);
    format!("{:?}", (namespace, phase, is_alive, is_ready(pod), scheduled, states, template(pod)))
}

pub(super) struct Scan<'a> {
    /// Empty for all namespaces.
    pub(super) namespace: &'a str,
    pub(super) selector: &'a str,
    pub(super) limits: Limits,
    pub(super) cluster: &'a Snapshot,
    pub(super) survey: Survey,
}

impl<'a> Scan<'a> {
    /// # Errors
    /// The Pods cannot be listed.
    pub(super) fn run(mut self) -> Result<Survey, DiagnosisError> {
        let has_all_pods = self.add_pods()?;

        self.cluster.skips_healthy_pods.set(true);
        let skipped = if self.namespace.is_empty() { 0 } else { CLUSTER_KINDS.len() };
        for (resource, suspect) in all_kinds().skip(skipped) {
            if suspect.is_none() && !has_all_pods {
                self.survey.unchecked.insert(resource.plural.into());
            } else if let Err(error) = self.add_kind(resource, suspect) {
                let is_forbidden = matches!(error, DiagnosisError::Forbidden(_));
                let reason = if is_forbidden { "forbidden" } else { error.message() };
                self.survey.unchecked.insert(format!("{} ({reason})", resource.plural));
            }
        }
        self.add_remaining_kinds();
        if self.selector.is_empty() {
            for finding in helm::pending_releases(self.namespace, self.cluster) {
                self.survey.add_finding(&finding, "secrets", &finding.objects, None);
            }
            for (resource, finding) in undecryptable::problems(self.cluster) {
                self.survey.add_finding(&finding, &resource, &finding.objects, None);
            }
        }
        if self.selector.is_empty() && self.namespace.is_empty() {
            for finding in server_status::problems(self.cluster) {
                self.survey.add_finding(&finding, "configmaps", &finding.objects, None);
            }
        }

        self.cluster.skips_healthy_pods.set(false);
        Ok(self.survey)
    }

    /// Scans only one resource, such as `deployments.apps`.
    pub(super) fn run_for(mut self, wanted: &str) -> Result<Survey, DiagnosisError> {
        self.cluster.skips_healthy_pods.set(wanted != "pods");
        let result = match all_kinds().find(|(resource, _)| resource.to_string() == wanted) {
            Some((resource, suspect)) => self.add_kind(resource, suspect),
            None if wanted == "pods" => self.add_pods().map(drop),
            None => Err(format!("{wanted} cannot be scanned alone").into()),
        };

        self.cluster.skips_healthy_pods.set(false);
        result.map(|()| self.survey)
    }

    /// Some objects, and whether they are all. `what` names them in a note.
    fn list(
        &mut self,
        resource: Resource,
        fields: &str,
        what: &str,
    ) -> Result<(Vec<&'a Value>, bool), DiagnosisError> {
        let selectors = [("labelSelector", self.selector), ("fieldSelector", fields)];
        let selectors = selectors.iter().filter(|(_, it)| !it.is_empty());
        let query: String =
            selectors.map(|(name, it)| format!("{name}={}&", encoded(it))).collect();

        let namespace = self.namespace;
        let limit = self.limits.listed;
        let list = sample::of(resource, namespace, &format!("{query}limit={limit}"), self.cluster)?;

        self.survey.warned.extend(list.warned.into_iter().map(String::from));
        if list.is_partial {
            self.survey.unchecked.insert(format!("{what} beyond the first {limit}"));
        }
        self.survey.checked += list.objects.len();
        Ok((list.objects, !list.is_partial))
    }

    /// Diagnoses the first object of at most `max` groups.
    fn add_groups(&mut self, resource: Resource, groups: &[Vec<&Value>], max: usize, what: &str) {
        let names = (resource.to_string(), singular(resource));
        groups
            .iter()
            .take(max)
            .for_each(|same| self.survey.add((&names.0, names.1), same, self.cluster));
        let rest: usize = groups.iter().skip(max).map(Vec::len).sum();
        self.survey.unchecked.extend((rest > 0).then(|| format!("{rest} more {what}")));
    }

    /// Returns whether all Pods were read.
    fn add_pods(&mut self) -> Result<bool, DiagnosisError> {
        let lists = ["Pending", "Running", "Failed"].map(|phase| {
            self.list(PODS, &format!("status.phase={phase}"), &format!("{phase} Pods"))
        });

        let mut groups = BTreeMap::<_, Vec<_>>::new();
        let mut has_all = true;
        for list in lists {
            let (pods, is_complete) = list?;
            has_all &= is_complete;
            for pod in pods.into_iter().filter(|pod| needs_own_diagnosis(pod)) {
                let object = Object::of(PODS, pod);
                let looks_healthy = pod::looks_healthy(&object, self.cluster);
                if looks_healthy && let Some(outside) = pod_cidr::of_pod(&object, self.cluster) {
                    groups.entry((true, outside.text)).or_default().push(pod);
                } else if !(looks_healthy && self.cluster.skips_healthy_pods.get()) {
                    let role = if looks_healthy { role(pod) } else { "" };
                    groups.entry((looks_healthy, symptom(pod) + role)).or_default().push(pod);
                }
            }
        }

        for (is_healthy, what) in [(false, "Pods"), (true, "Ready Pods")] {
            let matching =
                groups.iter().filter(|((looks_healthy, _), _)| *looks_healthy == is_healthy);
            let mut selected: Vec<Vec<&Value>> = matching.map(|(_, pods)| pods.clone()).collect();
            for pods in &mut selected {
                pods.sort_by_cached_key(|it| readiness::rank(&Object::of(PODS, it), self.cluster));
            }

            // Only some groups are explained: first those that are not Ready, and the largest.
            selected.sort_by_key(|pods| (is_ready(pods[0]), core::cmp::Reverse(pods.len())));
            self.add_groups(PODS, &selected, self.limits.explained, what);
        }
        Ok(has_all)
    }

    fn add_kind(
        &mut self,
        resource: Resource,
        suspect: Option<Suspect>,
    ) -> Result<(), DiagnosisError> {
        let (objects, _) = self.list(resource, "", resource.plural)?;
        let (mut suspects, others): (Vec<_>, Vec<_>) = objects
            .into_iter()
            .partition(|it| is_deleting(it) || suspect.is_none_or(|test| test(it)));
        if resource == NODES {
            suspects.extend(node_paths::blocked_among(&others));
            let lacks_session = |it: &&Value| {
                !announcers::failed_sessions(&Object::of(NODES, it), self.cluster).is_empty()
            };
            suspects.extend(others.iter().copied().filter(lacks_session));
            let metered = others.iter().copied().take(MAX_METERED_NODES);
            suspects.extend(
                metered.filter(|it| node::saturation(metadata(it).name(), self.cluster).is_some()),
            );
        }

        let groups: Vec<Vec<&Value>> = suspects.into_iter().map(|it| [it].into()).collect();
        // Without a test, healthy objects count against the limit too, so it is higher.
        let max = self.limits.explained * if suspect.is_some() { 1 } else { 4 };
        self.add_groups(resource, &groups, max, resource.plural);
        Ok(())
    }
}
