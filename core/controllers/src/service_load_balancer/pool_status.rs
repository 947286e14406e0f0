//! Validates IPPools and sets their `Ready` condition.
//!
//! Addresses come only from pools whose current spec was validated. Of two overlapping pools, the
//! older is used.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::ip::Cidr;
use knarr_json_core::{Value, json};
use knarr_network_api_core::ip_pool::{AddressRange, IP_POOLS, IpPool};
use knarr_reconcile_core::{CachedObject, Ctx, InformerCache, Plan, Write};

use crate::conditions;
use crate::fields::items;
use crate::service_ip::RANGES;

/// Why a pool is unusable: the condition's reason and message.
type Refusal = (&'static str, String);

/// Updates a pool's condition, if it changed.
pub(super) fn judge(view: &InformerCache, row: &CachedObject, ctx: &Ctx<'_>) -> Plan {
    let (status, reason, message) = match refusal(view, row, ctx) {
        None => ("True", "Usable", "the pool is available to Services".into()),
        Some((reason, message)) => ("False", reason, message),
    };
    let tree = row.tree();
    let mut all: Vec<Value> = items(&tree, "/status/conditions").cloned().collect();
    let mut condition = conditions::new(ctx, IpPool::READY, status, reason, &message);
    condition.as_object_mut().map(|condition| condition.remove("lastUpdateTime"));
    condition["observedGeneration"] = tree["metadata"]["generation"].clone();
    if let Some(old) = conditions::find(&all, IpPool::READY) {
        if old["status"] == condition["status"] {
            condition["lastTransitionTime"] = old["lastTransitionTime"].clone();
        }
        if *old == condition {
            return Plan::none();
        }
    }
    conditions::remove(&mut all, IpPool::READY);
    all.push(condition);
    let status = Write::status(IP_POOLS, row, &json!({"conditions": all}));
    Plan::writes(status.into_iter().collect())
}

fn refusal(view: &InformerCache, row: &CachedObject, ctx: &Ctx<'_>) -> Option<Refusal> {
    let pool: &IpPool = row.facts();
    if let Some(error) = &pool.error {
        return Some(("Unreadable", error.clone()));
    }
    if let Some(why) = pool.ranges.iter().find_map(AddressRange::unusable) {
        return Some(("UnusableAddresses", why));
    }
    for (at, range) in pool.ranges.iter().enumerate() {
        if let Some(address) = pool.ranges[..at].iter().find_map(|other| other.overlap(range)) {
            return Some(("Overlap", format!("{address} is in two of its ranges")));
        }
    }
    let cluster = ranges_of_cluster(view, ctx).find_map(|(whose, cidr)| {
        let shared = pool.ranges.iter().find_map(|range| range.overlap(&cidr.into()))?;
        Some(format!("{shared} is in the range of {whose}, {cidr}"))
    });
    let other = || older_rival(view, row).map(|why| ("Overlap", why));
    cluster.map(|why| ("Overlap", why)).or_else(other)
}

/// The cluster's Pod and Service CIDRs.
fn ranges_of_cluster<'a>(
    view: &'a InformerCache,
    ctx: &'a Ctx<'_>,
) -> impl Iterator<Item = (&'static str, Cidr)> + use<'a> {
    let pods = ctx.config.cluster_cidrs.iter().filter_map(|cidr| cidr.parse().ok());
    let services = view.all(RANGES).flat_map(|row| {
        let tree = row.tree();
        let cidrs = items(&tree, "/spec/cidrs").filter_map(|cidr| cidr.as_str()?.parse().ok());
        cidrs.collect::<Vec<Cidr>>()
    });
    pods.map(|cidr| ("Pods", cidr)).chain(services.map(|cidr| ("Services", cidr)))
}

fn older_rival(view: &InformerCache, row: &CachedObject) -> Option<String> {
    let pool: &IpPool = row.facts();
    let age = |row: &CachedObject| (row.meta.creation_timestamp, row.key.clone());
    let older = view.all(IP_POOLS).filter(|other| age(other) < age(row));
    older.into_iter().find_map(|other| {
        let mut theirs = other.facts::<IpPool>().ranges.iter();
        let shared = theirs.find_map(|a| pool.ranges.iter().find_map(|b| a.overlap(b)))?;
        Some(format!("{shared} overlaps the older IPPool {}", other.key.name))
    })
}
