//! Decides a server's right to the virtual IP.
//!
//! The Raft leader holds it. If no leader does, because there is no quorum or the leader has lost
//! that link, the other servers notice on the link itself. They therefore need no quorum, no port
//! and no list of each other.

use core::time::Duration;

use knarr_gostd_core::fnv::fnv64a;
use serde::{Deserialize, Serialize};

use crate::frames::Mac;
use crate::layer2::Standing;

/// How long the address may be unanswered before a server with a working API takes it, and before
/// one with only a gateway does. [`SPREAD_MILLIS`] keeps the two apart.
const FOLLOWER_WAIT: Duration = Duration::from_millis(800);
const GATEWAY_WAIT: Duration = Duration::from_millis(1300);
/// The range of the further wait by which equal servers avoid taking over at the same moment.
const SPREAD_MILLIS: u64 = 300;

/// The state of a server's API.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ApiState {
    /// It does not run, or has no quorum.
    #[default]
    Down,
    /// It runs, but another server should get its clients.
    OutOfService,
    /// It works through a leader.
    Follower,
    /// It leads its group, or has none.
    Leader,
}

/// A candidate for the virtual IP.
#[derive(Clone, Copy, Debug)]
pub struct Server {
    /// The state of its API.
    pub api: ApiState,
    /// Whether its gateway serves.
    pub has_gateway: bool,
    /// Whether its link to the address's network has a carrier.
    pub has_carrier: bool,
    /// The MAC address of that link.
    pub mac: Mac,
}

impl Server {
    /// `None` if it must not have the address.
    pub fn standing(self) -> Option<Standing> {
        let wait = match self.api {
            // Without a carrier too: clients on its own machine use the address.
            ApiState::Leader => return Some(Standing::Holder),
            _ if !self.has_carrier => return None,
            ApiState::Follower => FOLLOWER_WAIT,
            ApiState::Down if self.has_gateway => GATEWAY_WAIT,
            ApiState::Down | ApiState::OutOfService => return None,
        };

        let spread = Duration::from_millis(fnv64a(&self.mac) % SPREAD_MILLIS);
        Some(Standing::Fallback { wait: wait + spread, asks_first: true })
    }
}
