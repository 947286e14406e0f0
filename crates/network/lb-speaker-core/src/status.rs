//! What a speaker publishes on its Node, so that `knarr why` can name the holder of an address.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::heartbeat::{Health, Report};

/// The Node's annotation with a [`SpeakerStatus`] as JSON. It lacks the prefix `network.knarr.io/`,
/// whose annotations are sent to every node.
pub const SPEAKER_STATUS: &str = "knarr.io/load-balancer";
/// The most addresses in a status, which keeps it below 50 kB.
const MAX_ADDRESSES: usize = 1024;

/// The state of a node that is a candidate for an address, or speaks BGP.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SpeakerStatus {
    /// The addresses that it answers ARP or NDP for.
    pub addresses: BTreeSet<IpAddr>,
    /// Whether it has further ones.
    pub is_truncated: bool,
    /// Its own assessment.
    pub health: Health,
    /// See [`Report::networks`].
    pub live_networks: Vec<String>,
    /// Why BGP sessions are down, by the name of the BGPPeer.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub failed_sessions: BTreeMap<String, String>,
}

impl SpeakerStatus {
    /// The status of a node that holds these addresses.
    pub fn new(
        addresses: &BTreeSet<IpAddr>,
        report: &Report,
        failed_sessions: BTreeMap<String, String>,
    ) -> Self {
        Self {
            addresses: addresses.iter().copied().take(MAX_ADDRESSES).collect(),
            is_truncated: addresses.len() > MAX_ADDRESSES,
            health: report.health,
            live_networks: report.networks.iter().map(ToString::to_string).collect(),
            failed_sessions,
        }
    }
}
