//! The load balancer speaker: elects a node per address and announces it by ARP, NDP or BGP.
//!
//! [`Cluster`] consumes watch events and ranks the candidate nodes for each address. [`Peers`]
//! tracks which are alive: heartbeats detect a dead node within a second, the API after forty.
//! [`Layer2`] holds this node's addresses, answers ARP and NDP for them, and schedules gratuitous
//! announcements. [`bgp::Session`] advertises addresses to a router.
//!
//! Time is passed in as the duration since an arbitrary origin, the same for all calls.
#![no_std]

extern crate alloc;

pub mod bgp;
mod cluster;
mod frames;
mod heartbeat;
mod layer2;
mod table;

pub use cluster::{Cluster, MAX_CANDIDATES};
pub use frames::{Mac, solicited_node_group};
pub use heartbeat::{Heartbeat, INTERVAL, Peer, Peers};
pub use layer2::{Duties, Layer2, Reaction};

/// The time since an arbitrary origin.
pub type Time = core::time::Duration;
