//! Decides which candidate answers for an address: the one that can deliver the most, and among
//! equals the first in the address's ranking.
//!
//! Nodes that hear each other's reports agree. About any other node they can only guess, so they
//! leave the decision to the link: see [`Standing::Fallback`].

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use core::cmp::Reverse;
use core::net::IpAddr;

use crate::Time;
use crate::cluster::Cluster;
use crate::health::Contact;
use crate::heartbeat::{Health, INTERVAL, Liveness, Peer, Peers, Report, SILENCE};
use crate::layer2::Standing;

/// This node's role for the addresses announced by ARP and NDP.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Duties {
    /// The addresses that no other node is known to answer for.
    pub addresses: BTreeMap<IpAddr, Standing>,
    /// The candidates that rank below this node for some address.
    pub successors: BTreeSet<Peer>,
    /// The candidates that rank above it for some address.
    pub predecessors: BTreeSet<Peer>,
    /// The nodes with which it exchanges reports only to assess itself, for BGP.
    pub neighbours: BTreeSet<Peer>,
}

impl Duties {
    /// Computes the local node's duties from the report that it sends. A NotReady candidate counts
    /// while it sends heartbeats: it may only be cut off from the API.
    pub fn of(cluster: &Cluster, peers: &Peers, own: &Report, contact: Contact, now: Time) -> Self {
        let mut duties = Self::default();
        if !cluster.is_ready(cluster.node_name()) {
            return duties;
        }

        duties.neighbours.extend(cluster.bgp_neighbours());
        for (address, candidates) in cluster.own_elections() {
            let rank = candidates.iter().take_while(|name| *name != cluster.node_name()).count();
            let election = Election { cluster, peers, own, contact, now, address, rank };
            duties.addresses.extend(election.standing(candidates).map(|it| (address, it)));

            let peer = |name: &String| cluster.peer(name);
            duties.predecessors.extend(candidates[..rank].iter().filter_map(peer));
            duties.successors.extend(candidates[rank + 1..].iter().filter_map(peer));
        }
        duties
    }

    /// The nodes that get its reports, each once.
    pub fn peers(&self) -> impl Iterator<Item = &Peer> {
        let is_candidate =
            |peer| self.predecessors.contains(peer) || self.successors.contains(peer);
        let others = self.neighbours.iter().filter(move |peer| !is_candidate(*peer));
        self.predecessors.union(&self.successors).chain(others)
    }
}

/// How another candidate bears on this node, from least to most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rival {
    /// It is gone, or delivers less.
    Out,
    /// It would win, but its heartbeats have stopped.
    PresumedDead,
    /// It would win if it works, and has not said so.
    Unconfirmed,
    /// It reports that it wins.
    Winner,
}

/// One address, from the local node's point of view.
struct Election<'a> {
    cluster: &'a Cluster,
    peers: &'a Peers,
    own: &'a Report,
    contact: Contact,
    now: Time,
    address: IpAddr,
    /// The local node's position among the candidates.
    rank: usize,
}

impl Election<'_> {
    /// `None` for a standby.
    fn standing(&self, candidates: &[String]) -> Option<Standing> {
        let others = candidates.iter().enumerate().filter(|(rank, _)| *rank != self.rank);
        let strongest = others.map(|(rank, name)| self.rival(name, rank)).max();

        // Candidates that cannot hear each other must not take over at the same moment.
        let wait = SILENCE + 2 * INTERVAL * u32::try_from(self.rank).unwrap_or(u32::MAX);
        let is_able = self.own.health == Health::Healthy && self.contact == Contact::Confirmed;
        match strongest.unwrap_or(Rival::Out) {
            Rival::Winner => None,
            Rival::Unconfirmed => Some(Standing::Fallback { wait, asks_first: true }),
            Rival::Out if is_able => Some(Standing::Holder),
            Rival::Out | Rival::PresumedDead => {
                Some(Standing::Fallback { wait, asks_first: false })
            }
        }
    }

    fn rival(&self, name: &str, rank: usize) -> Rival {
        let Some(peer) = self.cluster.peer(name) else { return Rival::Out };
        let own_link = self.has_link(self.own);
        let is_ready = self.cluster.is_ready(name);

        let rival = match self.peers.liveness(peer.address, self.now) {
            Liveness::Reporting(report) => {
                let ability = (self.has_link(report), report.health, Reverse(rank));
                let wins = ability > (own_link, self.own.health, Reverse(self.rank));
                return if wins { Rival::Winner } else { Rival::Out };
            }
            // An earlier release answers by its rank alone, even from another subnet.
            Liveness::Alive => Rival::Unconfirmed,
            Liveness::Unheard if is_ready => Rival::Unconfirmed,
            Liveness::Silent if is_ready => Rival::PresumedDead,
            Liveness::Unheard | Liveness::Silent | Liveness::Left => return Rival::Out,
        };

        let link = self.cluster.is_on_network(name, self.address).unwrap_or(own_link);
        if (link, Reverse(rank)) > (own_link, Reverse(self.rank)) { rival } else { Rival::Out }
    }

    fn has_link(&self, report: &Report) -> bool {
        report.networks.iter().any(|network| network.contains(self.address))
    }
}
