//! The `ptp` plugin: a point-to-point veth pair, with the host as the container's gateway.

use knarr_cni_plugins_core::{Call, Command, Failure, IpNet, PtpConfig, Success};

use crate::container::{
    self, Duplicates, configure, forward, make_veth, result_interface, set_up_masquerade,
};
use crate::ipam::Ipam;
use crate::netns::Netns;
use crate::{PLAIN, Plugin};

pub(crate) const PLUGIN: Plugin = Plugin {
    name: "ptp",
    about: "connects a container to the host with a veth pair",
    add,
    del: container::remove,
    check: |call| container::check(call, "veth"),
    gc: container::collect_garbage,
    status: container::status,
    ..PLAIN
};

fn add(call: &Call) -> Result<Success, Failure> {
    let config = PtpConfig::read(call)?;
    let ipam = Ipam::of(call).ok_or("ptp needs an IPAM plugin")?;
    let result = ipam.add()?;
    let connected = connect(call, &config, result);
    if connected.is_err() {
        ipam.act(Command::Del).ok();
    }
    connected
}

fn connect(call: &Call, config: &PtpConfig, mut result: Success) -> Result<Success, Failure> {
    let mut host = Netns::host()?;
    let mut netns = Netns::open(&call.netns)?;
    forward(&host, &result)?;

    let (host_end, container_end) =
        make_veth(&call.interface, (&mut host, &mut netns), config.link.mtu, "")?;
    result.interfaces =
        vec![result_interface(&host_end, ""), result_interface(&container_end, &call.netns)];
    result.ips.iter_mut().for_each(|ip| ip.interface = Some(1));
    configure(&mut netns, &call.interface, &result, Duplicates::None)?;

    for ip in &result.ips {
        let gateway = ip.gateway.ok_or_else(|| format!("{} has no gateway", ip.address))?;
        netns.route_by(&container_end, ip.address, gateway)?;
        host.add_address(&host_end, IpNet::host(gateway))?;
        host.add_host_route(&host_end, ip.address.address)?;
    }

    if config.link.ip_masq {
        set_up_masquerade(call, &result)?;
    }
    result.dns = config.link.dns.clone().or(result.dns);
    Ok(result)
}
