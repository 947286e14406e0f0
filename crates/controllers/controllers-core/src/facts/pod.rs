//! The fields of Pods that controllers read.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;

use jiff::Timestamp;
use knarr_pod_api_core::storage::ephemeral_claim;
use knarr_reconcile_core::{CachedObject, or_default, timestamp};
use serde::Deserialize;
use serde::de::IgnoredAny;
use spin::Once;

const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// `status.phase`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(crate) enum Phase {
    #[default]
    Pending,
    Unknown,
    Running,
    Succeeded,
    Failed,
}

/// The Ready condition, while it is True.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ready {
    /// `lastTransitionTime`.
    pub(crate) since: Option<Timestamp>,
}

/// A named container port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NamedPort {
    pub(crate) name: Box<str>,
    pub(crate) protocol: Box<str>,
    pub(crate) number: i64,
}

/// The fields of a Pod that controllers read.
#[derive(Debug, Default, Deserialize)]
#[serde(from = "Object")]
pub(crate) struct Pod {
    /// 1 until the spec changes or the Pod is deleted; 0 if it is not recorded.
    pub(crate) generation: u64,
    /// Empty until the Pod is scheduled.
    pub(crate) node: Box<str>,
    pub(crate) phase: Phase,
    pub(crate) ready: Option<Ready>,
    pub(crate) addresses: Box<[IpAddr]>,
    /// `spec.hostNetwork`.
    pub(crate) host_network: bool,
    pub(crate) hostname: Box<str>,
    pub(crate) subdomain: Box<str>,
    pub(crate) ports: Box<[NamedPort]>,
    pub(crate) deletion_cost: i32,
    /// The PersistentVolumeClaims that it uses, by name.
    pub(crate) claims: Box<[Box<str>]>,
    /// The ResourceClaims that it is known to use, by name.
    pub(crate) resource_claims: Box<[Box<str>]>,
    /// The ResourceClaimTemplates that it refers to.
    pub(crate) claim_templates: Box<[Box<str>]>,
    /// The highest restart count among the regular containers, and among the sidecars.
    pub(crate) restarts: [i32; 2],
    /// The sum of the restart counts of all containers and init containers.
    pub(crate) total_restarts: i32,
    /// Whether its condition DisruptionTarget is True.
    pub(crate) is_disruption_target: bool,
    /// The fields that quotas count, as JSON. Cached by the first recount.
    pub(crate) counted_fields: Once<Box<str>>,
}

impl Pod {
    pub(crate) fn of(pod: &CachedObject) -> &Self {
        pod.facts()
    }

