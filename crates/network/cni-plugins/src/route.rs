//! The plugins' operations on links, addresses, routes and rules, with the reference plugins' error
//! messages.

use std::net::IpAddr;

use knarr_api_core::ip::Family;
use knarr_cni_plugins_core::{Failure, IpNet, PortVlan, Route};
use knarr_net::nfnetlink::{F_CREATE, Messages, attribute};
use knarr_net::rtnetlink::{
    self, AF_BRIDGE, CREATE, REPLACE, UNICAST, family_number, ifa, link_header, octets, read_ip,
    read_u32, rtm,
};
pub(crate) use knarr_net::rtnetlink::{Link, MAIN_TABLE, SCOPE_LINK, link};
use rustix::io::Errno;

use crate::netns::{Netns, during};

/// `RTPROT_BOOT`, the protocol of routes that these plugins add.
pub(crate) const BOOT: u8 = 3;
const SCOPE_HOST: u8 = 254;
const SCOPE_NOWHERE: u8 = 255;
const IFLA_BRIDGE_FLAGS: u16 = 0;
const IFLA_BRIDGE_VLAN_INFO: u16 = 2;
/// Addresses a request to the link's bridge instead of the link itself.
const BRIDGE_FLAGS_MASTER: u16 = 1;
const BRIDGE_VLAN_INFO_PVID: u16 = 2;
const BRIDGE_VLAN_INFO_UNTAGGED: u16 = 4;
const FRA_SRC: u16 = 2;
const FRA_TABLE: u16 = 15;
const FR_ACT_TO_TBL: u8 = 1;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Address {
    pub(crate) net: IpNet,
    pub(crate) flags: u8,
}

/// A route read from the kernel.
#[derive(Clone, Debug)]
pub(crate) struct KernelRoute {
    pub(crate) route: Route,
    /// The output link.
    pub(crate) dev: u32,
    /// The preferred source address.
    pub(crate) source: Option<IpAddr>,
    /// The routing protocol that added it.
    pub(crate) protocol: u8,
}

/// Reads a hardware address.
pub(crate) fn read_mac(text: &str) -> Result<Vec<u8>, Failure> {
    let byte = |part: &str| u8::from_str_radix(part, 16).ok().filter(|_| part.len() == 2);
    let bytes: Option<Vec<u8>> = text.split([':', '-']).map(byte).collect();
    bytes.filter(|b| b.len() == 6).ok_or_else(|| format!("address {text}: invalid MAC").into())
}

impl Netns {
    pub(crate) fn find(&mut self, name: &str) -> Result<Option<Link>, Failure> {
        self.netlink.link(name).map_err(during(format!("failed to lookup {name:?}")))
    }

    pub(crate) fn link_at(&mut self, index: u32) -> Result<Option<Link>, Failure> {
        self.netlink.link_at(index).map_err(during(format!("failed to lookup link {index}")))
    }

    pub(crate) fn links(&mut self) -> Result<Vec<Link>, Failure> {
        self.netlink.links().map_err(during("list links"))
    }

    /// A link that must exist.
    pub(crate) fn link(&mut self, name: &str) -> Result<Link, Failure> {
        self.find(name)?.ok_or_else(|| format!("failed to lookup {name:?}: Link not found").into())
    }

    /// Changes a link: flags on or off, and attributes.
    pub(crate) fn change(
        &mut self,
        of: &Link,
        (on, off): (u32, u32),
        fill: impl FnOnce(&mut Messages),
    ) -> Result<(), Failure> {
        let set = self.netlink.set_link(of.index, (on, off), fill);
        set.map_err(during(format!("failed to set {:?}", of.name)))
    }

    pub(crate) fn up(&mut self, of: &Link) -> Result<(), Failure> {
        self.change(of, (link::UP, 0), |_| {})
    }

    /// Puts a bridge's port into a VLAN.
    pub(crate) fn add_vlan(&mut self, port: &Link, vlan: PortVlan) -> Result<(), Failure> {
        let (id, flags) = match vlan {
            PortVlan::Native(id) => (id, BRIDGE_VLAN_INFO_PVID | BRIDGE_VLAN_INFO_UNTAGGED),
            PortVlan::Tagged(id) => (id, 0),
        };
        let put = self.vlan(rtm::SET_LINK, port, id, flags);
        put.map_err(during(format!("failed to setup vlan tag on interface {:?}", port.name)))
    }

    /// Takes a bridge's port out of a VLAN.
    pub(crate) fn delete_vlan(&mut self, port: &Link, id: u16) -> Result<(), Failure> {
        let gone = self.vlan(rtm::DELETE_LINK, port, id, 0);
        gone.map_err(during(format!("failed to remove vlan {id} of interface {:?}", port.name)))
    }

