//! The `vrf` plugin: adds a container interface to a VRF (a separate routing domain).

use knarr_api_core::ip::Family;
use knarr_cni_plugins_core::{Call, Failure, Route, Success, VrfConfig};
use knarr_net::nfnetlink::attribute;
use knarr_net::rtnetlink::read_u32;

use crate::netns::{Netns, during};
use crate::route::{Link, SCOPE_LINK, link};
use crate::{PLAIN, Plugin};

pub(crate) const PLUGIN: Plugin = Plugin {
    name: "vrf",
    about: "chained: adds a container's interface to a VRF",
    since: "0.3.1",
    add,
    del,
    check,
    ..PLAIN
};

const IFLA_VRF_TABLE: u16 = 1;

fn read(call: &Call) -> Result<VrfConfig, Failure> {
    let config: VrfConfig = call.decode()?;
    match config.name.is_empty() {
        true => Err("configuration is expected to have a valid vrf name".into()),
        false => Ok(config),
    }
}

/// The routing table of a VRF device.
fn table(vrf: &Link) -> u32 {
    attribute(&vrf.data, IFLA_VRF_TABLE).map_or(0, read_u32)
}

fn find(space: &mut Netns, name: &str) -> Result<Option<Link>, Failure> {
    match space.find(name)? {
        Some(found) if found.kind != "vrf" => Err(format!("Netlink {name} is not a VRF").into()),
        found => Ok(found),
    }
}

fn ensure(netns: &mut Netns, config: &VrfConfig) -> Result<Link, Failure> {
    let name = &config.name;
    if let Some(existing) = find(netns, name)? {
        let other = table(&existing);
        if config.table == 0 || config.table == other {
            return Ok(existing);
        }
        let message = format!("VRF {name} already exist with different routing table {other}");
        return Err(message.into());
    }

    let links = netns.links()?;
    let used_tables: Vec<u32> = links.iter().filter(|link| link.kind == "vrf").map(table).collect();
    let free = (1..u32::MAX).find(|table| !used_tables.contains(table)).unwrap_or_default();
    let wanted = if config.table == 0 { free } else { config.table };

    let data =
        |out: &mut knarr_net::nfnetlink::Messages| out.put(IFLA_VRF_TABLE, &wanted.to_ne_bytes());
    let created = netns.netlink.create_link((name, "vrf"), link::UP, |_| {}, data);
    created.map_err(during(format!("could not add VRF {name}")))?;
    netns.link(name)
}

fn add(call: &Call) -> Result<Success, Failure> {
    let config = read(call)?;
    let previous = call.chained()?;
    let mut netns = Netns::open(&call.netns)?;
    let vrf = ensure(&mut netns, &config)?;
    let dev = netns.link(&call.interface)?;
    if dev.master != 0 {
        let message = format!("interface {} has already a master set", dev.name);
        return Err(message.into());
    }

    // Save the link's routes and addresses, which the kernel may drop when it joins a VRF.
    let mut routes = Vec::new();
    for family in Family::ALL {
        for saved in netns.routes(family)? {
            let is_beyond_link = saved.route.scope.is_some_and(|scope| scope < SCOPE_LINK);
            if saved.dev == dev.index && is_beyond_link && saved.route.gw.is_some() {
                routes.push(saved);
            }
        }
    }
    let before = netns.addresses(&dev)?;

    netns.change(&dev, (0, 0), |out| out.put(link::MASTER, &vrf.index.to_ne_bytes()))?;

    let after = netns.addresses(&dev)?;
    for address in before.iter().filter(|address| !address.net.address.is_loopback()) {
        if after.iter().all(|other| other.net != address.net) {
            netns.add_address(&dev, address.net)?;
        }
    }
    for mut saved in routes {
        saved.route = Route { table: Some(table(&vrf)), ..saved.route };
        netns.replace_route(&dev, &saved)?;
    }
    Ok(previous)
}

fn del(call: &Call) -> Result<(), Failure> {
    // ADD failed with the same error, so there is nothing to undo.
    let Ok(config) = read(call) else { return Ok(()) };
    let Some(mut space) = Netns::open_existing(&call.netns)? else { return Ok(()) };
    let Some(vrf) = find(&mut space, &config.name)? else { return Ok(()) };
    if let Some(dev) = space.find(&call.interface)? {
        space.change(&dev, (0, 0), |out| out.put(link::MASTER, &[0; 4]))?;
    }
    match space.links()?.iter().any(|link| link.master == vrf.index) {
        true => Ok(()),
        false => space.delete(&config.name),
    }
}

fn check(call: &Call) -> Result<(), Failure> {
    let config = read(call)?;
    let mut netns = Netns::open(&call.netns)?;
    call.chained()?;
    let vrf = find(&mut netns, &config.name)?;
    let dev = netns.link(&call.interface)?;

    match vrf.is_some_and(|vrf| vrf.index == dev.master) {
        true => Ok(()),
        false => {
            let name = &dev.name;
            let vrf = &config.name;
            Err(format!("failed to find {name} associated to vrf {vrf}").into())
        }
    }
}
