//! The kernel networking probes and host route queries of `knarr check host`.

use std::fs::File;

use futures_util::TryStreamExt;
use knarr_api_core::ip::Cidr;
use knarr_kube_proxy_core::sets::TableKind;
use knarr_kube_proxy_core::{Config, Rules};
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteProtocol};
use nix::net::if_::if_indextoname;
use nix::sched::{CloneFlags, unshare};
use rtnetlink::{LinkBridge, LinkVeth, RouteMessageBuilder};

use crate::veth::{NetError, Network, during, within};
use crate::{Table, inside};

/// A temporary network namespace, destroyed with its contents when dropped.
pub struct Scratch(File);

impl Scratch {
    /// Creates one, and tries the other namespaces that every Pod needs.
    ///
    /// # Errors
    /// The kernel lacks one of them, or forbids it.
    pub fn new() -> Result<Self, NetError> {
        let all = CloneFlags::CLONE_NEWNET
            | CloneFlags::CLONE_NEWNS
            | CloneFlags::CLONE_NEWPID
            | CloneFlags::CLONE_NEWIPC
            | CloneFlags::CLONE_NEWUTS;
        let create = move || {
            unshare(all)?;
            File::open("/proc/thread-self/ns/net")
        };
        let created = std::thread::spawn(create).join().expect("it does not panic");
        created.map(Self).map_err(during("create namespaces"))
    }

    /// Creates a veth pair and a bridge.
    ///
    /// # Errors
    /// The kernel lacks one of the two drivers.
    pub async fn try_links(&self) -> Result<(), NetError> {
        let namespace = self.0.try_clone().map_err(during("open a namespace"))?;
        within(namespace, |handle| {
            Box::pin(async move {
                let veth = handle.link().add(LinkVeth::new("one", "other").build());
                veth.execute().await.map_err(during("create a veth pair"))?;
                let bridge = handle.link().add(LinkBridge::new("bridge").build());
                bridge.execute().await.map_err(during("create a bridge"))
            })
        })
        .await
    }

    /// Loads the rules of the Service proxy.
    ///
    /// # Errors
    /// The kernel lacks nftables, or one of the expressions that the rules use.
    pub fn try_nftables(&self, cluster_cidrs: &[Cidr]) -> Result<(), NetError> {
        let config =
            Config { cluster_cidrs: cluster_cidrs.into(), node_port_addresses: Vec::new() };
        let rules = Rules::new(config).everything();
        let load = || Table::open("check", TableKind::Services)?.replace(&rules);
        let loaded = inside(&self.0, load).map_err(during("enter a namespace"))?;
        loaded.map_err(during("load nftables rules"))
    }
}

impl Network {
    /// The destinations of all routes but default routes and knarr's routes to other nodes, each
    /// with the name of its link.
    ///
    /// # Errors
    /// [`NetError`].
    pub async fn routed_ranges(&self) -> Result<Vec<(Cidr, String)>, NetError> {
        let mut ranges = Vec::new();
        let mut all =
            self.host.route().get(RouteMessageBuilder::<std::net::IpAddr>::new().build()).execute();
        while let Some(route) = all.try_next().await.map_err(during("list routes"))? {
            if route.header.protocol != RouteProtocol::Other(b'k') {
                ranges.extend(routed_range(&route).filter(|(range, _)| range.prefix() > 1));
            }
        }
        Ok(ranges)
    }
}

pub(crate) fn routed_range(route: &RouteMessage) -> Option<(Cidr, String)> {
    let (mut network, mut link) = (None, None);
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(ip)) => network = Some((*ip).into()),
            RouteAttribute::Destination(RouteAddress::Inet6(ip)) => network = Some((*ip).into()),
            RouteAttribute::Oif(index) => link = if_indextoname(*index).ok(),
            _ => {}
        }
    }
    let range = Cidr::new(network?, route.header.destination_prefix_length)?;
    Some((range, link?.to_string_lossy().into_owned()))
}
