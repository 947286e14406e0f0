//! The `loopback` plugin: brings up the container's loopback interface.

use knarr_cni_plugins_core::{Call, Failure, Interface, Ip, Success};

use crate::netns::Netns;
use crate::route::link;
use crate::{PLAIN, Plugin};

pub(crate) const PLUGIN: Plugin = Plugin {
    name: "loopback",
    about: "brings up the container's loopback interface",
    add,
    del,
    check,
    ..PLAIN
};

/// The link's name, regardless of `CNI_IFNAME`.
const NAME: &str = "lo";

fn add(call: &Call) -> Result<Success, Failure> {
    let mut netns = Netns::open(&call.netns)?;
    let dev = netns.link(NAME)?;
    netns.up(&dev)?;
    if let Some(previous) = call.previous()? {
        return Ok(previous);
    }

    let mut result = Success::default();
    let name = NAME.into();
    let sandbox = call.netns.clone();
    result.interfaces.push(Interface {
        name,
        mac: "00:00:00:00:00:00".into(),
        sandbox,
        ..Interface::default()
    });

    let addresses = netns.addresses(&dev)?;
    let nets = || addresses.iter().map(|address| address.net);
    let first_ipv4 = nets().find(|net| net.address.is_ipv4());
    let first_ipv6 = nets().find(|net| net.address.is_ipv6());
    for address in first_ipv4.into_iter().chain(first_ipv6) {
        result.ips.push(Ip { interface: Some(0), address, gateway: None });
    }
    Ok(result)
}

fn del(call: &Call) -> Result<(), Failure> {
    let Some(mut space) = Netns::open_existing(&call.netns)? else { return Ok(()) };
    let dev = space.link(NAME)?;
    space.change(&dev, (0, link::UP), |_| {})
}

fn check(call: &Call) -> Result<(), Failure> {
    match Netns::open(&call.netns)?.link(NAME)?.flags & link::UP {
        0 => Err("loopback interface is down".into()),
        _ => Ok(()),
    }
}
