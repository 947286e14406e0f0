//! Load balancer address allocation from IPPools.
//!
//! One key allocates for all Services ([`assign`]) and runs again only once the cache shows its
//! last writes, so no address is assigned twice. A Service's own key only removes addresses that it
//! may not keep ([`prune`]).

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::ObjectKey;
use knarr_api_core::ip::Family;
use knarr_network_api_core::ip_pool::{AddressRange, IP_POOLS, IpPool};
use knarr_reconcile_core::{CachedObject, EventKind, Index, InformerCache, Plan};

use super::{event, publish};
use crate::facts::{Node, Service};
use crate::fields::{NAMESPACES, NODES, SERVICES, creation_order, fnv};

/// Finds Services by their load balancer addresses, from any controller.
pub(super) const BY_ADDRESS: Index = Index {
    name: "load balancer address",
    values: |service| Service::of(service).ingress.iter().map(ToString::to_string).collect(),
};
/// Finds the Services that lack a load balancer address in one of their families.
pub(super) const LACKING: Index = Index {
    name: "lacks a load balancer address",
    values: |cached_service| {
        let service = Service::of(cached_service);
        let has = |family| service.assigned().iter().any(|ip| Family::of(*ip) == family);
        let lacks = service.request.is_some() && service.families().any(|family| !has(family));
        lacks.then(String::new).into_iter().collect()
    },
};
/// Finds nodes by their addresses, which pools must not assign.
pub(super) const NODE_ADDRESS: Index = Index {
    name: "entry address",
    values: |node| Node::of(node).entry_addresses.iter().map(ToString::to_string).collect(),
};
/// The most Services that get addresses in one plan.
const MAX_BATCH: usize = 256;
/// The most addresses that are tried to find a free one.
const MAX_TRIES: u128 = 1 << 16;

/// The source of a Service's addresses.
pub(super) enum Source<'a> {
    /// The pools are not listed or validated yet.
    Unknown,
    /// The nodes' addresses, because no pool selects the Service.
    Nodes,
    /// The first of these pools that has a free address.
    Pools(Vec<&'a CachedObject>),
}

impl<'a> Source<'a> {
    /// The source for a Service.
    pub(super) fn of(cache: &'a InformerCache, service: &CachedObject) -> Self {
        if cache.watches(IP_POOLS) && !cache.synced(IP_POOLS) {
            return Self::Unknown;
        }

        let mut pools = Vec::new();
        for pool in cache.all(IP_POOLS) {
            match pool.facts::<IpPool>().ready {
                None => return Self::Unknown,
                Some(ready) => pools.extend(ready.then_some(pool)),
            }
        }
        if pools.is_empty() {
            return Self::Nodes;
        }
        let Some(request) = &Service::of(service).request else { return Self::Nodes };

        pools.retain(|pool| selects(cache, pool.facts(), service));
        // Pools with selectors come before those without.
        pools.sort_by_key(|pool| {
            let pool: &IpPool = pool.facts();
            pool.services.is_empty() && pool.namespaces.is_empty()
        });

        if let Some(name) = &request.pool {
            pools.retain(|pool| *pool.key.name == **name);
        } else if request.addresses.is_empty() && request.unreadable.is_none() {
            pools.retain(|pool| pool.facts::<IpPool>().auto_assign);
            if pools.is_empty() {
                return Self::Nodes;
            }
        }
        Self::Pools(pools)
    }
}

/// Whether a pool's selectors select a Service.
fn selects(cache: &InformerCache, pool: &IpPool, service: &CachedObject) -> bool {
    let in_namespace = || {
        let namespace = cache.get(NAMESPACES, &ObjectKey::new("", &*service.key.namespace));
        namespace.is_some_and(|namespace| pool.namespaces.matches_map(&namespace.meta.labels))
    };
    pool.services.matches_map(&service.meta.labels)
        && (pool.namespaces.is_empty() || in_namespace())
}

fn is_node_address(cache: &InformerCache, address: &str) -> bool {
    cache.by_index(NODES, &NODE_ADDRESS, address).next().is_some()
}

