//! The scheduling information of a Pod, shared among Pods that are equivalent for scheduling.
//!
//! The *signature* stands for the JSON of the spec fields that plugins read ([`PodSpec`]), so no
//! plugin can read a field that it omits. Pods of one template have one signature and share their
//! per-node results. Pods that also have the same metadata ([`PodMeta`]) share all information.

use alloc::borrow::ToOwned;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::ObjectKey;
use knarr_api_core::quantity::Quantity;
use knarr_dra_core::{ExtendedRequests, is_extended_resource};
use knarr_json_core::Value;
use knarr_pod_api_core::placement::Toleration;
use knarr_pod_api_core::storage::ephemeral_claim;
use knarr_pod_api_core::taint::Taint;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::listers::Kind;
use crate::plugins::inter_pod_affinity::PodAffinity;
use crate::plugins::node_affinity::NodeConstraints;
use crate::plugins::pod_topology_spread::TopologySpreadConstraint;
use crate::profile::Profiles;
use crate::resources::{Amounts, ResourceNames, Resources, amounts};

/// The requests assumed for scoring when a container has none: 100m CPU and 200 MiB.
const NON_ZERO_REQUESTS: [(&str, i64); 2] = [("cpu", 100), ("memory", 200 << 20)];

/// The reason of a preempted Pod's `DisruptionTarget` condition.
pub(crate) const PREEMPTION_BY_SCHEDULER: &str = "PreemptionByScheduler";

