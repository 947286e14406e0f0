//! Looks up conntrack entries, and deletes those of UDP.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use knarr_kube_proxy_core::{Family, Flow};
use rustix::io::Errno;

use crate::nf_attributes::*;
use crate::nfnetlink::{F_ACK, F_DUMP, Messages, NetfilterError, Socket, attributes};

const GET: u16 = 1 << 8 | 1;
const DELETE: u16 = 1 << 8 | 2;
const UDP: u8 = 17;
const AF_UNSPEC: u8 = 0;

const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;

/// The conntrack table of the calling thread's network namespace.
#[derive(Debug)]
pub struct Conntrack {
    socket: Socket,
}

fn family_number(family: Family) -> u8 {
    if family == Family::V4 { 2 } else { 10 }
}

fn find(bytes: &[u8], kind: u16) -> Option<&[u8]> {
    attributes(bytes).find(|(k, _)| *k == kind).map(|(_, value)| value)
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => Some(Ipv4Addr::from(<[u8; 4]>::try_from(bytes).ok()?).into()),
        _ => Some(Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?).into()),
    }
}

/// The source and destination of one direction of a connection.
pub(crate) type Tuple = [(IpAddr, u16); 2];

/// Parses a conntrack tuple, if it has the wanted protocol.
fn tuple(bytes: &[u8], wanted: u8) -> Option<Tuple> {
    let ip = find(bytes, CTA_TUPLE_IP)?;
    let protocol = find(bytes, CTA_TUPLE_PROTO)?;
    if find(protocol, CTA_PROTO_NUM)?.first() != Some(&wanted) {
        return None;
    }

    let side = |v4, v6, port| {
        let address = address(find(ip, v4).or_else(|| find(ip, v6))?)?;
        let port = find(protocol, port)?.first_chunk().copied()?;
        Some((address, u16::from_be_bytes(port)))
    };
    Some([
        side(CTA_IP_V4_SRC, CTA_IP_V6_SRC, CTA_PROTO_SRC_PORT)?,
        side(CTA_IP_V4_DST, CTA_IP_V6_DST, CTA_PROTO_DST_PORT)?,
    ])
}

fn flow(bytes: &[u8]) -> Option<Flow> {
    let [source, destination] = tuple(find(bytes, TUPLE_ORIGINAL)?, UDP)?;
    let [answers, _] = tuple(find(bytes, TUPLE_REPLY)?, UDP)?;
    Some(Flow { source, destination, reply_source: answers })
}

fn put_tuple(out: &mut Messages, direction: u16, protocol: u8, [from, to]: Tuple) {
    let octets = |ip: &IpAddr| match ip {
        IpAddr::V4(v4) => v4.octets().to_vec(),
        IpAddr::V6(v6) => v6.octets().to_vec(),
    };
    let (source_ip, source_port) = from;
    let (destination_ip, destination_port) = to;
    let (source, destination) = if source_ip.is_ipv4() {
        (CTA_IP_V4_SRC, CTA_IP_V4_DST)
    } else {
        (CTA_IP_V6_SRC, CTA_IP_V6_DST)
    };

    out.nest(direction, |out| {
        out.nest(CTA_TUPLE_IP, |out| {
            out.put(source, &octets(&source_ip));
            out.put(destination, &octets(&destination_ip));
        });
        out.nest(CTA_TUPLE_PROTO, |out| {
            out.put(CTA_PROTO_NUM, &[protocol]);
            out.put(CTA_PROTO_SRC_PORT, &source_port.to_be_bytes());
            out.put(CTA_PROTO_DST_PORT, &destination_port.to_be_bytes());
        });
    });
}

impl Conntrack {
    /// Opens the netlink socket.
    ///
    /// # Errors
    /// [`NetfilterError::Socket`].
    pub fn open() -> Result<Self, NetfilterError> {
        Ok(Self { socket: Socket::open()? })
    }

    /// All tracked UDP flows.
    ///
    /// # Errors
    /// [`NetfilterError`].
    pub fn flows(&mut self) -> Result<Vec<Flow>, NetfilterError> {
        let mut flows = Vec::new();
        // One dump for both families: each walks the kernel's whole hash table.
        let mut ask = Messages::default();
        ask.begin(GET, F_DUMP, AF_UNSPEC, 0);
        ask.end();
        self.socket.exchange(&ask, |bytes| flows.extend(flow(bytes)))?;
        Ok(flows)
    }

    /// The tuple before address translation of the connection whose replies have this tuple.
    pub(crate) fn original(&mut self, protocol: u8, reply: Tuple) -> Option<Tuple> {
        let mut ask = Messages::default();
        let mut found = None;
        ask.begin(GET, F_ACK, family_number(Family::of(reply[0].0)), 0);
        put_tuple(&mut ask, TUPLE_REPLY, protocol, reply);
        ask.end();
        let parse = |bytes: &[u8]| tuple(find(bytes, TUPLE_ORIGINAL)?, protocol);
        self.socket.exchange(&ask, |bytes| found = parse(bytes)).ok().and(found)
    }

    /// Deletes a flow; a missing one is not an error.
    ///
    /// # Errors
    /// [`NetfilterError`].
    pub fn forget(&mut self, flow: &Flow) -> Result<(), NetfilterError> {
        let family = Family::of(flow.source.0);
        let mut ask = Messages::default();
        ask.begin(DELETE, F_ACK, family_number(family), 0);
        put_tuple(&mut ask, TUPLE_ORIGINAL, UDP, [flow.source, flow.destination]);
        ask.end();
        match self.socket.exchange(&ask, |_| {}) {
            Err(NetfilterError::Refused(_, Errno::NOENT)) => Ok(()),
            other => other,
        }
    }
}
