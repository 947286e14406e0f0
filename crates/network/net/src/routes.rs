//! Routes to other nodes' Pods. They carry knarr's own protocol number and a per-instance metric,
//! so routes from an earlier run are found and foreign routes are never touched.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use knarr_api_core::ip::{Cidr, Class, Family};
use knarr_host_network_core::links::Sysctl;
use knarr_pod_routes_core::paths::Transport;
use knarr_pod_routes_core::{PodRoute, RouteKind, RoutePlan};
use nix::net::if_::if_indextoname;

use crate::monitor::{KernelChange, Monitor};
use crate::rtnetlink::{MAIN_TABLE, Route, SCOPE_LINK, UNICAST, UNREACHABLE};
use crate::veth::{NetError, Network, during, refused};
use crate::{tunnel, wireguard};

/// The protocol number of our routes (`ip route show proto 107`): `k`.
pub(crate) const PROTOCOL: u8 = b'k';
/// Administrators' routes have lower metrics, and take precedence.
const FIRST_METRIC: u32 = 1024;
/// Documentation addresses, which follow the default route. Nothing is sent to them.
const REMOTE_V4: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 255);
const REMOTE_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1);

/// The result of a route update.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RoutesChanged {
    /// New routes.
    pub added: usize,
    /// Removed routes.
    pub removed: usize,
}

/// Tells the owner of the routes to other nodes when to compare them with the kernel's.
#[derive(Debug)]
pub struct RouteWatch(Monitor);

impl RouteWatch {
    /// Subscribes in the calling thread's network namespace.
    ///
    /// # Errors
    /// [`NetError`].
    pub fn open() -> Result<Self, NetError> {
        Monitor::routes().map(Self).map_err(during("subscribe to route changes"))
    }

    /// Waits until routes, or the links and addresses that they depend on, may have changed. Cancel
    /// safe.
    pub async fn changed(&mut self) {
        let matters = |change| match change {
            // The kernel removes the IPv4 routes of a link or an address without a notification.
            KernelChange::Link | KernelChange::AddressRemoved => true,
            KernelChange::RuleRemoved => true,
            // A virtual IP is a deprecated address, and is renewed all the time.
            KernelChange::AddressAdded { deprecated } => !deprecated,
            // Any route but a host route may cover the node's Pod CIDR.
            KernelChange::Route { protocol, prefix } => {
                protocol == PROTOCOL || !matches!(prefix, 32 | 128)
            }
            _ => false,
        };
        self.0.next(matters).await;
    }

    /// Routes had to be restored: the next comparison waits longer if that keeps happening.
    pub fn count_repair(&mut self) {
        self.0.count_repair();
    }
}

/// A route metric derived from the instance's name.
pub(crate) fn metric(instance: &str) -> u32 {
    FIRST_METRIC + u32::from_str_radix(instance, 36).unwrap_or(0)
}

impl Network {
    /// The machine's directly connected (on-link) subnets.
    ///
    /// # Errors
    /// [`NetError`].
    pub async fn neighbourhoods(&self) -> Result<Vec<Cidr>, NetError> {
        Ok(self.links_of_ranges().await?.into_iter().map(|(_, range)| range).collect())
    }

    /// The other addresses of the links that have one of `addresses`, as far as the kernel may
    /// choose them as the source of a connection to another machine.
    ///
    /// # Errors
    /// [`NetError`].
    pub async fn sibling_addresses(&self, addresses: &[IpAddr]) -> Result<Vec<IpAddr>, NetError> {
        let all = self.all_addresses().await?;
        let own = all.iter().filter(|it| addresses.contains(&it.local));
        let links = BTreeSet::from_iter(own.map(|it| it.link));

        let siblings = all.iter().filter(|it| links.contains(&it.link)).map(|it| it.local);
        let is_source = |address: &IpAddr| Class::of(*address).no_endpoint().is_none();
        Ok(siblings.filter(|it| is_source(it) && !addresses.contains(it)).collect())
    }

