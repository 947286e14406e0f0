//! The `macvlan`, `ipvlan` and `vlan` plugins: a container interface on top of a host interface.
//! They differ in the attributes of the new link.

use knarr_cni_plugins_core::{Call, Command, Dns, Failure, Success, UpperConfig};
use knarr_net::nfnetlink::Messages;

use crate::container::{self, Duplicates, configure, random_name, result_interface};
use crate::ipam::Ipam;
use crate::netns::{Netns, during};
use crate::route::{Link, link, read_mac};
use crate::{PLAIN, Plugin};

const IFLA_VLAN_ID: u16 = 1;
const IFLA_IPVLAN_MODE: u16 = 1;
const IFLA_MACVLAN_MODE: u16 = 1;
const IFLA_MACVLAN_BC_QUEUE_LEN: u16 = 7;

/// Mode names with their kernel numbers. The first is the default.
type Modes = &'static [(&'static str, u32)];

const MACVLAN_MODES: Modes = &[("bridge", 4), ("private", 1), ("vepa", 2), ("passthru", 8)];
const IPVLAN_MODES: Modes = &[("l2", 0), ("l3", 1), ("l3s", 2)];

const ALL: Plugin = Plugin {
    del: container::remove,
    gc: container::collect_garbage,
    status: container::status,
    ..PLAIN
};

pub(crate) const MACVLAN: Plugin = Plugin {
    name: "macvlan",
    about: "creates a macvlan interface on a host interface",
    add: |call| add(call, "macvlan", macvlan),
    check: |call| container::check(call, "macvlan"),
    ..ALL
};

pub(crate) const IPVLAN: Plugin = Plugin {
    name: "ipvlan",
    about: "creates an ipvlan interface on a host interface",
    add: |call| add(call, "ipvlan", ipvlan),
    check: |call| container::check(call, "ipvlan"),
    ..ALL
};

pub(crate) const VLAN: Plugin = Plugin {
    name: "vlan",
    about: "creates a VLAN interface on a host interface",
    add: |call| {
        add(call, "vlan", |config, out| {
            out.put(IFLA_VLAN_ID, &config.vlan_id.to_ne_bytes());
            Ok(())
        })
    },
    check: |call| container::check(call, "vlan"),
    ..ALL
};

/// Writes the kind-specific link attributes.
type PutData = fn(&UpperConfig, &mut Messages) -> Result<(), Failure>;

fn mode(kind: &str, modes: Modes, name: &str) -> Result<u32, Failure> {
    let mut known = modes.iter().filter(|(known, _)| name.is_empty() || *known == name);
    let found = known.next().map(|(_, number)| *number);
    found.ok_or_else(|| format!("unknown {kind} mode: {name:?}").into())
}

fn macvlan(config: &UpperConfig, out: &mut Messages) -> Result<(), Failure> {
    out.put(IFLA_MACVLAN_MODE, &mode("macvlan", MACVLAN_MODES, &config.mode)?.to_ne_bytes());
    if config.broadcast_queue != 0 {
        out.put(IFLA_MACVLAN_BC_QUEUE_LEN, &config.broadcast_queue.to_ne_bytes());
    }
    Ok(())
}

fn ipvlan(config: &UpperConfig, out: &mut Messages) -> Result<(), Failure> {
    let mode = mode("ipvlan", IPVLAN_MODES, &config.mode)?;
    out.put(IFLA_IPVLAN_MODE, &u16::try_from(mode).expect("there are three").to_ne_bytes());
    Ok(())
}

fn add(call: &Call, kind: &str, put_data: PutData) -> Result<Success, Failure> {
    let config = UpperConfig::read(call)?;
    let mut data = Messages::default();
    put_data(&config, &mut data)?;

    let ipam = Ipam::of(call);
    // `ipvlan` may take its addresses and its parent link from the previous result.
    let previous = if kind == "ipvlan" { call.previous()? } else { None };
    if kind != "macvlan" && ipam.is_none() && previous.is_none() {
        return Err(format!("{kind} needs an IPAM plugin").into());
    }

    let mut netns = Netns::open(&call.netns)?;
    let dev = create_link(call, kind, &config, &mut netns, (&data, previous.as_ref()))?;
    let connected = match &ipam {
        Some(ipam) => ipam.add().and_then(|allocated| {
            // Release the addresses on failure.
            connect(call, kind, &mut netns, &dev, allocated)
                .inspect_err(|_| drop(ipam.act(Command::Del)))
        }),
        None => connect(call, kind, &mut netns, &dev, previous.unwrap_or_default()),
    };

    // Delete the link on failure.
    let mut result = connected.inspect_err(|_| drop(netns.delete(&call.interface)))?;
    result.dns = config.link.dns;
    Ok(result)
}

