//! The `bridge` plugin: connects a host's containers to a Linux bridge, on which the host may also
//! have an address.

use std::time::{Duration, Instant};

use knarr_cni_plugins_core::{
    BridgeConfig, Call, Command, Failure, IpNet, PortVlan, Success, default_gateways,
};
use knarr_net::nfnetlink::{Messages, attributes};
use rustix::io::Errno;

use crate::container::{
    self, Duplicates, configure, forward, make_veth, result_interface, set_up_masquerade,
};
use crate::ipam::Ipam;
use crate::netns::{Netns, during};
use crate::route::{Link, link};
use crate::{PLAIN, Plugin, spoof_check};

pub(crate) const PLUGIN: Plugin = Plugin {
    name: "bridge",
    about: "connects containers to a Linux bridge",
    add,
    del,
    check,
    gc: container::collect_garbage,
    status: container::status,
    ..PLAIN
};

/// Settings of a bridge (`IFLA_BR_…`).
const VLAN_FILTERING: u16 = 7;
const DEFAULT_VLAN: u16 = 39;
/// `IFLA_BRPORT_ISOLATED`.
const ISOLATED: u16 = 33;
/// The timeout for a bridge port to start forwarding.
const PORT_TIMEOUT: Duration = Duration::from_millis(2500);
const STEP: Duration = Duration::from_millis(5);

fn add(call: &Call) -> Result<Success, Failure> {
    let config = BridgeConfig::read(call)?;
    let ipam = Ipam::of(call);
    if ipam.is_some() && config.disable_container_interface {
        return Err("cannot use IPAM when DisableContainerInterface flag is set".into());
    }

    let mut host = Netns::host()?;
    let mut netns = Netns::open(&call.netns)?;
    let bridge = ensure_bridge(&mut host, &config)?;
    let ends = (&mut host, &mut netns);
    let (host_end, container_end) = make_veth(&call.interface, ends, config.link.mtu, &config.mac)?;

    plug(&mut host, (&config, &bridge), &host_end, &config.vlans())?;
    host.set_port(&host_end, link::HAIRPIN, config.hairpin_mode)?;
    if config.port_isolation {
        host.set_port(&host_end, ISOLATED, true)?;
    }
    if config.mac_spoof_check {
        spoof_check::set_up(call, &host_end.name, &container_end.mac_text())?;
    }

    let mut result = Success::default();
    if let Some(ipam) = ipam {
        let allocated = ipam.add()?;
        let connected = connect(call, (&config, &bridge), (&mut host, &mut netns), allocated);
        // Release the addresses on failure.
        result = connected.inspect_err(|_| drop(ipam.act(Command::Del)))?;
    } else if !config.disable_container_interface {
        netns.up(&container_end)?;
    }
    if !config.disable_container_interface {
        wait_for_port(&mut host, &host_end.name)?;
    }

    // The bridge's MAC may have changed with its first port.
    let bridge = host.link(&config.bridge)?;
    let host_end = host.link(&host_end.name)?;
    result.interfaces = vec![
        result_interface(&bridge, ""),
        result_interface(&host_end, ""),
        result_interface(&container_end, &call.netns),
    ];
    if config.is_gateway && config.vlan != 0 && !result.ips.is_empty() {
        result.interfaces.push(result_interface(&host.link(&vlan_link(&config))?, ""));
    }
    result.dns = config.link.dns.or(result.dns);
    Ok(result)
}

fn del(call: &Call) -> Result<(), Failure> {
    container::remove(call)?;
    match BridgeConfig::read(call)?.mac_spoof_check {
        true => spoof_check::remove(call),
        false => Ok(()),
    }
}

/// Makes a link a port of the bridge, in these VLANs.
fn plug(
    host: &mut Netns,
    (config, bridge): (&BridgeConfig, &Link),
    port: &Link,
    vlans: &[PortVlan],
) -> Result<(), Failure> {
    host.change(port, (0, 0), |out| out.put(link::MASTER, &bridge.index.to_ne_bytes()))?;
    let given = attributes(&bridge.data).find(|(kind, _)| *kind == DEFAULT_VLAN);
    let given = given.and_then(|(_, id)| Some(u16::from_ne_bytes(id.try_into().ok()?)));
    if !vlans.is_empty() && !config.preserve_default_vlan {
        given.into_iter().filter(|id| *id != 0).try_for_each(|id| host.delete_vlan(port, id))?;
    }
    vlans.iter().try_for_each(|vlan| host.add_vlan(port, *vlan))
}

/// The name of the host's link in the VLAN.
fn vlan_link(config: &BridgeConfig) -> String {
    format!("{}.{}", config.bridge, config.vlan)
}

/// Creates the host's VLAN link if necessary. It is the gateway, because the bridge itself is in no
/// VLAN.
fn ensure_vlan_link(
    host: &mut Netns,
    config: &BridgeConfig,
    bridge: &Link,
) -> Result<Link, Failure> {
    let name = vlan_link(config);
    if let Some(found) = host.find(&name)? {
        return Ok(found);
    }
    let (outer, inner) = make_veth(&name, (host, &mut Netns::host()?), bridge.mtu, "")?;
    plug(host, (config, bridge), &outer, &[PortVlan::Native(config.vlan)])?;
    host.up(&inner)?;
    host.link(&name)
}