    /// The on-link ranges, each with its link's index.
    pub(crate) async fn links_of_ranges(&self) -> Result<Vec<(u32, Cidr)>, NetError> {
        let addresses = self.all_addresses().await?.into_iter();
        Ok(addresses.filter_map(|it| Some((it.link, Cidr::new(it.address, it.prefix)?))).collect())
    }

    /// Makes an instance's routes, and the tunnel that they need, exactly those of the plan.
    ///
    /// # Errors
    /// [`NetError`]; some may have been changed.
    pub async fn set_pod_routes(
        &self,
        instance: &str,
        plan: &RoutePlan,
    ) -> Result<RoutesChanged, NetError> {
        let metric = metric(instance);
        let wanted = &plan.routes;
        let links = Links {
            tunnel: self.set_tunnel(instance, plan).await?,
            wireguard: self.set_wireguard(instance, plan).await?,
        };

        let mut changed = RoutesChanged::default();
        let present = self.pod_routes(metric, links).await?;
        let present: BTreeSet<PodRoute> = present.into_iter().map(|(route, _)| route).collect();

        // Replace routes in place, so that packets are never without one.
        for route in wanted.difference(&present) {
            self.put_route(route, metric, links).await?;
            changed.added += 1;
        }
        if !present.is_subset(wanted) {
            let is_wanted = |route: &PodRoute| wanted.contains(route);
            changed.removed = self.remove_routes(metric, links, is_wanted).await?;
        }

        self.set_reply_routes(instance, plan, links).await?;
        Ok(changed)
    }

    /// The routes in which the kernel differs from a plan: missing and surplus ones.
    ///
    /// # Errors
    /// [`NetError`].
    pub async fn drifted_pod_routes(
        &self,
        instance: &str,
        plan: &RoutePlan,
    ) -> Result<Vec<PodRoute>, NetError> {
        let tunnel = tunnel::link_name(instance);
        let wireguard = wireguard::link_name(instance);
        let links = Links {
            tunnel: self.find(&tunnel).await?.map(|link| link.index),
            wireguard: self.find(&wireguard).await?.map(|link| link.index),
        };

        let present = self.pod_routes(metric(instance), links).await?;
        let present: BTreeSet<PodRoute> = present.into_iter().map(|(route, _)| route).collect();
        let mut drifted = self.drifted_reply_routes(instance, plan, links).await?;
        drifted.extend(plan.routes.symmetric_difference(&present));
        Ok(drifted)
    }

    /// The Pod CIDRs that the kernel routes through an instance's tunnel.
    ///
    /// # Errors
    /// [`NetError`].
    pub async fn tunnelled_ranges(&self, instance: &str) -> Result<BTreeSet<Cidr>, NetError> {
        let links = Links { tunnel: None, wireguard: None };
        let routes = self.pod_routes(metric(instance), links).await?;

        let tunnelled =
            routes.iter().filter(|(route, _)| matches!(route.way, RouteKind::Tunnel(_)));
        Ok(tunnelled.map(|(route, _)| route.pods).collect())
    }

    /// The destinations of other programs' routes and of subnets that overlap `ranges`. Default
    /// routes are left out, also in the two halves that VPNs use.
    ///
    /// # Errors
    /// [`NetError`].
    pub async fn foreign_routes(&self, ranges: &[Cidr]) -> Result<Vec<Cidr>, NetError> {
        let overlaps = |destination: Cidr| ranges.iter().any(|range| range.overlaps(&destination));
        let routes = self.routes_where(|route| {
            route.protocol != PROTOCOL
                && route.table == MAIN_TABLE
                && route.kind == UNICAST
                && route.prefix > 1
                && route.range().is_some_and(overlaps)
        });
        Ok(routes.await?.iter().filter_map(Route::range).collect())
    }

    /// The destinations of all routes that lead into `ranges`, except default routes. `None` if no
    /// route is knarr's.
    ///
    /// # Errors
    /// [`NetError`].
    pub async fn routed_pod_ranges(
        &self,
        ranges: &[Cidr],
    ) -> Result<Option<BTreeSet<Cidr>>, NetError> {
        let own = self.routes_where(|it| it.protocol == PROTOCOL && it.table == MAIN_TABLE).await?;
        if own.is_empty() {
            return Ok(None);
        }

        let reachable = own.iter().filter(|route| route.kind == UNICAST).filter_map(Route::range);
        Ok(Some(reachable.chain(self.foreign_routes(ranges).await?).collect()))
    }

