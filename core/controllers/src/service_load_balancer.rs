//! The built-in load balancer controller (no cloud provider): assigns addresses from IPPools
//! ([`pools`]), or else the nodes' addresses, which kube-proxy forwards on every node.
//!
//! A port on the nodes goes to one Service, and reserved ports to none. The current holder keeps it
//! ([`precedence`]); otherwise the owner of an old Service could take over another's traffic.
//! Services with a `loadBalancerClass` are ignored, except the [`gateway`]'s.

mod gateway;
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
use knarr_reconcile_core::{
    CUSTOM_KINDS, CachedObject, Controller, Ctx, Delta, Event, EventKind, Index, InformerCache,
    Key, Plan, Wake, Watch, Write,
};

use crate::facts::{Node, Service};
use crate::fields::{ENDPOINT_SLICES, NAMESPACES, NODES, SERVICES, items, text};
use crate::service_ip::RANGES;
use pools::{BY_ADDRESS, LACKING, NODE_ADDRESS, Source};

/// The label of nodes that load balancers must not use.
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// Finds the Services whose load balancer addresses knarr assigns.
const BALANCED: Index = Index {
    name: "load balancer",
    values: |row| match &*Service::of(row).balanced_ports {
        [] => Vec::new(),
        _ => [String::new()].into(),
    },
};
/// Finds the slices of a Service, by its name.
const BY_SERVICE: Index = Index {
    name: "service",
    values: |row| {
        let service = row.meta.labels.get("kubernetes.io/service-name");
        service.map(|name| format!("{}/{name}", row.key.namespace)).into_iter().collect()
    },
};
/// Finds Services by their ports on the nodes' addresses, as `TCP/80`.
const BY_HOST_PORT: Index = Index {
    name: "port of nodes",
    values: |row| {
        let service = Service::of(row);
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
            Watch::new(SERVICES, Wake::With(rivals)).with_indexes(&[
                BALANCED,
                BY_HOST_PORT,
                BY_ADDRESS,
                LACKING,
                reserved::BY_EXTERNAL_PORT,
            ]),
            Watch::new(NODES, Wake::With(balanced))
                .with_indexes(&[NODE_ADDRESS, reserved::BY_KUBELET_PORT]),
            Watch::new(ENDPOINT_SLICES, Wake::With(service_of)).with_indexes(&[BY_SERVICE]),
            // Watches all custom kinds, because this CRD may not be installed.
            Watch::new(CUSTOM_KINDS, Wake::With(of_pool)),
            Watch::new(NAMESPACES, Wake::With(of_namespace)),
            Watch::new(RANGES, Wake::With(|view, _| all_pools(view))),
        ]),
        reconcile,
    }
}

fn key(row: &CachedObject) -> Key {
    Key::new(SERVICES, row.key.clone())
}

/// The single work queue key that assigns pool addresses to all Services.
fn assignment() -> Key {
    Key::new(IP_POOLS, ObjectKey::default())
}

fn all_pools(view: &InformerCache) -> Vec<Key> {
    view.all(IP_POOLS).map(|row| Key::new(IP_POOLS, row.key.clone())).collect()
}

/// The keys of a Service and of the Services that compete for its ports or addresses. Adds
/// [`assignment`] if an address may have been freed or requested.
fn rivals(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let ports: BTreeSet<&str> = delta.rows().flat_map(|row| ports_at_nodes(view, row)).collect();
    let rivals = ports.iter().flat_map(|port| view.by_index(SERVICES, &BY_HOST_PORT, port));
    let mut keys: BTreeSet<_> = rivals.map(key).chain([key(delta.latest())]).collect();
    keys.extend(reserved::affected(view, delta).into_iter().map(key));
    let wanted = |row| {
        let service = Service::of(row);
        let addresses = (&service.ingress, service.assigned());
        (addresses, &service.wish, &service.balanced_ports, &service.cluster_ips)
    };
    if view.all(IP_POOLS).next().is_some() && delta.differs(wanted) {
        let addresses: BTreeSet<String> = delta.rows().flat_map(BY_ADDRESS.values).collect();
        let sharing = addresses.iter().flat_map(|ip| view.by_index(SERVICES, &BY_ADDRESS, ip));
        keys.extend(sharing.map(key));
        keys.extend((view.count(SERVICES, &LACKING, "") > 0).then(assignment));
    }
    keys.into_iter().collect()
}

