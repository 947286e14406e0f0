//! The fields of Nodes that controllers read.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::quantity::Quantity;
use knarr_csi_core::MANAGED_ATTACH;
use knarr_json_core::Value;
use knarr_network_api_core::reserved_ports::LISTENING_PORTS;
use knarr_pod_api_core::taint::Taint;
use knarr_reconcile_core::{CachedObject, or_default};
use serde::Deserialize;

use super::AnnotationMetadata;

const NOT_READY: [&str; 2] = ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"];

/// The fields of a Node that controllers read.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(from = "Object")]
pub(crate) struct Node {
    /// Whether its condition Ready is True.
    pub(crate) ready: bool,
    /// Whether its condition Ready is Unknown.
    pub(crate) unreachable: bool,
    /// `spec.podCIDRs`.
    pub(crate) pod_cidrs: Vec<String>,
    pub(crate) taints: Vec<Taint>,
    /// All its addresses.
    pub(crate) addresses: Vec<IpAddr>,
    /// Its ExternalIPs, or else its InternalIPs.
    pub(crate) entry_addresses: Vec<Box<str>>,
    pub(crate) allocatable_millicores: i64,
    pub(crate) kubelet_port: i64,
    /// The ports on which its processes listen: `TCP/22`.
    pub(crate) listening_ports: Vec<Box<str>>,
    /// Whether it has controller-managed attach and detach.
    pub(crate) managed_attach: bool,
    /// `status.volumesInUse`: volumes that are or may be mounted.
    pub(crate) volumes_in_use: Vec<Box<str>>,
    /// `status.volumesAttached`: volumes that it may mount.
    pub(crate) volumes_attached: Vec<Box<str>>,
}

impl Node {
    pub(crate) fn of(node: &CachedObject) -> &Self {
        node.facts()
    }

    /// Decodes the answer to a live read; `None` if there is no such Node.
    pub(crate) fn from_live(node: &Value) -> Option<Self> {
        Self::deserialize(node).ok()
    }

    /// Whether it has the `out-of-service` taint.
    pub(crate) fn is_out_of_service(&self) -> bool {
        self.taints.iter().any(|taint| taint.key == "node.kubernetes.io/out-of-service")
    }

    /// Its taints with the effect NoExecute.
    pub(crate) fn no_execute(&self) -> impl Iterator<Item = &Taint> {
        self.taints.iter().filter(|taint| taint.evicts())
    }

    /// Its `not-ready` or `unreachable` NoExecute taint.
    pub(crate) fn eviction(&self) -> Option<&Taint> {
        self.no_execute().find(|taint| NOT_READY.contains(&&*taint.key))
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Object {
    metadata: AnnotationMetadata,
    #[serde(deserialize_with = "or_default")]
    spec: Spec,
    #[serde(deserialize_with = "or_default")]
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Volume {
    name: Box<str>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Spec {
    #[serde(rename = "podCIDR")]
    pod_cidr: Option<String>,
    #[serde(rename = "podCIDRs", deserialize_with = "or_default")]
    pod_cidrs: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    taints: Vec<Taint>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Status {
    #[serde(deserialize_with = "or_default")]
    allocatable: Allocatable,
    #[serde(deserialize_with = "or_default")]
    conditions: Vec<Condition>,
    #[serde(deserialize_with = "or_default")]
    addresses: Vec<Address>,
    #[serde(deserialize_with = "or_default")]
    daemon_endpoints: DaemonEndpoints,
    #[serde(deserialize_with = "or_default")]
    volumes_in_use: Vec<Box<str>>,
    #[serde(deserialize_with = "or_default")]
    volumes_attached: Vec<Volume>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Address {
    #[serde(rename = "type")]
    kind: String,
    address: Box<str>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct DaemonEndpoints {
    kubelet_endpoint: DaemonEndpoint,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct DaemonEndpoint {
    port: i64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Allocatable {
    cpu: Value,
}

impl Status {
    fn allocatable_millicores(&self) -> Option<i64> {
        Some(self.allocatable.cpu.as_str()?.parse::<Quantity>().ok()?.milli_value())
    }

    fn entry_addresses(&self) -> Vec<Box<str>> {
        let of_type = |kind: &str| -> Vec<Box<str>> {
            let matching = self.addresses.iter().filter(|address| address.kind == kind);
            matching.map(|address| address.address.clone()).collect()
        };
        let external = of_type("ExternalIP");
        if external.is_empty() { of_type("InternalIP") } else { external }
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Condition {
    #[serde(rename = "type")]
    kind: String,
    status: String,
}

impl From<Object> for Node {
    fn from(Object { metadata, spec, status }: Object) -> Self {
        let mut pod_cidrs = spec.pod_cidrs;
        pod_cidrs.extend(spec.pod_cidr);
        pod_cidrs.retain(|cidr| !cidr.is_empty());
        pod_cidrs.sort();
        pod_cidrs.dedup();

        let listening = metadata.annotations.get(LISTENING_PORTS);
        let listening = listening.into_iter().flat_map(|list| list.split(','));

        let ready_is = |value| {
            status
                .conditions
                .iter()
                .any(|condition| condition.kind == "Ready" && condition.status == value)
        };
        Self {
            ready: ready_is("True"),
            unreachable: ready_is("Unknown"),
            pod_cidrs,
            taints: spec.taints,
            addresses: status
                .addresses
                .iter()
                .filter_map(|entry| entry.address.parse().ok())
                .collect(),
            entry_addresses: status.entry_addresses(),
            allocatable_millicores: status.allocatable_millicores().unwrap_or(0),
            kubelet_port: status.daemon_endpoints.kubelet_endpoint.port,
            listening_ports: listening.map(Box::from).collect(),
            managed_attach: metadata.annotations.contains_key(MANAGED_ATTACH),
            volumes_attached: status
                .volumes_attached
                .into_iter()
                .map(|volume| volume.name)
                .collect(),
            volumes_in_use: status.volumes_in_use,
        }
    }
}
