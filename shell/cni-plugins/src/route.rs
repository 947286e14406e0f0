//! Links, addresses and routes of a network namespace, over rtnetlink.

use std::net::IpAddr;

use knarr_api_core::ip::Family;
use knarr_cni_plugins_core::{Failure, IpNet, PortVlan, Route};
use knarr_net::nfnetlink::{F_CREATE, F_DUMP, F_EXCL, F_REPLACE, Messages, attributes};
use rustix::io::Errno;

use crate::netns::{Space, during};

const NEW_LINK: u16 = 16;
const DELETE_LINK: u16 = 17;
const GET_LINK: u16 = 18;
const SET_LINK: u16 = 19;
const NEW_ADDRESS: u16 = 20;
const DELETE_ADDRESS: u16 = 21;
const GET_ADDRESS: u16 = 22;
const NEW_ROUTE: u16 = 24;
const DELETE_ROUTE: u16 = 25;
const GET_ROUTE: u16 = 26;
const NEW_RULE: u16 = 32;
const DELETE_RULE: u16 = 33;
const GET_RULE: u16 = 34;
/// `AF_BRIDGE`.
const BRIDGE: u8 = 7;
/// `RT_TABLE_MAIN`.
pub(crate) const MAIN: u32 = 254;
/// `RTPROT_BOOT`, the protocol of routes that these plugins add.
pub(crate) const BOOT: u8 = 3;
/// `RTN_UNICAST`.
const UNICAST: u8 = 1;

/// Attributes of links (`IFLA_…`).
pub(crate) mod link {
    pub(crate) const MAC: u16 = 1;
    pub(crate) const NAME: u16 = 3;
    pub(crate) const MTU: u16 = 4;
    pub(crate) const PEER: u16 = 5;
    pub(crate) const MASTER: u16 = 10;
    pub(crate) const PORT: u16 = 12;
    pub(crate) const QUEUE: u16 = 13;
    pub(crate) const STATE: u16 = 16;
    pub(crate) const INFO: u16 = 18;
    pub(crate) const OF_FAMILY: u16 = 26;
    pub(crate) const ALIAS: u16 = 20;
    pub(crate) const NETNS: u16 = 28;
    pub(crate) const PROMISCUITY: u16 = 30;
    /// `IFF_…`
    pub(crate) const UP: u32 = 1;
    pub(crate) const PROMISC: u32 = 0x100;
    pub(crate) const ALLMULTI: u32 = 0x200;
    /// `IF_OPER_UP`
    pub(crate) const IS_UP: u8 = 6;
}

pub(crate) const SCOPE_LINK: u8 = 253;
const SCOPE_HOST: u8 = 254;
const SCOPE_NOWHERE: u8 = 255;
const TENTATIVE: u32 = 0x40;
const FAILED: u32 = 0x08;

/// A link read from the kernel.
#[derive(Clone, Debug, Default)]
pub(crate) struct Link {
    pub(crate) index: u32,
    pub(crate) name: String,
    /// Its alias, in which `host-device` records the original name.
    pub(crate) alias: String,
    pub(crate) kind: String,
    /// Its kind-specific attributes (`IFLA_INFO_DATA`).
    pub(crate) data: Vec<u8>,
    pub(crate) mac: String,
    pub(crate) mtu: u32,
    /// Its parent link, or the peer of a veth.
    pub(crate) peer: u32,
    pub(crate) master: u32,
    pub(crate) flags: u32,
    pub(crate) promiscuity: u32,
    pub(crate) queue: u32,
    pub(crate) state: u8,
}

/// An address of a link.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Address {
    pub(crate) net: IpNet,
    pub(crate) flags: u32,
}

/// A route read from the kernel.
#[derive(Clone, Debug)]
pub(crate) struct Known {
    pub(crate) route: Route,
    /// The output link.
    pub(crate) dev: u32,
    /// The preferred source address.
    pub(crate) source: Option<IpAddr>,
    /// The routing protocol that added it.
    pub(crate) protocol: u8,
}

fn word(bytes: &[u8]) -> u32 {
    bytes.first_chunk().map_or(0, |word| u32::from_ne_bytes(*word))
}

/// Decodes a NUL-terminated string.
pub(crate) fn text(bytes: &[u8]) -> String {
    let end = bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len());
    String::from_utf8_lossy(&bytes[..end]).into_owned()
}

/// `aa:bb:…`
fn write_mac(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(":")
}

