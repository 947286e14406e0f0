//! The ExternalIPRanger admission plugin (OpenShift's name; upstream has no such plugin).
//!
//! Every node forwards packets for a Service's `externalIPs` to it, whatever their intended
//! destination (CVE-2020-8554). The cluster's own addresses are therefore rejected, as are those
//! outside the administrator's allow list, if there is one. Existing entries may stay.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::{GroupResource, Status};
use knarr_apiserver_context_core::config::ExternalIps;
use knarr_apiserver_context_core::lookup::find;
use knarr_apiserver_context_core::object::{strings, tree};
use knarr_apiserver_context_core::{Attributes, Context, Operation};
use knarr_json_core::Value;
use knarr_network_api_core::ip_pool::AddressRange;
use knarr_views_core::{Endpoints, Node, Service};

pub(crate) fn validate(
    ctx: &Context,
    attributes: &Attributes<'_>,
    service: &Value,
) -> Result<(), Status> {
    let is_write = matches!(attributes.operation, Operation::Create | Operation::Update);
    if !is_write || attributes.target() != ("", "services", "") {
        return Ok(());
    }

    let added = &external_ips(service) - &attributes.old.map(external_ips).unwrap_or_default();
    if added.is_empty() {
        return Ok(());
    }

    match refusal(ctx, &added) {
        None => Ok(()),
        Some((ip, reason)) => {
            Err(attributes.forbidden(service, &format!("external IP {ip} {reason}")))
        }
    }
}

fn refusal(ctx: &Context, new: &BTreeSet<IpAddr>) -> Option<(IpAddr, &'static str)> {
    let ExternalIps { allowed, cluster_cidrs, .. } = &ctx.config.external_ips;

    let mut cluster_ranges = ranges(ctx, "networking.k8s.io", "servicecidrs", "/spec/cidrs");
    cluster_ranges.extend(cluster_cidrs.iter().copied().map(AddressRange::from));
    for &ip in new {
        if cluster_ranges.iter().any(|range| range.contains(ip)) {
            return Some((ip, "is in a Pod CIDR or Service CIDR"));
        }
    }

    if !allowed.is_empty() {
        let outside = new.iter().find(|ip| !allowed.iter().any(|range| range.contains(**ip)))?;
        return Some((*outside, "is not in --service-external-ip-range"));
    }

    let machines = machines(ctx);
    let pools = ranges(ctx, "network.knarr.io", "ippools", "/spec/addresses");
    let reason = "belongs to a node, an API server or an IPPool: see --service-external-ip-range";
    for &ip in new {
        if machines.contains(&ip) || pools.iter().any(|range| range.contains(ip)) {
            return Some((ip, reason));
        }
    }
    None
}

fn external_ips(service: &Value) -> BTreeSet<IpAddr> {
    Service(service).spec().external_ips().filter_map(address).collect()
}

fn address(text: &str) -> Option<IpAddr> {
    text.trim().parse().ok()
}

/// The addresses of nodes and API servers.
fn machines(ctx: &Context) -> BTreeSet<IpAddr> {
    let mut addresses = BTreeSet::from_iter(ctx.config.external_ips.virtual_ip);
    for node in list(ctx, "", "nodes") {
        addresses.extend(Node(&node).status().addresses().filter_map(|it| address(it.address())));
    }

    let servers = find(ctx, "endpoints", "default", "kubernetes").unwrap_or_default();
    let subset = Endpoints(&servers).subsets().next().unwrap_or_default();
    addresses.extend(subset.addresses().filter_map(|it| address(it.ip())));
    addresses
}

/// The address ranges listed at `pointer` in all objects of a resource.
fn ranges(ctx: &Context, group: &str, resource: &str, pointer: &str) -> Vec<AddressRange> {
    let mut parsed = Vec::new();
    for object in list(ctx, group, resource) {
        parsed.extend(
            strings(&object, pointer).iter().filter_map(|range| range.parse::<AddressRange>().ok()),
        );
    }
    parsed
}

pub(crate) fn list(
    ctx: &Context,
    group: &str,
    resource: &str,
) -> impl Iterator<Item = Value> + use<> {
    let kind = ctx.catalog().preferred(GroupResource { group, resource });
    let stored = kind.map(|kind| ctx.snapshot.prefix(&kind.prefix()));
    stored.into_iter().flatten().filter_map(|kv| tree(&kv.value).ok())
}
