//! The machine's own address: which one is used, and what happens when it changes.
//!
//! The address is part of certificates, kubeconfigs, the Node and the `kubernetes` Service. A start
//! brings all of them up to date and leaves containers running, so a change restarts the process.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use knarr_api_core::ip::{Cidr, Family};
use knarr_net::Network;
use tracing::{info, warn};

use crate::process;

/// How often addresses and routes are looked up.
const POLL: Duration = Duration::from_secs(1);

/// The address that leads to this machine: the bound one, that of the default route, or loopback.
pub(crate) fn own_address(bound: IpAddr) -> IpAddr {
    if !bound.is_unspecified() {
        return bound;
    }
    default_source(Family::of(bound)).unwrap_or(Ipv4Addr::LOCALHOST.into())
}

/// The source address of the family's default route, or else that of IPv4's.
pub(crate) fn default_source(family: Family) -> Option<IpAddr> {
    let ipv4 = || source_for(Ipv4Addr::new(192, 0, 2, 1).into());
    match family {
        Family::V4 => ipv4(),
        Family::V6 => {
            source_for(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into()).or_else(ipv4)
        }
    }
}

/// The source address of packets to `destination`; `None` without a route.
pub(crate) fn source_for(destination: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = match destination {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    route(any, destination).ok()
}

/// Connecting a datagram socket sends nothing; it only asks the kernel for a route.
fn route(from: IpAddr, to: IpAddr) -> io::Result<IpAddr> {
    let socket = UdpSocket::bind((from, 0))?;
    socket.connect(SocketAddr::new(to, 9))?;
    Ok(socket.local_addr()?.ip())
}

/// Whether no interface has the address. Binding alone succeeds under `ip_nonlocal_bind`; other
/// errors, such as too many open files, say nothing about it.
fn is_gone(address: IpAddr) -> bool {
    use io::ErrorKind::{AddrNotAvailable, NetworkUnreachable};
    route(address, address)
        .is_err_and(|it| matches!(it.kind(), AddrNotAvailable | NetworkUnreachable))
}

/// When the process restarts to use another address.
#[derive(Debug)]
pub(crate) enum Follow {
    /// One of these is gone.
    Gone(Vec<IpAddr>),
    /// One of these is gone, and there is a default route.
    Replaced(Vec<IpAddr>),
    /// One of the families has a default route whose source address is outside the ranges.
    Online(Vec<Family>, Vec<Cidr>),
}

impl Follow {
    /// The reason to restart now, if there is one.
    pub(crate) fn reason(&self) -> Option<String> {
        let gone = |all: &[IpAddr]| all.iter().copied().find(|address| is_gone(*address));
        match self {
            Self::Gone(all) => gone(all).map(|old| format!("the address {old} is gone")),
            Self::Replaced(all) => {
                let old = gone(all)?;
                let new = default_source(Family::of(old))?;
                Some(format!("the address changed from {old} to {new}"))
            }
            Self::Online(families, ranges) => {
                let mut sources = families.iter().filter_map(|family| default_source(*family));
                let new = sources.find(|new| !ranges.iter().any(|range| range.contains(*new)))?;
                Some(format!("there is a default route from {new}"))
            }
        }
    }

    /// Restarts the process as soon as there is a reason.
    pub(crate) async fn run(self) {
        loop {
            tokio::time::sleep(POLL).await;
            if let Some(reason) = self.reason() {
                warn!("{reason}; restarting, containers keep running");
                return process::restart();
            }
        }
    }
}

/// Adds a route for each Service range whenever no route covers it.
pub(crate) async fn route_services(instance: String, ranges: Vec<Cidr>, node: Vec<IpAddr>) {
    let link = format!("kn{instance}svc");
    let mut has_warned = false;
    loop {
        // The last address: that of DNS is the node's own.
        for range in ranges.iter().filter(|range| source_for(range.last()).is_none()) {
            let source = node.iter().copied().find(|ip| Family::of(*ip) == range.family());
            let add = async { Network::open()?.route_services(&link, *range, source).await };
            match add.await {
                Ok(()) => info!(%range, link, "no route covered the Service range; added one"),
                Err(_) if has_warned => {}
                Err(error) => {
                    warn!(%error, "the node itself cannot reach Services; will retry");
                    has_warned = true;
                }
            }
        }
        tokio::time::sleep(POLL).await;
    }
}
