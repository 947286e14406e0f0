//! Finds the client behind trusted proxies, as nginx's `real_ip_recursive` does.

use core::net::{IpAddr, SocketAddr};

use knarr_api_core::ip::Cidr;

/// The most addresses of `X-Forwarded-For` that are read.
const MAX_HOPS: usize = 32;

/// Whether an address is that of a trusted proxy.
pub fn is_trusted(proxies: &[Cidr], address: IpAddr) -> bool {
    proxies.iter().any(|range| range.contains(address.to_canonical()))
}

/// The last address in `X-Forwarded-For` that is not a trusted proxy's. Only the addresses that
/// trusted proxies have appended count: the client writes those before them.
pub fn forwarded_client(proxies: &[Cidr], peer: IpAddr, forwarded_for: &str) -> IpAddr {
    let parse = |text: &str| {
        text.parse().or_else(|_| text.parse().map(|with_port: SocketAddr| with_port.ip())).ok()
    };
    let mut hops = forwarded_for.rsplit(',').map(str::trim).take(MAX_HOPS).map_while(parse);
    let mut client = peer;
    while is_trusted(proxies, client)
        && let Some(earlier) = hops.next()
    {
        client = earlier;
    }
    client.to_canonical()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_is_the_last_address_that_is_not_a_trusted_proxy() {
        let proxies = ["10.0.0.0/8".parse().expect("a CIDR")];
        for (peer, header, expected) in [
            ("192.0.2.1", "198.51.100.1", "192.0.2.1"),
            ("10.0.0.1", "198.51.100.1", "198.51.100.1"),
            ("::ffff:10.0.0.1", "[2001:db8::1]:80", "2001:db8::1"),
            ("10.0.0.1", "10.0.0.9, 198.51.100.1:4000, 10.0.0.2", "198.51.100.1"),
            ("10.0.0.1", "10.0.0.3, 10.0.0.2", "10.0.0.3"),
            ("10.0.0.1", "198.51.100.1, unknown", "10.0.0.1"),
            ("10.0.0.1", "", "10.0.0.1"),
        ] {
            let client = forwarded_client(&proxies, peer.parse().expect("an address"), header);
            assert_eq!(Ok(client), expected.parse(), "{peer} {header}");
        }
    }
}