/// Creates the bridge if necessary.
fn ensure_bridge(host: &mut Netns, config: &BridgeConfig) -> Result<Link, Failure> {
    let name = &*config.bridge;
    let mtu = config.link.mtu;
    let mac = crate::container::new_mac()?;
    let fill = |out: &mut Messages| {
        out.put(link::MAC, &mac);
        if mtu != 0 {
            out.put(link::MTU, &mtu.to_ne_bytes());
        }
    };
    let filters = |out: &mut Messages| {
        if config.filters_vlans() {
            out.put(VLAN_FILTERING, &[1]);
        }
    };

    match host.netlink.create_link((name, "bridge"), 0, fill, filters) {
        Ok(()) | Err(Errno::EXIST) => {}
        created => created.map_err(during(format!("failed to create bridge {name:?}")))?,
    }

    let bridge = host.link(name)?;
    if bridge.kind != "bridge" {
        return Err(format!("{name:?} already exists but is not a bridge").into());
    }

    // Ignore router advertisements: the plugin manages this link's routes.
    host.set(&format!("ipv6/conf/{name}/accept_ra"), "0").ok();
    let promisc = if config.promisc_mode { link::PROMISC } else { 0 };
    host.change(&bridge, (link::UP | promisc, 0), |_| {})?;
    Ok(bridge)
}

/// Assigns addresses to the container's link and, as the gateway, to the bridge.
fn connect(
    call: &Call,
    (config, bridge): (&BridgeConfig, &Link),
    (host, netns): (&mut Netns, &mut Netns),
    mut result: Success,
) -> Result<Success, Failure> {
    let gateways = default_gateways(&mut result, config);
    let duplicates = if config.enable_dad { Duplicates::Sought } else { Duplicates::None };
    netns.set(&format!("ipv4/conf/{}/arp_notify", call.interface), "1").ok();
    configure(netns, &call.interface, &result, duplicates)?;

    if config.is_gateway {
        let gateway = match config.vlan {
            0 => bridge.clone(),
            _ => ensure_vlan_link(host, config, bridge)?,
        };
        gateways.into_iter().try_for_each(|net| ensure_address(host, &gateway, net, config))?;
        forward(host, &result)?;
    }
    if config.link.ip_masq {
        set_up_masquerade(call, &result)?;
    }
    Ok(result)
}

/// Gives the bridge the gateway address. It may have one IPv4 address, and IPv6 addresses of
/// different networks.
fn ensure_address(
    host: &mut Netns,
    bridge: &Link,
    net: IpNet,
    config: &BridgeConfig,
) -> Result<(), Failure> {
    let assigned = host.addresses(bridge)?.into_iter().map(|address| address.net);
    let of_family = assigned.filter(|other| other.address.is_ipv4() == net.address.is_ipv4());

    for other in of_family.collect::<Vec<_>>() {
        if other == net {
            return Ok(());
        }
        if net.address.is_ipv4() || other.network().overlaps(&net.network()) {
            if !config.force_address {
                let name = &bridge.name;
                let message = format!("{name:?} already has an IP address different from {net}");
                return Err(message.into());
            }
            host.delete_address(bridge, other)?;
        }
    }

    if let Err(failure) = host.add_address(bridge, net) {
        // A concurrent call may have added it.
        let is_there = host.addresses(bridge)?.iter().any(|address| address.net == net);
        return if is_there { Ok(()) } else { Err(failure) };
    }

    // Pin the MAC. Otherwise a bridge takes the lowest of its ports', which changes with them.
    host.change(bridge, (0, 0), |out| out.put(link::MAC, &bridge.mac))
}

fn wait_for_port(host: &mut Netns, name: &str) -> Result<(), Failure> {
    let end = Instant::now() + PORT_TIMEOUT;
    while host.link(name)?.state != link::IS_UP {
        if Instant::now() > end {
            return Err(format!("bridge port in error state: {name}").into());
        }
        std::thread::sleep(STEP);
    }
    Ok(())
}

fn check(call: &Call) -> Result<(), Failure> {
    container::check(call, "veth")?;
    let config = BridgeConfig::read(call)?;
    let result = call.chained()?;
    let mut host = Netns::host()?;

    let bridge = host.link(&config.bridge)?;
    if bridge.kind != "bridge" {
        let name = &bridge.name;
        return Err(format!("Interface {name} does not have link type of bridge").into());
    }

    let container_end = Netns::open(&call.netns)?.link(&call.interface)?;
    let is_port = |port: &Link| port.master == bridge.index && port.name != bridge.name;
    if let Some(host_end) = host.link_at(container_end.peer)?
        && is_port(&host_end)
        && result.interface(&host_end.name, "").is_some()
    {
        return Ok(());
    }
    Err(format!("CNI veth created for bridge {} was not found", bridge.name).into())
}
