//! The table's sets and maps, each defined once for both IP families.

use alloc::vec::Vec;
use core::fmt::{self, Display};

use crate::nft::Field;
use knarr_api_core::ip::Family;

/// The purpose of a set or map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Cluster addresses of Services.
    ClusterIps,
    /// Addresses of the cluster's nodes.
    NodeIps,
    /// Dispatches packets addressed to a Service.
    Services,
    /// The endpoints of Services, numbered.
    Endpoints,
    /// The verdict for Services without endpoints.
    NoEndpoints,
    /// Load balancer addresses with source ranges.
    Firewall,
    /// The allowed source ranges of those addresses.
    Sources,
    /// Connections of an endpoint with itself.
    Hairpin,
    /// Session affinity: maps an endpoint's index to its stable id.
    Names,
    /// Session affinity: maps a client to its endpoint's id.
    Clients,
    /// Session affinity: maps an id to its endpoint.
    Kept,
    /// Local endpoints that remain valid for session affinity under a Local traffic policy.
    KeptLocal,
    /// Forwarding of host ports to a Pod (`hostPort`).
    HostPorts,
    /// The port where tunnels from other nodes end.
    TunnelPort,
    /// Addresses of nodes that tunnels lead to.
    FarNodes,
    /// Addresses of nodes that may send to the tunnel.
    TunnelPeers,
    /// Numbered lists of addresses.
    Addresses,
    /// Numbered lists of address ranges.
    Networks,
    /// Numbered lists of port ranges.
    PortRanges,
    /// Local Pods that are isolated for ingress.
    IsolatedIngress,
    /// Their allowed ingress ports, as a list number.
    IngressPorts,
    /// Local Pods that are isolated for egress.
    IsolatedEgress,
    /// Their allowed egress ports, as a list number.
    EgressPorts,
    /// Port lists, each entry with the number of a peer list. Single ports are kept out of the
    /// interval map, which the kernel copies on every change.
    AllowedPorts,
    /// Likewise for port ranges.
    AllowedPortRanges,
    /// Likewise for all remaining ports.
    AllowedOtherPorts,
    /// The Pod addresses in each peer list.
    AllowedPods,
    /// Lists of peers: ranges of addresses.
    AllowedBlocks,
    /// The peer lists that match every address.
    AllowedEverybody,
    /// Hairpin traffic of isolated Pods.
    SelfTraffic,
    /// The local Pods that ClusterNetworkPolicies apply to.
    Subjects,
    /// Maps a Pod or node address to its class of ClusterNetworkPolicy rules.
    PeerClasses,
    /// The class of all other addresses, as intervals, for all protocols.
    NetworkClasses,
    /// The Admin tier: maps a source class and a local Pod to a port table number.
    AdminIngress,
    /// The Admin tier for connections to a class.
    AdminEgress,
    /// The Baseline tier for connections from a class.
    BaselineIngress,
    /// The Baseline tier for connections to a class.
    BaselineEgress,
    /// The port tables: the verdict for each port.
    Decisions,
    /// The connections that were recently dropped at their client.
    DroppedEgress,
    /// The connections that were recently dropped at their server.
    DroppedIngress,
    /// Limits the rate at which each client adds to the dropped connections.
    DropsBySource,
    /// Likewise for each server.
    DropsByDestination,
}

/// A set or map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Set {
    /// The purpose of a set or map.
    pub role: Role,
    /// The family of its addresses.
    pub family: Family,
}

/// The data structure that holds a set's elements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// A set.
    Set,
    /// A set of ranges in each field.
    Ranges,
    /// A map to data.
    Map,
    /// A map of ranges in each field to data.
    RangeMap,
    /// A set or map that packets update, with timeouts.
    Dynamic,
    /// A map to verdicts.
    Verdicts,
    /// A map of ranges in each field to verdicts.
    RangeVerdicts,
}

/// The kernel's definition of a set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetSchema {
    /// Fields of the key.
    pub key: Vec<Field>,
    /// Fields of the data, if it has some.
    pub data: Vec<Field>,
    /// The data structure that holds a set's elements.
    pub shape: Shape,
}

const ROLES: [(Role, &str); 42] = [
    (Role::ClusterIps, "cluster-ips"),
    (Role::NodeIps, "node-ips"),
    (Role::Services, "services"),
    (Role::Endpoints, "endpoints"),
    (Role::NoEndpoints, "no-endpoints"),
    (Role::Firewall, "firewall"),
    (Role::Sources, "sources"),
    (Role::Hairpin, "hairpin"),
    (Role::Names, "names"),
    (Role::Clients, "clients"),
    (Role::Kept, "kept"),
    (Role::KeptLocal, "kept-local"),
    (Role::HostPorts, "host-ports"),
    (Role::TunnelPort, "tunnel-port"),
    (Role::FarNodes, "far-nodes"),
    (Role::TunnelPeers, "tunnel-peers"),
    (Role::Addresses, "addresses"),
    (Role::Networks, "networks"),
    (Role::PortRanges, "port-ranges"),
    (Role::IsolatedIngress, "isolated-ingress"),
    (Role::IngressPorts, "ingress-ports"),
    (Role::IsolatedEgress, "isolated-egress"),
    (Role::EgressPorts, "egress-ports"),
    (Role::AllowedPorts, "allowed-ports"),
    (Role::AllowedPortRanges, "allowed-port-ranges"),
    (Role::AllowedOtherPorts, "allowed-other-ports"),
    (Role::AllowedPods, "allowed-pods"),
    (Role::AllowedBlocks, "allowed-blocks"),
    (Role::AllowedEverybody, "allowed-everybody"),
    (Role::SelfTraffic, "itself"),
    (Role::Subjects, "subjects"),
    (Role::PeerClasses, "peer-classes"),
    (Role::NetworkClasses, "network-classes"),
    (Role::AdminIngress, "admin-ingress"),
    (Role::AdminEgress, "admin-egress"),
    (Role::BaselineIngress, "baseline-ingress"),
    (Role::BaselineEgress, "baseline-egress"),
    (Role::Decisions, "decisions"),
    (Role::DroppedEgress, "dropped-egress"),
    (Role::DroppedIngress, "dropped-ingress"),
    (Role::DropsBySource, "drops-by-source"),
    (Role::DropsByDestination, "drops-by-destination"),
];

