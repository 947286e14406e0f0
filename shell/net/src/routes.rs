//! Routes to other nodes' Pods. They carry knarr's own protocol number and a per-instance metric,
//! so routes from an earlier run are found and foreign routes are never touched.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use futures_util::TryStreamExt;
use knarr_api_core::ip::Cidr;
use knarr_kube_proxy_core::{PodRoute, RoutePlan, Way};
use netlink_packet_route::address::AddressAttribute;
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteIp6Tunnel, RouteIp6TunnelFlags, RouteIpTunnel,
    RouteLwEnCapType, RouteLwTunnelEncap, RouteMessage, RouteMetric, RouteProtocol, RouteScope,
    RouteType,
};
use nix::net::if_::if_indextoname;
use rtnetlink::RouteMessageBuilder;

use crate::links::{host_prefix, read_link};
use crate::monitor::{KernelChange, Monitor};
use crate::veth::{NetError, Network, during, find};
use crate::{tunnel, wireguard};

/// The protocol number of our routes (`ip route show proto 107`): `k`.
const PROTOCOL: RouteProtocol = RouteProtocol::Other(b'k');
/// Administrators' routes have lower metrics, and take precedence.
const FIRST_METRIC: u32 = 1024;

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
            // A virtual IP is a deprecated address, and is renewed all the time.
            KernelChange::AddressAdded { deprecated } => !deprecated,
            KernelChange::Route { protocol, prefix } => {
                protocol == u8::from(PROTOCOL) || prefix == 0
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
fn metric(instance: &str) -> u32 {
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

    /// The on-link ranges, each with its link's index.
    pub(crate) async fn links_of_ranges(&self) -> Result<Vec<(u32, Cidr)>, NetError> {
        let mut ranges = Vec::new();
        let mut all = self.host.address().get().execute();
        while let Some(message) = all.try_next().await.map_err(during("list addresses"))? {
            let (link, prefix) = (message.header.index, message.header.prefix_len);
            ranges.extend(message.attributes.iter().find_map(|attribute| match attribute {
                AddressAttribute::Address(ip) => Some((link, Cidr::new(*ip, prefix)?)),
                _ => None,
            }));
        }
        Ok(ranges)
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
        let (metric, wanted) = (metric(instance), &plan.routes);
        let links = Links {
            tunnel: self.set_tunnel(instance, plan).await?,
            wireguard: self.set_wireguard(instance, plan).await?,
        };
        let mut done = RoutesChanged::default();
        let present = self.pod_routes(metric, links).await?;
        let present: BTreeSet<PodRoute> = present.into_iter().map(|(route, _)| route).collect();
        // Replace routes in place, so that packets are never without one.
        for route in wanted.difference(&present) {
            self.put_route(route, metric, links).await?;
            done.added += 1;
        }
        if !present.is_subset(wanted) {
            let is_wanted = |route: &PodRoute| wanted.contains(route);
            done.removed = self.remove_routes(metric, links, is_wanted).await?;
        }
        Ok(done)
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
        let (tunnel, wireguard) = (tunnel::link_name(instance), wireguard::link_name(instance));
        let links = Links {
            tunnel: find(&self.host, &tunnel).await?.map(|link| link.index),
            wireguard: find(&self.host, &wireguard).await?.map(|link| link.index),
        };
        let present = self.pod_routes(metric(instance), links).await?;
        let present: BTreeSet<PodRoute> = present.into_iter().map(|(route, _)| route).collect();
        Ok(plan.routes.symmetric_difference(&present).copied().collect())
    }

    /// The uplink MTUs for the families of these addresses. The kernel is asked for the route to an
    /// arbitrary address, so that a VPN's routing rules count.
    pub(crate) async fn uplink_mtus(&self, addresses: &[IpAddr]) -> Vec<u32> {
        let mut mtus = Vec::new();
        for address in addresses {
            let bits = host_prefix(*address);
            let request = match address {
                IpAddr::V4(_) => RouteMessageBuilder::<Ipv4Addr>::new()
                    .destination_prefix(Ipv4Addr::new(192, 0, 2, 255), bits)
                    .build(),
                IpAddr::V6(_) => RouteMessageBuilder::<Ipv6Addr>::new()
                    .destination_prefix(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1), bits)
                    .build(),
            };
            // An error means that the family has no default route.
            let Ok(Some(route)) = self.host.route().get(request).execute().try_next().await else {
                continue;
            };
            let links: Vec<u32> = links_of(&route).collect();
            for link in links {
                mtus.extend(self.mtu_at(link).await);
            }
            mtus.extend(route_mtu(&route));
        }
        mtus
    }

    /// The MTU of the link with this index, unless it is gone.
    pub(crate) async fn mtu_at(&self, index: u32) -> Option<u32> {
        let link = self.host.link().get().match_index(index).execute().try_next().await.ok()??;
        Some(read_link(&link).2.mtu)
    }

    /// Blocks unencrypted traffic to the cluster's Pod CIDRs until their nodes are known. Traffic
    /// that is already encrypted continues.
    ///
    /// # Errors
    /// [`NetError`]; some may have been changed.
    pub async fn close_pod_routes(&self, instance: &str, cluster: &[Cidr]) -> Result<(), NetError> {
        let (metric, links) = (metric(instance), Links { tunnel: None, wireguard: None });
        for pods in cluster {
            let route = PodRoute { pods: *pods, way: Way::Unreachable };
            self.put_route(&route, metric, links).await?;
        }
        // Without the WireGuard link's index, its routes are not listed.
        let is_closed = |route: &PodRoute| route.way == Way::Unreachable;
        self.remove_routes(metric, links, is_closed).await.map(drop)
    }

    async fn put_route(&self, route: &PodRoute, metric: u32, links: Links) -> Result<(), NetError> {
        let message = message(route, metric, links);
        let added = self.host.route().add(message).replace().execute().await;
        added.map_err(during(format!("add the route {route}")))
    }

    /// Removes the routes that fail `stays`, and returns their number.
    async fn remove_routes(
        &self,
        metric: u32,
        links: Links,
        stays: impl Fn(&PodRoute) -> bool,
    ) -> Result<usize, NetError> {
        let mut gone = self.pod_routes(metric, links).await?;
        gone.retain(|(route, _)| !stays(route));
        let count = gone.len();
        for (route, message) in gone {
            let removed = self.host.route().del(message).execute().await;
            removed.map_err(during(format!("remove the route {route}")))?;
        }
        Ok(count)
    }

    async fn pod_routes(
        &self,
        metric: u32,
        links: Links,
    ) -> Result<Vec<(PodRoute, RouteMessage)>, NetError> {
        let ours = self.routes_where(|message| {
            message.header.protocol == PROTOCOL
                && message.attributes.contains(&RouteAttribute::Priority(metric))
        });
        Ok(ours
            .await?
            .into_iter()
            .filter_map(|message| Some((read(&message, links)?, message)))
            .collect())
    }

    pub(crate) async fn routes_where(
        &self,
        wanted: impl Fn(&RouteMessage) -> bool,
    ) -> Result<Vec<RouteMessage>, NetError> {
        let mut found = Vec::new();
        for family in [
            RouteMessageBuilder::<Ipv4Addr>::new().build(),
            RouteMessageBuilder::<Ipv6Addr>::new().build(),
        ] {
            let mut all = self.host.route().get(family).execute();
            while let Some(message) = all.try_next().await.map_err(during("list routes"))? {
                found.extend(Some(message).filter(&wanted));
            }
        }
        Ok(found)
    }

    /// Enables forwarding on the links that have one of the node's addresses or a default route.
    /// Linux checks the setting of the ingress link, and packets for Pods arrive on these.
    ///
    /// # Errors
    /// [`NetError`].
    pub async fn forward_from_uplinks(&self, own: &[IpAddr]) -> Result<(), NetError> {
        let defaults = self.routes_where(|it| it.header.destination_prefix_length == 0).await?;
        let mut all = self.host.address().get().execute();
        let mut uplinks: BTreeSet<u32> = defaults.iter().flat_map(links_of).collect();
        while let Some(message) = all.try_next().await.map_err(during("list addresses"))? {
            let has = |ip: &IpAddr| message.attributes.contains(&AddressAttribute::Address(*ip));
            uplinks.extend(own.iter().any(has).then_some(message.header.index));
        }
        uplinks.into_iter().try_for_each(|index| {
            let name = if_indextoname(index).map_err(during("find the name of a link"))?;
            self.forward_from(&name.to_string_lossy())
        })
    }
}

