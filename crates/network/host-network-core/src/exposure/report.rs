//! A node's exposure report, for `knarr why` and `knarr trace`.

use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::ip::Cidr;
use serde::{Deserialize, Serialize};

use super::firewall::Firewall;

/// The Node's annotation with a [`Report`].
pub const REPORT: &str = "knarr.io/exposure";
/// The most bytes of that annotation.
const MAX_LENGTH: usize = 32 << 10;

/// The rules that a node applies to machines outside the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Report {
    /// The host's firewall, as it applies to published ports.
    #[serde(skip_serializing_if = "Firewall::is_open")]
    pub firewall: Firewall,
    /// Whether rules were left out of `firewall` because of its size.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub is_truncated: bool,
    /// The interface with the default route, on which most clients arrive.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub uplink: String,
    /// The ports that are open only because an upgrade kept them so.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub kept_ports: Vec<String>,
    /// The ranges that may connect to Pod addresses and cluster IPs; `None` for all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub routed_clients: Option<Vec<String>>,
}

impl Report {
    /// Reads the annotation's value.
    pub fn parse(annotation: &str) -> Option<Self> {
        serde_json::from_str(annotation).ok()
    }

    /// The annotation's value.
    pub fn annotation(mut self) -> String {
        let text = |report: &Self| serde_json::to_string(report).expect("its keys are strings");

        // Lists of banned clients make a firewall large, and go first.
        if text(&self).len() > MAX_LENGTH {
            self.is_truncated = true;
            for filter in &mut self.firewall.0 {
                let family = filter.family();
                for (_, entries) in &mut filter.links {
                    entries.retain(|it| !it.blocks() || it.region.has_most_sources(family));
                }
            }
        }
        if text(&self).len() > MAX_LENGTH {
            (self.firewall, self.kept_ports) = Default::default();
        }
        text(&self)
    }

    /// Whether a client with a route reaches Pod addresses and cluster IPs.
    pub fn admits_routed(&self, client: IpAddr) -> bool {
        let has_client = |range: &String| range.parse().is_ok_and(|it: Cidr| it.contains(client));
        self.routed_clients.as_ref().is_none_or(|ranges| ranges.iter().any(has_client))
    }
}
