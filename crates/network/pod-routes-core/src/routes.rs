//! Routes to the Pods of other nodes. A node on the same link is reached through its InternalIP
//! (host-gw), others through a tunnel (VXLAN-GPE, which carries IP without Ethernet frames), so
//! routers need no Pod routes. If both nodes advertise their ranges by BGP, packets go to the
//! router unencapsulated. [`crate::paths`] selects the tunnel where those routes fail.
//!
//! A node with a WireGuard key sends only encrypted traffic to remote Pods, so it cannot reach a
//! node without a key. All nodes decide that from the Node object.
//!
//! A connection from a node's own address, such as the gateway's, enters a tunnel with that source,
//! which network policies match. The Pod's replies therefore have routes back through the tunnel.
//! Masquerading to the tunnel's address instead would change what an `ipBlock` admits.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::fmt;
use core::net::IpAddr;

use knarr_api_core::ip::{Cidr, Family};

use crate::nodes::{Node, NodeTable};
use crate::paths::{Path, PodRouting, Selection, Transport};
use crate::wireguard::{self, Peer, Site};

/// A Node annotation with its comma-separated on-link subnets and its [`PodRouting`]. Without it,
/// others cannot tell which routes the node uses.
pub const LINKS: &str = "network.knarr.io/links";

/// A Node annotation with the comma-separated on-link routers that have its Pod CIDRs by BGP. Both
/// ends use it, so that either both tunnel or neither does.
pub const POD_ROUTERS: &str = "network.knarr.io/pod-routers";

/// A route to a Pod CIDR.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PodRoute {
    /// The Pods' addresses.
    pub pods: Cidr,
    /// How packets reach the node.
    pub way: RouteKind,
}

/// How packets reach the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RouteKind {
    /// Directly, via the node or a router at this on-link address of the Pods' family.
    Gateway(IpAddr),
    /// Through a tunnel to this address, of either family.
    Tunnel(IpAddr),
    /// Encrypted by WireGuard.
    WireGuard,
    /// Unreachable: the node's own unused addresses or, with encryption, Pods of no node with a
    /// key.
    Unreachable,
}

impl fmt::Display for PodRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.way {
            RouteKind::Gateway(gateway) => write!(f, "{} via {gateway}", self.pods),
            RouteKind::Tunnel(remote) => write!(f, "{} in packets to {remote}", self.pods),
            RouteKind::WireGuard => write!(f, "{} by WireGuard", self.pods),
            RouteKind::Unreachable => write!(f, "{} unreachable", self.pods),
        }
    }
}

/// The routes of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoutePlan {
    /// The complete set of desired routes.
    pub routes: BTreeSet<PodRoute>,
    /// Host routes to the first InternalIPs of tunnelled nodes, only for replies of local Pods.
    pub replies: BTreeSet<PodRoute>,
    /// The node's own Pods.
    pub own_pods: Vec<Cidr>,
    /// Its own addresses.
    pub local_addresses: Vec<IpAddr>,
    /// The only destinations that tunnel packets may have. Empty if they are unknown.
    pub tunnel_destinations: Vec<IpAddr>,
    /// All addresses of the nodes that tunnels lead to, encrypted or not.
    pub far: BTreeSet<IpAddr>,
    /// The paths to probe.
    pub paths: Vec<Path>,
    /// All addresses of the nodes that may start to use the tunnel at any time.
    pub standby: BTreeSet<IpAddr>,
    /// Whether probes need the tunnel's link, even if no route does.
    pub probes_tunnel: bool,
    /// The WireGuard peers; `None` without encryption.
    pub peers: Option<Vec<Peer>>,
    /// With encryption, the CIDRs of all Pods. Packets from remote Pods are accepted only on the
    /// WireGuard link.
    pub encrypted: Vec<Cidr>,
}

impl RoutePlan {
    /// Whether any node is reached through an unencrypted tunnel.
    pub fn has_tunnels(&self) -> bool {
        self.routes.iter().any(|route| matches!(route.way, RouteKind::Tunnel(_)))
    }

    /// Makes an encrypting node neither send nor accept cleartext for the cluster's Pod CIDRs,
    /// including ranges that no node claims.
    pub fn encrypt(&mut self, cluster: &[Cidr]) {
        if self.peers.is_none() {
            return;
        }
        let ways: BTreeSet<Cidr> = self.routes.iter().map(|route| route.pods).collect();
        let rest = cluster.iter().filter(|range| !ways.contains(range));
        self.routes
            .extend(rest.map(|range| PodRoute { pods: *range, way: RouteKind::Unreachable }));
        self.encrypted = cluster.to_vec();
    }