/// Reads a hardware address.
pub(crate) fn read_mac(text: &str) -> Result<Vec<u8>, Failure> {
    let byte = |part: &str| u8::from_str_radix(part, 16).ok().filter(|_| part.len() == 2);
    let bytes: Option<Vec<u8>> = text.split([':', '-']).map(byte).collect();
    bytes.filter(|b| b.len() == 6).ok_or_else(|| format!("address {text}: invalid MAC").into())
}

pub(crate) fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

fn read_ip(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

pub(crate) fn family(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { 2 } else { 10 }
}

/// `struct ifinfomsg`
fn link_header(family: u8, index: u32, flags: u32, change: u32) -> [u8; 16] {
    let mut header = [0; 16];
    header[0] = family;
    header[4..8].copy_from_slice(&index.to_ne_bytes());
    header[8..12].copy_from_slice(&flags.to_ne_bytes());
    header[12..].copy_from_slice(&change.to_ne_bytes());
    header
}

fn read_link(bytes: &[u8]) -> Option<Link> {
    let (header, rest) = bytes.split_first_chunk::<16>()?;
    let (index, flags) = (word(&header[4..]), word(&header[8..]));
    let mut found = Link { index, flags, ..Link::default() };
    for (kind, value) in attributes(rest) {
        match kind {
            link::MAC => found.mac = write_mac(value),
            link::NAME => found.name = text(value),
            link::MTU => found.mtu = word(value),
            link::PEER => found.peer = word(value),
            link::MASTER => found.master = word(value),
            link::QUEUE => found.queue = word(value),
            link::PROMISCUITY => found.promiscuity = word(value),
            link::STATE => found.state = value.first().copied().unwrap_or(0),
            link::ALIAS => found.alias = text(value),
            link::INFO => {
                let get = |kind| attributes(value).find(|(k, _)| *k == kind).map(|(_, v)| v);
                found.kind = get(1).map(text).unwrap_or_default();
                found.data = get(2).unwrap_or_default().to_vec();
            }
            _ => {}
        }
    }
    Some(found)
}

impl Space {
    /// A link by its name.
    pub(crate) fn find(&mut self, name: &str) -> Result<Option<Link>, Failure> {
        self.find_by(0, |out| out.text(link::NAME, name))
            .map_err(during(format!("failed to lookup {name:?}")))
    }

    /// A link by its index.
    pub(crate) fn link_at(&mut self, index: u32) -> Result<Option<Link>, Failure> {
        self.find_by(index, |_| {}).map_err(during(format!("failed to lookup link {index}")))
    }

    fn find_by(
        &mut self,
        index: u32,
        fill: impl FnOnce(&mut Messages),
    ) -> Result<Option<Link>, Errno> {
        let (mut found, header) = (None, link_header(0, index, 0, 0));
        let asked = self.exchange((GET_LINK, 0), &header, fill, |bytes| found = read_link(bytes));
        match asked {
            Err(Errno::NODEV) => Ok(None),
            asked => asked.map(|()| found),
        }
    }

    pub(crate) fn links(&mut self) -> Result<Vec<Link>, Failure> {
        let mut found = Vec::new();
        let each = |bytes: &[u8]| found.extend(read_link(bytes));
        let asked = self.exchange((GET_LINK, F_DUMP), &link_header(0, 0, 0, 0), |_| {}, each);
        asked.map_err(during("list links"))?;
        Ok(found)
    }

    /// A link that must exist.
    pub(crate) fn link(&mut self, name: &str) -> Result<Link, Failure> {
        self.find(name)?.ok_or_else(|| format!("failed to lookup {name:?}: Link not found").into())
    }

    /// Creates a link. `data` adds the kind-specific attributes.
    pub(crate) fn make(
        &mut self,
        (name, kind): (&str, &str),
        flags: u32,
        fill: impl FnOnce(&mut Messages),
        data: impl FnOnce(&mut Messages),
    ) -> Result<(), Errno> {
        let header = link_header(0, 0, flags, flags);
        let all = |out: &mut Messages| {
            out.text(link::NAME, name);
            fill(out);
            out.nest(link::INFO, |out| {
                out.text(1, kind);
                out.nest(2, data);
            });
        };
        self.exchange((NEW_LINK, F_CREATE | F_EXCL), &header, all, |_| {})
    }

    /// Changes a link: flags on or off, and attributes.
    pub(crate) fn change(
        &mut self,
        of: &Link,
        (on, off): (u32, u32),
        fill: impl FnOnce(&mut Messages),
    ) -> Result<(), Failure> {
        let header = link_header(0, of.index, on, on | off);
        let set = self.exchange((SET_LINK, 0), &header, fill, |_| {});
        set.map_err(during(format!("failed to set {:?}", of.name)))
    }

    /// Brings a link up.
    pub(crate) fn up(&mut self, of: &Link) -> Result<(), Failure> {
        self.change(of, (link::UP, 0), |_| {})
    }

    /// Puts a bridge's port into a VLAN.
    pub(crate) fn add_vlan(&mut self, port: &Link, vlan: PortVlan) -> Result<(), Failure> {
        // `BRIDGE_VLAN_INFO_PVID` and `BRIDGE_VLAN_INFO_UNTAGGED`
        let (id, flags) = match vlan {
            PortVlan::Native(id) => (id, 2 | 4),
            PortVlan::Tagged(id) => (id, 0),
        };
        let put = self.vlan(SET_LINK, port, id, flags);
        put.map_err(during(format!("failed to setup vlan tag on interface {:?}", port.name)))
    }

    /// Takes a bridge's port out of a VLAN.
    pub(crate) fn delete_vlan(&mut self, port: &Link, id: u16) -> Result<(), Failure> {
        let gone = self.vlan(DELETE_LINK, port, id, 0);
        gone.map_err(during(format!("failed to remove vlan {id} of interface {:?}", port.name)))
    }

    fn vlan(&mut self, command: u16, port: &Link, id: u16, flags: u16) -> Result<(), Errno> {
        let fill = |out: &mut Messages| {
            out.nest(link::OF_FAMILY, |out| {
                // `BRIDGE_FLAGS_MASTER`: the request is for the bridge, not for the link itself.
                out.put(0, &1_u16.to_ne_bytes());
                out.put(2, &[flags.to_ne_bytes(), id.to_ne_bytes()].concat());
            });
        };
        self.exchange((command, 0), &link_header(BRIDGE, port.index, 0, 0), fill, |_| {})
    }

    /// Sets flags of a bridge's port (`IFLA_BRPORT_…`).
    pub(crate) fn set_port(&mut self, of: &Link, flag: u16, on: bool) -> Result<(), Failure> {
        let fill = |out: &mut Messages| out.nest(link::PORT, |out| out.put(flag, &[on.into()]));
        let set = self.exchange((SET_LINK, 0), &link_header(BRIDGE, of.index, 0, 0), fill, |_| {});
        set.map_err(during(format!("failed to set the port of {:?}", of.name)))
    }

    /// Removes a link; one that is gone is no error.
    pub(crate) fn delete(&mut self, name: &str) -> Result<(), Failure> {
        let Some(found) = self.find(name)? else { return Ok(()) };
        match self.exchange((DELETE_LINK, 0), &link_header(0, found.index, 0, 0), |_| {}, |_| {}) {
            Err(Errno::NODEV) => Ok(()),
            done => done.map_err(during(format!("failed to delete {name:?}"))),
        }
    }

    /// The addresses of a link.
    pub(crate) fn addresses(&mut self, of: &Link) -> Result<Vec<Address>, Failure> {
        let mut found = Vec::new();
        let each = |bytes: &[u8]| {
            let Some((header, rest)) = bytes.split_first_chunk::<8>() else { return };
            if word(&header[4..]) != of.index {
                return;
            }
            let get = |kind| attributes(rest).find(|(k, _)| *k == kind).map(|(_, value)| value);
            // Prefer IFA_LOCAL: on a point-to-point link IFA_ADDRESS is the peer's address.
            let address = get(2).or_else(|| get(1)).and_then(read_ip);
            let flags = get(8).map_or(u32::from(header[2]), word);
            let net = address.map(|address| IpNet { address, prefix: header[1] });
            found.extend(net.map(|net| Address { net, flags }));
        };
        let asked = self.exchange((GET_ADDRESS, F_DUMP), &[0; 8], |_| {}, each);
        asked.map_err(during(format!("could not get list of IP addresses of {:?}", of.name)))?;
        Ok(found)
    }

    fn address(&mut self, command: (u16, u16), of: &Link, net: IpNet) -> Result<(), Errno> {
        let mut header = [family(net.address), net.prefix, 0, 0, 0, 0, 0, 0];
        header[4..].copy_from_slice(&of.index.to_ne_bytes());
        let fill = |out: &mut Messages| {
            out.put(2, &octets(net.address));
            out.put(1, &octets(net.address));
            if net.address.is_ipv4() && net.prefix < 31 {
                out.put(4, &octets(net.network().last()));
            }
        };
        self.exchange(command, &header, fill, |_| {})
    }

    /// Gives a link an address.
    pub(crate) fn add_address(&mut self, to: &Link, net: IpNet) -> Result<(), Failure> {
        let added = self.address((NEW_ADDRESS, F_CREATE | F_EXCL), to, net);
        added.map_err(during(format!("failed to add IP addr {net} to {:?}", to.name)))
    }

    /// Removes an address from a link.
    pub(crate) fn delete_address(&mut self, of: &Link, net: IpNet) -> Result<(), Failure> {
        let gone = self.address((DELETE_ADDRESS, 0), of, net);
        gone.map_err(during(format!("could not remove IP address from {:?}", of.name)))
    }

    /// Whether an IPv6 address of a link is still tentative. A duplicate address is an error.
    pub(crate) fn is_settling(&mut self, of: &Link) -> Result<bool, Failure> {
        let all = self.addresses(of)?;
        let mut v6 = all.iter().filter(|address| address.net.address.is_ipv6());
        if let Some(Address { net, .. }) = v6.clone().find(|address| address.flags & FAILED != 0) {
            let (name, address) = (&of.name, net.address);
            return Err(format!("link {name} has address {address} in DADFAILED state").into());
        }
        Ok(v6.any(|address| address.flags & TENTATIVE != 0))
    }

    fn route(
        &mut self,
        command: (u16, u16),
        dev: &Link,
        route: &Route,
        (source, protocol): (Option<IpAddr>, u8),
    ) -> Result<(), Errno> {
        let (dst, table) = (route.dst, route.table.unwrap_or(MAIN));
        let scope = route.scope.unwrap_or(0);
        // Table numbers above 255 go in an attribute.
        let short = u8::try_from(table).unwrap_or(0);
        let (protocol, kind) = if command.0 == DELETE_ROUTE { (0, 0) } else { (protocol, UNICAST) };
        let header =
            [family(dst.address), dst.prefix, 0, 0, short, protocol, scope, kind, 0, 0, 0, 0];
        let fill = |out: &mut Messages| {
            out.put(1, &octets(dst.network().network()));
            out.put(4, &dev.index.to_ne_bytes());
            route.gw.into_iter().for_each(|gateway| out.put(5, &octets(gateway)));
            route.priority.into_iter().for_each(|priority| out.put(6, &priority.to_ne_bytes()));
            source.into_iter().for_each(|source| out.put(7, &octets(source)));
            out.put(15, &table.to_ne_bytes());
        };
        self.exchange(command, &header, fill, |_| {})
    }

    /// Adds a route.
    pub(crate) fn add_route(&mut self, dev: &Link, route: &Route) -> Result<(), Failure> {
        // Without `NLM_F_EXCL`, a second gateway is added beside the first.
        let added = self.route((NEW_ROUTE, F_CREATE), dev, route, (None, BOOT));
        added.map_err(during(format!("failed to add route to {} dev {}", route.dst, dev.name)))
    }

    /// Adds a route that was read earlier, replacing any with the same destination.
    pub(crate) fn replace_route(&mut self, dev: &Link, known: &Known) -> Result<(), Failure> {
        let Known { route, source, protocol, .. } = known;
        let added = self.route((NEW_ROUTE, F_CREATE | F_REPLACE), dev, route, (*source, *protocol));
        added.map_err(during(format!("Failed to readd route to {}", route.dst)))
    }

    /// Removes a route; one that is gone is fine.
    pub(crate) fn delete_route(&mut self, dev: &Link, known: &Known) -> Result<(), Failure> {
        let Known { route, source, protocol, .. } = known;
        match self.route((DELETE_ROUTE, 0), dev, route, (*source, *protocol)) {
            Err(Errno::SRCH) => Ok(()),
            gone => gone.map_err(during(format!("Failed to delete route to {}", route.dst))),
        }
    }

    /// Adds a route to one host that is on the link; one that is there is fine.
    pub(crate) fn add_host_route(&mut self, dev: &Link, to: IpAddr) -> Result<(), Failure> {
        let route = Route { scope: Some(SCOPE_HOST), ..Route::to(IpNet::host(to)) };
        match self.route((NEW_ROUTE, F_CREATE | F_EXCL), dev, &route, (None, BOOT)) {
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
        let gone = self.route((DELETE_ROUTE, 0), dev, &direct, (None, BOOT));
        gone.map_err(during(format!("failed to delete route {}", net.network())))?;
        let near = Route { scope: Some(SCOPE_LINK), ..Route::to(IpNet::host(gateway)) };
        let far = Route { gw: Some(gateway), ..Route::to(net) };
        for route in [near, far] {
            let added =
                self.route((NEW_ROUTE, F_CREATE | F_EXCL), dev, &route, (Some(net.address), BOOT));
            added.map_err(during(format!("failed to add route {}", route.dst)))?;
        }
        Ok(())
    }

    /// The output link for an address.
    pub(crate) fn way_to(&mut self, to: IpAddr) -> Result<Option<Link>, Failure> {
        let mut header = [0; 12];
        (header[0], header[1]) = (family(to), IpNet::host(to).prefix);
        let mut index = 0;
        let each = |bytes: &[u8]| {
            let rest = bytes.get(12..).unwrap_or_default();
            index = attributes(rest).find(|(k, _)| *k == 4).map_or(0, |(_, value)| word(value));
        };
        let fill = |out: &mut Messages| out.put(1, &octets(to));
        match self.exchange((GET_ROUTE, 0), &header, fill, each) {
            Ok(()) if index != 0 => self.link_at(index),
            _ => Ok(None),
        }
    }

    /// All non-local routes of a family.
    pub(crate) fn routes(&mut self, of: Family) -> Result<Vec<Known>, Failure> {
        let mut found = Vec::new();
        let mut header = [0; 12];
        header[0] = if of == Family::V4 { 2 } else { 10 };
        let each = |bytes: &[u8]| found.extend(read_route(bytes, of));
        let asked = self.exchange((GET_ROUTE, F_DUMP), &header, |_| {}, each);
        asked.map_err(during("list routes"))?;
        Ok(found)
    }

    /// Adds a policy rule that selects a routing table by source address.
    pub(crate) fn add_rule(&mut self, from: IpAddr, table: u32) -> Result<(), Failure> {
        let added = self.rule((NEW_RULE, F_CREATE | F_EXCL), from, table);
        added.map_err(during("Failed to add rule"))
    }

    /// Removes such a rule.
    pub(crate) fn delete_rule(&mut self, from: IpAddr, table: u32) -> Result<(), Failure> {
        let gone = self.rule((DELETE_RULE, 0), from, table);
        gone.map_err(during("Failed to delete rule"))
    }

    fn rule(&mut self, command: (u16, u16), from: IpAddr, table: u32) -> Result<(), Errno> {
        const LOOK_UP: u8 = 1;
        let prefix = IpNet::host(from).prefix;
        let header = [family(from), 0, prefix, 0, 0, 0, 0, LOOK_UP, 0, 0, 0, 0];
        let fill = |out: &mut Messages| {
            out.put(2, &octets(from));
            out.put(15, &table.to_ne_bytes());
        };
        self.exchange(command, &header, fill, |_| {})
    }

    /// The policy rules, as their source address, if any, and their table.
    pub(crate) fn rules(&mut self, of: Family) -> Result<Vec<(Option<IpAddr>, u32)>, Failure> {
        let mut found = Vec::new();
        let mut header = [0; 12];
        header[0] = if of == Family::V4 { 2 } else { 10 };
        let each = |bytes: &[u8]| {
            let rest = bytes.get(12..).unwrap_or_default();
            let get = |kind| attributes(rest).find(|(k, _)| *k == kind).map(|(_, value)| value);
            found.push((get(2).and_then(read_ip), get(15).map_or(0, word)));
        };
        let asked = self.exchange((GET_RULE, F_DUMP), &header, |_| {}, each);
        asked.map_err(during("Failed to list all rules"))?;
        Ok(found)
    }
}

fn read_route(bytes: &[u8], of: Family) -> Option<Known> {
    let (header, rest) = bytes.split_first_chunk::<12>()?;
    let get = |kind| attributes(rest).find(|(k, _)| *k == kind).map(|(_, value)| value);
    let address = get(1).and_then(read_ip);
    let address = address.unwrap_or_else(|| knarr_api_core::ip::address(of, 0));
    let route = Route {
        gw: get(5).and_then(read_ip),
        priority: get(6).map(word),
        table: get(15).map(word),
        scope: Some(header[6]),
        ..Route::to(IpNet { address, prefix: header[1] })
    };
    let (dev, source) = (get(4).map_or(0, word), get(7).and_then(read_ip));
    let known = Known { route, dev, source, protocol: header[5] };
    (header[7] == UNICAST).then_some(known)
}