/// A route's own MTU metric.
fn route_mtu(route: &RouteMessage) -> Option<u32> {
    let metrics = route.attributes.iter().filter_map(|attribute| match attribute {
        RouteAttribute::Metrics(metrics) => Some(metrics),
        _ => None,
    });
    metrics.flatten().find_map(|metric| match metric {
        RouteMetric::Mtu(mtu) => Some(*mtu),
        _ => None,
    })
}

/// The output links of a route.
fn links_of(route: &RouteMessage) -> impl Iterator<Item = u32> {
    route.attributes.iter().flat_map(|attribute| match attribute {
        RouteAttribute::Oif(link) => vec![*link],
        RouteAttribute::MultiPath(hops) => hops.iter().map(|hop| hop.interface_index).collect(),
        _ => Vec::new(),
    })
}

/// The indexes of the tunnel links to other nodes.
#[derive(Clone, Copy)]
struct Links {
    tunnel: Option<u32>,
    wireguard: Option<u32>,
}

fn message(route: &PodRoute, metric: u32, links: Links) -> RouteMessage {
    let prefix = route.pods.prefix();
    let mut message = match route.pods.network() {
        IpAddr::V4(base) => RouteMessageBuilder::<Ipv4Addr>::new()
            .destination_prefix(base, prefix)
            .protocol(PROTOCOL)
            .priority(metric)
            .scope(match route.way {
                Way::Gateway(_) | Way::Unreachable => RouteScope::Universe,
                Way::Tunnel(_) | Way::WireGuard => RouteScope::Link,
            })
            .build(),
        IpAddr::V6(base) => RouteMessageBuilder::<Ipv6Addr>::new()
            .destination_prefix(base, prefix)
            .protocol(PROTOCOL)
            .priority(metric)
            .build(),
    };
    if route.way == Way::Unreachable {
        message.header.kind = RouteType::Unreachable;
    }
    message.attributes.extend(match route.way {
        Way::Unreachable => vec![],
        Way::WireGuard => vec![RouteAttribute::Oif(
            links.wireguard.expect("a plan with peers has a link for them"),
        )],
        Way::Gateway(gateway) => vec![RouteAttribute::Gateway(gateway.into())],
        Way::Tunnel(remote) => vec![
            RouteAttribute::Oif(links.tunnel.expect("a plan with far nodes has a tunnel")),
            RouteAttribute::EncapType(match remote {
                IpAddr::V4(_) => RouteLwEnCapType::Ip,
                IpAddr::V6(_) => RouteLwEnCapType::Ip6,
            }),
            RouteAttribute::Encap(match remote {
                IpAddr::V4(v4) => vec![RouteLwTunnelEncap::Ip(RouteIpTunnel::Destination(v4))],
                IpAddr::V6(v6) => vec![
                    RouteLwTunnelEncap::Ip6(RouteIp6Tunnel::Destination(v6)),
                    // Receivers drop UDP over IPv6 without a checksum (RFC 8200, 8.1).
                    RouteLwTunnelEncap::Ip6(RouteIp6Tunnel::Flags(RouteIp6TunnelFlags::Checksum)),
                ],
            }),
        ],
    });
    message
}