    /// Makes the node's unused Pod addresses unreachable. Otherwise their packets follow the
    /// default route, and the sender gets an ICMP redirect that it still obeys when a Pod has the
    /// address.
    ///
    /// A range is skipped if that would hide one of the `foreign` routes, such as a CNI provider's.
    pub fn reject_unused_addresses(&mut self, foreign: &[Cidr]) {
        for pods in &self.own_pods {
            let planned = self.routes.iter().map(|route| &route.pods);
            let covers = |range: &Cidr| range.prefix() <= pods.prefix() && range.overlaps(pods);

            if !planned.chain(foreign).any(covers) {
                self.routes.insert(PodRoute { pods: *pods, way: RouteKind::Unreachable });
            }
        }
    }

    /// Marks the paths whose router is not among those with which the node has a session.
    pub fn note_sessions(&mut self, established: &[IpAddr]) {
        for path in &mut self.paths {
            path.is_session_down = path.router.is_some_and(|it| !established.contains(&it));
        }
    }

    /// The path of a direct route via `gateway`, which is the node itself or a router.
    fn path(
        &self,
        (name, node): (&str, &Node),
        pods: Cidr,
        gateway: IpAddr,
        routing: PodRouting,
    ) -> Option<Path> {
        let own_pods = *self.own_pods.iter().find(|it| it.family() == pods.family())?;
        // `--pod-routing` concerns only nodes on one link.
        let (next_hop, router, routing) = match node.internal.contains(&gateway) {
            true => (gateway, None, routing),
            false => (endpoint(node, &self.local_addresses)?, Some(gateway), PodRouting::Auto),
        };

        let node = name.into();
        Some(Path { node, next_hop, router, is_session_down: false, pods, own_pods, routing })
    }

    /// Adds a path to a node, and returns its route.
    fn add_path(&mut self, path: Path, node: &Node, selection: &Selection) -> RouteKind {
        let way = match path.routing.transport(selection.transport(path.pods)) {
            Transport::Direct => RouteKind::Gateway(path.hop(Transport::Direct)),
            Transport::Tunnel => RouteKind::Tunnel(path.next_hop),
        };

        if path.routing != PodRouting::Direct {
            self.standby.extend(&node.addresses);
            self.probes_tunnel = selection.probes_tunnel;
        }
        self.paths.push(path);
        way
    }

    /// Routes replies to a node's address through the tunnel that leads to its Pods.
    fn add_reply_route(&mut self, node: &Node, address: IpAddr, way: RouteKind) {
        let Some(host) = Cidr::new(address, Family::of(address).bits()) else { return };
        if !self.replies.insert(PodRoute { pods: host, way }) {
            return;
        }

        if let Some(peer) = self.peers.iter_mut().flatten().find(|it| Some(it.key) == node.key) {
            peer.allowed.push(host);
        }
    }
}

impl NodeTable {
    /// The routes of the node called `node_name`, whose links lead to the ranges `links`.
    pub fn routes(&self, node_name: &str, links: &[Cidr]) -> RoutePlan {
        self.selected_routes(node_name, links, &Selection::default())
    }

