//! The built-in load balancer controller (no cloud provider): assigns addresses from IPPools
//! ([`pools`]), or else the nodes' addresses, which kube-proxy forwards on every node.
//!
//! A port on the nodes goes to one Service, and reserved ports to none. The current holder keeps it
//! ([`precedence`]); otherwise the owner of an old Service could take over another's traffic.
//! Services with a `loadBalancerClass` are ignored, except the [`gateway`]'s.

mod contention;
mod gateway;
mod host_listeners;
mod pool_status;
mod pools;
mod reserved;

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_json_core::{Value, json};
use knarr_network_api_core::ip_pool::{IP_POOLS, IpPool};
use knarr_network_api_core::load_balancer;
use knarr_reconcile_core::{
    CUSTOM_KINDS, CachedObject, Controller, Ctx, Delta, Event, EventKind, Index, InformerCache,
    Key, Plan, Wake, Watch, Write,
};
use knarr_views_core as api;

use crate::facts::{Node, Service};
use crate::fields::{ENDPOINT_SLICES, NAMESPACES, NODES, SERVICES};
use crate::service_ip::RANGES;
use pools::{BY_ADDRESS, LACKING, NODE_ADDRESS, Source};

/// The label of nodes that load balancers must not use.
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// Finds the Services whose load balancer addresses knarr assigns.
const BALANCED: Index = Index {
    name: "load balancer",
    values: |service| match &*Service::of(service).balanced_ports {
        [] => Vec::new(),
        _ => [String::new()].into(),
    },
};
/// Finds the slices of a Service, by its name.
const BY_SERVICE: Index = Index {
    name: "service",
    values: |slice| {
        let service = slice.meta.labels.get("kubernetes.io/service-name");
        service.map(|name| format!("{}/{name}", slice.key.namespace)).into_iter().collect()
    },
};
/// Finds Services by their ports on the nodes' addresses, as `TCP/80`.
const BY_HOST_PORT: Index = Index {
    name: "port of nodes",
    values: |cached_service| {
        let service = Service::of(cached_service);
        let ports = service.balanced_ports.iter().chain(&service.node_ports);
        ports.map(ToString::to_string).collect()
    },
};

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "service-lb-controller",
        user: "system:serviceaccount:kube-system:node-load-balancer",
        watches: Vec::from([
            Watch::new(SERVICES, Wake::With(keys_of_service)).with_indexes(&[
                BALANCED,
                BY_HOST_PORT,
                BY_ADDRESS,
                LACKING,
                reserved::BY_EXTERNAL_PORT,
            ]),
            Watch::new(NODES, Wake::With(balanced)).with_indexes(&[
                NODE_ADDRESS,
                reserved::BY_KUBELET_PORT,
                host_listeners::BY_LISTENER,
            ]),
            Watch::new(ENDPOINT_SLICES, Wake::With(service_of)).with_indexes(&[BY_SERVICE]),
            // Watches all custom kinds, because this CRD may not be installed.
            Watch::new(CUSTOM_KINDS, Wake::With(keys_of_pool)),
            Watch::new(NAMESPACES, Wake::With(keys_of_namespace)),
            Watch::new(RANGES, Wake::With(|cache, _| all_pools(cache))),
        ]),
        reconcile,
    }
}

fn key(service: &CachedObject) -> Key {
    Key::new(SERVICES, service.key.clone())
}

/// The single work queue key that assigns pool addresses to all Services.
fn assignment() -> Key {
    Key::new(IP_POOLS, ObjectKey::default())
}

fn all_pools(cache: &InformerCache) -> Vec<Key> {
    cache.all(IP_POOLS).map(|pool| Key::new(IP_POOLS, pool.key.clone())).collect()
}

/// The keys of a Service and of the Services that compete for its ports or addresses. Adds
/// [`assignment`] if an address may have been freed or requested.
fn keys_of_service(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let ports: BTreeSet<&str> =
        delta.versions().flat_map(|service| ports_at_nodes(cache, service)).collect();
    let rivals = ports.iter().flat_map(|port| cache.by_index(SERVICES, &BY_HOST_PORT, port));
    let mut keys: BTreeSet<_> = rivals.map(key).chain([key(delta.latest())]).collect();
    keys.extend(reserved::affected(cache, delta).into_iter().map(key));

    let pool_inputs = |cached_service| {
        let service = Service::of(cached_service);
        let addresses = (&service.ingress, service.assigned());
        (addresses, &service.request, &service.balanced_ports, &service.cluster_ips)
    };
    if cache.all(IP_POOLS).next().is_some() && delta.differs(pool_inputs) {
        let addresses: BTreeSet<String> = delta.versions().flat_map(BY_ADDRESS.values).collect();
        let sharing = addresses.iter().flat_map(|ip| cache.by_index(SERVICES, &BY_ADDRESS, ip));
        keys.extend(sharing.map(key));
        if cache.count(SERVICES, &LACKING, "") > 0 {
            keys.insert(assignment());
        }
    }
    keys.into_iter().collect()
}

