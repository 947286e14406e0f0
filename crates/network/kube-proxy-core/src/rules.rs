//! Translates Services into nftables elements and computes incremental updates.
//!
//! [`Rules`] tracks what is programmed in the kernel. An EndpointSlice change replans one Service
//! and diffs its elements; the whole table is never replanned. If two Services claim the same
//! element (an external IP, say), the older claim wins until it is released. Shared chains are
//! created on demand and stay until the table is reloaded; there is one per distinct endpoint
//! count.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::net::IpAddr;

use crate::chains::{self, Frontend, LOCAL_BASE, Local, Pick, Shared};
use crate::endpoint_selection::{Backend, Choice, NodeTopology, choose, is_external};
use crate::model::{Key, Policy, Service, ServicePort, Services};
use crate::nft::{Bytes, Chain, Element, ElementKey, Value, Verdict};
use crate::sets::{Role, Set};
use knarr_api_core::ip::{Cidr, Family};
use knarr_gostd_core::fnv::fnv32a;
use knarr_network_api_core::reserved_ports::ReservedPorts;

/// The proxy's static configuration.
#[derive(Clone, Debug, Default)]
pub struct Config {
    /// The cluster's Pod CIDRs.
    pub cluster_cidrs: Vec<Cidr>,
    /// The node addresses that serve node ports; empty for all.
    pub node_port_addresses: Vec<Cidr>,
    /// The ranges of nodes that reach other machines only through this one.
    pub local_node_cidrs: Vec<Cidr>,
}

impl Config {
    pub(crate) fn cidrs(&self, family: Family) -> impl Iterator<Item = Cidr> {
        self.cluster_cidrs.iter().filter(move |cidr| cidr.family() == family).copied()
    }
}

/// The information that rules need from Nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Nodes {
    /// This one.
    pub topology: NodeTopology,
    /// Its addresses.
    pub local_addresses: BTreeSet<IpAddr>,
    /// Addresses of all.
    pub cluster_addresses: BTreeSet<IpAddr>,
    /// The kubelet ports of all nodes.
    pub kubelet_ports: BTreeSet<u16>,
}

/// Table changes, to apply in this order as one transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Delta {
    /// The elements to remove.
    pub remove: Vec<Element>,
    /// The chains to add.
    pub chains: Vec<Chain>,
    /// The elements to add.
    pub add: Vec<Element>,
}

impl Delta {
    /// Whether it has no changes.
    pub fn is_empty(&self) -> bool {
        self.remove.is_empty() && self.chains.is_empty() && self.add.is_empty()
    }
}

/// The Services that claim an element, oldest first.
type Claims = Vec<(u32, Value)>;

/// The rules programmed in the kernel.
#[derive(Debug, Default)]
pub struct Rules {
    config: Config,
    nodes: Nodes,
    /// Ports that get no rule at a node's address, whatever a stored Service says.
    reserved: ReservedPorts,
    elements: BTreeMap<ElementKey, Claims>,
    claims: BTreeMap<Key, (u32, Vec<ElementKey>)>,
    chains: BTreeSet<Shared>,
    next: u32,
}

/// The claimant ID of the static elements, which belong to no Service.
const FRAME: u32 = 0;

impl Rules {
    /// An empty table.
    pub fn new(config: Config) -> Self {
        Self { config, next: FRAME + 1, ..Self::default() }
    }

    /// The complete table, for an initial load: base chains, shared chains and elements.
    pub fn everything(&self) -> Delta {
        let shared = self.chains.iter().map(|shared| shared.chain(&self.config));
        let mut chains = chains::frame(&self.config);
        // Jump targets must come first. The static chains never jump to shared ones.
        chains.extend(shared);
        let add = self
            .elements
            .iter()
            .map(|(key, claims)| (*key, claims.first().expect("unclaimed ones go").1.clone()));
        Delta { remove: Vec::new(), chains, add: add.collect() }
    }

    /// Updates the node information and replans the Services that depend on it.
    pub fn set_nodes(&mut self, nodes: Nodes, services: &Services) -> Delta {
        let mut touched = Vec::new();
        let touch = &mut |key, before| touched.push((key, before));
        let keys = self.take_nodes(nodes, services, touch);
        self.replan(services, &keys, touched)
    }

