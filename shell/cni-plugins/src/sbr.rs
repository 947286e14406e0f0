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
    let is_own = |ip: &&Ip| {
        let of = ip.interface.and_then(|at| result.interfaces.get(at));
        of.is_none_or(|link| link.name == call.interface)
    };
    let own: Vec<&Ip> = result.ips.iter().filter(is_own).collect();
    let _lock = lock(call)?;
    let mut space = Netns::open(&call.netns)?;
    if let Some(table) = config.table {
        own.iter().try_for_each(|ip| space.add_rule(ip.address.address, table))?;
        return Ok(result);
    }
    let dev = space.link(&call.interface)?;
    let mut taken = Vec::new();
    let mut routes = Vec::new();
    for family in Family::ALL {
        taken.extend(space.rules(family)?.into_iter().map(|(_, table)| table));
        let known = space.routes(family)?;
        taken.extend(known.iter().filter_map(|known| known.route.table));
        let main = known.into_iter().filter(|known| known.route.table == Some(MAIN_TABLE));
        routes.extend(main.filter(|known| known.dev == dev.index));
    }
    let mut free = (FIRST_TABLE..).filter(|table| !taken.contains(table));
    for ip in &own {
        let table = free.next().ok_or("no routing table is free")?;
        own_table(&mut space, &dev, ip, &config, (table, &routes))?;
    }
    tidy_main(&mut space, &dev, &own, &config, &routes)?;
    Ok(result)
}

/// Adds the rule and the routing table for one source address.
fn own_table(
    space: &mut Netns,
    dev: &Link,
    ip: &Ip,
    config: &SourceRoutingConfig,
    (table, routes): (u32, &[KernelRoute]),
) -> Result<(), Failure> {
    let family = Family::of(ip.address.address);
    space.add_rule(ip.address.address, table)?;
    let named = config.gateways.iter().copied().find(|gateway| Family::of(*gateway) == family);
    if let Some(gateway) = named.or(ip.gateway) {
        let default = Route::to(IpNet::everything(family));
        space.add_route(dev, &Route { gw: Some(gateway), table: Some(table), ..default })?;
    }
    let net = ip.address.network();
    let of_address = |known: &&KernelRoute| {
        let KernelRoute { route, source, .. } = known;
        let near = |ip: &std::net::IpAddr| net.contains(*ip);
        let plain = source.is_none() && route.gw.is_none();
        plain || source.iter().chain(&route.gw).any(near)
    };
    for known in routes.iter().filter(of_address) {
        let route = Route { table: Some(table), ..known.route.clone() };
        space.replace_route(dev, &KernelRoute { route, ..known.clone() })?;
    }
    Ok(())
}

/// Removes the link's routes from the main table.
fn tidy_main(
    space: &mut Netns,
    dev: &Link,
    own: &[&Ip],
    config: &SourceRoutingConfig,
    routes: &[KernelRoute],
) -> Result<(), Failure> {
    if config.add_source_hints {
        for ip in own {
            let route = Route { scope: Some(SCOPE_LINK), ..Route::to(ip.address) };
            let source = Some(ip.address.address);
            space.replace_route(
                dev,
                &KernelRoute { route, source, dev: dev.index, protocol: BOOT },
            )?;
        }
    }
    let goes =
        |known: &&KernelRoute| !config.add_source_hints || known.route.scope != Some(SCOPE_LINK);
    routes.iter().filter(goes).try_for_each(|known| space.delete_route(dev, known))
}

fn del(call: &Call) -> Result<(), Failure> {
    // ADD failed with the same error, so there is nothing to undo.
    let Ok(config) = call.decode::<SourceRoutingConfig>() else { return Ok(()) };
    let Some(mut space) = Netns::open_existing(&call.netns)? else { return Ok(()) };
    let _lock = lock(call)?;
    let Some(dev) = space.find(&call.interface)? else { return Ok(()) };
    let own = space.addresses(&dev)?;
    for family in Family::ALL {
        for (source, table) in space.rules(family)? {
            let Some(source) = source else { continue };
            let is_own = own.iter().any(|address| address.net.address == source);
            if is_own && config.table.is_none_or(|wanted| wanted == table) {
                space.delete_rule(source, table)?;
            }
        }
    }
    Ok(())
}
