//! Computes from API objects which nodes may announce each address.
//!
//! An address is announced if it belongs to a Service and lies in an IPPool. It is recomputed only
//! when its Services, their endpoints, the nodes or the pools change.

use alloc::borrow::ToOwned;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::Resource;
use knarr_api_core::ip::{Cidr, Family};
use knarr_gostd_core::fnv::fnv64a;
use knarr_kube_proxy_core::{Key, Policy, ServiceType, Services};
use knarr_network_api_core::bgp_peer::{BGP_PEERS, BgpPeer};
use knarr_network_api_core::ip_pool::{Announcement, BgpPath, IP_POOLS, IpPool};
use knarr_pod_routes_core::{LINKS, NodeTable};
use knarr_reconcile_core::Change;
use serde::Deserialize;

use crate::bgp::Routes;
use crate::heartbeat::Peer;
use crate::table::Table;
use crate::withheld::unless_withheld;

/// The number of candidate nodes per address; if the first fails, the next takes over. As many
/// formerly ready nodes are remembered.
pub const MAX_CANDIDATES: usize = 3;
/// The number of nodes on each side of this one with which it compares its rules for BGP.
const NEIGHBOURS_PER_SIDE: usize = 2;
/// The label that excludes a node from load balancers.
pub const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// The used fields of a Node.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(from = "RawNode")]
struct Node {
    /// Whether its Ready condition is true.
    is_ready: bool,
    is_deleting: bool,
    labels: BTreeMap<String, String>,
    addresses: Vec<IpAddr>,
    pod_cidrs: Vec<Cidr>,
    /// The subnets of its links; `None` if it has not published them.
    networks: Option<Vec<Cidr>>,
    /// The address at which its agent receives heartbeats.
    peer: Option<Peer>,
}

/// Why a node does not announce an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exclusion {
    /// Its Ready condition is not true.
    NotReady,
    /// It has a deletion timestamp.
    Deleting,
    /// It has the label [`EXCLUDED`].
    Label,
    /// The pool does not select it.
    NodeSelector,
    /// The Service has no ready endpoint that it could send external traffic to.
    NoEndpoints,
    /// The pool uses BGP, and no BGPPeer selects the node.
    NoRouter,
}

impl Node {
    fn exclusion(&self, name: &str, pool: &IpPool, entries: &[Entries<'_>]) -> Option<Exclusion> {
        let reasons = [
            (!self.is_ready, Exclusion::NotReady),
            (self.is_deleting, Exclusion::Deleting),
            (self.labels.contains_key(EXCLUDED), Exclusion::Label),
            (!pool.nodes.matches_map(&self.labels), Exclusion::NodeSelector),
            (!entries.iter().any(|entries| entries.contain(name)), Exclusion::NoEndpoints),
        ];
        reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
    }

    fn peers_with(&self, router: &BgpPeer) -> bool {
        router.nodes.as_ref().is_some_and(|nodes| nodes.matches_map(&self.labels))
    }
}

/// How far the watch of EndpointSlices has come.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Revisions {
    /// All changes up to this one are applied.
    pub(crate) seen: u64,
    /// That of the last change since the list; 0 for none. A list's own is of no use to others,
    /// because their watches may never reach it.
    pub(crate) last_change: u64,
    is_listing: bool,
}

impl Revisions {
    fn apply(&mut self, change: &Change) {
        match change {
            Change::Restarted(_) => *self = Self { is_listing: true, ..Self::default() },
            Change::Put(_, revision) | Change::Deleted(_, revision) => {
                self.seen = self.seen.max(*revision);
                if !self.is_listing {
                    self.last_change = self.last_change.max(*revision);
                }
            }
            Change::Synced(revision) => {
                self.seen = self.seen.max(*revision);
                self.is_listing = false;
            }
        }
    }
}

/// How an address is announced.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Announced {
    /// By ARP or NDP, from one of these nodes, in the order of their rank.
    Layer2(Vec<String>),
    /// By BGP from this node, with these path attributes.
    Bgp(BgpPath),
}

/// The nodes that may receive a Service's traffic.
enum Entries<'a> {
    All,
    These(BTreeSet<&'a str>),
}

impl Entries<'_> {
    fn contain(&self, node: &str) -> bool {
        match self {
            Self::All => true,
            Self::These(nodes) => nodes.contains(node),
        }
    }
}