/// The ports that a Service holds or requests on the nodes' addresses.
fn ports_at_nodes<'a>(
    view: &InformerCache,
    row: &'a CachedObject,
) -> impl Iterator<Item = &'a str> + use<'a> {
    let service = Service::of(row);
    let elsewhere = service.gateway.is_none() && matches!(Source::of(view, row), Source::Pools(_));
    let balanced = service.balanced_ports.iter().filter(move |_| !elsewhere);
    balanced.chain(&service.node_ports).map(|port| &**port)
}

/// A changed pool queues all pools, to check for overlaps, and all Services once it is validated.
fn of_pool(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    if delta.resource != IP_POOLS || !delta.differs(CachedObject::facts::<IpPool>) {
        return Vec::new();
    }
    let is_judged = delta.latest().facts::<IpPool>().ready.is_some();
    let services = is_judged.then(|| view.by_index(SERVICES, &BALANCED, "").map(key));
    all_pools(view)
        .into_iter()
        .chain(services.into_iter().flatten())
        .chain([assignment()])
        .collect()
}

/// The keys of a namespace's Services when its labels change and a pool selects by them.
fn of_namespace(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let mut pools = view.all(IP_POOLS).map(CachedObject::facts::<IpPool>);
    if pools.all(|pool| pool.namespaces.is_empty()) || !delta.differs(|row| &row.meta.labels) {
        return Vec::new();
    }
    let services = view.in_namespace(SERVICES, &delta.latest().key.name);
    let services = services.filter(|row| Service::of(row).wish.is_some());
    services.map(key).chain([assignment()]).collect()
}

/// The key of a slice's Service, if the nodes of its endpoints matter.
fn service_of(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let slice = delta.latest();
    let Some(name) = slice.meta.labels.get("kubernetes.io/service-name") else { return Vec::new() };
    let key = ObjectKey::new(&*slice.key.namespace, &**name);
    let service = view.get(SERVICES, &key).filter(|row| Service::of(row).balances_locally());
    service.map(|row| Key::new(SERVICES, row.key.clone())).into_iter().collect()
}

/// The keys of all Services that use the nodes' addresses, when a node's addresses change.
fn balanced(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let seen = |row| (&Node::of(row).entry_addresses, Node::of(row).kubelet_port, is_entry(row));
    if delta.old.map(seen) == delta.new.map(seen) {
        return Vec::new();
    }
    view.by_index(SERVICES, &BALANCED, "").map(|row| Key::new(SERVICES, row.key.clone())).collect()
}

/// Whether a node can receive load balancer traffic.
fn is_entry(node: &CachedObject) -> bool {
    Node::of(node).ready && is_meant_for_entry(node)
}

/// As [`is_entry`], but regardless of readiness.
fn is_meant_for_entry(node: &CachedObject) -> bool {
    !node.meta.deleting() && !node.meta.labels.contains_key(EXCLUDED)
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    if key.resource == IP_POOLS {
        return match view.get(IP_POOLS, &key.object) {
            Some(pool) => pool_status::judge(view, pool, ctx),
            None if key.object.name.is_empty() => pools::assign(view),
            None => Plan::none(),
        };
    }
    let Some(row) = view.get(SERVICES, &key.object) else { return Plan::none() };
    reserved::events(view, row).into_iter().fold(balance(view, row), Plan::with_event)
}

/// Assigns or removes a Service's load balancer addresses.
fn balance(view: &InformerCache, row: &CachedObject) -> Plan {
    let service = Service::of(row);
    if service.gateway.is_some() {
        return gateway::balance(view, row);
    }
    // Addresses from other controllers are left alone.
    if service.has_other_balancer {
        return Plan::none();
    }
    if service.balanced_ports.is_empty() || row.meta.deleting() {
        return Plan::writes(publish(row, &[]).into_iter().collect());
    }
    match Source::of(view, row) {
        Source::Unknown => Plan::view_is_behind(),
        Source::Nodes => at_nodes(view, row),
        Source::Pools(pools) => pools::settle(view, row, &pools),
    }
}

/// Assigns the nodes' addresses to a Service, if its ports are free there.
fn at_nodes(view: &InformerCache, row: &CachedObject) -> Plan {
    if let Some(why) = refusal(view, row) {
        let plan = Plan::writes(publish(row, &[]).into_iter().collect());
        return plan.with_event(failed(row, &why));
    }
    let mut addresses = addresses(view, row);
    if addresses.is_empty() {
        // No node is usable now. Keeps the addresses, or the Service would lose its ports to
        // others.
        addresses = held(view, row);
    }
    match publish(row, &addresses) {
        Some(write) => Plan::writes([write].into()).with_event(event(
            row,
            EventKind::Normal,
            "EnsuredLoadBalancer",
            "Ensured load balancer".into(),
        )),
        None => Plan::none(),
    }
}

