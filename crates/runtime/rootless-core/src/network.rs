//! The fixed addresses of a rootless node, and where the host sends its outbound traffic.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};

/// The node's default gateway.
pub const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 44, 255, 1);
/// The first node's address.
pub const NODE: Ipv4Addr = Ipv4Addr::new(10, 44, 255, 2);
/// The first node's address in a cluster with IPv6. Nothing outside the cluster is routed.
pub const NODE_V6: Ipv6Addr = Ipv6Addr::new(0xfd44, 0, 0, 0xffff, 0, 0, 0, 2);
/// The prefix length of the link between [`NODE`] and [`GATEWAY`].
pub const PREFIX: u8 = 30;
/// The address that stands for the host.
pub const HOST: Ipv4Addr = Ipv4Addr::new(10, 44, 255, 4);
/// The host's address while it has no default route. Servers that listen on all addresses answer
/// there, and those on 127.0.0.1 do not.
pub const OFFLINE_HOST: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 44, 255, 4));
/// The addresses that stand for the host's name servers, in their order.
const NAME_SERVERS: [Ipv4Addr; 3] =
    [Ipv4Addr::new(10, 44, 255, 5), Ipv4Addr::new(10, 44, 255, 6), Ipv4Addr::new(10, 44, 255, 7)];
/// The port of DNS.
pub const DNS_PORT: u16 = 53;

/// The host's current state. Each part is read only for traffic that depends on it.
pub trait Host {
    /// The text of its `resolv.conf`.
    fn resolv_conf(&self) -> String;
    /// The ports of its loopback that Pods may reach, separated by white space.
    fn loopback_ports(&self) -> String;
    /// The source address of its default route.
    fn address(&self) -> Option<IpAddr>;
}

/// The addresses to try, in order, for traffic to `wanted`. Empty if it is refused.
pub fn destinations(wanted: SocketAddrV4, host: &impl Host) -> Vec<SocketAddr> {
    let ip = *wanted.ip();
    let port = wanted.port();

    let addresses: Vec<IpAddr> = match NAME_SERVERS.iter().position(|server| *server == ip) {
        // Each virtual name server stands for one of the host's, which repeat if they are fewer.
        Some(index) if port == DNS_PORT => {
            let host_servers = name_servers(&host.resolv_conf());
            Vec::from_iter(host_servers.into_iter().cycle().nth(index))
        }
        Some(_) => Vec::new(),
        None if ip == HOST => {
            let is_loopback_port =
                host.loopback_ports().split_whitespace().any(|it| it.parse() == Ok(port));
            if is_loopback_port {
                [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()].into()
            } else {
                [host.address().filter(|it| !it.is_loopback()).unwrap_or(OFFLINE_HOST)].into()
            }
        }
        None if is_routed(ip) => Vec::from([IpAddr::V4(ip)]),
        None => Vec::new(),
    };
    addresses.into_iter().map(|ip| SocketAddr::new(ip, port)).collect()
}

/// A Pod with `CAP_NET_RAW` can send to any address, and Linux takes 0.0.0.0 for the loopback.
fn is_routed(ip: Ipv4Addr) -> bool {
    let is_special = ip.is_loopback() || ip.is_multicast() || ip.is_broadcast();
    !is_special && ip.octets()[0] != 0 && ip != GATEWAY
}

fn name_server(line: &str) -> Option<&str> {
    line.strip_prefix("nameserver")?.split_whitespace().next()
}

/// Without any, the C library asks the local machine.
fn name_servers(resolv_conf: &str) -> Vec<IpAddr> {
    let listed = resolv_conf.lines().filter_map(|line| name_server(line)?.parse().ok());
    let servers: Vec<IpAddr> = listed.collect();
    if servers.is_empty() { [Ipv4Addr::LOCALHOST.into()].into() } else { servers }
}

/// The node's `resolv.conf`: the host's search path and options, with the stand-in name servers.
pub fn resolv_conf(of_host: &str) -> String {
    let servers = NAME_SERVERS.iter().take(name_servers(of_host).len());
    let is_kept =
        |line: &&str| ["search", "domain", "options"].iter().any(|it| line.starts_with(it));
    let kept = of_host.lines().filter(is_kept).map(|line| format!("{line}\n"));
    servers.map(|server| format!("nameserver {server}\n")).chain(kept).collect()
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString as _;

    use super::*;

    struct Laptop(Option<&'static str>);

    impl Host for Laptop {
        fn resolv_conf(&self) -> String {
            "# stub\nnameserver 127.0.0.53\nnameserver 2001:db8::1\nsearch lan\n".into()
        }

        fn loopback_ports(&self) -> String {
            "5432\n6379\n".into()
        }

        fn address(&self) -> Option<IpAddr> {
            self.0?.parse().ok()
        }
    }

    fn relayed(wanted: &str, host: &Laptop) -> String {
        let addresses = destinations(wanted.parse().unwrap(), host);
        addresses.iter().map(|it| it.to_string()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn loopback_is_reached_only_for_dns_and_allowed_ports() {
        for (wanted, expected) in [
            ("192.0.2.1:443", "192.0.2.1:443"),
            ("10.44.255.4:80", "198.51.100.7:80"),
            ("10.44.255.4:543", "198.51.100.7:543"),
            ("10.44.255.4:5432", "127.0.0.1:5432 [::1]:5432"),
            ("10.44.255.5:53", "127.0.0.53:53"),
            ("10.44.255.6:53", "[2001:db8::1]:53"),
            ("10.44.255.7:53", "127.0.0.53:53"),
            ("10.44.255.5:5432", ""),
            ("10.44.255.1:80", ""),
            ("127.0.0.1:5432", ""),
            ("127.9.9.9:53", ""),
            ("0.0.0.0:80", ""),
            ("224.0.0.251:5353", ""),
            ("255.255.255.255:67", ""),
        ] {
            assert_eq!(relayed(wanted, &Laptop(Some("198.51.100.7"))), expected, "{wanted}");
        }

        for offline in [None, Some("127.0.0.1")] {
            assert_eq!(relayed("10.44.255.4:80", &Laptop(offline)), "127.44.255.4:80");
        }
    }

    #[test]
    fn node_gets_a_stand_in_for_each_name_server() {
        let expected = "nameserver 10.44.255.5\nnameserver 10.44.255.6\nsearch lan\n";
        assert_eq!(resolv_conf(&Laptop(None).resolv_conf()), expected);
        assert_eq!(resolv_conf(""), "nameserver 10.44.255.5\n");
    }
}