/// One node's view of the addresses and nodes in the API.
#[derive(Clone, Debug)]
pub struct Cluster {
    node_name: String,
    services: Services,
    nodes: Table<Node>,
    pools: Table<IpPool>,
    routers: Table<BgpPeer>,
    /// The load balancer addresses of each Service, and the Services of each address.
    addresses: BTreeMap<Key, Vec<IpAddr>>,
    owners: BTreeMap<IpAddr, BTreeSet<Key>>,
    announced: BTreeMap<IpAddr, Announced>,
    revisions: Revisions,
    /// See [`Self::bgp_neighbours`].
    neighbours: BTreeMap<String, Peer>,
}

impl Cluster {
    /// The empty state of the node `node_name`.
    pub fn new(node_name: &str) -> Self {
        Self {
            node_name: node_name.to_owned(),
            services: Services::default(),
            nodes: Table::default(),
            pools: Table::default(),
            routers: Table::default(),
            addresses: BTreeMap::new(),
            owners: BTreeMap::new(),
            announced: BTreeMap::new(),
            revisions: Revisions::default(),
            neighbours: BTreeMap::new(),
        }
    }

    /// The resources to watch: IPPools, BGPPeers, and the resources that they depend on.
    pub fn resources(&self) -> impl Iterator<Item = Resource> {
        let services = self.has_pools().then_some([Services::SERVICES, Services::SLICES]);
        let nodes = self.is_needed().then_some(NodeTable::NODES);
        [IP_POOLS, BGP_PEERS].into_iter().chain(services.into_iter().flatten()).chain(nodes)
    }

    /// Applies a watch event.
    ///
    /// # Errors
    /// If the object cannot be decoded. Nothing changes then.
    pub fn apply(&mut self, resource: Resource, change: &Change) -> Result<(), serde_json::Error> {
        if resource == Services::SLICES {
            self.revisions.apply(change);
        }

        let affects_all = match resource {
            NodeTable::NODES => self.nodes.apply(change)?,
            IP_POOLS => self.pools.apply(&unless_withheld(change)?)?,
            BGP_PEERS => {
                self.routers.apply(&unless_withheld(change)?)?;
                false
            }
            // Services and EndpointSlices.
            _ => {
                let changed = self.services.apply(resource, change)?;
                let addresses = changed.iter().flat_map(|key| self.update_addresses(key)).collect();
                self.refresh(addresses);
                false
            }
        };

        if affects_all {
            self.neighbours = self.find_neighbours();
            self.refresh(self.owners.keys().copied().collect());
        }
        Ok(())
    }

    /// Whether anything may have to be announced.
    pub fn is_needed(&self) -> bool {
        self.has_pools() || self.routers.iter().any(|(_, router)| router.advertise_pod_cidrs)
    }

    fn has_pools(&self) -> bool {
        self.pools.iter().next().is_some()
    }

    /// Whether the initial lists have been received.
    pub fn is_synced(&self) -> bool {
        let services = self.services.is_synced() || !self.has_pools();
        services && self.nodes.is_synced() && self.pools.is_synced()
    }

    /// The addresses announced by ARP and NDP, each with its ranked candidate nodes. Candidates
    /// include nodes that have become NotReady: one that is only cut off from the API does not know
    /// that, and keeps answering (see [`Cluster::is_ready`]).
    pub fn layer2(&self) -> impl Iterator<Item = (IpAddr, &[String])> {
        self.announced.iter().filter_map(|(address, announcement)| match announcement {
            Announced::Layer2(candidates) => Some((*address, &**candidates)),
            Announced::Bgp(_) => None,
        })
    }

    /// Those of [`Self::layer2`] for which this node is a candidate.
    pub(crate) fn own_elections(&self) -> impl Iterator<Item = (IpAddr, &[String])> {
        self.layer2().filter(|(_, candidates)| candidates.contains(&self.node_name))
    }

    /// The nodes from which this one learns that it is stale or isolated, if there is a BGP pool.
    pub(crate) fn bgp_neighbours(&self) -> impl Iterator<Item = Peer> {
        self.neighbours.values().copied()
    }

    /// Whether one of [`Self::bgp_neighbours`] should send heartbeats.
    pub(crate) fn has_ready_bgp_neighbour(&self) -> bool {
        self.neighbours.keys().any(|name| self.is_ready(name))
    }