    /// The indexes of the links on which the probes of a plan's paths arrive.
    ///
    /// # Errors
    /// [`NetError`].
    pub async fn probe_links(
        &self,
        instance: &str,
        plan: &RoutePlan,
    ) -> Result<BTreeSet<u32>, NetError> {
        let mut subnets = self.links_of_ranges().await?;
        subnets.retain(|(_, subnet)| {
            plan.paths.iter().any(|path| subnet.contains(path.hop(Transport::Direct)))
        });

        let tunnel = self.find(&tunnel::link_name(instance)).await?.map(|link| link.index);
        Ok(subnets.into_iter().map(|(link, _)| link).chain(tunnel).collect())
    }

    /// Ignores ICMP redirects on the links of a plan's direct routes, which they would override for
    /// five minutes. Machine-wide forwarding implies this, but forwarding per link does not.
    ///
    /// # Errors
    /// [`NetError`].
    pub async fn ignore_redirects(&self, plan: &RoutePlan) -> Result<(), NetError> {
        for (link, subnet) in self.links_of_ranges().await? {
            let uses_link = |route: &PodRoute| match route.way {
                RouteKind::Gateway(hop) => subnet.contains(hop),
                _ => false,
            };
            if !plan.routes.iter().any(uses_link) {
                continue;
            }

            let sysctl = match subnet.family() {
                Family::V4 => Sysctl::IgnoreRedirectsV4,
                Family::V6 => Sysctl::IgnoreRedirectsV6,
            };
            let name = if_indextoname(link).map_err(during("find the name of a link"))?;
            self.manage_sysctls(&name.to_string_lossy(), &[sysctl])?;
        }
        Ok(())
    }

    /// The uplink MTUs for the families of these addresses. The kernel is asked for the route to an
    /// arbitrary address, so that a VPN's routing rules count.
    pub(crate) async fn uplink_mtus(&self, addresses: &[IpAddr]) -> Vec<u32> {
        let mut mtus = Vec::new();
        for address in addresses {
            let remote = if address.is_ipv4() { REMOTE_V4.into() } else { REMOTE_V6.into() };
            // Without a route, the family has no uplink.
            let Some(route) = self.netlink(|host| host.route_to(remote)).await else { continue };
            for link in route.links() {
                mtus.extend(self.mtu_at(link).await);
            }
            mtus.extend(route.mtu());
        }
        mtus
    }

    /// The MTU of the link with this index, unless it is gone.
    pub(crate) async fn mtu_at(&self, index: u32) -> Option<u32> {
        Some(self.netlink(|host| host.link_at(index)).await.ok()??.mtu)
    }

    /// Blocks unencrypted traffic to the cluster's Pod CIDRs until their nodes are known. Traffic
    /// that is already encrypted continues.
    ///
    /// # Errors
    /// [`NetError`]; some may have been changed.
    pub async fn close_pod_routes(&self, instance: &str, cluster: &[Cidr]) -> Result<(), NetError> {
        let metric = metric(instance);
        let links = Links { tunnel: None, wireguard: None };
        for pods in cluster {
            let route = PodRoute { pods: *pods, way: RouteKind::Unreachable };
            self.put_route(&route, metric, links).await?;
        }
        // Without the WireGuard link's index, its routes are not listed.
        let is_closed = |route: &PodRoute| route.way == RouteKind::Unreachable;
        self.remove_routes(metric, links, is_closed).await.map(drop)
    }

    async fn put_route(&self, route: &PodRoute, metric: u32, links: Links) -> Result<(), NetError> {
        let message = kernel_route(route, metric, links);
        let added = self.netlink(|host| host.replace_route(&message)).await;
        added.map_err(refused(format!("add the route {route}")))
    }

