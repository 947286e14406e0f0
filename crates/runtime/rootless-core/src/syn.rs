//! Parses the IPv4 packet that opens a TCP connection.

use alloc::vec::Vec;
use core::net::{Ipv4Addr, SocketAddrV4};

const TCP: u8 = 6;
/// The shortest header, of both IPv4 and TCP.
const MIN_HEADER: usize = 20;
const SYN: u8 = 0x02;
const SYN_RST_ACK: u8 = 0x16;
/// The offset of the checksum in the TCP header.
const CHECKSUM: usize = 16;

/// A SYN packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Syn {
    /// Its source and destination.
    pub ends: [SocketAddrV4; 2],
    /// The packet with a valid checksum. A veth leaves that to the hardware that it lacks.
    pub packet: Vec<u8>,
}

impl Syn {
    /// Parses an IPv4 packet; `None` unless it is a whole SYN.
    pub fn parse(packet: &[u8]) -> Option<Self> {
        let header: &[u8; MIN_HEADER] = packet.first_chunk()?;
        let tcp_start = usize::from(header[0] & 0xf) * 4;
        let total_length = usize::from(u16::from_be_bytes([header[2], header[3]]));
        let packet = packet.get(..total_length)?;
        let tcp: &[u8; MIN_HEADER] = packet.get(tcp_start..)?.first_chunk()?;

        let is_fragment = header[6] & 0x3f != 0 || header[7] != 0;
        let is_tcp = header[0] >> 4 == 4 && tcp_start >= MIN_HEADER && header[9] == TCP;
        let is_syn = tcp[13] & SYN_RST_ACK == SYN;
        if !is_tcp || is_fragment || !is_syn {
            return None;
        }

        // The offsets of the source and destination in the IP and TCP headers.
        let ends = [(12, 0), (16, 2)].map(|(ip, port)| {
            let ip = Ipv4Addr::new(header[ip], header[ip + 1], header[ip + 2], header[ip + 3]);
            SocketAddrV4::new(ip, u16::from_be_bytes([tcp[port], tcp[port + 1]]))
        });

        // Recompute the TCP checksum, which also covers the two addresses.
        let mut packet = packet.to_vec();
        let checksum_field = tcp_start + CHECKSUM..tcp_start + CHECKSUM + 2;
        packet[checksum_field.clone()].fill(0);
        let checksum = checksum(&header[12..], &packet[tcp_start..]);
        packet[checksum_field].copy_from_slice(&checksum.to_be_bytes());
        Some(Self { ends, packet })
    }
}

/// The checksum of RFC 9293, section 3.1.
fn checksum(addresses: &[u8], segment: &[u8]) -> u16 {
    let word = |pair: &[u8]| u64::from(pair[0]) << 8 | u64::from(*pair.get(1).unwrap_or(&0));
    let words = addresses.chunks(2).chain(segment.chunks(2)).map(word);
    let mut sum = words.sum::<u64>() + u64::from(TCP) + segment.len() as u64;
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}

#[cfg(test)]
mod tests {
    use knarr_random_core::Random;

    use super::*;

    /// A SYN of Linux, captured on a tun device, which has no checksum offload.
    const CAPTURED: [u8; 60] = [
        0x45, 0x0, 0x0, 0x3c, 0xf4, 0x36, 0x40, 0x0, 0x40, 0x6, 0xc2, 0x81, 0xc0, 0x0, 0x2, 0x2,
        0xc0, 0x0, 0x2, 0x1, 0x9c, 0x40, 0x0, 0x50, 0x97, 0x31, 0xbe, 0x5a, 0x0, 0x0, 0x0, 0x0,
        0xa0, 0x2, 0xfa, 0xf0, 0xb2, 0xc4, 0x0, 0x0, 0x2, 0x4, 0x5, 0xb4, 0x4, 0x2, 0x8, 0xa, 0x13,
        0x1a, 0x11, 0xd, 0x0, 0x0, 0x0, 0x0, 0x1, 0x3, 0x3, 0xa,
    ];

    #[test]
    fn partial_checksum_is_completed() {
        let mut partial = CAPTURED;
        partial[36] ^= 0xff;
        let syn = Syn::parse(&partial).unwrap();
        assert_eq!(syn.ends, ["192.0.2.2:40000", "192.0.2.1:80"].map(|it| it.parse().unwrap()));
        assert_eq!(syn.packet, CAPTURED);
    }

    #[test]
    fn other_packets_are_refused() {
        for (at, byte) in [(0, 0x65), (0, 0x44), (3, 61), (6, 0x20), (9, 17), (33, 0x12)] {
            let mut packet = CAPTURED;
            packet[at] = byte;
            assert_eq!(Syn::parse(&packet), None, "byte {at}");
        }
    }

    #[test]
    fn parsing_a_damaged_packet_is_idempotent() {
        for seed in 0..5000 {
            let mut random = Random(seed);
            let mut packet = CAPTURED;
            for _ in 0..3 {
                packet[random.index(CAPTURED.len())] = random.draw() as u8;
            }
            let Some(syn) = Syn::parse(&packet) else { continue };
            assert_eq!(Syn::parse(&syn.packet), Some(syn), "seed {seed}");
        }
    }
}