/// Assigns addresses to Services that lack them. [`prune`] reports those that get none.
pub(super) fn assign(cache: &InformerCache) -> Plan {
    let mut assignment = Assignment::new(cache);
    let mut writes = Vec::new();
    let mut events = Vec::new();

    let lacking = cache.by_index(SERVICES, &LACKING, "").filter(|service| !service.meta.deleting());
    for service in lacking {
        let Source::Pools(pools) = Source::of(cache, service) else { continue };
        let Ok(addresses) = assignment.choose(service, &pools) else { continue };
        let texts: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        let Some(write) = publish(service, &texts) else { continue };

        for address in addresses {
            assignment.assigned.entry(address).or_default().push(service);
        }
        writes.push(write);
        let message = format!("Assigned {}", texts.join(", "));
        events.push(event(service, EventKind::Normal, "EnsuredLoadBalancer", message));
        if writes.len() == MAX_BATCH {
            break;
        }
    }
    Plan { events, ..Plan::writes(writes) }
}

/// Removes the addresses that a Service may not keep, and reports why it gets none.
pub(super) fn prune(
    cache: &InformerCache,
    cached_service: &CachedObject,
    pools: &[&CachedObject],
) -> Plan {
    let service = Service::of(cached_service);
    let kept = service
        .assigned()
        .iter()
        .filter(|address| may_keep(cache, cached_service, pools, **address));
    let kept: Vec<String> = kept.map(ToString::to_string).collect();
    let plan = Plan::writes(publish(cached_service, &kept).into_iter().collect());
    if plan.has_requests() {
        return plan;
    }

    match Assignment::new(cache).choose(cached_service, pools) {
        Ok(_) => plan,
        Err(why) => plan.with_event(super::failure_event(cached_service, &why)),
    }
}

/// Whether a Service may keep an address: it still matches the request and the pools, is not a
/// node's address, and may be shared with every older holder.
fn may_keep(
    cache: &InformerCache,
    cached_service: &CachedObject,
    pools: &[&CachedObject],
    address: IpAddr,
) -> bool {
    let service = Service::of(cached_service);
    let is_requested = service.request.as_ref().is_some_and(|request| {
        request.addresses.is_empty() || request.addresses.contains(&address)
    });

    let text = address.to_string();
    let mut older = cache
        .by_index(SERVICES, &BY_ADDRESS, &text)
        .filter(|other| creation_order(other) < creation_order(cached_service));

    is_requested
        && !is_node_address(cache, &text)
        && service.families().any(|family| family == Family::of(address))
        && pools.iter().any(|pool| pool.facts::<IpPool>().contains(address))
        && older.all(|other| may_share(cached_service, other))
}

/// Whether two Services may share an address. Any tenant can set a sharing key, so it counts only
/// within a namespace.
fn may_share(one: &CachedObject, other: &CachedObject) -> bool {
    one.key.namespace == other.key.namespace && Service::of(one).shares_with(Service::of(other))
}

/// The addresses that one plan assigns.
struct Assignment<'a> {
    cache: &'a InformerCache,
    /// The addresses assigned so far, with their Services.
    assigned: BTreeMap<IpAddr, Vec<&'a CachedObject>>,
    /// Pools without a free address of a family, which are not searched again.
    full: BTreeSet<(&'a str, Family)>,
}

impl<'a> Assignment<'a> {
    fn new(cache: &'a InformerCache) -> Self {
        Self { cache, assigned: BTreeMap::new(), full: BTreeSet::new() }
    }

    /// Whether an address is unused, or the Service may share it with its holders.
    fn is_free(&self, service: &CachedObject, address: IpAddr) -> bool {
        let text = address.to_string();
        let mut others = self
            .cache
            .by_index(SERVICES, &BY_ADDRESS, &text)
            .chain(self.assigned.get(&address).into_iter().flatten().copied())
            .filter(|other| other.key != service.key);
        others.all(|other| may_share(service, other)) && !is_node_address(self.cache, &text)
    }

