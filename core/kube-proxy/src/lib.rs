//! What Services mean for packets and names: the model that both are planned from.
//!
//! [`Services`] is fed with watch items and says which Services changed; who plans asks it for a
//! Service and its endpoints. [`Rules`] holds what the kernel has been told of them and says,
//! change by change, what is to be added and removed, as values that print like `nft`.
//!
//! The caller's duties: carry each [`Delta`] out as one transaction, in order; when one fails, load
//! [`Rules::everything`] anew.
#![no_std]

extern crate alloc;

mod chains;
mod conntrack;
mod decode;
pub mod drift;
mod endpoint_selection;
mod health;
pub mod host_firewall;
mod host_ports;
pub mod links;
mod model;
pub mod nft;
mod nodes;
mod policies;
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
pub use knarr_api_core::reserved_ports::ReservedPorts;
pub use model::{
    Endpoint, EndpointPort, Key, Policy, Protocol, Service, ServicePort, ServiceType, Services,
    Slice, Target, reserved_ports_key,
};
pub use nodes::NodeTable;
pub use policies::{
    Access, Connection, Direction, GATEWAY_MARK, LocalPod, NamedPort, Policies, TooLarge,
};
pub use routes::{LINKS, POD_ROUTERS, PodRoute, RoutePlan, Way};
pub use rules::{Config, Delta, Nodes, Rules};
pub use sources::source_rules;
pub use tunnel::{TUNNEL_PORT, tunnel_rules};
pub use wireguard::{Peer, PublicKey, WIREGUARD_KEY, WIREGUARD_PORT};
