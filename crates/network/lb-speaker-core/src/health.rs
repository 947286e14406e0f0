//! A node's assessment of itself, for its [`Report`].
//!
//! Whether rules are current is judged by revisions, not by the connection to the API: without a
//! quorum nothing changes, so no node is stale and no address moves. The API is asked only when all
//! peers are silent: of two nodes that have lost each other, it tells which one is cut off.

use alloc::vec::Vec;
use core::time::Duration;

use knarr_api_core::ip::Cidr;

use crate::Time;
use crate::cluster::Cluster;
use crate::heartbeat::{Health, MAX_NETWORKS, Peers, Report, SILENCE};

/// How long a node may lack a route or a change that another has, or be isolated before it tells
/// its routers. A moved address breaks its connections, so a busy node gets more time than a dead
/// one.
const MAX_LAG: Duration = Duration::from_secs(2);

/// After this much silence a node stops defending its addresses, unless it reaches the API. That is
/// before a standby takes over.
const DOUBT_AFTER: Duration = Duration::from_millis(350);

/// Whether a node is known to be in touch with the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contact {
    /// It hears a peer, expects none, or reaches the API.
    Confirmed,
    /// None of that is shown.
    Doubtful,
}

/// What a node knows of its own machine.
#[derive(Clone, Copy, Debug)]
pub struct Host<'a> {
    /// The networks of the links that have a carrier.
    pub live_networks: &'a [Cidr],
    /// Whether the last write of the Service rules has failed.
    pub are_rules_failing: bool,
    /// See [`Cluster::lacks_route`].
    pub lacks_route: bool,
    /// Whether an API server was ready, if it was asked since [`HealthCheck::needs_api_check`].
    pub reaches_api: Option<bool>,
}

/// Assesses the local node.
#[derive(Clone, Debug, Default)]
pub struct HealthCheck {
    /// Since when a heartbeat could have arrived.
    expecting_since: Option<Time>,
    is_silent: bool,
    /// A revision that this node lacks, and since when it knows that.
    missing: Option<(u64, Time)>,
    lacks_route_since: Option<Time>,
    isolated_since: Option<Time>,
    is_last_resort: bool,
}

impl HealthCheck {
    /// Whether the caller has to ask the API for [`Host::reaches_api`].
    pub fn needs_api_check(&self) -> bool {
        self.is_silent
    }

    /// Whether BGP routers should prefer other nodes, as of the last report.
    pub fn is_last_resort(&self) -> bool {
        self.is_last_resort
    }

    /// The node's report at this time.
    pub fn report(
        &mut self,
        cluster: &Cluster,
        peers: &Peers,
        host: Host<'_>,
        now: Time,
    ) -> (Report, Contact) {
        let is_behind = self.is_behind(cluster.revisions().seen, peers.newest_change(now), now);
        self.lacks_route_since = host.lacks_route.then(|| self.lacks_route_since.unwrap_or(now));
        let lacks_route = self.lacks_route_since.is_some_and(|since| now >= since + MAX_LAG);

        let silence = self.silence(cluster, peers, now);
        self.is_silent = silence >= DOUBT_AFTER;
        let contact = match self.is_silent && host.reaches_api != Some(true) {
            true => Contact::Doubtful,
            false => Contact::Confirmed,
        };

        let is_isolated = silence >= SILENCE && host.reaches_api == Some(false);
        let is_stale = is_behind || lacks_route || host.are_rules_failing;
        self.isolated_since = is_isolated.then(|| self.isolated_since.unwrap_or(now));
        // Losing the peers that showed a node to be behind does not make it current.
        self.is_last_resort = is_stale
            || self.isolated_since.is_some_and(|since| now >= since + MAX_LAG)
            || (self.is_last_resort && contact == Contact::Doubtful);

        let health = if is_isolated {
            Health::Isolated
        } else if is_stale {
            Health::StaleRules
        } else {
            Health::Healthy
        };

        let is_used = |network: &Cidr| cluster.layer2().any(|(ip, _)| network.contains(ip));
        let used = host.live_networks.iter().copied().filter(is_used);
        let networks = Vec::from_iter(used.take(MAX_NETWORKS));
        (Report { health, last_change: cluster.revisions().last_change, networks }, contact)
    }

    /// For how long it has expected a heartbeat in vain.
    fn silence(&mut self, cluster: &Cluster, peers: &Peers, now: Time) -> Duration {
        let mut rivals = cluster.own_elections().flat_map(|(_, candidates)| candidates);
        let has_rival = rivals.any(|name| name != cluster.node_name() && cluster.is_ready(name));
        if !has_rival && !cluster.has_ready_bgp_neighbour() {
            self.expecting_since = None;
            return Duration::ZERO;
        }

        let quiet_since = peers.heard_at().max(*self.expecting_since.get_or_insert(now));
        now.saturating_sub(quiet_since)
    }

    /// Once a node is behind, it stays so until it has caught up in full.
    fn is_behind(&mut self, seen: u64, newest: u64, now: Time) -> bool {
        let is_overdue = |since: Time| now.saturating_sub(since) >= MAX_LAG;

        self.missing = match self.missing {
            _ if seen >= newest => None,
            Some((revision, since)) if seen < revision || is_overdue(since) => self.missing,
            _ => Some((newest, now)),
        };
        self.missing.is_some_and(|(_, since)| is_overdue(since))
    }
}