    /// Applies new node information. Returns the Services that must be replanned.
    fn take_nodes(
        &mut self,
        nodes: Nodes,
        services: &Services,
        touch: &mut impl FnMut(ElementKey, Option<Value>),
    ) -> BTreeSet<Key> {
        let must_replan_all = self.nodes.topology != nodes.topology
            || self.nodes.local_addresses != nodes.local_addresses;
        let wanted: Vec<Element> = nodes.cluster_addresses.iter().map(node_ip).collect();
        let old: Vec<ElementKey> =
            self.nodes.cluster_addresses.iter().map(|ip| node_ip(ip).0).collect();
        let addresses_changed = self.nodes.cluster_addresses != nodes.cluster_addresses;

        self.nodes = nodes;
        self.claim(FRAME, &old, wanted, touch);

        let mut keys = BTreeSet::new();
        if must_replan_all {
            keys.extend(self.claims.keys().cloned());
            keys.extend(services.iter().map(|(key, _)| key.clone()));
        }
        if addresses_changed {
            keys.extend(using(services, &self.reserved).cloned());
        }
        keys
    }

    /// The ports that the cluster itself needs, as of the last plan.
    pub fn reserved_ports(&self) -> &ReservedPorts {
        &self.reserved
    }

    /// Whether a node has this address.
    pub fn is_node(&self, address: IpAddr) -> bool {
        self.nodes.cluster_addresses.contains(&address)
    }

    /// Updates the reserved ports. Returns the Services that a change of them affects.
    fn update_reserved(&mut self, services: &Services) -> BTreeSet<Key> {
        let mut reserved = services.reserved_ports();
        self.nodes.kubelet_ports.iter().for_each(|port| reserved.add_kubelet(*port));
        if reserved == self.reserved {
            return BTreeSet::new();
        }
        let old = core::mem::replace(&mut self.reserved, reserved);
        using(services, &old).chain(using(services, &self.reserved)).cloned().collect()
    }

    /// Updates the state without computing a delta, before a full load of [`Rules::everything`].
    /// With `nodes` as `None`, the node information is unchanged.
    pub fn learn(&mut self, nodes: Option<Nodes>, services: &Services, changed: &BTreeSet<Key>) {
        let untold = &mut |_, _| {};
        let keys = nodes.map_or_else(BTreeSet::new, |n| self.take_nodes(n, services, untold));
        let keys = keys.iter().chain(changed.difference(&keys));
        let needed = self.replan_services(services, keys, untold);
        self.chains.extend(chains::with_targets(needed));
    }