fn event(row: &CachedObject, kind: EventKind, reason: &'static str, text: String) -> Event {
    Event::about(row, "v1", "Service", kind, reason, text)
}

/// The Event that says why a Service has no address.
fn failed(row: &CachedObject, why: &str) -> Event {
    let why = format!("Error syncing load balancer: {why}");
    event(row, EventKind::Warning, "SyncLoadBalancerFailed", why)
}

/// Updates a Service's load balancer status, if it changed.
fn publish(row: &CachedObject, addresses: &[String]) -> Option<Write> {
    let tree = row.tree();
    let current = items(&tree, "/status/loadBalancer/ingress").map(|one| text(one, "/ip"));
    // The gateways' own addresses stay until one from a pool replaces them.
    let current = current.filter(|_| !Service::of(row).has_gateway_status());
    if current.eq(addresses.iter().map(String::as_str)) {
        return None;
    }
    let ingress = addresses.iter().map(|ip| json!({"ip": ip, "ipMode": "VIP"}));
    let ingress = match addresses {
        [] => Value::Null,
        _ => ingress.collect(),
    };
    Write::status(SERVICES, row, &json!({"loadBalancer": {"ingress": ingress}}))
}

/// Why a Service cannot have its ports at the nodes' addresses.
fn refusal(view: &InformerCache, row: &CachedObject) -> Option<String> {
    let reserved = reserved::ports(view, row);
    let own = precedence(view, row);
    Service::of(row).balanced_ports.iter().find_map(|port| {
        if let Some(why) = reserved::refusal(&reserved, port) {
            return Some(why);
        }
        let others = view.by_index(SERVICES, &BY_HOST_PORT, port);
        let mut others = others.filter(|other| other.key != row.key);
        let at_nodes = |other| {
            Service::of(other).gateway.is_some() || matches!(Source::of(view, other), Source::Nodes)
        };
        let has_it = |other| {
            Service::of(other).node_ports.contains(port)
                || precedence(view, other) < own && at_nodes(other)
        };
        // Does not name the other Service, which may be another tenant's.
        others.any(has_it).then(|| format!("port {port} on the nodes is used by another Service"))
    })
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
fn precedence(view: &InformerCache, row: &CachedObject) -> impl Ord + use<> {
    let service = Service::of(row);
    let is_registered = service.gateway.as_ref().is_some_and(|it| !it.hosts.is_empty());
    let hold = match service.has_other_balancer {
        // The gateway's status is empty for a moment after it has lost a pool address.
        true if is_registered || !service.ingress.is_empty() => Hold::Some,
        false if !held(view, row).is_empty() => Hold::All,
        _ => Hold::None,
    };
    (hold, row.meta.creation_timestamp, row.key.clone())
}

/// The node addresses in a Service's status.
fn held(view: &InformerCache, row: &CachedObject) -> Vec<String> {
    let addresses = Service::of(row).ingress.iter().map(ToString::to_string);
    let is_held = |ip: &String| view.by_index(NODES, &NODE_ADDRESS, ip).any(is_meant_for_entry);
    addresses.filter(is_held).collect()
}

/// The addresses of the nodes where a Service can be reached, in its families.
fn addresses(view: &InformerCache, row: &CachedObject) -> Vec<String> {
    let service = Service::of(row);
    let own = format!("{}/{}", row.key.namespace, row.key.name);
    let is_ready = |endpoint: &&Value| endpoint["conditions"]["ready"] != false;
    let with_endpoints: BTreeSet<String> = view
        .by_index(ENDPOINT_SLICES, &BY_SERVICE, &own)
        .flat_map(|slice| {
            let tree = slice.tree();
            let ready = items(&tree, "/endpoints").filter(is_ready);
            ready.map(|endpoint| text(endpoint, "/nodeName").to_string()).collect::<Vec<_>>()
        })
        .collect();
    let by_name = |name: &String| view.get(NODES, &ObjectKey::new("", name.as_str()));
    let candidates: Vec<&CachedObject> = match service.balances_locally() {
        true => with_endpoints.iter().filter_map(by_name).collect(),
        false => view.all(NODES).collect(),
    };
    let nodes = candidates.into_iter().filter(|node| is_entry(node));
    let is_v6 = |address: &str| address.contains(':');
    let families: BTreeSet<bool> = service.cluster_ips.iter().map(|ip| is_v6(ip)).collect();
    let all = nodes.flat_map(|node| Node::of(node).entry_addresses.iter());
    let all = all.filter(|address| families.contains(&is_v6(address)));
    all.map(ToString::to_string).collect()
}
