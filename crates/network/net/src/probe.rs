//! The kernel networking probes and host route queries of `knarr check host`.

use std::fs::File;

use knarr_api_core::ip::Cidr;
use knarr_kube_proxy_core::sets::TableKind;
use knarr_kube_proxy_core::{Config, Rules};
use nix::net::if_::if_indextoname;
use nix::sched::{CloneFlags, unshare};

use crate::nfnetlink::Messages;
use crate::routes::PROTOCOL;
use crate::rtnetlink::{Route, UNREACHABLE, link, put_veth_peer};
use crate::veth::{NetError, Network, during, refused, within};
use crate::{Table, inside};

/// A temporary network namespace, destroyed with its contents when dropped.
pub struct Scratch(File);

impl Scratch {
    /// Creates one, and tries the other namespaces that every Pod needs.
    ///
    /// # Errors
    /// The kernel lacks one of them, or forbids it.
    pub fn new() -> Result<Self, NetError> {
        let namespaces = CloneFlags::CLONE_NEWNET
            | CloneFlags::CLONE_NEWNS
            | CloneFlags::CLONE_NEWPID
            | CloneFlags::CLONE_NEWIPC
            | CloneFlags::CLONE_NEWUTS;
        let create = move || {
            unshare(namespaces)?;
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
        within(namespace, |netlink| {
            let peer = |out: &mut Messages| put_veth_peer(out, |out| out.text(link::NAME, "other"));
            let veth = netlink.create_link(("one", "veth"), 0, |_| {}, peer);
            veth.map_err(refused("create a veth pair"))?;
            let bridge = netlink.create_link(("bridge", "bridge"), link::UP, |_| {}, |_| {});
            bridge.map_err(refused("create a bridge"))
        })
        .await
    }

    /// Loads the rules of the Service proxy.
    ///
    /// # Errors
    /// The kernel lacks nftables, or one of the expressions that the rules use.
    pub fn try_nftables(&self, cluster_cidrs: &[Cidr]) -> Result<(), NetError> {
        let config = Config { cluster_cidrs: cluster_cidrs.into(), ..Config::default() };
        let rules = Rules::new(config).everything();
        let load = || {
            let mut table = Table::open("check", TableKind::Services)?;
            table.replace(&rules).map(|()| table)
        };
        let loaded = inside(&self.0, load).map_err(during("enter a namespace"))?;
        let table = loaded.map_err(during("load nftables rules"))?;
        // Closing the socket after a transaction waits for an RCU grace period, about 10 ms.
        std::thread::spawn(move || drop(table));
        Ok(())
    }
}

impl Network {
    /// The destinations of all routes but default routes and knarr's routes to other nodes, each
    /// with the name of its link.
    ///
    /// # Errors
    /// [`NetError`].
    pub async fn routed_ranges(&self) -> Result<Vec<(Cidr, String)>, NetError> {
        let routes = self.routes_where(|it| it.protocol != PROTOCOL && it.prefix > 1).await?;
        Ok(routes.iter().filter_map(routed_range).collect())
    }
}

/// A route's destination and the name of its link.
pub(crate) fn routed_range(route: &Route) -> Option<(Cidr, String)> {
    // An unreachable IPv6 route names the loopback link.
    let link = route.link.filter(|_| route.kind != UNREACHABLE)?;
    Some((route.range()?, if_indextoname(link).ok()?.to_string_lossy().into_owned()))
}
