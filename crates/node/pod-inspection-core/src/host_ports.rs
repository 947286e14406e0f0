//! Decides which of the host's listeners would lose their clients to a forwarded port.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_pod_facts_core::Listener;

/// Linux's first ephemeral port. A UDP socket from here on is usually a client's, and short-lived.
const FIRST_EPHEMERAL: u16 = 32_768;
/// The most ports that a node reports.
const MAX_REPORTED: usize = 512;

/// Whether a listener receives what is sent to one of these addresses.
pub fn receives_at(listener: &Listener, addresses: &[IpAddr]) -> bool {
    let Ok(bound) = listener.address.parse::<IpAddr>() else { return false };
    addresses.iter().any(|address| match (bound, address) {
        _ if !bound.is_unspecified() => bound == *address,
        (IpAddr::V4(_), address) => address.is_ipv4(),
        (IpAddr::V6(_), address) => address.is_ipv6() || !listener.ipv6_only,
    })
}

/// The lowest ports with a server at one of these addresses, as `TCP/22,UDP/53`.
pub fn report(listeners: &[Listener], addresses: &[IpAddr]) -> String {
    let is_server = |it: &&Listener| it.protocol == "TCP" || it.port < FIRST_EPHEMERAL;
    let servers = listeners.iter().filter(is_server).filter(|it| receives_at(it, addresses));
    let ports: BTreeSet<_> = servers.map(|it| (it.port, &it.protocol)).collect();

    let ports = ports.into_iter().take(MAX_REPORTED);
    Vec::from_iter(ports.map(|(port, protocol)| format!("{protocol}/{port}"))).join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_has_only_the_servers_at_the_nodes_addresses() {
        let listeners = [
            ("TCP", "0.0.0.0", 9200, false),
            ("TCP", "::", 9200, true),
            ("TCP", "::", 80, false),
            ("TCP", "::", 81, true),
            ("TCP", "127.0.0.1", 5432, false),
            ("UDP", "127.0.0.53", 53, false),
            ("UDP", "192.0.2.1", 123, false),
            ("UDP", "0.0.0.0", 40_000, false),
        ];
        let listeners = listeners.map(|(protocol, address, port, ipv6_only)| Listener {
            protocol: protocol.into(),
            address: address.into(),
            port,
            ipv6_only,
        });

        let report = |address: &str| report(&listeners, &[address.parse().unwrap()]);
        assert_eq!(report("192.0.2.1"), "TCP/80,UDP/123,TCP/9200");
        assert_eq!(report("2001:db8::1"), "TCP/80,TCP/81,TCP/9200");
    }
}