    /// Replans the given Services.
    pub fn plan<'a>(
        &mut self,
        services: &Services,
        changed: impl IntoIterator<Item = &'a Key>,
    ) -> Delta {
        self.replan(services, changed, Vec::new())
    }

    fn replan<'a>(
        &mut self,
        services: &Services,
        changed: impl IntoIterator<Item = &'a Key>,
        mut touched: Vec<(ElementKey, Option<Value>)>,
    ) -> Delta {
        let needed =
            self.replan_services(services, changed, &mut |key, before| touched.push((key, before)));
        let mut delta = self.diff_touched(touched);
        let new = chains::with_targets(needed).into_iter().filter(|one| self.chains.insert(*one));
        delta.chains = new.map(|shared| shared.chain(&self.config)).collect();
        delta
    }

    /// Replans the changed Services. Returns the shared chains that they need.
    fn replan_services<'a>(
        &mut self,
        services: &Services,
        changed: impl IntoIterator<Item = &'a Key>,
        touch: &mut impl FnMut(ElementKey, Option<Value>),
    ) -> BTreeSet<Shared> {
        let mut needed = BTreeSet::new();
        // A change of the reserved ports affects further Services. Each is planned only once.
        let mut affected = self.update_reserved(services);
        let mut changed_keys: Vec<&Key> = Vec::new();
        for key in changed {
            affected.remove(key);
            changed_keys.push(key);
        }

        for key in changed_keys.into_iter().chain(&affected) {
            let (claimant_id, old_elements) = self.claims.remove(key).unwrap_or_else(|| {
                self.next += 1;
                (self.next, Vec::new())
            });

            let plan = ServicePlan::of(services, key, &self.nodes, &self.reserved);
            needed.extend(plan.chains);

            let new_elements: Vec<ElementKey> = plan.elements.iter().map(|(key, _)| *key).collect();
            self.claim(claimant_id, &old_elements, plan.elements, touch);
            if !new_elements.is_empty() {
                self.claims.insert(key.clone(), (claimant_id, new_elements));
            }
        }
        needed
    }

    /// Replaces one claimant's elements. `touch` receives each affected element's previous value.
    fn claim(
        &mut self,
        id: u32,
        old: &[ElementKey],
        new: Vec<Element>,
        touch: &mut impl FnMut(ElementKey, Option<Value>),
    ) {
        // The set is only needed to find the old elements that are gone.
        let new_keys: BTreeSet<ElementKey> = match old {
            [] => BTreeSet::new(),
            _ => new.iter().map(|(key, _)| *key).collect(),
        };

        for key in old.iter().filter(|key| !new_keys.contains(key)) {
            let Some(claims) = self.elements.get_mut(key) else { continue };
            touch(*key, claims.first().map(|(_, value)| value.clone()));
            claims.retain(|(claimant, _)| *claimant != id);
            if claims.is_empty() {
                self.elements.remove(key);
            }
        }

        for (key, value) in new {
            let claims = self.elements.entry(key).or_default();
            let before = claims.first().map(|(_, value)| value.clone());
            match claims.iter_mut().find(|(claimant, _)| *claimant == id) {
                Some((_, claimed)) if *claimed == value => continue,
                Some((_, claimed)) => *claimed = value,
                None => {
                    // Ordered by the age of the Service, not of the claim, so that all elements of
                    // a port belong to one Service.
                    let index = claims.partition_point(|(claimant, _)| *claimant < id);
                    claims.insert(index, (id, value));
                }
            }
            touch(key, before);
        }
    }

    /// Compares the previous values of the touched elements with the current ones.
    fn diff_touched(&self, mut touched: Vec<(ElementKey, Option<Value>)>) -> Delta {
        // The sort is stable, so each element keeps its earliest value.
        touched.sort_by_key(|(key, _)| *key);
        touched.dedup_by(|(later, _), (first, _)| later == first);

        let mut delta = Delta::default();
        for (key, before) in touched {
            let claims = self.elements.get(&key);
            let after = claims.and_then(|claims| claims.first()).map(|(_, value)| value.clone());
            if before == after {
                continue;
            }

            delta.remove.extend(before.map(|value| (key, value)));
            delta.add.extend(after.map(|value| (key, value)));
        }
        delta
    }
}

/// The Services that have one of these ports as a port or a node port.
fn using<'a>(services: &'a Services, ports: &'a ReservedPorts) -> impl Iterator<Item = &'a Key> {
    let uses = |port: &ServicePort| {
        [port.port, port.node_port].iter().any(|it| ports.contains(port.protocol.name(), *it))
    };
    services.iter().filter(move |(_, it)| it.ports.iter().any(uses)).map(|(key, _)| key)
}

fn node_ip(address: &IpAddr) -> Element {
    let set = Set { role: Role::NodeIps, family: Family::of(*address) };
    (ElementKey { set, key: Bytes::default().address(address) }, Value::Member)
}

/// The elements and chains that one Service needs.
#[derive(Default)]
struct ServicePlan {
    elements: Vec<Element>,
    chains: Vec<Shared>,
}

impl ServicePlan {
    fn of(services: &Services, key: &Key, nodes: &Nodes, reserved: &ReservedPorts) -> Self {
        let mut plan = Self::default();
        let Some(service) = services.get(key).filter(|service| service.is_proxied()) else {
            return plan;
        };

        let node_name = nodes.topology.node.as_str();
        let ports = if services.is_too_large(key) { &[][..] } else { &service.ports };
        for family in Family::ALL {
            let Some(cluster_ip) = service.cluster_ip(family) else { continue };
            plan.put(
                family,
                Role::ClusterIps,
                Bytes::default().address(&cluster_ip),
                Value::Member,
            );

            for port in ports {
                let endpoints = services.endpoints(key, (&port.name, port.protocol), family);
                let choice = choose(service, port, &endpoints, &nodes.topology);
                let is_chosen = |backend: &Backend| {
                    choice.cluster.binary_search(backend).is_ok()
                        || choice.local.binary_search(backend).is_ok()
                };
                let local = endpoints.iter().filter(|(backend, endpoint)| {
                    is_chosen(backend)
                        && !endpoint.node_name.is_empty()
                        && endpoint.node_name == node_name
                });
                let local_backends: Vec<Backend> = local.map(|(backend, _)| *backend).collect();

                let port_plan =
                    PortPlan { service, port, family, choice: &choice, nodes, reserved };
                port_plan.plan(cluster_ip, &local_backends, &mut plan);
            }
        }
        plan
    }

