//! The `sbr` plugin (source-based routing): packets leave the container through the interface that
//! has their source address. Each address gets its own routing table and a rule that selects it.

use std::fs::File;

use knarr_api_core::ip::Family;
use knarr_cni_plugins_core::{Call, Failure, Ip, IpNet, Route, SourceRoutingConfig, Success};
use rustix::fs::{FlockOperation, flock};

use crate::netns::{Netns, during};
use crate::route::{BOOT, KernelRoute, Link, MAIN_TABLE, SCOPE_LINK};
use crate::{PLAIN, Plugin};

pub(crate) const PLUGIN: Plugin =
    Plugin { name: "sbr", about: "chained: source-based routing", add, del, ..PLAIN };

const FIRST_TABLE: u32 = 100;

/// Locks the container's namespace, so that concurrent calls choose different routing tables.
fn lock(call: &Call) -> Result<File, Failure> {
    let open = || {
        let file = File::open(&call.netns)?;
        flock(&file, FlockOperation::LockExclusive)?;
        Ok(file)
    };
    open().map_err(during::<std::io::Error>(call.netns.clone()))
}

fn add(call: &Call) -> Result<Success, Failure> {
    let config: SourceRoutingConfig = call.decode()?;
    let result = call.chained()?;
    if result.ips.is_empty() {
        let name = &call.interface;
        return Err(format!("No IP addresses supplied on interface: {name}").into());
    }

    let is_on_interface = |ip: &&Ip| {
        let interface = ip.interface.and_then(|index| result.interfaces.get(index));
        interface.is_none_or(|link| link.name == call.interface)
    };
    let ips: Vec<&Ip> = result.ips.iter().filter(is_on_interface).collect();

    let _lock = lock(call)?;
    let mut netns = Netns::open(&call.netns)?;
    if let Some(table) = config.table {
        for ip in &ips {
            netns.add_rule(ip.address.address, table)?;
        }
        return Ok(result);
    }

    // Without a configured table, each address gets a free one, to which the link's routes move.
    move_to_free_tables(call, &mut netns, &ips, &config)?;
    Ok(result)
}

fn move_to_free_tables(
    call: &Call,
    netns: &mut Netns,
    ips: &[&Ip],
    config: &SourceRoutingConfig,
) -> Result<(), Failure> {
    let dev = netns.link(&call.interface)?;
    let mut used_tables = Vec::new();
    let mut link_routes = Vec::new();
    for family in Family::ALL {
        used_tables.extend(netns.rules(family)?.into_iter().map(|(_, table)| table));
        for existing in netns.routes(family)? {
            used_tables.extend(existing.route.table);
            if existing.route.table == Some(MAIN_TABLE) && existing.dev == dev.index {
                link_routes.push(existing);
            }
        }
    }

    let mut free_tables = (FIRST_TABLE..).filter(|table| !used_tables.contains(table));
    for ip in ips {
        let table = free_tables.next().ok_or("no routing table is free")?;
        add_source_table(netns, &dev, ip, config, (table, &link_routes))?;
    }
    clean_main_table(netns, &dev, ips, config, &link_routes)?;
    Ok(())
}

/// Adds the rule and the routing table for one source address.
fn add_source_table(
    netns: &mut Netns,
    dev: &Link,
    ip: &Ip,
    config: &SourceRoutingConfig,
    (table, routes): (u32, &[KernelRoute]),
) -> Result<(), Failure> {
    let family = Family::of(ip.address.address);
    netns.add_rule(ip.address.address, table)?;
    let configured = config.gateways.iter().copied().find(|gateway| Family::of(*gateway) == family);
    if let Some(gateway) = configured.or(ip.gateway) {
        let default = Route::to(IpNet::everything(family));
        netns.add_route(dev, &Route { gw: Some(gateway), table: Some(table), ..default })?;
    }

    let net = ip.address.network();
    for existing in routes {
        let KernelRoute { route, source, .. } = existing;
        let is_direct = source.is_none() && route.gw.is_none();
        let uses_subnet = source.is_some_and(|ip| net.contains(ip))
            || route.gw.is_some_and(|ip| net.contains(ip));

        if is_direct || uses_subnet {
            let route = Route { table: Some(table), ..route.clone() };
            netns.replace_route(dev, &KernelRoute { route, ..existing.clone() })?;
        }
    }
    Ok(())
}

/// Removes the link's routes from the main table.
fn clean_main_table(
    netns: &mut Netns,
    dev: &Link,
    ips: &[&Ip],
    config: &SourceRoutingConfig,
    routes: &[KernelRoute],
) -> Result<(), Failure> {
    if config.add_source_hints {
        for ip in ips {
            let route = Route { scope: Some(SCOPE_LINK), ..Route::to(ip.address) };
            let source = Some(ip.address.address);
            netns.replace_route(
                dev,
                &KernelRoute { route, source, dev: dev.index, protocol: BOOT },
            )?;
        }
    }

    let is_removed = |existing: &&KernelRoute| {
        !config.add_source_hints || existing.route.scope != Some(SCOPE_LINK)
    };
    routes.iter().filter(is_removed).try_for_each(|existing| netns.delete_route(dev, existing))
}

fn del(call: &Call) -> Result<(), Failure> {
    // ADD failed with the same error, so there is nothing to undo.
    let Ok(config) = call.decode::<SourceRoutingConfig>() else { return Ok(()) };
    let Some(mut netns) = Netns::open_existing(&call.netns)? else { return Ok(()) };
    let _lock = lock(call)?;
    let Some(dev) = netns.find(&call.interface)? else { return Ok(()) };

    let addresses = netns.addresses(&dev)?;
    for family in Family::ALL {
        for (source, table) in netns.rules(family)? {
            let Some(source) = source else { continue };
            let is_on_interface = addresses.iter().any(|address| address.net.address == source);
            if is_on_interface && config.table.is_none_or(|wanted| wanted == table) {
                netns.delete_rule(source, table)?;
            }
        }
    }
    Ok(())
}
