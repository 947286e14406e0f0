//! Decides how a node reaches the Pods of other nodes, without IO: directly, through the VXLAN
//! tunnel or through WireGuard.
//!
//! [`NodeTable`] consumes the watch events of Nodes, [`paths`] probes which transports work, and
//! [`RoutePlan`] has the routes and peers that the caller programs.
#![no_std]

extern crate alloc;

mod nodes;
pub mod paths;
mod routes;
mod tunnel;
mod wireguard;

pub use nodes::{MAX_SOURCE_ADDRESSES, NodeTable, SOURCE_ADDRESSES};
pub use routes::{LINKS, POD_ROUTERS, PodRoute, RouteKind, RoutePlan};
pub use tunnel::{REPLY_MARK, TUNNEL_PORT, tunnel_rules};
pub use wireguard::{Peer, PublicKey, WIREGUARD_ENDPOINTS, WIREGUARD_KEY, WIREGUARD_PORT};
