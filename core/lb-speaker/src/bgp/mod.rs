//! A BGP speaker that advertises routes and accepts none.
//!
//! A [`Session`] is one established connection: bytes in, bytes out, and the next timeout. The
//! caller connects, and reconnects when a session ends.

mod message;
mod session;

use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr};

pub use message::Problem;
pub use session::{Ended, Routes, Session};

/// This side of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Speaker {
    /// Its AS number.
    pub asn: u32,
    /// The AS number that the other side has to have.
    pub peer_asn: u32,
    /// Its identifier, unique in the AS.
    pub router_id: Ipv4Addr,
    /// After how many seconds of silence a side is dead.
    pub hold_seconds: u16,
    /// Where its routes lead, an address for each family that it announces.
    pub next_hops: Vec<IpAddr>,
    /// For how many seconds routers are to keep its routes while this side restarts (RFC 4724);
    /// `None` for not at all.
    pub restart_seconds: Option<u16>,
}