    fn vlan(&mut self, command: u16, port: &Link, id: u16, flags: u16) -> Result<(), Errno> {
        let fill = |out: &mut Messages| {
            out.nest(link::OF_FAMILY, |out| {
                out.put(IFLA_BRIDGE_FLAGS, &BRIDGE_FLAGS_MASTER.to_ne_bytes());
                out.put(IFLA_BRIDGE_VLAN_INFO, &[flags.to_ne_bytes(), id.to_ne_bytes()].concat());
            });
        };
        self.netlink.exchange((command, 0), &link_header(AF_BRIDGE, port.index, 0, 0), fill, |_| {})
    }

    /// Sets flags of a bridge's port (`IFLA_BRPORT_…`).
    pub(crate) fn set_port(&mut self, of: &Link, flag: u16, on: bool) -> Result<(), Failure> {
        let set = self.netlink.set_port(of.index, flag, on);
        set.map_err(during(format!("failed to set the port of {:?}", of.name)))
    }

    /// Removes a link, if it exists.
    pub(crate) fn delete(&mut self, name: &str) -> Result<(), Failure> {
        let Some(found) = self.find(name)? else { return Ok(()) };
        match self.netlink.delete_link(found.index) {
            Err(Errno::NODEV) => Ok(()),
            done => done.map_err(during(format!("failed to delete {name:?}"))),
        }
    }

    pub(crate) fn addresses(&mut self, dev: &Link) -> Result<Vec<Address>, Failure> {
        let addresses = self.netlink.addresses();
        let addresses = addresses
            .map_err(during(format!("could not get list of IP addresses of {:?}", dev.name)))?;
        let address = |it: &rtnetlink::Address| Address {
            net: IpNet { address: it.local, prefix: it.prefix },
            flags: it.flags,
        };
        Ok(addresses.iter().filter(|it| it.link == dev.index).map(address).collect())
    }

    fn address(&mut self, command: (u16, u16), of: &Link, net: IpNet) -> Result<(), Errno> {
        self.netlink.change_address(command, of.index, (net.address, net.prefix), 0, None)
    }

    pub(crate) fn add_address(&mut self, to: &Link, net: IpNet) -> Result<(), Failure> {
        let added = self.address((rtm::NEW_ADDRESS, CREATE), to, net);
        added.map_err(during(format!("failed to add IP addr {net} to {:?}", to.name)))
    }

    pub(crate) fn delete_address(&mut self, of: &Link, net: IpNet) -> Result<(), Failure> {
        let gone = self.address((rtm::DELETE_ADDRESS, 0), of, net);
        gone.map_err(during(format!("could not remove IP address from {:?}", of.name)))
    }

    /// Whether an IPv6 address of a link is still tentative. A duplicate address is an error.
    pub(crate) fn is_settling(&mut self, dev: &Link) -> Result<bool, Failure> {
        let addresses = self.addresses(dev)?;
        let mut v6 = addresses.iter().filter(|address| address.net.address.is_ipv6());
        if let Some(Address { net, .. }) =
            v6.clone().find(|address| address.flags & ifa::DAD_FAILED != 0)
        {
            let name = &dev.name;
            let address = net.address;
            return Err(format!("link {name} has address {address} in DADFAILED state").into());
        }
        Ok(v6.any(|address| address.flags & ifa::TENTATIVE != 0))
    }

    fn route(
        &mut self,
        command: (u16, u16),
        dev: &Link,
        route: &Route,
        (source, protocol): (Option<IpAddr>, u8),
    ) -> Result<(), Errno> {
        // In a deletion, 0 matches any protocol and type.
        let (protocol, kind) =
            if command.0 == rtm::DELETE_ROUTE { (0, 0) } else { (protocol, UNICAST) };
        let route = rtnetlink::Route {
            table: route.table.unwrap_or(MAIN_TABLE),
            protocol,
            scope: route.scope.unwrap_or(0),
            kind,
            link: Some(dev.index),
            gateway: route.gw,
            source,
            priority: route.priority,
            ..rtnetlink::Route::to(route.dst.network().network(), route.dst.prefix)
        };
        self.netlink.change_route(command, &route)
    }

    pub(crate) fn add_route(&mut self, dev: &Link, route: &Route) -> Result<(), Failure> {
        // Without `NLM_F_EXCL`, a second gateway is added beside the first.
        let added = self.route((rtm::NEW_ROUTE, F_CREATE), dev, route, (None, BOOT));
        added.map_err(during(format!("failed to add route to {} dev {}", route.dst, dev.name)))
    }

    /// Adds a route that was read earlier, replacing any with the same destination.
    pub(crate) fn replace_route(&mut self, dev: &Link, known: &KernelRoute) -> Result<(), Failure> {
        let KernelRoute { route, source, protocol, .. } = known;
        let added = self.route((rtm::NEW_ROUTE, REPLACE), dev, route, (*source, *protocol));
        added.map_err(during(format!("Failed to readd route to {}", route.dst)))
    }

