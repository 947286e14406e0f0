//! Code shared by the plugins that create a container interface: configuring, deleting and checking
//! it.

use std::time::{Duration, Instant};

use knarr_api_core::ip::Family;
use knarr_cni_plugins_core::{
    Call, Command, Failure, Interface, IpNet, Route, Success, masquerade, masquerade_chain,
};
use knarr_net::nfnetlink::Messages;
use knarr_net::rtnetlink::put_veth_peer;
use rustix::io::Errno;

use crate::ipam::{self, Ipam};
use crate::iptables::Iptables;
use crate::netns::{Netns, during};
use crate::route::{KernelRoute, Link, link, read_mac};

/// The timeout for a link's addresses to become usable.
const SETTLING: Duration = Duration::from_secs(5);
const STEP: Duration = Duration::from_millis(10);
/// The text before the network's name in the comments of masquerading rules.
const COMMENT: &str = "name: ";

/// Whether to run duplicate address detection on a new link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Duplicates {
    /// Duplicate address detection is enabled.
    Sought,
    /// Duplicate address detection is disabled.
    None,
}

/// Creates a veth pair whose container end is called `name`. Returns the host's end and the
/// container's.
pub(crate) fn make_veth(
    name: &str,
    (host, container): (&mut Netns, &mut Netns),
    mtu: u32,
    mac: &str,
) -> Result<(Link, Link), Failure> {
    let mac = if mac.is_empty() { new_mac()? } else { read_mac(mac)? };
    let host_mac = new_mac()?;
    // Retry if the random name of the host's end is taken.
    loop {
        let peer = random_name()?;
        let put_mtu = |out: &mut Messages| {
            if mtu != 0 {
                out.put(link::MTU, &mtu.to_ne_bytes());
            }
        };
        let fd = host.fd();
        let fill_container_end = |out: &mut Messages| {
            put_mtu(out);
            out.put(link::MAC, &mac);
        };
        let fill_host_end = |out: &mut Messages| {
            put_veth_peer(out, |out| {
                out.text(link::NAME, &peer);
                out.put(link::NETNS, &fd.to_ne_bytes());
                out.put(link::MAC, &host_mac);
                put_mtu(out);
            });
        };

        match container.netlink.create_link((name, "veth"), 0, fill_container_end, fill_host_end) {
            Err(Errno::EXIST) if container.find(name)?.is_none() => continue,
            created => created.map_err(during("failed to make veth pair"))?,
        }

        let host_end = host.link(&peer)?;
        host.up(&host_end)?;
        // Ignore router advertisements: the plugin manages this link's routes.
        host.set(&format!("ipv6/conf/{peer}/accept_ra"), "0").ok();
        return Ok((host_end, container.link(name)?));
    }
}

/// A random MAC for a new host link. Without one, udev would replace the MAC that the kernel chose.
pub(crate) fn new_mac() -> Result<Vec<u8>, Failure> {
    knarr_net::random_mac().map(Vec::from).map_err(|error| error.to_string().into())
}

pub(crate) fn random_name() -> Result<String, Failure> {
    let number = getrandom::u32().map_err(during("failed to generate random veth name"))?;
    Ok(format!("veth{number:08x}"))
}

/// A link as an interface of a CNI result.
pub(crate) fn result_interface(link: &Link, sandbox: &str) -> Interface {
    let name = link.name.clone();
    let mac = link.mac_text();
    Interface { name, mac, sandbox: sandbox.into(), ..Interface::default() }
}

/// Gives a container's link the addresses and routes of a result.
pub(crate) fn configure(
    netns: &mut Netns,
    name: &str,
    result: &Success,
    duplicates: Duplicates,
) -> Result<(), Failure> {
    let dev = netns.link(name)?;
    if duplicates == Duplicates::None {
        netns.set(&format!("ipv6/conf/{name}/accept_dad"), "0").ok();
    }

    let is_v6 = |net: &IpNet| net.address.is_ipv6();
    if result.ips.iter().any(|ip| is_v6(&ip.address)) {
        for link in ["lo", name] {
            let key = format!("ipv6/conf/{link}/disable_ipv6");
            netns.set(&key, "0").map_err(during("failed to enable IPv6"))?;
        }
        netns.set(&format!("ipv6/conf/{name}/keep_addr_on_down"), "1")?;
    }

    for ip in &result.ips {
        netns.add_address(&dev, ip.address)?;
    }
    netns.up(&dev)?;
    if result.ips.iter().any(|ip| is_v6(&ip.address) && ip.gateway.is_some()) {
        settle(netns, &dev)?;
    }

    for route in &result.routes {
        let family = Family::of(route.dst.address);
        let mut gateways = result.ips.iter().filter_map(|ip| ip.gateway);
        let default_gateway = gateways.find(|gateway| Family::of(*gateway) == family);
        netns.add_route(&dev, &Route { gw: route.gw.or(default_gateway), ..route.clone() })?;
    }
    Ok(())
}

