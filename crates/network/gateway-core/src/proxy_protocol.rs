//! The PROXY protocol, versions 1 and 2: a header in which a load balancer passes on the client's
//! address.

use core::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
/// The maximum length of a version 1 header, including CRLF.
const MAX_LINE: usize = 107;

/// The beginning of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProxyHeader {
    /// More bytes are needed.
    Incomplete,
    /// The bytes are not a PROXY header.
    Invalid,
    /// The header's length and the client's address; `None` for the load balancer's own
    /// connections.
    Complete(usize, Option<SocketAddr>),
}

/// Reads the header that a connection begins with.
pub fn proxy_header(bytes: &[u8]) -> ProxyHeader {
    let may_start_with =
        |prefix: &[u8]| bytes.iter().zip(prefix).all(|(byte, expected)| byte == expected);
    if may_start_with(SIGNATURE) {
        return parse_v2(bytes);
    }
    if !may_start_with(b"PROXY ") {
        return ProxyHeader::Invalid;
    }

    let line = &bytes[..bytes.len().min(MAX_LINE)];
    match line.iter().position(|byte| *byte == b'\n') {
        Some(end) => parse_v1(&bytes[..=end]).unwrap_or(ProxyHeader::Invalid),
        None if bytes.len() >= MAX_LINE => ProxyHeader::Invalid,
        None => ProxyHeader::Incomplete,
    }
}

/// Parses a version 1 header: `PROXY TCP4 192.0.2.1 192.0.2.2 4000 80`.
fn parse_v1(line: &[u8]) -> Option<ProxyHeader> {
    let text = core::str::from_utf8(line).ok()?.strip_suffix("\r\n")?;
    let mut words = text.split(' ').skip(1);
    if words.next()? == "UNKNOWN" {
        return Some(ProxyHeader::Complete(line.len(), None));
    }
    let address: IpAddr = words.next()?.parse().ok()?;
    let port = words.nth(1)?.parse().ok()?;
    Some(ProxyHeader::Complete(line.len(), Some((address, port).into())))
}

fn parse_v2(bytes: &[u8]) -> ProxyHeader {
    let [command, family, high, low, rest @ ..] = &bytes[SIGNATURE.len().min(bytes.len())..] else {
        return ProxyHeader::Incomplete;
    };
    let length = usize::from(u16::from_be_bytes([*high, *low]));
    let Some(addresses) = rest.get(..length) else { return ProxyHeader::Incomplete };

    // The block has the source and destination addresses, and then the source port.
    let port_at = |offset: usize| {
        Some(u16::from_be_bytes([*addresses.get(offset)?, *addresses.get(offset + 1)?]))
    };

    // Command 0x21 is PROXY and 0x20 is LOCAL. Family 1 is IPv4 and 2 is IPv6.
    let client = match (command, family >> 4) {
        (0x21, 1) => addresses
            .first_chunk::<4>()
            .zip(port_at(8))
            .map(|(ip, port)| SocketAddr::new(Ipv4Addr::from(*ip).into(), port)),
        (0x21, 2) => addresses
            .first_chunk::<16>()
            .zip(port_at(32))
            .map(|(ip, port)| SocketAddr::new(Ipv6Addr::from(*ip).into(), port)),
        (0x20 | 0x21, _) => None,
        _ => return ProxyHeader::Invalid,
    };
    ProxyHeader::Complete(SIGNATURE.len() + 4 + length, client)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_protocol_v1_and_v2_headers_are_parsed() {
        let client = |text: &str| Some(text.parse().expect("an address"));
        let line = b"PROXY TCP4 192.0.2.1 192.0.2.2 4000 80\r\nGET /";
        assert_eq!(proxy_header(line), ProxyHeader::Complete(40, client("192.0.2.1:4000")));
        let line = b"PROXY TCP6 2001:db8::1 2001:db8::2 4000 80\r\n";
        assert_eq!(proxy_header(line), ProxyHeader::Complete(44, client("[2001:db8::1]:4000")));
        assert_eq!(proxy_header(b"PROXY UNKNOWN\r\nx"), ProxyHeader::Complete(15, None));

        let mut v2 = SIGNATURE.to_vec();
        v2.extend([0x21, 0x11, 0, 12, 192, 0, 2, 1, 192, 0, 2, 2, 15, 160, 0, 80]);
        assert_eq!(proxy_header(&v2), ProxyHeader::Complete(28, client("192.0.2.1:4000")));
        for end in 0..v2.len() {
            assert_eq!(proxy_header(&v2[..end]), ProxyHeader::Incomplete, "{end}");
        }

        v2[12] = 0x20;
        assert_eq!(proxy_header(&v2), ProxyHeader::Complete(28, None));
    }

    #[test]
    fn invalid_proxy_protocol_headers_are_rejected() {
        for bytes in
            [&b"GET / HTTP/1.1\r\n"[..], b"PROXY TCP4 x y 1 2\r\n", b"PROXY \n", &[b'P'; 200]]
        {
            assert_eq!(proxy_header(bytes), ProxyHeader::Invalid);
        }
        let endless = [&b"PROXY TCP4 "[..], &[b'1'; 200]].concat();
        assert_eq!(proxy_header(&endless), ProxyHeader::Invalid);
    }
}