    /// Like [`Self::routes`], with the results of path probes.
    pub fn selected_routes(
        &self,
        node_name: &str,
        links: &[Cidr],
        selection: &Selection,
    ) -> RoutePlan {
        let mut plan = self.local_plan(node_name, links);

        let routers = self.pod_routers(node_name).unwrap_or_default();
        let external = self.wireguard_endpoints(node_name).unwrap_or_default();
        let local_routing = self.pod_routing(node_name);
        let probes_routers = self.answers_routed_probes(node_name);
        let servers = self.iter().filter(|(_, node)| node.is_server);
        let server_routing = servers.filter_map(|(_, node)| node.routing).max();

        let exclusive = self.exclusive_addresses();
        let mut replies = Vec::new();

        // If two nodes claim one range, the first by name wins.
        let mut taken = BTreeSet::new();
        for (name, node) in self.iter() {
            for pods in &node.pod_cidrs {
                if !taken.insert(*pods) || name == node_name {
                    continue;
                }

                let way = match &mut plan.peers {
                    Some(peers) => {
                        let site = Site { internal: &plan.local_addresses, external, links };
                        Some(wireguard::way(node, *pods, &site, peers))
                    }
                    None => gateway(node, pods.family(), links, routers)
                        .map(RouteKind::Gateway)
                        .or_else(|| endpoint(node, &plan.local_addresses).map(RouteKind::Tunnel)),
                };
                // The node has not reported its addresses yet.
                let Some(mut way) = way else { continue };

                // A direct route is a path, which may use the tunnel instead. Only a reply leads
                // back from the tunnel, so both ends must answer.
                if let RouteKind::Gateway(gateway) = way
                    && let Some(routing) =
                        pair_routing([local_routing, node.routing], server_routing)
                    && let Some(path) = plan.path((name, node), *pods, gateway, routing)
                    && (path.router.is_none() || (probes_routers && node.answers_routed_probes))
                {
                    way = plan.add_path(path, node, selection);
                }

                if matches!(way, RouteKind::Tunnel(_) | RouteKind::WireGuard) {
                    plan.far.extend(&node.addresses);

                    // Only one address, because a node may report any number of them.
                    let address = node.internal.iter().find(|ip| Family::of(**ip) == pods.family());
                    let address = address.filter(|address| exclusive.contains(address));
                    replies.extend(address.map(|address| (node, *address, way)));
                }
                plan.routes.insert(PodRoute { pods: *pods, way });
            }
        }

        for (node, address, way) in replies {
            plan.add_reply_route(node, address, way);
        }
        plan
    }

    /// The addresses that exactly one node reports, outside all Pod CIDRs. A node writes its own
    /// status, and must not get another's packets by reporting their address.
    fn exclusive_addresses(&self) -> BTreeSet<IpAddr> {
        let mut claims: BTreeMap<IpAddr, usize> = BTreeMap::new();
        let mut pod_ranges: BTreeMap<IpAddr, Cidr> = BTreeMap::new();
        for (_, node) in self.iter() {
            pod_ranges.extend(node.pod_cidrs.iter().map(|pods| (pods.network(), *pods)));
            for address in &node.addresses {
                *claims.entry(*address).or_default() += 1;
            }
        }

        claims.retain(|address, count| {
            let nearest = pod_ranges.range(..=*address).next_back();
            *count == 1 && nearest.is_none_or(|(_, pods)| !pods.contains(*address))
        });
        claims.into_keys().collect()
    }

    /// A plan with the node's own ranges and addresses, and no routes yet.
    fn local_plan(&self, node_name: &str, links: &[Cidr]) -> RoutePlan {
        let mut plan = RoutePlan::default();
        let Some((_, node)) = self.iter().find(|(name, _)| *name == node_name) else { return plan };

        plan.own_pods = node.pod_cidrs.clone();
        plan.local_addresses = node.internal.clone();
        // With a WireGuard key, the plan has peers, and all routes use them.
        plan.peers = node.key.is_some().then(Vec::new);

        // An InternalIP on none of the links may be translated to an unlisted address.
        if node.internal.iter().all(|ip| links.iter().any(|link| link.contains(*ip))) {
            plan.tunnel_destinations.extend(&node.addresses);
        }
        plan
    }
}

/// The setting between two nodes; `None` unless both answer probes. Nodes without a preference
/// follow the servers, because k3s has `flannel-backend` only there.
fn pair_routing(ends: [Option<PodRouting>; 2], servers: Option<PodRouting>) -> Option<PodRouting> {
    match ends[0]?.max(ends[1]?) {
        PodRouting::Auto => servers.or(Some(PodRouting::Auto)),
        routing => Some(routing),
    }
}

/// The next hop to a node: its first on-link address, or else this node's first router if both
/// nodes have routers.
fn gateway(node: &Node, family: Family, links: &[Cidr], routers: &[IpAddr]) -> Option<IpAddr> {
    let of_family = |address: &IpAddr| Family::of(*address) == family;
    let routers = if node.routers.iter().any(of_family) { routers } else { &[] };
    let mut candidates = node.internal.iter().chain(routers).copied().filter(of_family);
    candidates.find(|address| links.iter().any(|link| link.contains(*address)))
}

/// A node's tunnel endpoint: its first address of a family that both nodes have.
pub(crate) fn endpoint(node: &Node, local_addresses: &[IpAddr]) -> Option<IpAddr> {
    let has_family = |address: &&IpAddr| {
        local_addresses.iter().any(|local| local.is_ipv4() == address.is_ipv4())
    };
    node.internal.iter().find(has_family).or(node.internal.first()).copied()
}
