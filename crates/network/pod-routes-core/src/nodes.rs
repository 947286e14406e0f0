//! The fields of Nodes that packet rules and routes need.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::Resource;
use knarr_api_core::ip::Cidr;
use knarr_reconcile_core::Change;
use serde::Deserialize;

use crate::paths::{PodRouting, answers_routed_probes};
use crate::wireguard::PublicKey;
use knarr_kube_proxy_core::NodeTopology;
use knarr_kube_proxy_core::Nodes;

/// The annotation with the other addresses of the interfaces that have a node's addresses. The
/// kernel may choose any of them as a source, such as a temporary IPv6 address.
pub const SOURCE_ADDRESSES: &str = "network.knarr.io/source-addresses";
/// The most addresses of [`SOURCE_ADDRESSES`] that count.
pub const MAX_SOURCE_ADDRESSES: usize = 32;

const ZONE: &str = "topology.kubernetes.io/zone";
const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Node {
    zone: String,
    /// 0 until the node reports it.
    kubelet_port: u16,
    pub(crate) addresses: BTreeSet<IpAddr>,
    /// The InternalIPs, in the order of the Node's status.
    pub(crate) internal: Vec<IpAddr>,
    pub(crate) pod_cidrs: Vec<Cidr>,
    /// The WireGuard key for traffic to its Pods.
    pub(crate) key: Option<PublicKey>,
    /// See [`crate::WIREGUARD_ENDPOINTS`].
    pub(crate) external: Vec<IpAddr>,
    /// See [`crate::POD_ROUTERS`].
    pub(crate) routers: Vec<IpAddr>,
    /// See [`SOURCE_ADDRESSES`].
    sources: Vec<IpAddr>,
    /// `None` if the node answers no path probes.
    pub(crate) routing: Option<PodRouting>,
    pub(crate) answers_routed_probes: bool,
    pub(crate) is_server: bool,
}

/// The nodes, by name.
#[derive(Clone, Debug, Default)]
pub struct NodeTable {
    nodes: BTreeMap<String, Node>,
    stale: BTreeSet<String>,
    synced: bool,
}

#[derive(Deserialize)]
struct RawNode {
    metadata: RawMetadata,
    #[serde(default)]
    spec: RawSpec,
    #[serde(default)]
    status: RawStatus,
}

#[derive(Deserialize)]
struct RawMetadata {
    name: String,
    labels: Option<BTreeMap<String, String>>,
    annotations: Option<RawAnnotations>,
}

#[derive(Default, Deserialize)]
struct RawAnnotations {
    /// [`crate::WIREGUARD_KEY`]
    #[serde(rename = "network.knarr.io/wireguard-public-key")]
    key: Option<String>,
    /// [`crate::WIREGUARD_ENDPOINTS`]
    #[serde(default, rename = "network.knarr.io/wireguard-endpoints")]
    external: String,
    /// [`crate::POD_ROUTERS`]
    #[serde(default, rename = "network.knarr.io/pod-routers")]
    routers: String,
    /// [`SOURCE_ADDRESSES`]
    #[serde(default, rename = "network.knarr.io/source-addresses")]
    sources: String,
    /// [`crate::paths::POD_ROUTING`]
    #[serde(default, rename = "network.knarr.io/pod-routing")]
    routing: String,
}

#[derive(Default, Deserialize)]
struct RawSpec {
    #[serde(rename = "podCIDRs")]
    pod_cidrs: Option<Vec<String>>,
}

#[derive(Default, Deserialize)]
struct RawStatus {
    addresses: Option<Vec<RawAddress>>,
    #[serde(default, rename = "daemonEndpoints")]
    daemon_endpoints: knarr_json_core::Value,
    #[serde(default, rename = "nodeInfo")]
    node_info: RawNodeInfo,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct RawNodeInfo {
    kubelet_version: String,
}

#[derive(Deserialize)]
struct RawAddress {
    #[serde(default, rename = "type")]
    kind: String,
    address: String,
}

fn decode(bytes: &[u8]) -> Result<(String, Node), serde_json::Error> {
    let RawNode { metadata, spec, status } = serde_json::from_slice(bytes)?;
    let RawAnnotations { key, external, routers, sources, routing } =
        metadata.annotations.unwrap_or_default();
    let mut labels = metadata.labels.unwrap_or_default();
    let pod_cidrs = spec.pod_cidrs.unwrap_or_default();

    let addresses = status.addresses.unwrap_or_default();
    let internal = addresses.iter().filter(|raw| raw.kind == "InternalIP");
    let kubelet_port = status.daemon_endpoints["kubeletEndpoint"]["Port"].as_u64();

    let node = Node {
        zone: labels.remove(ZONE).unwrap_or_default(),
        kubelet_port: kubelet_port.and_then(|port| port.try_into().ok()).unwrap_or_default(),
        // Skip the host names.
        addresses: addresses.iter().filter_map(|raw| raw.address.parse().ok()).collect(),
        internal: internal.filter_map(|raw| raw.address.parse().ok()).collect(),
        pod_cidrs: pod_cidrs.iter().filter_map(|range| range.parse().ok()).collect(),
        key: key.and_then(|key| key.parse().ok()),
        external: external.split(',').filter_map(|ip| ip.parse().ok()).collect(),
        routers: routers.split(',').filter_map(|ip| ip.parse().ok()).collect(),
        sources: sources
            .split(',')
            .filter_map(|ip| ip.parse().ok())
            .take(MAX_SOURCE_ADDRESSES)
            .collect(),
        routing: PodRouting::of_node(&routing, &status.node_info.kubelet_version),
        answers_routed_probes: answers_routed_probes(&status.node_info.kubelet_version),
        is_server: labels.contains_key(CONTROL_PLANE),
    };
    Ok((metadata.name, node))
}

impl NodeTable {
    /// The Node resource, for [`NodeTable::apply`].
    pub const NODES: Resource = Resource::new("v1", "nodes");

