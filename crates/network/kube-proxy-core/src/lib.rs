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
mod conntrack_size;
mod decode;
mod endpoint_selection;
pub mod gateway_service;
mod health;
mod host_ports;
pub mod loopback;
mod model;
pub mod nft;
pub mod primary;
mod rules;
pub mod sets;
mod sources;
mod transit;

pub use chains::MASQUERADE;
pub use conntrack::{Flow, captured, stale};
pub use conntrack_size::{ConntrackSize, ConntrackSizing};
pub use endpoint_selection::NodeTopology;
pub use health::{LocalEndpoints, ProxyHealth};
pub use host_ports::{HostPort, HostPorts, host_ports, outdated};
pub use knarr_api_core::ip::{Cidr, Family};
pub use knarr_network_api_core::reserved_ports::ReservedPorts;
pub use model::{
    Endpoint, EndpointPort, Key, MAX_SERVICE_SIZE, Policy, Protocol, Service, ServicePort,
    ServiceType, Services, Slice, Target, reserved_ports_key,
};
pub use rules::{Config, Delta, Nodes, Rules};
pub use sources::source_rules;
pub use transit::{UPLINK_CHAIN, transit_rules};

/// The bit of the packet mark that the gateway sets on its sockets. kube-proxy and CNI's portmap
/// use the three bits above it.
pub const GATEWAY_MARK: u32 = 0x1000;
/// The bit of the conntrack mark of connections to a node port, an external IP or a load balancer.
pub const PUBLISHED_CONNECTION: u32 = 0x2000;
/// The bit of the conntrack mark of connections to a cluster IP from outside the Pod CIDRs.
pub const CLUSTER_IP_CONNECTION: u32 = 0x400;