    /// The next nodes by name on this node's subnet. NotReady ones count: a node that has lost the
    /// API becomes NotReady, and needs its neighbours most.
    fn find_neighbours(&self) -> BTreeMap<String, Peer> {
        let has_bgp = self.pools.iter().any(|(_, pool)| pool.announcement == Announcement::Bgp);
        if !has_bgp {
            return BTreeMap::new();
        }

        let is_near = |peer: &Peer| self.is_on_network(&self.node_name, peer.address) == Some(true);
        let near = self.nodes.iter().filter_map(|(name, node)| Some((name, node.peer?)));
        let others = near.filter(|(name, peer)| *name != self.node_name && is_near(peer));
        let (after, before): (Vec<_>, Vec<_>) =
            others.partition(|(name, _)| **name > *self.node_name);

        let ring = || after.iter().chain(&before).map(|(name, peer)| ((*name).to_owned(), *peer));
        ring().take(NEIGHBOURS_PER_SIDE).chain(ring().rev().take(NEIGHBOURS_PER_SIDE)).collect()
    }

    /// Whether a Pod on another node is a ready endpoint of an announced address, and none of the
    /// `routes` leads to it. Pods have their addresses in `cluster_cidrs`.
    pub fn lacks_route(&self, cluster_cidrs: &[Cidr], routes: &BTreeSet<Cidr>) -> bool {
        let prefixes = BTreeSet::from_iter(routes.iter().map(Cidr::prefix));
        let is_routed = |address: IpAddr| {
            let mut ranges = prefixes.iter().filter_map(|prefix| Cidr::new(address, *prefix));
            ranges.any(|range| routes.contains(&range))
        };

        let owners = self.announced.keys().filter_map(|address| self.owners.get(address)).flatten();
        // With the policy Local, external traffic stays on the node.
        let crosses_nodes = |key: &&Key| {
            self.services.get(key).is_some_and(|it| it.external_policy == Policy::Cluster)
        };
        let slices = owners.filter(crosses_nodes).flat_map(|key| self.services.slices(key));
        slices.flat_map(|(_, slice)| &slice.endpoints).any(|endpoint| {
            endpoint.ready
                && endpoint.node_name != self.node_name
                && self.is_ready(&endpoint.node_name)
                && cluster_cidrs.iter().any(|pods| pods.contains(endpoint.address))
                && !is_routed(endpoint.address)
        })
    }

    pub(crate) fn revisions(&self) -> Revisions {
        self.revisions
    }

    /// Whether a node has a link in an address's subnet; `None` if that is unknown.
    pub fn is_on_network(&self, node: &str, address: IpAddr) -> Option<bool> {
        let networks = self.nodes.get(node)?.networks.as_ref()?;
        Some(networks.iter().any(|network| network.contains(address)))
    }

    /// The addresses that this node announces by BGP.
    pub fn routes(&self) -> Routes {
        let routes =
            self.announced.iter().filter_map(|(address, announcement)| match announcement {
                Announced::Layer2(_) => None,
                Announced::Bgp(path) => {
                    Some((Cidr::new(*address, Family::of(*address).bits())?, path.clone()))
                }
            });
        routes.collect()
    }

    /// Additional routes for a router: this node's Pod CIDRs, if the BGPPeer enables that.
    pub fn pod_routes(&self, router: &BgpPeer) -> Routes {
        let node = self.nodes.get(&self.node_name).filter(|_| router.advertise_pod_cidrs);
        let pods = node.into_iter().flat_map(|node| &node.pod_cidrs);
        pods.map(|pods| (*pods, BgpPath::default())).collect()
    }

    /// This node's BGP peers, by name.
    pub fn routers(&self) -> impl Iterator<Item = (&str, &BgpPeer)> {
        self.routers_of(&self.node_name)
    }