    /// The WireGuard key that a Node publishes; `None` if the Node is unknown.
    pub fn wireguard_key(&self, node: &str) -> Option<Option<PublicKey>> {
        Some(self.nodes.get(node)?.key)
    }

    /// A Node's [`crate::WIREGUARD_ENDPOINTS`] annotation; `None` if the Node is unknown.
    pub fn wireguard_endpoints(&self, node: &str) -> Option<&[IpAddr]> {
        Some(&self.nodes.get(node)?.external)
    }

    /// A Node's [`crate::POD_ROUTERS`] annotation; `None` if the Node is unknown.
    pub fn pod_routers(&self, node: &str) -> Option<&[IpAddr]> {
        Some(&self.nodes.get(node)?.routers)
    }

    /// The setting that a Node publishes; `None` if it is unknown or answers no path probes.
    pub fn pod_routing(&self, node: &str) -> Option<PodRouting> {
        self.nodes.get(node)?.routing
    }

    /// Whether a Node is known, and its release answers probes that have crossed a router.
    pub(crate) fn answers_routed_probes(&self, node: &str) -> bool {
        self.nodes.get(node).is_some_and(|node| node.answers_routed_probes)
    }

    /// Applies a watch event. Returns whether a relevant field changed.
    ///
    /// # Errors
    /// If the object is not a Node.
    pub fn apply(&mut self, change: &Change) -> Result<bool, serde_json::Error> {
        Ok(match change {
            Change::Restarted(_) => {
                self.stale = self.nodes.keys().cloned().collect();
                false
            }
            Change::Put(bytes, _) => {
                let (name, node) = decode(bytes)?;
                self.stale.remove(&name);
                let old = self.nodes.insert(name.clone(), node);
                old.as_ref() != self.nodes.get(&name)
            }
            Change::Deleted(bytes, _) => self.nodes.remove(&decode(bytes)?.0).is_some(),
            Change::Synced(_) => {
                self.synced = true;
                let stale = core::mem::take(&mut self.stale);
                let count_before = self.nodes.len();
                for name in &stale {
                    self.nodes.remove(name);
                }
                self.nodes.len() < count_before
            }
        })
    }

    /// A Node's InternalIPs; empty if the Node is unknown.
    pub fn internal_addresses(&self, name: &str) -> &[IpAddr] {
        self.nodes.get(name).map_or(&[], |node| &node.internal)
    }

    /// The addresses from which the nodes connect.
    pub fn source_addresses(&self) -> BTreeSet<IpAddr> {
        self.nodes
            .values()
            .flat_map(|node| node.addresses.iter().chain(&node.sources))
            .copied()
            .collect()
    }

    /// Whether the initial lists have been received.
    pub fn is_synced(&self) -> bool {
        self.synced
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &Node)> {
        self.nodes.iter().map(|(name, node)| (name.as_str(), node))
    }

    /// The nodes as one of them sees them.
    pub fn seen_from(&self, name: &str) -> Nodes {
        let local_node = self.nodes.get(name);
        let zone = local_node.map(|node| node.zone.clone()).unwrap_or_default();
        Nodes {
            topology: NodeTopology { node: name.to_string(), zone },
            local_addresses: local_node.map(|node| node.addresses.clone()).unwrap_or_default(),
            cluster_addresses: self
                .nodes
                .values()
                .flat_map(|node| node.addresses.iter().copied())
                .collect(),
            kubelet_ports: self.nodes.values().map(|node| node.kubelet_port).collect(),
        }
    }
}
