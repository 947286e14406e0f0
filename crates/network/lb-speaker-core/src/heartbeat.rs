//! Heartbeats between the candidate nodes for an address, for fast failover.
//!
//! A node becomes NotReady after 50 seconds, which suits Pods but is too slow for an address. A
//! node therefore sends heartbeats several times a second, only to its standbys, so the cost does
//! not grow with the cluster. A peer whose heartbeats stop is dead. A peer that was never heard is
//! judged by the API alone, so that a firewall between two nodes cannot make both answer for one
//! address. A peer that the API considers down is alive while it sends heartbeats: it may only be
//! cut off from the API server.

use alloc::collections::BTreeMap;
use core::net::IpAddr;
use core::time::Duration;

use crate::Time;

/// The interval between heartbeats.
pub const INTERVAL: Duration = Duration::from_millis(150);
/// A node is considered dead after this time: four lost heartbeats, or a stall.
const SILENCE: Duration = Duration::from_millis(700);
/// The first bytes of each heartbeat.
const MAGIC: [u8; 7] = *b"knarr/1";

/// A node's heartbeat address: UDP, on its kubelet's address and port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Peer {
    /// Its address.
    pub address: IpAddr,
    /// Its port.
    pub port: u16,
}

/// A heartbeat message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Heartbeat {
    /// The node answers for its addresses.
    Alive,
    /// The node stops answering for its addresses.
    Leaving,
}

impl Heartbeat {
    /// The datagram.
    pub fn encode(self) -> [u8; 8] {
        let mut bytes = [u8::from(self == Self::Leaving); 8];
        bytes[..MAGIC.len()].copy_from_slice(&MAGIC);
        bytes
    }

    /// Reads a datagram; `None` for any other.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        match bytes.strip_prefix(&MAGIC)? {
            [0] => Some(Self::Alive),
            [1] => Some(Self::Leaving),
            _ => None,
        }
    }
}

/// Tracks the liveness of nodes by their heartbeats.
#[derive(Clone, Debug, Default)]
pub struct Peers {
    /// The time and content of each peer's last heartbeat.
    last_heartbeats: BTreeMap<IpAddr, (Time, Heartbeat)>,
}

impl Peers {
    /// Records a heartbeat.
    pub fn receive_heartbeat(&mut self, from: IpAddr, heartbeat: Heartbeat, now: Time) {
        self.last_heartbeats.insert(from, (now, heartbeat));
    }

    /// Drops peers that are no longer expected, so that they do not count as dead later.
    pub fn retain(&mut self, is_expected: impl Fn(IpAddr) -> bool) {
        self.last_heartbeats.retain(|address, _| is_expected(*address));
    }

    /// Whether a node is alive according to its heartbeats.
    pub fn is_alive(&self, address: IpAddr, now: Time) -> bool {
        !self.last_heartbeats.contains_key(&address) || self.has_recent_heartbeat(address, now)
    }

    /// Whether a node sent a heartbeat recently.
    pub fn has_recent_heartbeat(&self, address: IpAddr, now: Time) -> bool {
        self.last_heartbeats.get(&address).is_some_and(|(at, said)| {
            *said == Heartbeat::Alive && now.saturating_sub(*at) < SILENCE
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use core::net::Ipv4Addr;

    const ONE: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

    fn at(millis: u64) -> Time {
        Time::from_millis(millis)
    }

    #[test]
    fn peer_is_dead_after_missed_heartbeats_but_not_before_the_first() {
        let mut peers = Peers::default();
        assert!(peers.is_alive(ONE, at(100_000)) && !peers.has_recent_heartbeat(ONE, at(100_000)));
        peers.receive_heartbeat(ONE, Heartbeat::Alive, at(100_000));
        assert!(peers.is_alive(ONE, at(100_699)) && !peers.is_alive(ONE, at(100_700)));
        peers.receive_heartbeat(ONE, Heartbeat::Alive, at(100_800));
        assert!(peers.is_alive(ONE, at(100_900)));
        peers.receive_heartbeat(ONE, Heartbeat::Leaving, at(100_950));
        assert!(!peers.is_alive(ONE, at(100_950)));
        peers.retain(|_| false);
        assert!(peers.is_alive(ONE, at(200_000)));
    }

    #[test]
    fn heartbeats_round_trip_and_invalid_ones_are_rejected() {
        for heartbeat in [Heartbeat::Alive, Heartbeat::Leaving] {
            assert_eq!(Heartbeat::decode(&heartbeat.encode()), Some(heartbeat));
        }
        for other in [&b""[..], b"knarr/1", b"knarr/1\x02", b"knarr/1\0\0", b"knarr/2\0"] {
            assert_eq!(Heartbeat::decode(other), None);
        }
    }
}
