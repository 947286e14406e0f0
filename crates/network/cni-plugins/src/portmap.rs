//! The `portmap` plugin: maps host ports to a container.

use knarr_cni_plugins_core::{Call, Failure, Success, port_map, port_map_chains};
use knarr_net::Conntrack;

use crate::iptables::Iptables;
use crate::netns::{Netns, during};
use crate::{PLAIN, Plugin};

pub(crate) const PLUGIN: Plugin = Plugin {
    name: "portmap",
    about: "chained: maps host ports to a container",
    add,
    del,
    check,
    gc,
    ..PLAIN
};

fn add(call: &Call) -> Result<Success, Failure> {
    let previous = call.chained()?;
    let Some(planned) = port_map(call, &previous)? else { return Ok(previous) };
    Iptables::open()?.ensure(&planned.chains)?;
    forget_flows(&planned.udp).map_err(during("delete UDP conntrack entries for these ports"))?;
    if let Some(ip) = planned.local {
        let mut host = Netns::host()?;
        if let Some(link) = host.output_link(ip)? {
            // Otherwise packets from 127.0.0.1 cannot leave the host.
            host.set(&format!("ipv4/conf/{}/route_localnet", link.name), "1")?;
        }
    }
    Ok(previous)
}

/// Deletes the conntrack entries of these UDP ports, because existing flows ignore new rules.
fn forget_flows(ports: &[u16]) -> Result<(), knarr_net::NetfilterError> {
    if ports.is_empty() {
        return Ok(());
    }
    let mut flows = Conntrack::open()?;
    let old = flows.flows()?.into_iter().filter(|flow| ports.contains(&flow.destination.1));
    old.collect::<Vec<_>>().iter().try_for_each(|flow| flows.forget(flow))
}

fn del(call: &Call) -> Result<(), Failure> {
    Iptables::open()?.remove_chains(&port_map_chains(&call.network, &call.container))
}

fn check(call: &Call) -> Result<(), Failure> {
    match port_map(call, &call.chained()?)? {
        Some(planned) => Iptables::open()?.check(&planned.chains),
        None => Ok(()),
    }
}

fn gc(call: &Call) -> Result<(), Failure> {
    let valid = call.valid()?;
    let mut rules = Iptables::open()?;
    let known = rules.commented(&format!("dnat name: {:?} id: \"", call.network), "\"")?;
    let gone = known.iter().filter(|id| valid.iter().all(|valid| valid.container != **id));
    let chains: Vec<_> = gone.flat_map(|id| port_map_chains(&call.network, id)).collect();
    rules.remove_chains(&chains)
}