/// The ports that a Service holds or requests on the nodes' addresses.
fn ports_at_nodes<'a>(
    cache: &InformerCache,
    cached_service: &'a CachedObject,
) -> impl Iterator<Item = &'a str> + use<'a> {
    let service = Service::of(cached_service);
    let elsewhere =
        service.gateway.is_none() && matches!(Source::of(cache, cached_service), Source::Pools(_));
    let balanced = service.balanced_ports.iter().filter(move |_| !elsewhere);
    balanced.chain(&service.node_ports).map(|port| &**port)
}

/// A changed pool queues all pools, to check for overlaps, and all Services once it is validated.
fn keys_of_pool(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    if delta.resource != IP_POOLS || !delta.differs(CachedObject::facts::<IpPool>) {
        return Vec::new();
    }
    let is_validated = delta.latest().facts::<IpPool>().ready.is_some();
    let services = is_validated.then(|| cache.by_index(SERVICES, &BALANCED, "").map(key));
    all_pools(cache)
        .into_iter()
        .chain(services.into_iter().flatten())
        .chain([assignment()])
        .collect()
}

/// The keys of a namespace's Services when its labels change and a pool selects by them.
fn keys_of_namespace(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let mut pools = cache.all(IP_POOLS).map(CachedObject::facts::<IpPool>);
    if pools.all(|pool| pool.namespaces.is_empty())
        || !delta.differs(|namespace| &namespace.meta.labels)
    {
        return Vec::new();
    }
    let services = cache.in_namespace(SERVICES, &delta.latest().key.name);
    let services = services.filter(|service| Service::of(service).request.is_some());
    services.map(key).chain([assignment()]).collect()
}

/// The key of a slice's Service, if the nodes of its endpoints matter: see also [`host_listeners`].
fn service_of(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let slice = delta.latest();
    let Some(name) = slice.meta.labels.get("kubernetes.io/service-name") else { return Vec::new() };
    let key = ObjectKey::new(&*slice.key.namespace, &**name);
    let is_affected = |service: &&CachedObject| {
        let service = Service::of(service);
        let has_listener = |port| cache.count(NODES, &host_listeners::BY_LISTENER, port) > 0;
        service.balances_locally()
            || service.balanced_ports.iter().any(|port| has_listener(&**port))
    };
    let service = cache.get(SERVICES, &key).filter(is_affected);
    service.map(|service| Key::new(SERVICES, service.key.clone())).into_iter().collect()
}

/// The keys of all Services that use the nodes' addresses, when a node's addresses or ports change.
fn balanced(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let inputs = |cached_node| {
        let node = Node::of(cached_node);
        (&node.entry_addresses, node.kubelet_port, &node.listening_ports, is_entry(cached_node))
    };
    if delta.old.map(inputs) == delta.new.map(inputs) {
        return Vec::new();
    }
    cache
        .by_index(SERVICES, &BALANCED, "")
        .map(|service| Key::new(SERVICES, service.key.clone()))
        .collect()
}

/// Whether a node can receive load balancer traffic.
fn is_entry(node: &CachedObject) -> bool {
    Node::of(node).ready && is_meant_for_entry(node)
}

/// As [`is_entry`], but regardless of readiness.
fn is_meant_for_entry(node: &CachedObject) -> bool {
    !node.meta.deleting() && !node.meta.labels.contains_key(EXCLUDED)
}

fn reconcile(cache: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    if key.resource == IP_POOLS {
        return match cache.get(IP_POOLS, &key.object) {
            Some(pool) => pool_status::validate(cache, pool, ctx),
            None if key.object.name.is_empty() => {
                contention::back_off(cache, pools::assign(cache), ctx)
            }
            None => Plan::none(),
        };
    }
    let Some(service) = cache.get(SERVICES, &key.object) else { return Plan::none() };
    let plan = contention::back_off(cache, balance(cache, service), ctx);
    let warnings = reserved::events(cache, service).into_iter();
    warnings.chain(host_listeners::warning(cache, service)).fold(plan, Plan::with_event)
}