    /// Removes a route, if it exists.
    pub(crate) fn delete_route(&mut self, dev: &Link, known: &KernelRoute) -> Result<(), Failure> {
        let KernelRoute { route, source, protocol, .. } = known;
        match self.route((rtm::DELETE_ROUTE, 0), dev, route, (*source, *protocol)) {
            Err(Errno::SRCH) => Ok(()),
            gone => gone.map_err(during(format!("Failed to delete route to {}", route.dst))),
        }
    }

    /// Adds an on-link route to one host, unless it exists.
    pub(crate) fn add_host_route(&mut self, dev: &Link, to: IpAddr) -> Result<(), Failure> {
        let route = Route { scope: Some(SCOPE_HOST), ..Route::to(IpNet::host(to)) };
        match self.route((rtm::NEW_ROUTE, CREATE), dev, &route, (None, BOOT)) {
            Err(Errno::EXIST) => Ok(()),
            added => added.map_err(during("failed to add route on host")),
        }
    }

    /// Replaces a network's on-link route with one through its gateway.
    pub(crate) fn route_by(
        &mut self,
        dev: &Link,
        net: IpNet,
        gateway: IpAddr,
    ) -> Result<(), Failure> {
        let direct = Route { scope: Some(SCOPE_NOWHERE), ..Route::to(net) };
        let deleted = self.route((rtm::DELETE_ROUTE, 0), dev, &direct, (None, BOOT));
        deleted.map_err(during(format!("failed to delete route {}", net.network())))?;

        let to_gateway = Route { scope: Some(SCOPE_LINK), ..Route::to(IpNet::host(gateway)) };
        let via_gateway = Route { gw: Some(gateway), ..Route::to(net) };
        for route in [to_gateway, via_gateway] {
            let added =
                self.route((rtm::NEW_ROUTE, CREATE), dev, &route, (Some(net.address), BOOT));
            added.map_err(during(format!("failed to add route {}", route.dst)))?;
        }
        Ok(())
    }

    /// The output link for an address.
    pub(crate) fn output_link(&mut self, to: IpAddr) -> Result<Option<Link>, Failure> {
        let index = self.netlink.route_to(to).and_then(|route| route.link);
        index.map_or(Ok(None), |index| self.link_at(index))
    }

    /// All non-local routes of a family.
    pub(crate) fn routes(&mut self, family: Family) -> Result<Vec<KernelRoute>, Failure> {
        let routes = self.netlink.routes(family, |route| route.kind == UNICAST);
        let convert = |it: rtnetlink::Route| {
            let to = Route::to(IpNet { address: it.destination, prefix: it.prefix });
            let table = Some(it.table);
            let route =
                Route { gw: it.gateway, priority: it.priority, table, scope: Some(it.scope), ..to };
            KernelRoute {
                route,
                dev: it.link.unwrap_or(0),
                source: it.source,
                protocol: it.protocol,
            }
        };
        Ok(routes.map_err(during("list routes"))?.into_iter().map(convert).collect())
    }

    /// Adds a policy rule that selects a routing table by source address.
    pub(crate) fn add_rule(&mut self, from: IpAddr, table: u32) -> Result<(), Failure> {
        let added = self.rule((rtm::NEW_RULE, CREATE), from, table);
        added.map_err(during("Failed to add rule"))
    }

    /// Removes a policy rule that [`Self::add_rule`] added.
    pub(crate) fn delete_rule(&mut self, from: IpAddr, table: u32) -> Result<(), Failure> {
        let gone = self.rule((rtm::DELETE_RULE, 0), from, table);
        gone.map_err(during("Failed to delete rule"))
    }

    fn rule(&mut self, command: (u16, u16), from: IpAddr, table: u32) -> Result<(), Errno> {
        let prefix = IpNet::host(from).prefix;
        let header =
            [family_number(Family::of(from)), 0, prefix, 0, 0, 0, 0, FR_ACT_TO_TBL, 0, 0, 0, 0];
        let fill = |out: &mut Messages| {
            out.put(FRA_SRC, &octets(from));
            out.put(FRA_TABLE, &table.to_ne_bytes());
        };
        self.netlink.exchange(command, &header, fill, |_| {})
    }

    /// The policy rules, as their source address, if any, and their table.
    pub(crate) fn rules(&mut self, of: Family) -> Result<Vec<(Option<IpAddr>, u32)>, Failure> {
        let mut header = [0; 12];
        header[0] = family_number(of);
        let found = self.netlink.dump(rtm::GET_RULE, &header, |bytes| {
            let get = |kind| attribute(bytes.get(header.len()..)?, kind);
            Some((get(FRA_SRC).and_then(read_ip), get(FRA_TABLE).map_or(0, read_u32)))
        });
        found.map_err(during("Failed to list all rules"))
    }
}