    /// Chooses one address for each of a Service's families: the current, the requested or a free
    /// one.
    fn choose(
        &mut self,
        cached_service: &CachedObject,
        pools: &[&'a CachedObject],
    ) -> Result<Vec<IpAddr>, String> {
        let service = Service::of(cached_service);
        let request = service.request.as_ref().ok_or("the Service is not a LoadBalancer")?;
        if let Some(word) = &request.unreadable {
            return Err(format!("{word:?} is not an IP address"));
        }
        if let (Some(name), []) = (&request.pool, pools) {
            return Err(format!("no usable IPPool {name} for this Service"));
        }

        let mut chosen = Vec::new();
        let mut refusal = None;
        for family in service.families() {
            let of_family = |ip: &&IpAddr| Family::of(**ip) == family;
            let current = service.assigned().iter().find(of_family);
            let address = match (current, request.addresses.iter().find(of_family)) {
                (Some(current), _) => Ok(*current),
                (None, Some(requested)) => self.check(cached_service, pools, *requested),
                (None, None) if !request.addresses.is_empty() => {
                    Err(format!("the Service requests no {} address", family.word()))
                }
                (None, None) => self.find(cached_service, pools, family),
            };
            match address {
                Ok(address) => chosen.push(address),
                Err(why) => refusal = refusal.or(Some(why)),
            }
        }

        match refusal {
            Some(why) if chosen.is_empty() || request.needs_both => Err(why),
            _ => Ok(chosen),
        }
    }

    /// Checks that a Service may have a requested address.
    fn check(
        &self,
        service: &CachedObject,
        pools: &[&CachedObject],
        address: IpAddr,
    ) -> Result<IpAddr, String> {
        if !pools.iter().any(|pool| pool.facts::<IpPool>().contains(address)) {
            return Err(format!("{address} is not in an IPPool for this Service"));
        }

        // Does not name the other Service, which may be another tenant's.
        let taken = || {
            format!(
                "{address} is in use: free it, or, within a namespace, give both Services the same \
                 annotation network.knarr.io/allow-shared-ip and different ports"
            )
        };
        self.is_free(service, address).then_some(address).ok_or_else(taken)
    }

    /// A free address of a family.
    fn find(
        &mut self,
        service: &CachedObject,
        pools: &[&'a CachedObject],
        family: Family,
    ) -> Result<IpAddr, String> {
        // A full pool may still have an address that this Service can share.
        let shares = Service::of(service)
            .request
            .as_ref()
            .is_some_and(|request| request.sharing_key.is_some());

        for pool in pools {
            let name = &*pool.key.name;
            if !shares && self.full.contains(&(name, family)) {
                continue;
            }
            if let Some(address) = self.find_in(service, pool.facts(), family) {
                return Ok(address);
            }
            if !shares {
                self.full.insert((name, family));
            }
        }

        let names: Vec<&str> = pools.iter().map(|pool| &*pool.key.name).collect();
        Err(format!(
            "no {} address is left in IPPool {}: add addresses to it, or delete a Service",
            family.word(),
            names.join(", ")
        ))
    }

    /// The search starts at a hash of the Service's name, so that a recreated Service gets its
    /// former address if that is free. With a sharing key it starts at a hash of that, so that
    /// sharing Services find the same address.
    fn find_in(&self, service: &CachedObject, pool: &IpPool, family: Family) -> Option<IpAddr> {
        let key = Service::of(service)
            .request
            .as_ref()
            .and_then(|request| request.sharing_key.as_deref());
        let start = u128::from(key.map_or_else(|| fnv(&service.key.to_string()), fnv));
        let ranges: Vec<_> = pool.ranges.iter().filter(|range| range.family() == family).collect();
        let count = ranges.iter().fold(0_u128, |sum, range| sum.saturating_add(range.count()));
        let tries = (0..count.min(MAX_TRIES)).filter_map(|at| nth(&ranges, (start + at) % count));
        let mut usable = tries.filter(|ip| !(pool.avoid_buggy_ips && is_buggy(*ip)));
        usable.find(|address| self.is_free(service, *address))
    }
}

fn nth(ranges: &[&AddressRange], mut at: u128) -> Option<IpAddr> {
    for range in ranges {
        if at < range.count() {
            return range.nth(at);
        }
        at -= range.count();
    }
    None
}

/// Whether an IPv4 address looks like a network or broadcast address.
fn is_buggy(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(v4) if matches!(v4.octets()[3], 0 | 255))
}