/// Identifies one of knarr's nftables tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableKind {
    /// The Service table.
    Services,
    /// The `hostPort` table.
    HostPorts,
    /// The table for tunnels between nodes.
    Tunnels,
    /// The network policy table.
    Policies,
    /// The anti-spoofing table for Pods' source addresses.
    Sources,
    /// The table that keeps the node from routing for other machines.
    Transit,
    /// The table that filters connections from outside the cluster.
    Exposure,
}

impl TableKind {
    /// All of them.
    pub const ALL: [Self; 7] = [
        Self::Services,
        Self::HostPorts,
        Self::Tunnels,
        Self::Policies,
        Self::Sources,
        Self::Transit,
        Self::Exposure,
    ];

    /// Whether network policies depend on the table.
    pub fn enforces_policies(self) -> bool {
        matches!(self, Self::Policies | Self::Sources)
    }

    /// The sets and maps of the table.
    pub fn sets(self) -> impl Iterator<Item = Set> {
        // Roles are ordered by table, with Services first and policies last.
        let has = move |role: &Role| match self {
            Self::Services => *role < Role::HostPorts,
            Self::HostPorts => matches!(role, Role::HostPorts | Role::Hairpin),
            Self::Tunnels => matches!(role, Role::TunnelPort | Role::FarNodes | Role::TunnelPeers),
            Self::Exposure => {
                matches!(role, Role::NodeIps | Role::Addresses | Role::Networks | Role::PortRanges)
            }
            Self::Policies => *role >= Role::IsolatedIngress,
            Self::Sources | Self::Transit => false,
        };
        let roles = ROLES.iter().map(|(role, _)| *role).filter(has);
        roles.flat_map(|role| Family::ALL.map(|family| Set { role, family }))
    }
}

impl Set {
    /// The kernel's definition of a set.
    pub fn schema(self) -> SetSchema {
        use Field::{Index, Port, Protocol};
        let address = Field::Address(self.family);

        let (key, data, shape): (&[Field], &[Field], Shape) = match self.role {
            Role::ClusterIps
            | Role::NodeIps
            | Role::FarNodes
            | Role::TunnelPeers
            | Role::IsolatedIngress
            | Role::IsolatedEgress
            | Role::Subjects => (&[address], &[], Shape::Set),
            Role::TunnelPort => (&[Protocol, Port], &[], Shape::Set),
            Role::Services | Role::NoEndpoints => {
                (&[address, Protocol, Port], &[], Shape::Verdicts)
            }
            Role::Endpoints | Role::Kept | Role::KeptLocal => {
                (&[address, Protocol, Port, Index], &[address, Port], Shape::Map)
            }
            Role::HostPorts => (&[address, Protocol, Port], &[address, Port], Shape::Map),
            Role::Names => (&[address, Protocol, Port, Index], &[Index], Shape::Map),
            Role::Firewall => (&[address, Protocol, Port], &[], Shape::Set),
            Role::Sources => (&[address, Protocol, Port, address], &[], Shape::Ranges),
            Role::IngressPorts | Role::EgressPorts | Role::PeerClasses => {
                (&[address], &[Index], Shape::Map)
            }
            // The protocol is in the key because the kernel stores single-field intervals
            // differently.
            Role::NetworkClasses => (&[address, Protocol], &[Index], Shape::RangeMap),
            Role::AdminIngress
            | Role::AdminEgress
            | Role::BaselineIngress
            | Role::BaselineEgress => (&[Index, address], &[Index], Shape::Map),
            Role::Decisions => (&[Index, Protocol, Port], &[], Shape::RangeVerdicts),
            Role::AllowedPorts => (&[Index, Protocol, Port], &[Index], Shape::Map),
            Role::AllowedPortRanges => (&[Index, Protocol, Port], &[Index], Shape::RangeMap),
            Role::AllowedOtherPorts => (&[Index], &[Index], Shape::Map),
            Role::AllowedPods | Role::Addresses => (&[Index, address], &[], Shape::Set),
            Role::AllowedBlocks | Role::Networks => (&[Index, address], &[], Shape::Ranges),
            Role::PortRanges => (&[Index, Protocol, Port], &[], Shape::Ranges),
            Role::AllowedEverybody => (&[Index], &[], Shape::Set),
            Role::SelfTraffic => (&[address, address], &[], Shape::Set),
            Role::Hairpin => (&[address, address, Protocol, Port], &[], Shape::Set),
            Role::DroppedEgress | Role::DroppedIngress => {
                (&[address, address, Protocol, Port], &[], Shape::Dynamic)
            }
            Role::DropsBySource | Role::DropsByDestination => (&[address], &[], Shape::Dynamic),
            Role::Clients => (&[address, address, Protocol, Port], &[Index], Shape::Dynamic),
        };
        SetSchema { key: key.to_vec(), data: data.to_vec(), shape }
    }
}

impl Display for Set {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = ROLES.iter().find(|(role, _)| *role == self.role).map_or("", |(_, name)| name);
        write!(f, "{name}-{}", if self.family == Family::V4 { 4 } else { 6 })
    }
}