    fn put(&mut self, family: Family, role: Role, key: Bytes, value: Value) {
        let key = ElementKey { set: Set { role, family }, key };
        self.elements.push((key, value));
    }

    fn send(&mut self, shared: Shared) -> Value {
        self.chains.push(shared);
        shared.value()
    }
}

/// One port of a Service in one family.
struct PortPlan<'a> {
    service: &'a Service,
    port: &'a ServicePort,
    family: Family,
    choice: &'a Choice,
    nodes: &'a Nodes,
    reserved: &'a ReservedPorts,
}

fn count(backends: &[Backend]) -> u32 {
    u32::try_from(backends.len()).unwrap_or(u32::MAX)
}

/// An endpoint's stable id for session affinity: its FNV-1a hash. If two endpoints of a Service
/// collide, their clients share the later one.
fn name(endpoint: &[u8]) -> u32 {
    fnv32a(endpoint)
}

impl PortPlan<'_> {
    fn plan(&self, cluster_ip: IpAddr, local_backends: &[Backend], plan: &mut ServicePlan) {
        for (address, port) in local_backends {
            let key = Bytes::default().address(address).address(address);
            let key = key.protocol(self.port.protocol).port(*port);
            plan.put(self.family, Role::Hairpin, key, Value::Member);
        }

        self.plan_internal(cluster_ip, plan);
        if is_external(self.service, self.port) {
            let protocol = self.port.protocol.name();
            let is_reserved = self.reserved.contains_everywhere(protocol, self.port.port);
            let external_ips = if is_reserved { &[][..] } else { &self.service.external_ips[..] };
            let ips = external_ips.iter().chain(&self.service.ingress_ips);
            for ip in ips.filter(|ip| self.may_use(**ip)) {
                self.plan_external(Frontend::Address, *ip, self.port.port, plan);
            }

            if self.port.node_port != 0 && !self.reserved.contains(protocol, self.port.node_port) {
                let any = chains::any_address(self.family);
                self.plan_external(Frontend::Node, any, self.port.node_port, plan);
                if self.service.guards_node_ports {
                    self.guard(self.key(any, self.port.node_port), self.source_ranges(), plan);
                }
            }
            self.plan_source_ranges(plan);
        }
    }

    /// Whether the port may use an external address: the family must match, and reserved ports are
    /// not served on node addresses.
    fn may_use(&self, address: IpAddr) -> bool {
        let is_reserved = self.reserved.contains(self.port.protocol.name(), self.port.port);
        Family::of(address) == self.family
            && !(is_reserved && self.nodes.cluster_addresses.contains(&address))
    }

    fn key(&self, address: IpAddr, port: u16) -> Bytes {
        Bytes::default().address(&address).protocol(self.port.protocol).port(port)
    }

    fn pick(&self, frontend: Frontend, policy: Policy) -> Pick {
        let backends = self.backends(policy);
        Pick {
            family: self.family,
            frontend,
            policy: Local::from(policy),
            count: count(backends),
            affinity: self.service.affinity,
        }
    }

    fn backends(&self, policy: Policy) -> &[Backend] {
        if policy == Policy::Local { &self.choice.local } else { &self.choice.cluster }
    }

    /// The verdict for a traffic policy without usable endpoints; `None` if it has some.
    fn no_endpoints_verdict(&self, policy: Policy) -> Option<Value> {
        if !self.choice.has_endpoints {
            Some(chains::refused())
        } else if self.backends(policy).is_empty() {
            Some(Value::Verdict(Verdict::Drop))
        } else {
            None
        }
    }

    fn plan_internal(&self, cluster_ip: IpAddr, plan: &mut ServicePlan) {
        let policy = self.service.internal_policy;
        let port = self.port.port;
        let key = self.key(cluster_ip, port);
        if let Some(value) = self.no_endpoints_verdict(policy) {
            return plan.put(self.family, Role::NoEndpoints, key, value);
        }
        let to = plan.send(Shared::Pick(self.pick(Frontend::Address, policy)));
        plan.put(self.family, Role::Services, key, to);
        self.plan_endpoints(cluster_ip, port, policy, plan);
    }

    /// Plans external traffic. With policy Local and no local endpoints, clients inside the cluster
    /// are still served.
    fn plan_external(
        &self,
        frontend: Frontend,
        address: IpAddr,
        port: u16,
        plan: &mut ServicePlan,
    ) {
        let policy = self.service.external_policy;
        if let Some(value) = self.no_endpoints_verdict(policy) {
            plan.put(self.family, Role::NoEndpoints, self.key(address, port), value);
        }
        if !self.choice.has_endpoints {
            return;
        }

        let cluster_pick = self.pick(frontend, Policy::Cluster);
        let shared = match policy {
            Policy::Cluster => Shared::Outside(cluster_pick),
            Policy::Local => Shared::OutsideLocal(cluster_pick, count(&self.choice.local)),
        };
        let verdict = plan.send(shared);
        plan.put(self.family, Role::Services, self.key(address, port), verdict);

        self.plan_endpoints(address, port, Policy::Cluster, plan);
        if policy == Policy::Local {
            self.plan_endpoints(address, port, Policy::Local, plan);
        }
    }

    /// Plans the endpoint map elements for an address and port, numbered for random selection.
    fn plan_endpoints(&self, address: IpAddr, port: u16, policy: Policy, plan: &mut ServicePlan) {
        let (base, eligible) = match policy {
            Policy::Cluster => (0, Role::Kept),
            Policy::Local => (LOCAL_BASE, Role::KeptLocal),
        };

        for (number, (backend_ip, backend_port)) in (base..).zip(self.backends(policy)) {
            let key = |number| self.key(address, port).index(number);
            let endpoint = Bytes::default().address(backend_ip).port(*backend_port);
            if self.service.affinity.is_none() {
                plan.put(self.family, Role::Endpoints, key(number), Value::Data(endpoint));
                continue;
            }

            // With session affinity, the number leads to a stable ID, and the ID to the endpoint.
            let endpoint_id = name(&endpoint);
            let id_value = Value::Data(Bytes::default().index(endpoint_id));
            plan.put(self.family, Role::Names, key(number), id_value);
            plan.put(self.family, eligible, key(endpoint_id), Value::Data(endpoint));
        }
    }

    fn source_ranges(&self) -> Vec<Cidr> {
        let ranges = self.service.source_ranges.iter().copied();
        ranges.filter(|cidr| cidr.family() == self.family).collect()
    }

    /// Plans `loadBalancerSourceRanges`. If they allow this node, they also allow the load
    /// balancer's own addresses, which the node uses as the source when it connects to them.
    fn plan_source_ranges(&self, plan: &mut ServicePlan) {
        let mut sources = self.source_ranges();
        if sources.is_empty() {
            return;
        }

        let ips = self.service.ingress_ips.iter().filter(|ip| self.may_use(**ip));
        if sources.iter().any(|cidr| self.nodes.local_addresses.iter().any(|ip| cidr.contains(*ip)))
        {
            let prefix = self.family.bits();
            sources.extend(ips.clone().filter_map(|ip| Cidr::new(*ip, prefix)));
        }

        for ip in ips {
            self.guard(self.key(*ip, self.port.port), sources.clone(), plan);
        }
    }

    /// Lets only `sources` reach an address and port. Without any, all clients may.
    fn guard(&self, key: Bytes, sources: Vec<Cidr>, plan: &mut ServicePlan) {
        if sources.is_empty() {
            return;
        }

        plan.put(self.family, Role::Firewall, key, Value::Member);
        for cidr in outermost(sources) {
            let last = key.address(&cidr.last());
            let first = key.address(&cidr.network());
            plan.put(self.family, Role::Sources, first, Value::Until(last));
        }
    }
}

/// Removes ranges that are contained in others, because the kernel rejects overlaps.
fn outermost(mut ranges: Vec<Cidr>) -> Vec<Cidr> {
    ranges.sort_by_key(|range| (range.network(), range.prefix()));
    ranges.dedup_by(|next, kept| kept.contains(next.network()));
    ranges
}
