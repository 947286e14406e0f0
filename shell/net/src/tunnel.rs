//! The VXLAN tunnel to nodes that are not on the same link. One device serves all of them: routes
//! carry each packet's destination (`external`), and the payload is an IP packet without an
//! Ethernet header (`gpe`), so no MAC addresses need to be learned or distributed.

use std::net::IpAddr;

use knarr_api_core::ip::Cidr;
use knarr_kube_proxy_core::links::{DEFAULT_MTU, LinkSpec};
use knarr_kube_proxy_core::sets::TableKind;
use knarr_kube_proxy_core::{RoutePlan, TUNNEL_PORT, tunnel_rules};
use knarr_sync::lock;
use rtnetlink::LinkVxlan;

use crate::links::{KeptLink, host_prefix, router_sysctls};
use crate::nfnetlink::NetfilterError;
use crate::nft::Table;
use crate::table_watch::TableWatch;
use crate::veth::{NetError, Network, during, find, lost};
use crate::wireguard;

/// The encapsulation overhead: IPv6, UDP and VXLAN headers.
const OVERHEAD: u32 = 40 + 8 + 8;

pub(crate) fn link_name(instance: &str) -> String {
    format!("kn{instance}vx")
}

impl Network {
    /// Watches the table that [`Self::set_pod_routes`] writes for tunnels.
    ///
    /// # Errors
    /// [`NetError`].
    pub fn watch_tunnel_rules(&self, instance: &str) -> Result<TableWatch, NetError> {
        let table = Table::open(instance, TableKind::Tunnels);
        let watch = table.and_then(|table| lock(&self.tunnel_table).insert(table).watch());
        watch.map_err(during("watch the tunnel's rules"))
    }

    /// Changes the nftables table that guards the tunnel.
    fn tunnel_rules(
        &self,
        instance: &str,
        change: impl FnOnce(&mut Table) -> Result<(), NetfilterError>,
    ) -> Result<(), NetError> {
        let changed = match &mut *lock(&self.tunnel_table) {
            Some(watched) => change(watched),
            None => Table::open(instance, TableKind::Tunnels).and_then(|mut new| change(&mut new)),
        };
        changed.map_err(during("load the tunnel's filter rules"))
    }

    /// Makes the link if the plan has somebody behind it, and else removes it. Its index. What the
    /// node itself sends there is from the first address of its Pods' ranges, which no Pod has.
    ///
    /// # Errors
    /// [`NetError`].
    pub(crate) async fn set_tunnel(
        &self,
        instance: &str,
        plan: &RoutePlan,
    ) -> Result<Option<u32>, NetError> {
        let (name, links) = (link_name(instance), self.host.link());
        // The link may exist only while the rules that guard it are in force.
        let guard = tunnel_rules(plan, &format!("kn{instance}"), &wireguard::link_name(instance));
        if let Some(guard) = &guard {
            self.tunnel_rules(instance, |table| table.replace(guard))?;
        }
        if !plan.has_tunnels() {
            self.detach(&name).await?;
            if guard.is_none() {
                self.tunnel_rules(instance, Table::remove)?;
            }
            return Ok(None);
        }
        if find(&self.host, &name).await?.is_none() {
            // It has no MAC, so udev has none to replace.
            let link = LinkVxlan::new(&name, 0).collect_metadata(true).learning(false).gpe();
            let made = links.add(link.port(TUNNEL_PORT).build()).execute().await;
            made.map_err(during(format!("create the tunnel {name}")))?;
        }
        self.bring_up(&name, OVERHEAD, plan).await.map(Some)
    }

    /// Brings a tunnel link up, with its MTU reduced by `overhead`. Returns its index.
    pub(crate) async fn bring_up(
        &self,
        name: &str,
        overhead: u32,
        plan: &RoutePlan,
    ) -> Result<u32, NetError> {
        let own = || plan.own_pods.iter().map(Cidr::network);
        let spec = LinkSpec {
            up: true,
            mtu: Some(self.mtu_of(&plan.own).await?.saturating_sub(overhead)),
            addresses: own().map(|address| (address, host_prefix(address))).collect(),
            sysctls: router_sysctls(own()),
            ..LinkSpec::default()
        };
        self.manage(name, KeptLink { spec, ..KeptLink::default() }).await?;
        Ok(find(&self.host, name).await?.ok_or_else(|| lost(name))?.index)
    }

    /// The MTU of the link that has one of these addresses.
    ///
    /// # Errors
    /// [`NetError`].
    pub async fn mtu_of(&self, own: &[IpAddr]) -> Result<u32, NetError> {
        let ranges = self.links_of_ranges().await?;
        let is_own = |(_, range): &&(u32, Cidr)| own.iter().any(|own| range.contains(*own));
        let Some((index, _)) = ranges.iter().find(is_own) else { return Ok(DEFAULT_MTU) };
        Ok(self.mtu_at(*index).await.unwrap_or(DEFAULT_MTU))
    }
}