    /// A node's BGP peers, by name.
    pub fn routers_of(&self, node: &str) -> impl Iterator<Item = (&str, &BgpPeer)> + use<'_> {
        let has_pools = self.pools.iter().any(|(_, pool)| pool.announcement == Announcement::Bgp);
        let node = self.nodes.get(node).into_iter();
        node.flat_map(move |node| {
            let selects = move |router: &BgpPeer| {
                (has_pools || router.advertise_pod_cidrs) && node.peers_with(router)
            };
            self.routers.iter().filter(move |(_, router)| selects(router))
        })
    }

    /// Whether a node is ready, as far as this one knows.
    pub fn is_ready(&self, node: &str) -> bool {
        self.nodes.get(node).is_some_and(|node| node.is_ready)
    }

    /// The name of this node.
    pub fn node_name(&self) -> &str {
        &self.node_name
    }

    /// A node's heartbeat address.
    pub fn peer(&self, node: &str) -> Option<Peer> {
        self.nodes.get(node)?.peer
    }

    /// The addresses of this node.
    pub fn addresses(&self) -> &[IpAddr] {
        self.nodes.get(&self.node_name).map_or(&[], |node| &node.addresses)
    }

    /// Updates a Service's load balancer addresses. Returns its old and new ones.
    fn update_addresses(&mut self, key: &Key) -> BTreeSet<IpAddr> {
        let balancer = self
            .services
            .get(key)
            .filter(|service| service.kind == ServiceType::LoadBalancer && service.is_proxied());
        let new = balancer.map(|service| service.ingress_ips.clone()).unwrap_or_default();
        let old = self.addresses.remove(key).unwrap_or_default();

        for address in &old {
            if let Some(owners) = self.owners.get_mut(address) {
                owners.remove(key);
            }
        }
        for address in &new {
            self.owners.entry(*address).or_default().insert(key.clone());
        }

        let touched = old.into_iter().chain(new.iter().copied()).collect();
        if !new.is_empty() {
            self.addresses.insert(key.clone(), new);
        }
        touched
    }

    fn refresh(&mut self, addresses: BTreeSet<IpAddr>) {
        for address in addresses {
            if self.owners.get(&address).is_some_and(BTreeSet::is_empty) {
                self.owners.remove(&address);
            }
            match self.announcement(address) {
                Some(announced) => self.announced.insert(address, announced),
                None => self.announced.remove(&address),
            };
        }
    }

    /// The pool of an address that has to be announced.
    pub fn pool_of(&self, address: IpAddr) -> Option<&IpPool> {
        self.owners.get(&address)?;
        // A pool that has just changed stays in use until its status is updated.
        let usable = |pool: &&IpPool| pool.ready != Some(false) && pool.contains(address);
        let pool = self.pools.iter().map(|(_, pool)| pool).find(usable)?;
        // A node answers for its own address anyway.
        self.nodes.iter().all(|(_, node)| !node.addresses.contains(&address)).then_some(pool)
    }

    /// The nodes that do not announce an address even if all others fail, with the reasons.
    pub fn exclusions(&self, address: IpAddr) -> BTreeMap<&str, Exclusion> {
        let Some(pool) = self.pool_of(address) else { return BTreeMap::new() };
        let entries = self.entries_of_owners(address, pool);

        let lacks_router = |node: &Node| {
            pool.announcement == Announcement::Bgp
                && !self.routers.iter().any(|(_, router)| node.peers_with(router))
        };
        let excluded = self.nodes.iter().filter_map(|(name, node)| {
            let no_router = lacks_router(node).then_some(Exclusion::NoRouter);
            Some((name, node.exclusion(name, pool, &entries).or(no_router)?))
        });
        excluded.collect()
    }

    /// Whether a node would advertise an address by BGP if it took itself for ready.
    pub fn advertises_if_ready(&self, name: &str, address: IpAddr) -> bool {
        let (Some(pool), Some(node)) = (self.pool_of(address), self.nodes.get(name)) else {
            return false;
        };

        let node = Node { is_ready: true, ..node.clone() };
        pool.announcement == Announcement::Bgp
            && self.routers_of(name).next().is_some()
            && node.exclusion(name, pool, &self.entries_of_owners(address, pool)).is_none()
    }

    fn entries_of_owners(&self, address: IpAddr, pool: &IpPool) -> Vec<Entries<'_>> {
        let owners = self.owners.get(&address).into_iter().flatten();
        owners.map(|key| self.entries(key, pool)).collect()
    }

    /// How an address is announced, if any node may announce it.
    fn announcement(&self, address: IpAddr) -> Option<Announced> {
        let pool = self.pool_of(address)?;
        let entries = self.entries_of_owners(address, pool);
        let may_announce =
            |(name, node): &(&str, &Node)| node.exclusion(name, pool, &entries).is_none();

        if pool.announcement == Announcement::Bgp {
            let local_node = (self.node_name.as_str(), self.nodes.get(&self.node_name)?);
            return may_announce(&local_node).then(|| Announced::Bgp(pool.path.clone()));
        }

        // Nodes on other networks only fill the places that are left.
        let names = self.nodes.iter().filter(may_announce).map(|(name, _)| name);
        let (far, near): (Vec<_>, Vec<_>) =
            names.partition(|name| self.is_on_network(name, address) == Some(false));
        let eligible = best(address, near).chain(best(address, far)).take(MAX_CANDIDATES);

        let given_up = best(address, self.given_up(address));
        let mut ranked: Vec<_> = eligible.chain(given_up).collect();
        ranked.sort_unstable_by(|a, b| b.cmp(a));
        let names = ranked.into_iter().map(|(_, name)| name.to_owned());
        Some(Announced::Layer2(names.collect()))
    }

    /// The NotReady nodes that were candidates for an address when they were last ready. They may
    /// have missed later changes, so their current state is ignored.
    fn given_up(&self, address: IpAddr) -> impl Iterator<Item = &str> {
        let before = match self.announced.get(&address) {
            Some(Announced::Layer2(candidates)) => &**candidates,
            _ => &[],
        };
        let is_given_up = |name: &&str| self.nodes.get(name).is_some_and(|node| !node.is_ready);
        before.iter().map(String::as_str).filter(is_given_up)
    }

    /// The nodes that may receive a Service's traffic: with policy Local, those with ready
    /// endpoints. Without any endpoint, BGP announces nothing, because another site may have the
    /// address too. At layer 2 a node still answers, and rejects connections.
    fn entries(&self, key: &Key, pool: &IpPool) -> Entries<'_> {
        let endpoints = self.services.slices(key).flat_map(|(_, slice)| &slice.endpoints);
        let mut ready = endpoints.filter(|endpoint| endpoint.ready);
        let policy = self.services.get(key).map(|service| service.external_policy);
        match (policy, pool.announcement) {
            (Some(Policy::Cluster), Announcement::Layer2) => Entries::All,
            (Some(Policy::Cluster), Announcement::Bgp) if ready.next().is_some() => Entries::All,
            (Some(Policy::Local), _) => {
                Entries::These(ready.map(|endpoint| endpoint.node_name.as_str()).collect())
            }
            _ => Entries::These(BTreeSet::new()),
        }
    }
}

