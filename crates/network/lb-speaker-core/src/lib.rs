//! The load balancer speaker: elects a node per address and announces it by ARP, NDP or BGP.
//!
//! [`Cluster`] consumes watch events and ranks the candidate nodes for each address. [`Peers`]
//! tracks their heartbeats, which carry each node's [`HealthCheck`], and [`Duties`] elects one.
//! [`Layer2`] holds this node's addresses, answers ARP and NDP for them, and schedules gratuitous
//! announcements and probes. [`bgp::Session`] advertises addresses to a router. The servers'
//! [`virtual_ip`] uses [`Layer2`] too.
//!
//! Time is passed in as the duration since an arbitrary origin, the same for all calls.
#![no_std]

extern crate alloc;

pub mod bgp;
mod cluster;
mod election;
mod frames;
mod health;
mod heartbeat;
mod layer2;
mod status;
mod table;
pub mod virtual_ip;
mod withheld;

pub use cluster::{Cluster, EXCLUDED, Exclusion, MAX_CANDIDATES};
pub use election::Duties;
pub use frames::{Mac, solicited_node_group};
pub use health::{Contact, HealthCheck, Host};
pub use heartbeat::{Health, Heartbeat, INTERVAL, Liveness, MAX_HEARTBEAT, Peer, Peers, Report};
pub use layer2::{Due, Layer2, Reaction, Standing};
pub use status::{SPEAKER_STATUS, SpeakerStatus};
pub use withheld::WITHHELD;

/// The time since an arbitrary origin.
pub type Time = core::time::Duration;
