//! The logic of the built-in CNI plugins: parsing a call, allocating addresses, generating packet
//! rules, and encoding the result for each version of the specification.
//!
//! Follows the CNI specification 0.3.0 to 1.1.0. Configuration, results, rules and files match the
//! reference plugins (containernetworking/plugins), so either can undo what the other did.
//! `knarr-cni-plugins` talks to the kernel.
#![no_std]

extern crate alloc;

mod bandwidth;
mod call;
mod dhcp;
mod firewall;
mod host_local;
mod interface;
mod masquerade;
mod portmap;
mod result;
mod rules;
mod static_addresses;
mod tuning;

pub use bandwidth::{Limit, Limits, ifb_name};
pub use call::{Call, Command, Failure, VERSIONS, parse, supported};
pub use dhcp::{DhcpConfig, DhcpEvent, DhcpExchange, Lease, PAUSES, client_id};
pub use firewall::firewall;
pub use host_local::{Addresses, Offer};
pub use interface::{
    BridgeConfig, DeviceConfig, LinkConfig, PortVlan, PtpConfig, SourceRoutingConfig, UpperConfig,
    VrfConfig, default_gateways,
};
pub use knarr_api_core::ip::IpNet;
pub use masquerade::{masquerade, masquerade_chain};
pub use portmap::{PortMap, port_map, port_map_chains};
pub use result::{Dns, Interface, Ip, Route, Success};
pub use rules::{Chain, Match, Place, Rule, Sense, Table, Target, hash};
pub use static_addresses::static_addresses;
pub use tuning::{LinkSettings, Tuning, is_allowed, sysctl_path};