/// Assigns or removes a Service's load balancer addresses.
fn balance(cache: &InformerCache, cached_service: &CachedObject) -> Plan {
    let service = Service::of(cached_service);
    if service.gateway.is_some() {
        return gateway::balance(cache, cached_service);
    }
    // Addresses from other controllers are left alone.
    if service.has_other_balancer {
        return Plan::none();
    }

    if service.balanced_ports.is_empty() || cached_service.meta.deleting() {
        return Plan::writes(publish(cached_service, &[]).into_iter().collect());
    }

    let mut plan = match Source::of(cache, cached_service) {
        Source::Unknown => Plan::cache_is_stale(),
        Source::Nodes if has_foreign_addresses(cache, cached_service) => {
            let events = conflict_event(cached_service, "Keeping").into_iter().collect();
            Plan { events, ..Plan::none() }
        }
        Source::Nodes => assign_node_addresses(cache, cached_service),
        Source::Pools(pools) => pools::prune(cache, cached_service, &pools),
    };
    if plan.has_requests() {
        plan.events.extend(conflict_event(cached_service, "Replacing"));
    }
    plan
}

/// The field manager of a Service's addresses, if it is another controller, such as MetalLB.
fn foreign_manager(service: &CachedObject) -> Option<String> {
    let entries = service.field(&["metadata", "managedFields"]);
    load_balancer::foreign_manager(&entries).map(ToString::to_string)
}

/// Whether another controller has assigned addresses of its own. A node's address does not count,
/// because only this controller grants the nodes' ports.
fn has_foreign_addresses(cache: &InformerCache, service: &CachedObject) -> bool {
    let addresses = &Service::of(service).ingress;
    let is_of_node = |ip: String| cache.count(NODES, &NODE_ADDRESS, &ip) > 0;

    !addresses.is_empty()
        && !addresses.iter().map(ToString::to_string).any(is_of_node)
        && foreign_manager(service).is_some()
}

/// The warning that two controllers assign a Service's addresses.
fn conflict_event(service: &CachedObject, action: &str) -> Option<Event> {
    let manager = foreign_manager(service)?;
    let message = format!(
        "{action} the addresses set by {manager:?}. To use that load balancer, start the servers \
         with --disable load-balancer; otherwise remove it and clear status.loadBalancer"
    );
    Some(event(service, EventKind::Warning, "LoadBalancerConflict", message))
}

/// Assigns the nodes' addresses to a Service, if its ports are free there.
fn assign_node_addresses(cache: &InformerCache, service: &CachedObject) -> Plan {
    if let Some(why) = refusal(cache, service) {
        let plan = Plan::writes(publish(service, &[]).into_iter().collect());
        return plan.with_event(failure_event(service, &why));
    }

    let mut addresses = addresses(cache, service);
    if addresses.is_empty() {
        // No node is usable now. Keeps the addresses, or the Service would lose its ports to
        // others.
        addresses = held_addresses(cache, service);
    }

    match publish(service, &addresses) {
        Some(write) => Plan::writes([write].into()).with_event(event(
            service,
            EventKind::Normal,
            "EnsuredLoadBalancer",
            "Ensured load balancer".into(),
        )),
        None => Plan::none(),
    }
}

fn event(service: &CachedObject, kind: EventKind, reason: &'static str, text: String) -> Event {
    Event::about(service, "v1", "Service", kind, reason, text)
}

/// The Event that says why a Service has no address.
fn failure_event(service: &CachedObject, why: &str) -> Event {
    let why = format!("Error syncing load balancer: {why}");
    event(service, EventKind::Warning, "SyncLoadBalancerFailed", why)
}

/// Updates a Service's load balancer status, if it changed.
fn publish(service: &CachedObject, addresses: &[String]) -> Option<Write> {
    let tree = service.tree();
    let current =
        api::Service(&tree).status().load_balancer().ingress().map(|ingress| ingress.ip());
    // The gateways' own addresses stay until one from a pool replaces them.
    let is_unchanged = if Service::of(service).has_gateway_status() {
        addresses.is_empty()
    } else {
        current.eq(addresses.iter().map(String::as_str))
    };
    if is_unchanged {
        return None;
    }

    let ingress = addresses.iter().map(|ip| json!({"ip": ip, "ipMode": "VIP"}));
    let ingress = match addresses {
        [] => Value::Null,
        _ => ingress.collect(),
    };
    Write::status(SERVICES, service, &json!({"loadBalancer": {"ingress": ingress}}))
}