/// The fields of a Pod's spec that plugins read.
#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct PodSpec {
    pub(crate) containers: Vec<Container>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) init_containers: Vec<Container>,
    #[serde(skip_serializing_if = "Option::is_none")]
    overhead: Option<BTreeMap<String, String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    resources: Option<ResourceRequirements>,
    host_network: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) node_selector: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) affinity: Option<Affinity>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tolerations: Option<Vec<Toleration>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    volumes: Option<Vec<Volume>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) topology_spread_constraints: Option<Vec<Value>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    resource_claims: Vec<PodResourceClaim>,
    // Not part of the signature: they say whether and when the Pod is scheduled, not where.
    #[serde(skip_serializing)]
    node_name: Option<String>,
    #[serde(skip_serializing)]
    scheduler_name: Option<String>,
    #[serde(skip_serializing)]
    priority: Option<i64>,
    #[serde(skip_serializing)]
    preemption_policy: Option<String>,
    #[serde(skip_serializing)]
    scheduling_gates: Option<Vec<SchedulingGate>>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Container {
    // Not part of the signature: it only links the container to its status.
    #[serde(skip_serializing)]
    name: String,
    /// The container's name, if it may need DRA devices. Unlike `name`, this is part of the
    /// signature.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    device_name: Option<String>,
    image: String,
    resources: ResourceRequirements,
    ports: Vec<ContainerPort>,
    #[serde(skip_serializing_if = "Option::is_none")]
    restart_policy: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    restart_policy_rules: Option<Vec<RestartPolicyRule>>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct RestartPolicyRule {
    action: String,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct ResourceRequirements {
    #[serde(skip_serializing_if = "Option::is_none")]
    requests: Option<RequestList>,
}

type RequestList = BTreeMap<String, String>;

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
struct ContainerPort {
    host_port: i64,
    container_port: i64,
    #[serde(rename = "hostIP")]
    host_ip: String,
    protocol: String,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Affinity {
    pub(crate) node_affinity: Value,
    #[serde(skip_serializing_if = "Value::is_null")]
    pub(crate) pod_affinity: Value,
    #[serde(skip_serializing_if = "Value::is_null")]
    pub(crate) pod_anti_affinity: Value,
}

/// Only image volumes and claims matter for scheduling.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct Volume {
    #[serde(skip_serializing_if = "Option::is_none")]
    image: Option<ImageVolume>,
    #[serde(rename = "persistentVolumeClaim", skip_serializing_if = "Option::is_none")]
    claim: Option<ClaimVolume>,
    #[serde(skip_serializing)]
    name: String,
    #[serde(skip_serializing)]
    ephemeral: Option<IgnoredAny>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
struct ClaimVolume {
    claim_name: String,
    /// For a generic ephemeral volume, the uid of the Pod, which must own the claim.
    #[serde(skip_deserializing)]
    owner_uid: Option<String>,
}

/// An entry of `spec.resourceClaims`, resolved with the Pod's status.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct PodResourceClaim {
    name: String,
    /// The claim's name; `None` if it is not created yet or not needed.
    pub(crate) resource_claim_name: Option<String>,
    resource_claim_template_name: Option<String>,
    /// Whether the claim is yet to be created.
    #[serde(skip_deserializing)]
    pub(crate) is_pending: bool,
    #[serde(skip_deserializing)]
    pub(crate) pod_uid: String,
}

impl PodResourceClaim {
    /// Whether the claim is generated from a template for this Pod.
    pub(crate) fn is_own(&self) -> bool {
        self.resource_claim_template_name.is_some()
    }
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct ImageVolume {
    reference: String,
}

#[derive(Deserialize)]
struct SchedulingGate {}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct HostPort {
    /// The host IP; `0.0.0.0` means all.
    pub(crate) ip: String,
    pub(crate) protocol: String,
    pub(crate) port: i64,
}

impl HostPort {
    pub(crate) fn conflicts(&self, other: &Self) -> bool {
        let any = |ip: &str| ip == "0.0.0.0";
        self.port == other.port
            && self.protocol == other.protocol
            && (self.ip == other.ip || any(&self.ip) || any(&other.ip))
    }
}

/// The fields that differ between Pods of one signature: what selectors match, and the priority.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PodMeta {
    /// Unique among all signatures of this process.
    pub(crate) signature: u64,
    /// The index of its scheduler profile.
    pub(crate) profile: usize,
    pub(crate) namespace: String,
    pub(crate) labels: BTreeMap<String, String>,
    /// The Pod's controller, if it is of a kind that has a selector.
    pub(crate) controller: Option<(Kind, String)>,
    pub(crate) priority: i64,
    /// Whether it may preempt other Pods.
    pub(crate) preempts: bool,
}

/// The fields of a Pod that plugins read.
pub(crate) struct PodInfo {
    /// Unique in this process.
    pub(crate) id: u64,
    pub(crate) meta: Arc<PodMeta>,
    pub(crate) requests: Resources,
    /// The requests, with defaults for containers that have none (upstream's NonZeroRequested).
    pub(crate) non_zero_requests: Resources,
    /// The requests that NodeResourcesFit scores with. As upstream, Pod-level requests do not
    /// count.
    pub(crate) scored_requests: Resources,
    pub(crate) host_ports: Vec<HostPort>,
    pub(crate) tolerations: Vec<Toleration>,
    pub(crate) node_constraints: NodeConstraints,
    /// Images of containers and volumes, each with its tag.
    pub(crate) images: Vec<String>,
    pub(crate) containers: usize,
    /// The names of its PersistentVolumeClaims.
    pub(crate) claims: Vec<String>,
    /// The claims of its generic ephemeral volumes, each with the uid that must own it.
    pub(crate) ephemeral_claims: BTreeMap<String, String>,
    /// Whether it has a `RestartAllContainers` rule.
    pub(crate) restarts_all_containers: bool,
    pub(crate) resource_claims: Vec<PodResourceClaim>,
    /// The containers that request extended resources, which a DeviceClass may provide.
    pub(crate) extended_requests: Vec<ExtendedRequests>,
    pub(crate) affinity: PodAffinity,
    pub(crate) spread: Vec<TopologySpreadConstraint>,
}

impl PodInfo {
    fn new(id: u64, meta: Arc<PodMeta>, spec: &PodSpec, names: &mut ResourceNames) -> Self {
        let requests = spec.total(Container::requests);
        // Containers get no default for a resource that has a Pod-level request.
        let has_pod_level = spec.resources.as_ref().is_some_and(|it| it.requests.is_some());
        let defaults = NON_ZERO_REQUESTS.into_iter();
        let defaults = defaults.filter(|(name, _)| !has_pod_level || !requests.contains_key(*name));
        let with_defaults = |container: &Container| requests_or(container, defaults.clone());
        let with_all_defaults = |container: &Container| requests_or(container, NON_ZERO_REQUESTS);

        let spread = spec.topology_spread_constraints.iter().flatten();
        Self {
            id,
            requests: names.resources(&requests),
            non_zero_requests: names.resources(&spec.total(with_defaults)),
            scored_requests: names.resources(&spec.total_of_containers(with_all_defaults)),
            host_ports: spec.host_ports(),
            tolerations: spec.tolerations.clone().unwrap_or_default(),
            node_constraints: NodeConstraints::new(spec),
            images: spec.images(),
            containers: spec.containers.len() + spec.init_containers.len(),
            claims: spec.claims().map(|claim| claim.claim_name.clone()).collect(),
            ephemeral_claims: spec
                .claims()
                .filter_map(|claim| Some((claim.claim_name.clone(), claim.owner_uid.clone()?)))
                .collect(),
            restarts_all_containers: spec.restarts_all_containers(),
            resource_claims: spec.resource_claims.clone(),
            extended_requests: spec.extended_requests(),
            affinity: PodAffinity::new(spec.affinity.as_ref(), &meta.namespace),
            spread: spread.map(TopologySpreadConstraint::read).collect(),
            meta,
        }
    }

    /// The keys of its ResourceClaims whose names are known.
    pub(crate) fn resource_claim_keys(&self) -> impl Iterator<Item = ObjectKey> {
        let names = self.resource_claims.iter().filter_map(|one| one.resource_claim_name.as_ref());
        names.map(|name| ObjectKey::new(&*self.meta.namespace, &**name))
    }

    /// Its claims, with their namespace.
    pub(crate) fn claim_keys(&self) -> impl Iterator<Item = ObjectKey> {
        self.claims.iter().map(|name| ObjectKey::new(&*self.meta.namespace, &**name))
    }

    pub(crate) fn tolerates(&self, taint: &Taint) -> bool {
        let Taint { key, value, effect, .. } = taint;
        self.tolerations.iter().any(|toleration| toleration.tolerates(key, value, effect))
    }

    /// Whether a taint would evict the Pod.
    pub(crate) fn is_evicted_by(&self, taint: &Taint) -> bool {
        taint.evicts() && !self.tolerates(taint)
    }
}

/// A container's requests, with `defaults` for the resources that it does not request.
fn requests_or(
    container: &Container,
    defaults: impl IntoIterator<Item = (&'static str, i64)>,
) -> Amounts {
    let mut amounts = container.requests();
    for (name, amount) in defaults {
        amounts.entry(name.to_owned()).or_insert(amount);
    }
    amounts
}

impl Container {
    fn requests(&self) -> Amounts {
        amounts(self.resources.requests.iter().flatten())
    }

    /// Whether it is a restartable init container.
    fn is_sidecar(&self) -> bool {
        self.restart_policy.as_deref() == Some("Always")
    }
}

/// Raises each amount to at least the one in `other`.
fn raise(this: &mut RequestList, other: &RequestList) {
    let amount = |text: &str| text.parse::<Quantity>().unwrap_or_default();
    for (name, text) in other {
        let current = this.get(name);
        if current.is_none_or(|current| current != text && amount(current) < amount(text)) {
            this.insert(name.clone(), text.clone());
        }
    }
}

fn add(to: &mut Amounts, more: &Amounts) {
    for (name, amount) in more {
        let sum = to.entry(name.clone()).or_default();
        *sum = sum.saturating_add(*amount);
    }
}

fn at_least(this: &mut Amounts, other: &Amounts) {
    for (name, amount) in other {
        let most = this.entry(name.clone()).or_default();
        *most = (*most).max(*amount);
    }
}

impl PodSpec {
    /// During a resize, uses the maximum of the desired, allocated and actual requests, for each
    /// container and for the Pod. Infeasible desired requests do not count (upstream's
    /// `determineEffectiveRequests`).
    fn count_status(&mut self, status: &PodStatus) {
        let is_infeasible = status.conditions.iter().flatten().any(|condition| {
            condition.kind == "PodResizePending" && condition.reason == "Infeasible"
        });

        self.count_pod_level_status(status, is_infeasible);
        self.count_container_statuses(status, is_infeasible);
    }

    fn count_pod_level_status(&mut self, status: &PodStatus, is_infeasible: bool) {
        let pod_level = self.resources.as_mut().and_then(|it| it.requests.as_mut());
        let (Some(requests), Some(actual)) = (pod_level, &status.resources) else { return };

        let mut effective = if is_infeasible { RequestList::new() } else { requests.clone() };
        for list in [&actual.requests, &status.allocated_resources].into_iter().flatten() {
            raise(&mut effective, list);
        }
        for (name, amount) in requests {
            *amount = effective.remove(name).unwrap_or_else(|| "0".to_owned());
        }
    }

    fn count_container_statuses(&mut self, status: &PodStatus, is_infeasible: bool) {
        let sidecars = self.init_containers.iter_mut().filter(|container| container.is_sidecar());
        for container in self.containers.iter_mut().chain(sidecars) {
            let lists = [&status.container_statuses, &status.init_container_statuses];
            let mut statuses = lists.into_iter().flatten().flatten();
            let Some(reported) = statuses.find(|it| it.name == container.name) else { continue };
            let Some(actual) = &reported.resources else { continue };

            let requests = container.resources.requests.get_or_insert_default();
            if is_infeasible {
                requests.clear();
            }
            for list in [&actual.requests, &reported.allocated_resources].into_iter().flatten() {
                raise(requests, list);
            }
            if requests.is_empty() {
                container.resources.requests = None;
            }
        }
    }

    /// The effective total of the containers: the greater of all long-running ones together, and of
    /// each init container plus the sidecars started before it.
    fn total_of_containers(&self, amounts_of: impl Fn(&Container) -> Amounts) -> Amounts {
        let mut sum = Amounts::new();
        self.containers.iter().for_each(|container| add(&mut sum, &amounts_of(container)));

        let mut sidecars = Amounts::new();
        let mut peak = Amounts::new();
        for container in &self.init_containers {
            let mut running = sidecars.clone();
            add(&mut running, &amounts_of(container));
            at_least(&mut peak, &running);
            if container.is_sidecar() {
                sidecars = running;
            }
        }

        add(&mut sum, &sidecars);
        at_least(&mut sum, &peak);
        add(&mut sum, &amounts(self.overhead.iter().flatten()));
        sum
    }

    /// Pod-level requests override the sum of the containers.
    fn total(&self, of: impl Fn(&Container) -> Amounts) -> Amounts {
        let mut sum = self.total_of_containers(of);
        let overhead = amounts(self.overhead.iter().flatten());
        let whole = self.resources.iter().flat_map(|resources| &resources.requests);
        for (name, amount) in amounts(whole.flatten()) {
            let more = overhead.get(&name).copied().unwrap_or(0);
            sum.insert(name, amount.saturating_add(more));
        }
        sum
    }

    fn host_ports(&self) -> Vec<HostPort> {
        let sidecars = self.init_containers.iter().filter(|container| container.is_sidecar());
        let ports = self.containers.iter().chain(sidecars).flat_map(|container| &container.ports);

        let mut host_ports = Vec::new();
        for port in ports {
            let number = match port.host_port {
                0 if self.host_network => port.container_port,
                number => number,
            };
            if number > 0 {
                let ip: &str = if port.host_ip.is_empty() { "0.0.0.0" } else { &port.host_ip };
                let protocol: &str = if port.protocol.is_empty() { "TCP" } else { &port.protocol };
                host_ports.push(HostPort {
                    ip: ip.into(),
                    protocol: protocol.into(),
                    port: number,
                });
            }
        }
        host_ports
    }

    /// Sets the claim names of generic ephemeral volumes, which derive from the Pod's name.
    fn name_ephemeral_claims(&mut self, pod: &str, uid: &str) {
        for volume in self.volumes.iter_mut().flatten().filter(|it| it.ephemeral.is_some()) {
            let claim_name = ephemeral_claim(pod, &volume.name);
            volume.claim = Some(ClaimVolume { claim_name, owner_uid: Some(uid.to_owned()) });
        }
    }

    /// Takes the names of claims generated from templates from the Pod's status.
    fn name_resource_claims(&mut self, status: &PodStatus, uid: &str) {
        for claim in &mut self.resource_claims {
            claim.pod_uid = uid.to_owned();
            if claim.is_own() {
                let mut statuses = status.resource_claim_statuses.iter();
                let reported = statuses.find(|reported| reported.name == claim.name);
                claim.is_pending = reported.is_none();
                claim.resource_claim_name =
                    reported.and_then(|reported| reported.resource_claim_name.clone());
            }
        }
    }

    fn name_device_containers(&mut self) {
        for container in self.init_containers.iter_mut().chain(&mut self.containers) {
            let mut requests = container.resources.requests.iter().flatten();
            if requests.any(|(name, _)| is_extended_resource(name)) {
                container.device_name = Some(container.name.clone());
            }
        }
    }

    fn extended_requests(&self) -> Vec<ExtendedRequests> {
        let containers = self.init_containers.iter().chain(&self.containers).enumerate();
        let containers = containers.filter_map(|(index, container)| {
            let requests = container.requests().into_iter().enumerate();
            let extended = requests.filter(|(_, (name, _))| is_extended_resource(name));
            Some(ExtendedRequests {
                container: container.device_name.clone()?,
                index,
                is_short_lived: index < self.init_containers.len() && !container.is_sidecar(),
                resources: extended.map(|(at, (name, count))| (name, (at, count))).collect(),
            })
        });
        containers.collect()
    }

    fn claims(&self) -> impl Iterator<Item = &ClaimVolume> {
        self.volumes.iter().flatten().filter_map(|volume| volume.claim.as_ref())
    }

    fn restarts_all_containers(&self) -> bool {
        let containers = self.init_containers.iter().chain(&self.containers);
        let mut rules = containers.flat_map(|container| &container.restart_policy_rules).flatten();
        rules.any(|rule| rule.action == "RestartAllContainers")
    }

    fn images(&self) -> Vec<String> {
        let containers = self.init_containers.iter().chain(&self.containers);
        let volumes = self.volumes.iter().flatten().filter_map(|volume| volume.image.as_ref());
        let names = containers.map(|container| &container.image);
        let names = names.chain(volumes.map(|image| &image.reference));
        names.map(|name| with_tag(name)).collect()
    }
}

/// An image name as nodes report it, with `:latest` if it has no tag.
fn with_tag(image: &str) -> String {
    let tagged = image.rfind(':') > image.rfind('/');
    if tagged { image.to_owned() } else { alloc::format!("{image}:latest") }
}

/// Interns [`PodInfo`]s.
#[derive(Default)]
pub(crate) struct PodInfos {
    signatures: BTreeMap<Box<[u8]>, u64>,
    infos: BTreeMap<Arc<PodMeta>, Arc<PodInfo>>,
    last: u64,
    /// The size at which unused entries are dropped.
    limit: usize,
}

impl PodInfos {
    fn next(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    fn signature(&mut self, spec: &PodSpec, profile: usize) -> Option<u64> {
        let mut text = serde_json::to_vec(spec).ok()?;
        text.extend_from_slice(&profile.to_ne_bytes());
        if let Some(signature) = self.signatures.get(&*text) {
            return Some(*signature);
        }
        let signature = self.next();
        self.signatures.insert(text.into(), signature);
        Some(signature)
    }

    fn get(&mut self, meta: PodMeta, spec: &PodSpec, names: &mut ResourceNames) -> Arc<PodInfo> {
        if let Some(info) = self.infos.get(&meta) {
            return info.clone();
        }
        if self.infos.len() >= self.limit {
            self.forget_unused(meta.signature);
        }
        let meta = Arc::new(meta);
        let info = Arc::new(PodInfo::new(self.next(), meta.clone(), spec, names));
        self.infos.insert(meta, info.clone());
        info
    }

    fn forget_unused(&mut self, wanted: u64) {
        self.infos.retain(|_, info| Arc::strong_count(info) > 1);
        self.limit = 64 + 2 * self.infos.len();
        let used: BTreeSet<u64> = self.infos.keys().map(|meta| meta.signature).collect();
        self.signatures.retain(|_, number| *number == wanted || used.contains(number));
    }
}

/// A Pod condition. Only a false `PodScheduled` is kept.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct PodCondition {
    #[serde(rename = "type")]
    kind: String,
    status: String,
    pub(crate) reason: String,
    pub(crate) message: String,
    pub(crate) last_transition_time: Option<String>,
}

impl PodCondition {
    pub(crate) fn waiting(reason: &str, message: &str, since: String) -> Self {
        Self {
            kind: "PodScheduled".into(),
            status: "False".into(),
            reason: reason.into(),
            message: message.into(),
            last_transition_time: Some(since),
        }
    }
}

/// Whether and where a Pod runs.
#[derive(Debug, PartialEq)]
pub(crate) enum SchedulingState {
    /// Waiting for this scheduler.
    Unscheduled,
    /// Unassigned, but for another scheduler or terminating.
    Ignored,
    /// Bound to this node.
    Assigned(String),
    /// In a terminal phase, so it uses no resources.
    Terminated,
}

/// Whether an assigned Pod is terminating.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Termination {
    None,
    Terminating,
    /// It was preempted.
    Preempted,
}

/// A Pod as received from a watch.
pub(crate) struct Pod {
    pub(crate) key: ObjectKey,
    pub(crate) uid: String,
    pub(crate) revision: u64,
    pub(crate) generation: Option<i64>,
    pub(crate) state: SchedulingState,
    pub(crate) gated: bool,
    pub(crate) condition: Option<PodCondition>,
    /// Its `nominatedNodeName`, or empty.
    pub(crate) nominated_node: String,
    /// Its start time; `MAX` if it has not started.
    pub(crate) started: Timestamp,
    pub(crate) termination: Termination,
    pub(crate) info: Arc<PodInfo>,
}

#[derive(Deserialize)]
struct PodObject {
    metadata: ObjectMeta,
    #[serde(default)]
    spec: PodSpec,
    #[serde(default)]
    status: PodStatus,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ObjectMeta {
    #[serde(default)]
    namespace: String,
    name: String,
    #[serde(default)]
    uid: String,
    generation: Option<i64>,
    deletion_timestamp: Option<String>,
    labels: Option<BTreeMap<String, String>>,
    owner_references: Option<Vec<OwnerReference>>,
}

#[derive(Deserialize)]
struct OwnerReference {
    kind: String,
    name: String,
    #[serde(default)]
    controller: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct PodStatus {
    phase: String,
    conditions: Option<Vec<PodCondition>>,
    container_statuses: Option<Vec<ContainerStatus>>,
    init_container_statuses: Option<Vec<ContainerStatus>>,
    nominated_node_name: String,
    start_time: Option<String>,
    resources: Option<ResourceRequirements>,
    allocated_resources: Option<RequestList>,
    resource_claim_statuses: Vec<PodResourceClaim>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ContainerStatus {
    name: String,
    resources: Option<ResourceRequirements>,
    allocated_resources: Option<RequestList>,
}

impl ObjectMeta {
    fn controller(&mut self) -> Option<(Kind, String)> {
        let mut owners = self.owner_references.take().into_iter().flatten();
        let owner = owners.find(|owner| owner.controller)?;
        let kind = match &*owner.kind {
            "ReplicaSet" => Kind::ReplicaSet,
            "ReplicationController" => Kind::ReplicationController,
            "StatefulSet" => Kind::StatefulSet,
            _ => return None,
        };
        Some((kind, owner.name))
    }
}

impl PodStatus {
    fn termination(&self) -> Termination {
        let preempted = |condition: &PodCondition| {
            condition.kind == "DisruptionTarget"
                && condition.status == "True"
                && condition.reason == PREEMPTION_BY_SCHEDULER
        };
        match self.conditions.iter().flatten().any(preempted) {
            true => Termination::Preempted,
            false => Termination::Terminating,
        }
    }
}

impl Pod {
    /// Parses a Pod's JSON; `None` if it is invalid.
    pub(crate) fn read(
        bytes: &[u8],
        revision: u64,
        profiles: &Profiles,
        infos: &mut PodInfos,
        names: &mut ResourceNames,
    ) -> Option<Self> {
        let PodObject { mut metadata, mut spec, status } = serde_json::from_slice(bytes).ok()?;
        let profile = profiles.find(spec.scheduler_name.as_deref());
        let terminating = metadata.deletion_timestamp.is_some();
        let state = match spec.node_name.take().filter(|node| !node.is_empty()) {
            _ if matches!(&*status.phase, "Succeeded" | "Failed") => SchedulingState::Terminated,
            Some(node) => SchedulingState::Assigned(node),
            None if profile.is_some() && !terminating => SchedulingState::Unscheduled,
            None => SchedulingState::Ignored,
        };

        spec.count_status(&status);
        spec.name_ephemeral_claims(&metadata.name, &metadata.uid);
        spec.name_resource_claims(&status, &metadata.uid);
        spec.name_device_containers();

        let started = status.start_time.as_ref().and_then(|time| time.parse().ok());
        let meta = PodMeta {
            signature: infos.signature(&spec, profile.unwrap_or(0))?,
            profile: profile.unwrap_or(0),
            namespace: metadata.namespace.clone(),
            controller: metadata.controller(),
            labels: metadata.labels.unwrap_or_default(),
            priority: spec.priority.unwrap_or(0),
            preempts: spec.preemption_policy.as_deref() != Some("Never"),
        };

        Some(Self {
            info: infos.get(meta, &spec, names),
            key: ObjectKey { namespace: metadata.namespace, name: metadata.name },
            uid: metadata.uid,
            revision,
            generation: metadata.generation,
            state,
            gated: spec.scheduling_gates.is_some_and(|gates| !gates.is_empty()),
            termination: if terminating { status.termination() } else { Termination::None },
            started: started.unwrap_or(Timestamp::MAX),
            nominated_node: status.nominated_node_name,
            condition: status
                .conditions
                .into_iter()
                .flatten()
                .find(|condition| condition.kind == "PodScheduled" && condition.status == "False"),
        })
    }
}