/// Creates the link in its parent's namespace, and moves it into the container.
fn create_link(
    call: &Call,
    kind: &str,
    config: &UpperConfig,
    netns: &mut Netns,
    (data, previous): (&Messages, Option<&Success>),
) -> Result<Link, Failure> {
    let is_parent_in_container = config.link_in_container && !call.netns.is_empty();
    let mut parent_netns =
        if is_parent_in_container { Netns::open(&call.netns)? } else { Netns::host()? };
    let parent = find_parent_link(&mut parent_netns, &config.master, previous)?;

    let mtu = config.link.mtu;
    if mtu > parent.mtu {
        let message = format!("invalid MTU {mtu}, must be [0, master MTU({})]", parent.mtu);
        return Err(message.into());
    }

    let mac = if config.mac.is_empty() { None } else { Some(read_mac(&config.mac)?) };
    let temporary_name = random_name()?;
    let fd = netns.fd();
    let fill = |out: &mut Messages| {
        out.put(link::PEER, &parent.index.to_ne_bytes());
        out.put(link::NETNS, &fd.to_ne_bytes());
        if mtu != 0 {
            out.put(link::MTU, &mtu.to_ne_bytes());
        }
        if let Some(mac) = &mac {
            out.put(link::MAC, mac);
        }
    };

    let created = parent_netns
        .netlink
        .create_link((&temporary_name, kind), 0, fill, |out| out.raw(data.bytes()));
    created.map_err(during(format!("failed to create {kind}")))?;

    let dev = netns.link(&temporary_name)?;
    // Rename it only now, because its name may be in use on the host.
    let renamed = netns.change(&dev, (0, 0), |out| out.text(link::NAME, &call.interface));
    renamed.inspect_err(|_| drop(netns.delete(&temporary_name)))?;
    netns.link(&call.interface)
}

/// The link called `master`, else the previous plugin's only interface, else the default link.
fn find_parent_link(
    netns: &mut Netns,
    master: &str,
    previous: Option<&Success>,
) -> Result<Link, Failure> {
    if !master.is_empty() {
        return netns.link(master);
    }

    let Some(previous) = previous else { return default_link(netns) };
    match &previous.interfaces[..] {
        [only] if !only.name.is_empty() => netns.link(&only.name),
        _ => Err("chained master failure. PrevResult lacks a single named interface".into()),
    }
}

/// The link of the default route.
fn default_link(space: &mut Netns) -> Result<Link, Failure> {
    for family in knarr_api_core::ip::Family::ALL {
        let routes = space.routes(family)?;
        if let Some(known) = routes.iter().find(|known| known.route.dst.prefix == 0)
            && let Some(found) = space.link_at(known.dev)?
        {
            return Ok(found);
        }
    }
    Err("no default route interface found".into())
}

fn connect(
    call: &Call,
    kind: &str,
    netns: &mut Netns,
    dev: &Link,
    mut result: Success,
) -> Result<Success, Failure> {
    result.interfaces = vec![result_interface(dev, &call.netns)];
    result.ips.iter_mut().for_each(|ip| ip.interface = Some(0));
    result.dns = Dns::default();

    if kind != "vlan" && !result.ips.is_empty() {
        // Announce the address to neighbours at once.
        let name = &call.interface;
        for key in
            [format!("ipv4/conf/{name}/arp_notify"), format!("ipv6/conf/{name}/ndisc_notify")]
        {
            netns.set(&key, "1").ok();
        }
    }

    configure(netns, &call.interface, &result, Duplicates::Sought)?;
    Ok(result)
}