/// Why a Service cannot have its ports at the nodes' addresses.
fn refusal(cache: &InformerCache, service: &CachedObject) -> Option<String> {
    if let Some(name) = internal_annotation(service) {
        return Some(format!(
            "{name} asks for an internal load balancer, and the nodes' addresses may be public: \
             create an IPPool that selects this Service, or remove the annotation"
        ));
    }

    let reserved = reserved::ports(cache, service);
    let rank = precedence(cache, service);

    for port in &Service::of(service).balanced_ports {
        if let Some(reason) = reserved::refusal(&reserved, port) {
            return Some(reason);
        }

        let users = cache.by_index(SERVICES, &BY_HOST_PORT, port);
        for other in users.filter(|other| other.key != service.key) {
            let holds_port = Service::of(other).node_ports.contains(port)
                || precedence(cache, other) < rank && uses_node_addresses(cache, other);
            if holds_port {
                // Does not name the other Service, which may be another tenant's.
                return Some(format!("port {port} on the nodes is used by another Service"));
            }
        }
    }
    host_listeners::refusal(cache, service)
}

fn uses_node_addresses(cache: &InformerCache, service: &CachedObject) -> bool {
    Service::of(service).gateway.is_some()
        || matches!(Source::of(cache, service), Source::Nodes)
            && !has_foreign_addresses(cache, service)
            && internal_annotation(service).is_none()
}

fn internal_annotation(service: &CachedObject) -> Option<&'static str> {
    load_balancer::internal_annotation(&service.field(&["metadata", "annotations"]))
}

/// How many of its requested ports a Service already holds on the nodes.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Hold {
    /// All of them: it has addresses, which the API server clears when a port is added.
    All,
    /// Possibly only some: the gateway keeps its addresses when its ports change.
    Some,
    /// None yet.
    None,
}

/// The order in a port conflict: the current holder first, then the oldest Service.
fn precedence(cache: &InformerCache, cached_service: &CachedObject) -> impl Ord + use<> {
    let service = Service::of(cached_service);
    let is_registered = service.gateway.as_ref().is_some_and(|gateway| !gateway.hosts.is_empty());
    let hold = match service.has_other_balancer {
        // The gateway's status is empty for a moment after it has lost a pool address.
        true if is_registered || !service.ingress.is_empty() => Hold::Some,
        false if !held_addresses(cache, cached_service).is_empty() => Hold::All,
        _ => Hold::None,
    };
    (hold, cached_service.meta.creation_timestamp, cached_service.key.clone())
}

/// The node addresses in a Service's status.
fn held_addresses(cache: &InformerCache, service: &CachedObject) -> Vec<String> {
    let addresses = Service::of(service).ingress.iter().map(ToString::to_string);
    let is_held = |ip: &String| cache.by_index(NODES, &NODE_ADDRESS, ip).any(is_meant_for_entry);
    addresses.filter(is_held).collect()
}

/// The addresses of the nodes where a Service can be reached, in its families.
fn addresses(cache: &InformerCache, cached_service: &CachedObject) -> Vec<String> {
    let service = Service::of(cached_service);
    let with_endpoints = nodes_with_ready_endpoints(cache, &cached_service.key);
    let by_name = |name: &String| cache.get(NODES, &ObjectKey::new("", name.as_str()));
    let candidates: Vec<&CachedObject> = match service.balances_locally() {
        true => with_endpoints.iter().filter_map(by_name).collect(),
        false => cache.all(NODES).collect(),
    };
    let nodes = candidates.into_iter().filter(|node| is_entry(node));

    let is_v6 = |address: &str| address.contains(':');
    let families: BTreeSet<bool> = service.cluster_ips.iter().map(|ip| is_v6(ip)).collect();
    let addresses = nodes.flat_map(|node| Node::of(node).entry_addresses.iter());
    let addresses = addresses.filter(|address| families.contains(&is_v6(address)));
    addresses.map(ToString::to_string).collect()
}

fn nodes_with_ready_endpoints(cache: &InformerCache, service: &ObjectKey) -> BTreeSet<String> {
    let mut nodes = BTreeSet::new();
    for slice in cache.by_index(ENDPOINT_SLICES, &BY_SERVICE, &service.to_string()) {
        let tree = slice.tree();
        let endpoints = api::EndpointSlice(&tree).endpoints();
        let ready = endpoints.filter(|endpoint| endpoint.conditions().ready() != Some(false));
        nodes.extend(ready.map(|endpoint| endpoint.node_name().to_string()));
    }
    nodes
}
