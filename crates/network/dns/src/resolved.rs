//! Chooses the `resolv.conf` of a node on a host with systemd-resolved.
//!
//! The stub resolver is preferred, as it knows the servers of VPNs and speaks DNS over TLS. But it
//! listens on the host's loopback, and a node in another network namespace cannot reach it.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use tracing::info;

/// The servers that systemd-resolved itself asks.
const UPLINK: &str = "/run/systemd/resolve/resolv.conf";
const STUB: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 53);

/// Returns `configured`, unless it names only the stub resolver and that is unreachable from this
/// network namespace.
pub fn reachable_resolv_conf(configured: &Path) -> PathBuf {
    let read = |path: &Path| fs::read_to_string(path).unwrap_or_default();
    if !is_unreachable(&read(configured), || read(Path::new("/proc/thread-self/net/udp")))
        || !Path::new(UPLINK).exists()
    {
        return configured.to_owned();
    }
    info!(file = UPLINK, "systemd-resolved's stub resolver is unreachable; using its servers");
    UPLINK.into()
}

/// Whether `resolv_conf` names only a stub resolver that is not listening here. `sockets` reads the
/// kernel's table of UDP sockets.
fn is_unreachable(resolv_conf: &str, sockets: impl FnOnce() -> String) -> bool {
    let servers = crate::resolvers::parse(resolv_conf, &[]).servers;
    if servers.is_empty() || servers.iter().any(|server| server.address.ip() != STUB) {
        return false;
    }
    let local = |address: Ipv4Addr| format!("{:08X}:0035", u32::from_ne_bytes(address.octets()));
    let listeners = [STUB, Ipv4Addr::UNSPECIFIED].map(local);
    let sockets = sockets();
    let mut bound = sockets.lines().filter_map(|line| line.split_whitespace().nth(1));
    !bound.any(|address| listeners.iter().any(|listener| listener == address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolved_stub_is_replaced_only_if_it_is_not_listening() {
        let stub = "nameserver 127.0.0.53\noptions edns0 trust-ad\nsearch .\n";
        let sockets = |local: &str, remote: &str| format!("sl local\n 77: {local} {remote} 07\n");
        assert!(!is_unreachable(stub, || sockets("3500007F:0035", "00000000:0000")));
        assert!(is_unreachable(stub, || sockets("0100007F:A001", "3500007F:0035")));
        assert!(!is_unreachable("nameserver 192.0.2.1\n", String::new));
        assert!(!is_unreachable("", String::new));
    }
}
