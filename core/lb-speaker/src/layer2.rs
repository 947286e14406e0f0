//! Layer 2 mode: the addresses for which this node answers ARP and NDP.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;
use core::time::Duration;

use crate::Time;
use crate::cluster::Cluster;
use crate::frames::{self, Mac, Message, Question};
use crate::heartbeat::{Peer, Peers};

/// A new address is announced so often, since frames may be lost.
const REPEATS: u8 = 3;
const PAUSE: Duration = Duration::from_secs(1);

/// What is still to be told about an address.
#[derive(Clone, Copy, Debug)]
struct Telling {
    left: u8,
    next: Time,
}

/// What this node has to do with the addresses that are announced by ARP and NDP.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Duties {
    /// Those that it answers for now.
    pub addresses: BTreeSet<IpAddr>,
    /// Who takes over from it, and wants to hear that it lives.
    pub successors: BTreeSet<Peer>,
    /// Whom it takes over from.
    pub predecessors: BTreeSet<Peer>,
}

impl Duties {
    /// Those of the cluster's own node: it answers for an address while all that come before it are
    /// dead. One that is not ready any more may still answer, since it cannot reach the API: then
    /// it is heard, and hears those before it.
    pub fn of(cluster: &Cluster, peers: &Peers, now: Time) -> Self {
        let mut duties = Self::default();
        if !cluster.is_ready(cluster.own()) {
            return duties;
        }
        let answers = |name: &String| {
            let peer = cluster.peer(name);
            peer.is_some_and(|peer| match cluster.is_ready(name) {
                true => peers.is_alive(peer.address, now),
                false => peers.is_heard(peer.address, now),
            })
        };
        for (address, candidates) in cluster.layer2() {
            let place = candidates.iter().position(|name| name == cluster.own());
            let Some(place) = place else { continue };
            let known = |names: &[String]| -> Vec<Peer> {
                names.iter().filter_map(|name| cluster.peer(name)).collect()
            };
            let (before, after) = (&candidates[..place], &candidates[place + 1..]);
            if !before.iter().any(answers) {
                duties.addresses.insert(address);
            }
            duties.predecessors.extend(known(before));
            duties.successors.extend(known(after));
        }
        duties
    }
}

/// What is to be done about a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reaction {
    /// This frame is to be sent.
    Answer(Vec<u8>),
    /// People are to know that another machine says it has an address: a node that has not heard
    /// of the last change, or one that the address must not be taken from.
    Claimed {
        /// The address.
        address: IpAddr,
        /// The machine.
        mac: Mac,
    },
}

/// The addresses that this node answers for.
#[derive(Clone, Debug, Default)]
pub struct Layer2 {
    addresses: BTreeMap<IpAddr, Telling>,
}

impl Layer2 {
    /// Answers for these from now on, and for no others; new ones are announced at once.
    pub fn set(&mut self, addresses: &BTreeSet<IpAddr>, now: Time) {
        self.addresses.retain(|address, _| addresses.contains(address));
        for address in addresses {
            self.addresses.entry(*address).or_insert(Telling { left: REPEATS, next: now });
        }
    }

    /// The addresses.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.keys().copied()
    }

    /// What is to be done about a frame, if it is about one of the addresses. One that another
    /// machine claims is announced anew, once a second at most.
    pub fn handle(&mut self, frame: &[u8], own: Mac) -> Option<Reaction> {
        match Message::decode(frame)? {
            Message::Question(question @ Question { target, .. }) => {
                let is_own = self.addresses.contains_key(&target);
                is_own.then(|| Reaction::Answer(question.answer(own)))
            }
            Message::Claim { address, mac } => {
                let telling = self.addresses.get_mut(&address).filter(|_| mac != own)?;
                if telling.left > 0 {
                    return None;
                }
                telling.left = 1;
                Some(Reaction::Claimed { address, mac })
            }
        }
    }

    /// The addresses to be announced now.
    pub fn due(&mut self, now: Time) -> Vec<IpAddr> {
        let mut due = Vec::new();
        for (address, telling) in &mut self.addresses {
            if telling.left > 0 && telling.next <= now {
                *telling = Telling { left: telling.left - 1, next: now + PAUSE };
                due.push(*address);
            }
        }
        due
    }

    /// When there is something to announce next.
    pub fn deadline(&self) -> Option<Time> {
        let waiting = self.addresses.values().filter(|telling| telling.left > 0);
        waiting.map(|telling| telling.next).min()
    }

    /// The frames that announce an address of the machine `own`.
    pub fn announcements(address: IpAddr, own: Mac) -> Vec<Vec<u8>> {
        frames::announcements(address, own)
    }
}
