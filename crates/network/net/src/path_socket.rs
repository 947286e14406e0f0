//! Sends and receives the probes of [`knarr_pod_routes_core::paths`].
//!
//! A probe tests a transport that the routing table may not use. So it is addressed to its next
//! hop, and is read from a packet socket, before `rp_filter`. A tunnelled probe passes the peer's
//! firewall and tunnel link like Pod traffic.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};

use knarr_api_core::ip::Family;
use knarr_pod_routes_core::TUNNEL_PORT;
use knarr_pod_routes_core::paths::{PROBE_HOP_LIMIT, PROBE_PORT, Probe, Transport};
use nix::libc;
use socket2::{Domain, SockFilter, SockRef, Socket, Type};
use tokio::net::UdpSocket;

use crate::packet::link_address;

/// The capture length, which is enough for a probe.
const MAX_PACKET: usize = 128;

/// Where probes come from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProbeSources {
    /// The indexes of the links on which they arrive.
    pub links: BTreeSet<u32>,
    /// Whether some have crossed a router, which lowers their hop limit.
    pub are_routed: bool,
}

/// The probe sockets of one IP family.
#[derive(Debug)]
pub struct PathSocket {
    family: Family,
    /// A raw socket, which takes packets with their IP header.
    sender: Socket,
    /// A packet socket, for which tokio has no type.
    receiver: UdpSocket,
}

impl PathSocket {
    /// Opens the sockets.
    ///
    /// # Errors
    /// The kernel lacks packet sockets, or the process lacks CAP_NET_RAW.
    pub fn open(family: Family, sources: &ProbeSources) -> io::Result<Self> {
        let (domain, ether_type) = match family {
            Family::V4 => (Domain::IPV4, 0x0800),
            Family::V6 => (Domain::IPV6, 0x86DD),
        };
        let sender = Socket::new(domain, Type::RAW.nonblocking(), Some(libc::IPPROTO_RAW.into()))?;

        // With no protocol, nothing is received before the filter is attached.
        let receiver = Socket::new(Domain::PACKET, Type::DGRAM.nonblocking(), None)?;
        receiver.attach_filter(&filter(family, sources))?;
        receiver.bind(&link_address(0, ether_type))?;

        Ok(Self { family, sender, receiver: UdpSocket::from_std(receiver.into())? })
    }

    /// Replaces the sources to receive from.
    ///
    /// # Errors
    /// The kernel has no memory for the filter.
    pub fn set_sources(&self, sources: &ProbeSources) -> io::Result<()> {
        SockRef::from(&self.receiver).attach_filter(&filter(self.family, sources))
    }

    /// Waits for a probe. Cancel safe.
    ///
    /// # Errors
    /// Socket errors, which are transient.
    pub async fn receive(&self) -> io::Result<Probe> {
        let mut packet = [0; MAX_PACKET];
        loop {
            let length = self.receiver.recv(&mut packet).await?;
            if let Some(probe) = Probe::decode(&packet[..length]) {
                return Ok(probe);
            }
        }
    }

    /// Sends a probe to the node or router at `next_hop`.
    ///
    /// # Errors
    /// A local shortage, such as of buffers. A probe that a firewall or a missing route stops is no
    /// error: it is lost, like one that the network drops.
    pub fn send(&self, next_hop: IpAddr, probe: &Probe) -> io::Result<()> {
        let sent = match probe.transport {
            Transport::Direct => {
                self.sender.send_to(&probe.encode(), &SocketAddr::new(next_hop, 0).into())
            }
            Transport::Tunnel => {
                let endpoint = SocketAddr::new(next_hop, TUNNEL_PORT);
                let domain = Domain::for_address(endpoint);
                let socket = Socket::new(domain, Type::DGRAM.nonblocking(), None)?;
                socket.send_to(&probe.encapsulate(), &endpoint.into())
            }
        };

        match sent.as_ref().map_err(io::Error::raw_os_error) {
            Err(Some(libc::EAGAIN | libc::ENOBUFS | libc::ENOMEM)) => sent.map(drop),
            _ => Ok(()),
        }
    }
}

/// A classic BPF program that passes only probes. Pods can neither forge one nor fill the socket's
/// buffer: local ones are on other links, and packets of remote ones have a lower hop limit.
/// With routed probes, only the token keeps a remote Pod from forging a reply.
fn filter(family: Family, sources: &ProbeSources) -> Vec<SockFilter> {
    const LOAD_WORD: u16 = 0x20;
    const LOAD_HALF: u16 = 0x28;
    const LOAD_BYTE: u16 = 0x30;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;
    const LINK_INDEX: u32 = (libc::SKF_AD_OFF + libc::SKF_AD_IFINDEX).cast_unsigned();

    let statement = |code, operand| SockFilter::new(code, 0, 0, operand);
    let (hop_limit_at, protocol_at, port_at) = match family {
        Family::V4 => (8, 9, 22),
        Family::V6 => (7, 6, 42),
    };
    let hop_limit =
        (!sources.are_routed).then_some((LOAD_BYTE, hop_limit_at, PROBE_HOP_LIMIT.into()));
    let required = [
        (LOAD_BYTE, protocol_at, libc::IPPROTO_UDP.cast_unsigned()),
        (LOAD_HALF, port_at, PROBE_PORT.into()),
    ];

    let mut program = Vec::new();
    for (load, offset, value) in required.into_iter().chain(hop_limit) {
        let skip_if_equal = SockFilter::new(JUMP_IF_EQUAL, 1, 0, value);
        program.extend([statement(load, offset), skip_if_equal, statement(RETURN, 0)]);
    }

    program.push(statement(LOAD_WORD, LINK_INDEX));
    for link in &sources.links {
        let skip_unless_equal = SockFilter::new(JUMP_IF_EQUAL, 0, 1, *link);
        program.extend([skip_unless_equal, statement(RETURN, MAX_PACKET as u32)]);
    }
    program.push(statement(RETURN, 0));
    program
}