    /// Whether its phase is Succeeded or Failed.
    pub(crate) fn finished(&self) -> bool {
        matches!(self.phase, Phase::Succeeded | Phase::Failed)
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Object {
    metadata: Metadata,
    #[serde(deserialize_with = "or_default")]
    spec: Spec,
    #[serde(deserialize_with = "or_default")]
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Metadata {
    generation: u64,
    name: Box<str>,
    #[serde(deserialize_with = "or_default")]
    annotations: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Spec {
    host_network: bool,
    #[serde(deserialize_with = "or_default")]
    node_name: Box<str>,
    #[serde(deserialize_with = "or_default")]
    hostname: Box<str>,
    #[serde(deserialize_with = "or_default")]
    subdomain: Box<str>,
    #[serde(deserialize_with = "or_default")]
    containers: Vec<Container>,
    #[serde(deserialize_with = "or_default")]
    init_containers: Vec<Container>,
    #[serde(deserialize_with = "or_default")]
    volumes: Vec<Volume>,
    #[serde(deserialize_with = "or_default")]
    resource_claims: Vec<ResourceClaim>,
}

/// An entry of `spec.resourceClaims`, or of `status.resourceClaimStatuses`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ResourceClaim {
    resource_claim_name: Option<Box<str>>,
    resource_claim_template_name: Option<Box<str>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Volume {
    name: Box<str>,
    persistent_volume_claim: Option<VolumeClaim>,
    ephemeral: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct VolumeClaim {
    claim_name: Box<str>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Container {
    name: String,
    restart_policy: Option<String>,
    #[serde(deserialize_with = "or_default")]
    ports: Vec<Port>,
}

impl Container {
    /// A sidecar is an init container with `restartPolicy: Always`.
    fn is_sidecar(&self) -> bool {
        self.restart_policy.as_deref() == Some("Always")
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Port {
    #[serde(deserialize_with = "or_default")]
    name: Box<str>,
    protocol: Option<Box<str>>,
    container_port: i64,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Status {
    phase: Option<Phase>,
    #[serde(deserialize_with = "or_default")]
    conditions: Vec<Condition>,
    #[serde(rename = "podIPs", deserialize_with = "or_default")]
    pod_ips: Vec<PodIp>,
    #[serde(deserialize_with = "or_default")]
    container_statuses: Vec<ContainerStatus>,
    #[serde(deserialize_with = "or_default")]
    init_container_statuses: Vec<ContainerStatus>,
    #[serde(deserialize_with = "or_default")]
    resource_claim_statuses: Vec<ResourceClaim>,
    extended_resource_claim_status: Option<ResourceClaim>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Condition {
    #[serde(rename = "type")]
    kind: String,
    status: String,
    #[serde(deserialize_with = "timestamp")]
    last_transition_time: Option<Timestamp>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PodIp {
    ip: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ContainerStatus {
    name: String,
    restart_count: i32,
}

impl Spec {
    fn sidecars(&self) -> impl Iterator<Item = &Container> {
        self.init_containers.iter().filter(|container| container.is_sidecar())
    }

    fn named_ports(&self) -> Box<[NamedPort]> {
        let containers = self.containers.iter().chain(self.sidecars());
        let ports = containers.flat_map(|container| &container.ports);
        let named = ports.filter(|port| !port.name.is_empty()).map(|port| NamedPort {
            name: port.name.clone(),
            protocol: port.protocol.clone().unwrap_or_else(|| "TCP".into()),
            number: port.container_port,
        });
        named.collect()
    }
}

impl Status {
    fn true_condition(&self, kind: &str) -> Option<&Condition> {
        self.conditions
            .iter()
            .find(|condition| condition.kind == kind && condition.status == "True")
    }
}

fn max_restarts<'a>(statuses: impl Iterator<Item = &'a ContainerStatus>) -> i32 {
    statuses.map(|status| status.restart_count).max().unwrap_or_default()
}

impl From<Object> for Pod {
    fn from(Object { metadata, spec, status }: Object) -> Self {
        let cost = metadata.annotations.get(DELETION_COST).and_then(|cost| cost.parse().ok());
        let ready = status.true_condition("Ready");
        let ports = spec.named_ports();

        let all_statuses = status.container_statuses.iter().chain(&status.init_container_statuses);
        let sidecar_statuses = status
            .init_container_statuses
            .iter()
            .filter(|status| spec.sidecars().any(|sidecar| sidecar.name == status.name));
        let restarts =
            [max_restarts(status.container_statuses.iter()), max_restarts(sidecar_statuses)];

        let claims = spec.volumes.into_iter().filter_map(|volume| match volume.ephemeral {
            Some(_) => Some(ephemeral_claim(&metadata.name, &volume.name).into()),
            None => volume.persistent_volume_claim.map(|claim| claim.claim_name),
        });

        let claim_entries = spec.resource_claims.iter().chain(&status.resource_claim_statuses);
        let claim_entries = claim_entries.chain(&status.extended_resource_claim_status);
        let templates = spec
            .resource_claims
            .iter()
            .filter_map(|entry| entry.resource_claim_template_name.clone());

        Self {
            generation: metadata.generation,
            counted_fields: Once::new(),
            resource_claims: claim_entries
                .filter_map(|entry| entry.resource_claim_name.clone())
                .collect(),
            claim_templates: templates.collect(),
            claims: claims.collect(),
            ready: ready.map(|condition| Ready { since: condition.last_transition_time }),
            ports,
            addresses: status.pod_ips.iter().filter_map(|ip| ip.ip.parse().ok()).collect(),
            deletion_cost: cost.unwrap_or(0),
            restarts,
            total_restarts: all_statuses
                .map(|container| container.restart_count)
                .fold(0, i32::saturating_add),
            is_disruption_target: status.true_condition("DisruptionTarget").is_some(),
            phase: status.phase.unwrap_or_default(),
            node: spec.node_name,
            host_network: spec.host_network,
            hostname: spec.hostname,
            subdomain: spec.subdomain,
        }
    }
}