    /// Removes the routes that fail `stays`, and returns their number.
    async fn remove_routes(
        &self,
        metric: u32,
        links: Links,
        stays: impl Fn(&PodRoute) -> bool,
    ) -> Result<usize, NetError> {
        let mut unwanted = self.pod_routes(metric, links).await?;
        unwanted.retain(|(route, _)| !stays(route));
        let count = unwanted.len();

        for (route, message) in unwanted {
            let removed = self.netlink(|host| host.delete_route(&message)).await;
            removed.map_err(refused(format!("remove the route {route}")))?;
        }
        Ok(count)
    }

    async fn pod_routes(
        &self,
        metric: u32,
        links: Links,
    ) -> Result<Vec<(PodRoute, Route)>, NetError> {
        let ours = self.routes_where(|message| {
            message.protocol == PROTOCOL
                && message.table == MAIN_TABLE
                && message.priority == Some(metric)
        });
        Ok(ours
            .await?
            .into_iter()
            .filter_map(|message| Some((pod_route(&message, links)?, message)))
            .collect())
    }

    pub(crate) async fn routes_where(
        &self,
        wanted: impl Fn(&Route) -> bool,
    ) -> Result<Vec<Route>, NetError> {
        let mut found = Vec::new();
        for family in Family::ALL {
            let routes = self.netlink(|host| host.routes(family, &wanted)).await;
            found.extend(routes.map_err(refused("list routes"))?);
        }
        Ok(found)
    }

    /// The links that have one of the node's addresses or a default route. Packets for Pods arrive
    /// on these, so they need forwarding: Linux checks the setting of the ingress link.
    ///
    /// # Errors
    /// [`NetError`].
    pub async fn uplink_names(&self, node_addresses: &[IpAddr]) -> Result<Vec<String>, NetError> {
        let defaults = self.routes_where(|it| it.prefix == 0).await?;
        let mut uplinks: BTreeSet<u32> = defaults.iter().flat_map(Route::links).collect();
        let addresses = self.all_addresses().await?.into_iter();
        uplinks
            .extend(addresses.filter(|it| node_addresses.contains(&it.address)).map(|it| it.link));

        let name_of = |index| {
            let name = if_indextoname(index).map_err(during("find the name of a link"))?;
            Ok(name.to_string_lossy().into_owned())
        };
        uplinks.into_iter().map(name_of).collect()
    }
}

/// The indexes of the tunnel links to other nodes.
#[derive(Clone, Copy)]
pub(crate) struct Links {
    tunnel: Option<u32>,
    wireguard: Option<u32>,
}

pub(crate) fn kernel_route(route: &PodRoute, metric: u32, links: Links) -> Route {
    let network = route.pods.network();
    let prefix = route.pods.prefix();
    let base = Route { protocol: PROTOCOL, priority: Some(metric), ..Route::to(network, prefix) };
    let scope = if network.is_ipv4() { SCOPE_LINK } else { 0 };

    match route.way {
        RouteKind::Unreachable => Route { kind: UNREACHABLE, ..base },
        RouteKind::Gateway(gateway) => Route { gateway: Some(gateway), ..base },
        RouteKind::WireGuard => {
            let link = links.wireguard.expect("a plan with peers has a link for them");
            Route { link: Some(link), scope, ..base }
        }
        RouteKind::Tunnel(remote) => {
            let link = links.tunnel.expect("a plan with far nodes has a tunnel");
            Route { link: Some(link), tunnel: Some(remote), scope, ..base }
        }
    }
}

pub(crate) fn pod_route(route: &Route, links: Links) -> Option<PodRoute> {
    let way = match (route.tunnel, route.gateway) {
        _ if route.link.is_some() && route.link == links.wireguard => RouteKind::WireGuard,
        (Some(remote), _) => RouteKind::Tunnel(remote),
        (None, Some(gateway)) => RouteKind::Gateway(gateway),
        (None, None) if route.kind == UNREACHABLE => RouteKind::Unreachable,
        (None, None) => return None,
    };
    Some(PodRoute { pods: route.range()?, way })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instances_have_different_route_metrics() {
        assert_ne!(metric("a0b1"), metric("a0b2"));
        assert!(metric("0000") >= FIRST_METRIC);
    }
}
