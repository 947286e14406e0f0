//! Which node announces which load balancer address, and how that is said on the wire.
//!
//! [`Cluster`] is fed with watch items and says for each address which nodes may announce it, best
//! first. [`Peers`] knows which of them live: a dead node is noticed by heartbeats within a second,
//! while the API says so after forty. [`Layer2`] keeps the addresses that this node announces,
//! answers ARP and NDP for them, and says when to tell everybody about a change. [`bgp::Session`]
//! tells a router where addresses are.
//!
//! Time is an argument: how long it is since some moment, the same for all calls.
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

/// How long it is since some moment.
pub type Time = core::time::Duration;
