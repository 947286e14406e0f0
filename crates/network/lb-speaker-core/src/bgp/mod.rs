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
    /// The peer's expected AS number.
    pub peer_asn: u32,
    /// Its identifier, unique in the AS.
    pub router_id: Ipv4Addr,
    /// The BGP hold time, in seconds.
    pub hold_seconds: u16,
    /// The next hop for each advertised family.
    pub next_hops: Vec<IpAddr>,
    /// The graceful restart time in seconds (RFC 4724); `None` disables it.
    pub restart_seconds: Option<u16>,
}