/// Waits until IPv6 addresses are no longer tentative, because routes cannot use them as a source
/// before.
fn settle(space: &mut Netns, dev: &Link) -> Result<(), Failure> {
    let end = Instant::now() + SETTLING;
    while space.is_settling(dev)? {
        if Instant::now() > end {
            let is_up = space.link(&dev.name)?.state == link::IS_UP;
            let why = format!("link {} still has tentative addresses", dev.name);
            return if is_up { Err(why.into()) } else { Ok(()) };
        }
        std::thread::sleep(STEP);
    }
    Ok(())
}

/// Enables IP forwarding for the result's families.
pub(crate) fn forward(host: &Netns, result: &Success) -> Result<(), Failure> {
    let has = |family| result.ips.iter().any(|ip| Family::of(ip.address.address) == family);
    let keys = [(Family::V4, "ipv4/ip_forward"), (Family::V6, "ipv6/conf/all/forwarding")];
    for (_, key) in keys.into_iter().filter(|(family, _)| has(*family)) {
        host.set(key, "1").map_err(during("failed to enable forwarding"))?;
    }
    Ok(())
}

/// Masquerades traffic that leaves the container's network.
pub(crate) fn set_up_masquerade(call: &Call, result: &Success) -> Result<(), Failure> {
    let ips: Vec<IpNet> = result.ips.iter().map(|ip| ip.address).collect();
    Iptables::open()?.ensure(&masquerade(&ips, &call.network, &call.container))
}

/// Undoes a complete or partial ADD.
pub(crate) fn remove(call: &Call) -> Result<(), Failure> {
    ipam::release_with_link(call, || match Netns::open_existing(&call.netns)? {
        Some(mut space) => space.delete(&call.interface),
        None => Ok(()),
    })?;
    match masquerades(call) {
        true => {
            Iptables::open()?.remove_chains(&[masquerade_chain(&call.network, &call.container)])
        }
        false => Ok(()),
    }
}

fn masquerades(call: &Call) -> bool {
    call.config.get("ipMasq").and_then(knarr_json_core::Value::as_bool) == Some(true)
}

/// Removes the rules and addresses of containers that no longer exist.
pub(crate) fn collect_garbage(call: &Call) -> Result<(), Failure> {
    let valid = call.valid()?;
    if masquerades(call) {
        let mut rules = Iptables::open()?;
        let before = format!("{COMMENT}{:?} id: \"", call.network);
        let known = rules.commented(&before, "\"")?;
        let gone = known.iter().filter(|id| valid.iter().all(|valid| valid.container != **id));
        let chains: Vec<_> = gone.map(|id| masquerade_chain(&call.network, id)).collect();
        rules.remove_chains(&chains)?;
    }
    Ipam::of(call).map_or(Ok(()), |ipam| ipam.act(Command::Gc))
}

/// Implements STATUS: succeeds if an ADD would work.
pub(crate) fn status(call: &Call) -> Result<(), Failure> {
    Ipam::of(call).map_or(Ok(()), |ipam| ipam.act(Command::Status))
}

/// Checks that a container's link is of `kind` and matches the previous result.
pub(crate) fn check(call: &Call, kind: &str) -> Result<(), Failure> {
    if let Some(ipam) = Ipam::of(call) {
        ipam.act(Command::Check)?;
    }

    let result = call.chained()?;
    let mut netns = Netns::open(&call.netns)?;
    let expected = result.interface(&call.interface, &call.netns).ok_or_else(|| {
        let name = &call.interface;
        let netns = &call.netns;
        format!("Sandbox in prevResult doesn't match configured netns: {name} in {netns}")
    })?;

    let dev = netns.link(&expected.name)?;
    if dev.kind != kind {
        return Err(format!("Container interface {} not of type {kind}", dev.name).into());
    }
    if !expected.mac.is_empty() && expected.mac != dev.mac_text() {
        let name = &dev.name;
        let mac = &expected.mac;
        let message =
            format!("Interface {name} Mac {mac} doesn't match container Mac: {}", dev.mac_text());
        return Err(message.into());
    }

    let addresses = netns.addresses(&dev)?;
    for ip in &result.ips {
        if addresses.iter().all(|address| address.net != ip.address) {
            let ip = ip.address;
            let name = &dev.name;
            return Err(format!("Failed to match addr {ip} on interface {name}").into());
        }
    }

    check_routes_exist(&mut netns, &result.routes)
}

fn check_routes_exist(netns: &mut Netns, expected: &[Route]) -> Result<(), Failure> {
    for family in Family::ALL {
        let routes = netns.routes(family)?;
        for route in expected.iter().filter(|route| Family::of(route.dst.address) == family) {
            if !routes.iter().any(|present| satisfies_route(present, route)) {
                let dst = route.dst;
                return Err(format!("Expected Route {dst} not found in routing table").into());
            }
        }
    }
    Ok(())
}

fn satisfies_route(present: &KernelRoute, expected: &Route) -> bool {
    let Route { dst, gw, .. } = present.route;
    dst == expected.dst && (expected.gw.is_none() || gw == expected.gw)
}
