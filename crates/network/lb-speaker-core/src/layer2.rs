//! Layer 2 mode: the addresses for which this node answers ARP and NDP.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::net::IpAddr;
use core::time::Duration;

use crate::Time;
use crate::cluster::Cluster;
use crate::frames::{self, Mac, Message, Question};
use crate::heartbeat::{Peer, Peers};

/// The number of announcements of a new address, because frames may be lost.
const REPEATS: u8 = 3;
const PAUSE: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
struct PendingAnnouncements {
    left: u8,
    next: Time,
}

/// This node's role for the addresses announced by ARP and NDP.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Duties {
    /// The addresses that this node currently answers for.
    pub addresses: BTreeSet<IpAddr>,
    /// The standbys for this node, to which it sends heartbeats.
    pub successors: BTreeSet<Peer>,
    /// The nodes for which this node is a standby.
    pub predecessors: BTreeSet<Peer>,
}

impl Duties {
    /// Computes the local node's duties. It answers for an address while all higher-ranked
    /// candidates are dead. A NotReady node may still answer, if it is only cut off from the API;
    /// it then keeps sending heartbeats and receives those of higher-ranked nodes.
    pub fn of(cluster: &Cluster, peers: &Peers, now: Time) -> Self {
        let mut duties = Self::default();
        if !cluster.is_ready(cluster.node_name()) {
            return duties;
        }

        for (address, candidates) in cluster.layer2() {
            let rank = candidates.iter().position(|name| name == cluster.node_name());
            let Some(rank) = rank else { continue };

            let before = &candidates[..rank];
            let after = &candidates[rank + 1..];

            if !before.iter().any(|name| is_candidate_answering(cluster, peers, name, now)) {
                duties.addresses.insert(address);
            }
            duties.predecessors.extend(before.iter().filter_map(|name| cluster.peer(name)));
            duties.successors.extend(after.iter().filter_map(|name| cluster.peer(name)));
        }
        duties
    }
}

fn is_candidate_answering(cluster: &Cluster, peers: &Peers, name: &str, now: Time) -> bool {
    let Some(Peer { address, .. }) = cluster.peer(name) else { return false };
    if cluster.is_ready(name) {
        peers.is_alive(address, now)
    } else {
        peers.has_recent_heartbeat(address, now)
    }
}

/// The reaction to a received frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reaction {
    /// Send this frame.
    Answer(Vec<u8>),
    /// Report that another machine claims an address: either a node that missed the last change, or
    /// the address's rightful owner.
    Claimed {
        /// The address.
        address: IpAddr,
        /// The machine's MAC.
        mac: Mac,
    },
}

/// The addresses that this node answers for.
#[derive(Clone, Debug, Default)]
pub struct Layer2 {
    addresses: BTreeMap<IpAddr, PendingAnnouncements>,
}

impl Layer2 {
    /// Sets the addresses to answer for. New ones are announced at once.
    pub fn set(&mut self, addresses: &BTreeSet<IpAddr>, now: Time) {
        self.addresses.retain(|address, _| addresses.contains(address));
        for address in addresses {
            self.addresses
                .entry(*address)
                .or_insert(PendingAnnouncements { left: REPEATS, next: now });
        }
    }

    /// The addresses that this node answers for.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.keys().copied()
    }

    /// Handles a frame about one of the addresses. An address that another machine claims is
    /// announced again, at most once a second.
    pub fn handle(&mut self, frame: &[u8], local_mac: Mac) -> Option<Reaction> {
        match Message::decode(frame)? {
            Message::Question(question @ Question { target, .. }) => {
                let is_local = self.addresses.contains_key(&target);
                is_local.then(|| Reaction::Answer(question.answer(local_mac)))
            }
            Message::Claim { address, mac } => {
                if mac == local_mac {
                    return None;
                }

                let announcing = self.addresses.get_mut(&address)?;
                let is_already_scheduled = announcing.left > 0;
                if is_already_scheduled {
                    return None;
                }
                announcing.left = 1;
                Some(Reaction::Claimed { address, mac })
            }
        }
    }

    /// The addresses to be announced now.
    pub fn due(&mut self, now: Time) -> Vec<IpAddr> {
        let mut due = Vec::new();
        for (address, telling) in &mut self.addresses {
            if telling.left > 0 && telling.next <= now {
                *telling = PendingAnnouncements { left: telling.left - 1, next: now + PAUSE };
                due.push(*address);
            }
        }
        due
    }

    /// The time of the next announcement.
    pub fn deadline(&self) -> Option<Time> {
        let waiting = self.addresses.values().filter(|telling| telling.left > 0);
        waiting.map(|telling| telling.next).min()
    }

    /// The frames that announce an address of the machine `local_mac`.
    pub fn announcements(address: IpAddr, local_mac: Mac) -> Vec<Vec<u8>> {
        frames::announcements(address, local_mac)
    }
}