fn read(message: &RouteMessage, links: Links) -> Option<PodRoute> {
    let address = |address: &RouteAddress| match address {
        RouteAddress::Inet(v4) => Some(IpAddr::from(*v4)),
        RouteAddress::Inet6(v6) => Some(IpAddr::from(*v6)),
        _ => None,
    };
    let (mut base, mut way) = (None, None);
    if message.header.kind == RouteType::Unreachable {
        way = Some(Way::Unreachable);
    }
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(to) => base = address(to),
            RouteAttribute::Oif(link) if links.wireguard == Some(*link) => {
                way = Some(Way::WireGuard);
            }
            RouteAttribute::Gateway(gateway) => way = address(gateway).map(Way::Gateway),
            RouteAttribute::Encap(encap) => {
                let remote = encap.iter().find_map(|part| match part {
                    RouteLwTunnelEncap::Ip(RouteIpTunnel::Destination(v4)) => Some((*v4).into()),
                    RouteLwTunnelEncap::Ip6(RouteIp6Tunnel::Destination(v6)) => Some((*v6).into()),
                    _ => None,
                });
                way = remote.map(Way::Tunnel);
            }
            _ => {}
        }
    }
    let pods = Cidr::new(base?, message.header.destination_prefix_length)?;
    Some(PodRoute { pods, way: way? })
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