/// The nodes with the highest weights for an address.
fn best<'a>(
    address: IpAddr,
    names: impl IntoIterator<Item = &'a str>,
) -> impl Iterator<Item = (u64, &'a str)> {
    let mut ranked: Vec<_> = names.into_iter().map(|name| (weight(name, address), name)).collect();
    ranked.sort_unstable_by(|a, b| b.cmp(a));
    ranked.into_iter().take(MAX_CANDIDATES)
}

/// A node's weight for an address (rendezvous hashing). When a node joins or leaves, only its own
/// addresses move.
fn weight(node: &str, address: IpAddr) -> u64 {
    let octets = match address {
        IpAddr::V4(v4) => v4.to_ipv6_mapped().octets(),
        IpAddr::V6(v6) => v6.octets(),
    };
    let hash = fnv64a(node.as_bytes().iter().chain(&octets));
    // FNV leaves the last bytes in the low bits, so mix all bits for the ordering.
    let mixed = (hash ^ (hash >> 33)).wrapping_mul(0xFF51_AFD7_ED55_8CCD);
    let mixed = (mixed ^ (mixed >> 33)).wrapping_mul(0xC4CE_B9FE_1A85_EC53);
    mixed ^ (mixed >> 33)
}

#[derive(Deserialize)]
struct RawNode {
    metadata: RawMetadata,
    #[serde(default)]
    spec: RawSpec,
    #[serde(default)]
    status: RawStatus,
}

#[derive(Default, Deserialize)]
struct RawSpec {
    #[serde(default, rename = "podCIDRs")]
    pod_cidrs: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawMetadata {
    #[serde(default)]
    labels: BTreeMap<String, String>,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
    deletion_timestamp: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawStatus {
    conditions: Vec<RawCondition>,
    addresses: Vec<RawAddress>,
    daemon_endpoints: RawEndpoints,
}

#[derive(Deserialize)]
struct RawCondition {
    #[serde(rename = "type")]
    kind: String,
    status: String,
}

#[derive(Deserialize)]
struct RawAddress {
    #[serde(rename = "type")]
    kind: String,
    address: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawEndpoints {
    kubelet_endpoint: RawEndpoint,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct RawEndpoint {
    port: u16,
}

impl From<RawNode> for Node {
    fn from(RawNode { metadata, spec, status }: RawNode) -> Self {
        let is_ready_condition =
            |condition: &RawCondition| condition.kind == "Ready" && condition.status == "True";
        let parse = |raw: &RawAddress| raw.address.parse().ok();
        let mut internal = status.addresses.iter().filter(|raw| raw.kind == "InternalIP");
        let port = status.daemon_endpoints.kubelet_endpoint.port;

        Self {
            is_ready: status.conditions.iter().any(is_ready_condition),
            is_deleting: metadata.deletion_timestamp.is_some(),
            labels: metadata.labels,
            networks: (metadata.annotations.get(LINKS))
                .map(|list| list.split(',').filter_map(|range| range.parse().ok()).collect()),
            pod_cidrs: spec.pod_cidrs.iter().filter_map(|range| range.parse().ok()).collect(),
            peer: internal.find_map(parse).map(|address| Peer { address, port }),
            addresses: status.addresses.iter().filter_map(parse).collect(),
        }
    }
}
