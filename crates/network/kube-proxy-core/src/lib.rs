//! The logic of kube-proxy: the Service model shared by packet rules and DNS, and nftables rules.
//!
//! [`Services`] consumes watch events, reports which Services changed, and returns a Service with
//! its endpoints. [`Rules`] tracks what is programmed in the kernel and computes the additions and
//! removals for each change, as values that print like `nft`.
//!
//! The caller must apply each [`Delta`] as one transaction, in order, and reload
//! [`Rules::everything`] if one fails.
#![no_std]

extern crate alloc;

mod chains;
mod conntrack;
mod decode;
pub mod drift;
mod endpoint_selection;
pub mod gateway_service;
mod health;
pub mod host_firewall;
mod host_ports;
pub mod links;
pub mod loopback;
mod model;
pub mod nft;
mod nodes;
pub mod paths;
mod policies;
pub mod primary;
mod routes;
mod rules;
pub mod sets;
mod sources;
mod tunnel;
mod wireguard;

pub use conntrack::{Flow, captured, stale};
pub use endpoint_selection::NodeTopology;
pub use health::{LocalEndpoints, ProxyHealth};
pub use host_ports::{HostPort, HostPorts, host_ports, outdated};
pub use knarr_api_core::ip::{Cidr, Family};
pub use knarr_network_api_core::reserved_ports::ReservedPorts;
pub use model::{
    Endpoint, EndpointPort, Key, MAX_SERVICE_SIZE, Policy, Protocol, Service, ServicePort,
    ServiceType, Services, Slice, Target, reserved_ports_key,
};
pub use nodes::NodeTable;
pub use policies::{
    Access, Connection, DROP_RETENTION, Direction, DropRecording, GATEWAY_MARK, LocalPod,
    NamedPort, Policies, TooLarge,
};
pub use routes::{LINKS, POD_ROUTERS, PodRoute, RouteKind, RoutePlan};
pub use rules::{Config, Delta, Nodes, Rules};
pub use sources::source_rules;
pub use tunnel::{REPLY_MARK, TUNNEL_PORT, tunnel_rules};
pub use wireguard::{Peer, PublicKey, WIREGUARD_ENDPOINTS, WIREGUARD_KEY, WIREGUARD_PORT};
