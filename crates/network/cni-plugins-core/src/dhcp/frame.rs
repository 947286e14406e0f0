//! DHCP messages as Ethernet frames. All are broadcast: a client without an address knows no peer's
//! address, and servers accept broadcast renewals.

use alloc::vec::Vec;
use core::net::Ipv4Addr;

const BROADCAST: [u8; 6] = [0xFF; 6];
const IPV4: [u8; 2] = [0x08, 0x00];
const UDP: u8 = 17;
const CLIENT_PORT: u16 = 68;
const SERVER_PORT: u16 = 67;
const REQUEST: u8 = 1;
const REPLY: u8 = 2;
/// The magic cookie that precedes the options.
const MAGIC: [u8; 4] = [99, 130, 83, 99];
/// The size of the hardware address padding, `sname` and `file`.
const NAMES: usize = 10 + 64 + 128;
/// The offset of the options.
const OPTIONS: usize = 240;
const ANSWERS_TO_ALL: u16 = 0x8000;
const END: u8 = 255;
/// Old servers drop shorter messages.
const SHORTEST: usize = 300;

/// The DHCP option codes.
pub(super) mod option {
    pub(crate) const MASK: u8 = 1;
    pub(crate) const ROUTER: u8 = 3;
    pub(crate) const STATIC_ROUTES: u8 = 33;
    pub(crate) const ADDRESS: u8 = 50;
    pub(crate) const LEASE_TIME: u8 = 51;
    pub(crate) const MESSAGE: u8 = 53;
    pub(crate) const SERVER: u8 = 54;
    pub(crate) const WANTED: u8 = 55;
    pub(crate) const RENEW_TIME: u8 = 58;
    pub(crate) const CLIENT: u8 = 61;
    pub(crate) const ROUTES: u8 = 121;
}

pub(super) struct ClientMessage<'a> {
    pub(super) mac: [u8; 6],
    pub(super) transaction: u32,
    /// The client's current address (`ciaddr`).
    pub(super) client_address: Ipv4Addr,
    /// Requests broadcast replies, because some links receive no others.
    pub(super) wants_broadcast: bool,
    pub(super) options: &'a [(u8, Vec<u8>)],
}

impl ClientMessage<'_> {
    pub(super) fn encode(&self) -> Vec<u8> {
        let flags = if self.wants_broadcast { ANSWERS_TO_ALL } else { 0 };
        // The fixed fields of RFC 2131, section 2, in order.
        let head = [
            &[REQUEST, 1, 6, 0][..], // op, htype (Ethernet), hlen, hops
            &self.transaction.to_be_bytes(),
            &[0; 2], // secs
            &flags.to_be_bytes(),
            &self.client_address.octets(),
            &[0; 12], // yiaddr, siaddr, giaddr
            &self.mac,
            &[0; NAMES],
            &MAGIC,
        ];

        let mut message = head.concat();
        for (number, value) in self.options {
            message.extend([*number, value.len() as u8]);
            message.extend(value);
        }
        message.push(END);

        message.resize(message.len().max(SHORTEST), 0);
        self.wrap(&message)
    }

    fn wrap(&self, message: &[u8]) -> Vec<u8> {
        let datagram = 8 + message.len() as u16;
        let udp = [CLIENT_PORT, SERVER_PORT, datagram, 0].map(u16::to_be_bytes).concat();
        let length = (20 + datagram).to_be_bytes();
        let mut ip = [0x45, 0, length[0], length[1], 0, 0, 0, 0, 64, UDP, 0, 0].to_vec();
        ip.extend(self.client_address.octets());
        ip.extend(Ipv4Addr::BROADCAST.octets());
        let sum = checksum(&ip).to_be_bytes();
        ip[10..12].copy_from_slice(&sum);
        [&BROADCAST[..], &self.mac, &IPV4, &ip, &udp, message].concat()
    }
}

fn checksum(header: &[u8]) -> u16 {
    let words = header.chunks(2).map(|two| u32::from(two[0]) << 8 | u32::from(two[1]));
    let sum: u32 = words.sum();
    !((sum & 0xFFFF) + (sum >> 16)) as u16
}

/// A server's reply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Answer {
    /// The offered address (`yiaddr`).
    pub(super) address: Option<Ipv4Addr>,
    options: Vec<(u8, Vec<u8>)>,
}

impl Answer {
    /// Parses a frame; `None` unless it is a reply to this transaction and link.
    pub(super) fn decode(frame: &[u8], mac: [u8; 6], transaction: u32) -> Option<Self> {
        let (ethernet_header, packet) = frame.split_first_chunk::<14>()?;
        let ether_type = &ethernet_header[12..];
        let ip_protocol = *packet.get(9)?;
        if *ether_type != IPV4 || ip_protocol != UDP {
            return None;
        }

        let ip_header_len = usize::from(packet[0] & 0x0F) * 4;
        let (udp_header, message) = packet.get(ip_header_len..)?.split_first_chunk::<8>()?;
        let destination_port = u16::from_be_bytes([udp_header[2], udp_header[3]]);
        if destination_port != CLIENT_PORT || message.len() < OPTIONS {
            return None;
        }

        // `op`, `xid`, `chaddr` and the magic cookie, then `yiaddr` (RFC 2131, section 2).
        let is_ours = message[0] == REPLY
            && message[4..8] == transaction.to_be_bytes()
            && message[28..34] == mac
            && message[OPTIONS - 4..OPTIONS] == MAGIC;
        let address: [u8; 4] = message[16..20].try_into().ok()?;
        let address = Some(Ipv4Addr::from(address)).filter(|address| !address.is_unspecified());
        is_ours.then(|| Self { address, options: options(&message[OPTIONS..]) })
    }

    /// An option's value, with split parts concatenated (RFC 3396).
    pub(super) fn get(&self, number: u8) -> Option<Vec<u8>> {
        let parts = self.options.iter().filter(|(known, _)| *known == number);
        let parts: Vec<&[u8]> = parts.map(|(_, value)| &**value).collect();
        (!parts.is_empty()).then(|| parts.concat())
    }

    /// The value of a four-byte option.
    pub(super) fn word(&self, number: u8) -> Option<[u8; 4]> {
        self.get(number)?.try_into().ok()
    }
}

fn options(mut list: &[u8]) -> Vec<(u8, Vec<u8>)> {
    let mut found = Vec::new();
    loop {
        match list {
            [0, rest @ ..] => list = rest,
            [END, ..] | [] | [_] => return found,
            [number, length, rest @ ..] => {
                let Some(value) = rest.get(..usize::from(*length)) else { return found };
                found.push((*number, value.to_vec()));
                list = &rest[value.len()..];
            }
        }
    }
}
