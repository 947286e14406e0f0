//! Resolves NetworkPolicy peers to Pods and publishes them as EndpointSlices, because a node may
//! not read other nodes' Pods.
//!
//! Each peer has its own slices (`knarr_network_api_core::network_policy`). If egress rules use
//! named ports, Pods are grouped by their named ports.

mod gateway;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::ip::Family;
use knarr_api_core::{LabelSelector, ObjectKey, Resource};
use knarr_json_core::{Value, json};
use knarr_network_api_core::network_policy::{
    NETWORK_POLICIES, NetworkPolicy, Numbers, PEERS, PodPeers, Port,
};
use knarr_reconcile_core::{
    CachedObject, Controller, Ctx, Delta, Event, EventKind, Index, InformerCache, Key, Plan, Wake,
    Watch,
};

use crate::facts::{
    BY_CONTROLLER, BY_LABEL, Pod, Service, controlled_by, label_words, selector_word,
};
use crate::fields::{ENDPOINT_SLICES, NAMESPACES, NODES, PODS, SERVICES};
use crate::slices::{Group, MAX_ENDPOINTS as SLICE_ENDPOINTS, Owned, reconcile as settle};

const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
const MANAGER: &str = "network-policy-controller.knarr.io";
/// The index value of peers in other namespaces.
const ANYWHERE: &str = "*";

/// The most endpoints in a policy's slices. A policy can have thousands of peers that each select
/// all Pods.
pub(crate) const MAX_ENDPOINTS: usize = 1 << 17;
/// The cost of a peer's slice, counted in endpoints.
const PEER_SIZE: usize = 16;

/// Finds policies by a peer's first required label.
const BY_PEER: Index = Index {
    name: "peer",
    values: |row| {
        let word = |peers: &PodPeers| match peers.namespaces {
            None => selector_word(&row.key.namespace, &peers.pods),
            Some(_) => selector_word(ANYWHERE, &peers.pods),
        };
        let words: BTreeSet<String> = row.facts::<NetworkPolicy>().pod_peers().map(word).collect();
        words.into_iter().collect()
    },
};
/// Finds policies with peers in other namespaces.
const ACROSS: Index = Index {
    name: "across namespaces",
    values: |row| {
        let mut peers = row.facts::<NetworkPolicy>().pod_peers();
        peers.any(|peers| peers.namespaces.is_some()).then(String::new).into_iter().collect()
    },
};

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "network-policy-controller",
        user: "system:serviceaccount:kube-system:network-policy-controller",
        watches: Vec::from([
            Watch::new(NETWORK_POLICIES, Wake::Itself).with_indexes(&[
                BY_PEER,
                ACROSS,
                gateway::MAY_SELECT,
            ]),
            Watch::new(PODS, Wake::With(of_pod)).with_indexes(&[BY_LABEL]),
            Watch::new(NAMESPACES, Wake::With(of_namespace)),
            Watch::new(SERVICES, Wake::With(of_gateway)),
            Watch::new(NODES, Wake::With(of_gateway)).with_indexes(&[gateway::HOSTS]),
            Watch::new(ENDPOINT_SLICES, Wake::With(of_slice)).with_indexes(&[BY_CONTROLLER]),
        ]),
        reconcile,
    }
}

/// The keys of the policies whose peers may select a Pod, before or after its change.
fn of_pod(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    if !delta.differs(|row| (&row.meta.labels, addresses(row))) {
        return Vec::new();
    }
    let words = delta.rows().flat_map(|row| {
        let here = label_words(&row.key.namespace, row);
        here.into_iter().chain(label_words(ANYWHERE, row))
    });
    let words: BTreeSet<String> = words.collect();
    let policies = words.iter().flat_map(|word| view.by_index(NETWORK_POLICIES, &BY_PEER, word));
    keys(policies)
}

/// The policies that select namespaces, when one's labels have changed.
fn of_namespace(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    match delta.differs(|row| &row.meta.labels) {
        true => keys(view.by_index(NETWORK_POLICIES, &ACROSS, "")),
        false => Vec::new(),
    }
}

/// The policies that may select the gateway, when its addresses may have changed.
fn of_gateway(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    match gateway::may_move(delta) {
        true => keys(view.by_index(NETWORK_POLICIES, &gateway::MAY_SELECT, "")),
        false => Vec::new(),
    }
}

fn of_slice(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let owner = Wake::Controller(NETWORK_POLICIES, "NetworkPolicy").keys(view, delta);
    [owner, of_gateway(view, delta)].concat()
}

fn keys<'a>(policies: impl Iterator<Item = &'a CachedObject>) -> Vec<Key> {
    let keys: BTreeSet<_> = policies.map(|row| row.key.clone()).collect();
    keys.into_iter().map(|key| Key::new(NETWORK_POLICIES, key)).collect()
}

/// A Pod's IPs; none if it has terminated or uses the host network.
pub(crate) fn addresses(pod: &CachedObject) -> &[core::net::IpAddr] {
    let pod = Pod::of(pod);
    if pod.finished() || pod.host_network { &[] } else { &pod.addresses }
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(NETWORK_POLICIES, &key.object) else { return Plan::none() };
    let policy = row.facts::<NetworkPolicy>();
    let peers: BTreeMap<&str, &PodPeers> =
        policy.pod_peers().map(|peers| (peers.id.as_str(), peers)).collect();
    let by_port = has_names(policy.egress.iter().flatten().flat_map(|rule| &rule.ports));
    let namespace = &*row.key.namespace;
    let mut left = Some(MAX_ENDPOINTS);
    let mut wanted = BTreeMap::new();
    for (id, peers) in peers {
        let mut groups = match left {
            Some(_) => groups(view, namespace, peers, by_port),
            None => Vec::new(),
        };
        left = left.and_then(|left| left.checked_sub(size(&groups)));
        if left.is_none() {
            groups.clear();
        }
        wanted.insert(id, groups);
    }
    for peers in gateway::peers(view, row) {
        let groups = gateway::groups(view);
        left = left.and_then(|left| left.checked_sub(size(&groups)));
        wanted.extend(left.map(|_| (peers.gateway_id.as_str(), groups)));
    }
    let policy = Policy { row, resource: NETWORK_POLICIES, kind: "NetworkPolicy", namespace };
    let plan = policy.sync_slices(view, &[], wanted, ctx);
    match left {
        Some(_) => plan,
        None => plan.with_event(too_large(row)),
    }
}

/// How much a peer counts towards [`MAX_ENDPOINTS`].
pub(crate) fn size(groups: &[Group]) -> usize {
    let ports = |group: &Group| group.ports.as_array().map_or(0, Vec::len);
    let size = |group: &Group| {
        group.endpoints.len() + ports(group) * group.endpoints.len().div_ceil(SLICE_ENDPOINTS)
    };
    groups.iter().map(size).sum::<usize>() + PEER_SIZE
}

/// Whether any port is a named port.
pub(crate) fn has_names<'a>(mut ports: impl Iterator<Item = &'a Port>) -> bool {
    ports.any(|port| matches!(port.numbers, Numbers::Named(_)))
}

/// A policy whose peers are published to nodes as EndpointSlices.
pub(crate) struct Policy<'a> {
    pub(crate) row: &'a CachedObject,
    pub(crate) resource: Resource,
    pub(crate) kind: &'static str,
    /// The namespace of its slices.
    pub(crate) namespace: &'a str,
}

impl Policy<'_> {
    /// Writes the slices for exactly these peers, by ID. Each peer keeps a slice for each of these
    /// families, even an empty one.
    pub(crate) fn sync_slices(
        &self,
        view: &InformerCache,
        families: &[Family],
        wanted: BTreeMap<&str, Vec<Group>>,
        ctx: &Ctx<'_>,
    ) -> Plan {
        let mut existing: BTreeMap<&str, Vec<&CachedObject>> = BTreeMap::new();
        for slice in controlled_by(view, ENDPOINT_SLICES, &self.row.meta.uid) {
            let id = slice.meta.labels.get(PEERS).map_or("", String::as_str);
            existing.entry(id).or_default().push(slice);
        }
        let gone = existing.keys().filter(|id| !wanted.contains_key(*id));
        let gone: Vec<(&str, Vec<Group>, &[Family])> =
            gone.map(|id| (*id, Vec::new(), [].as_slice())).collect();
        let wanted = wanted.into_iter().map(|(id, groups)| (id, groups, families));
        let mut plan = Plan::none();
        for (at, (id, groups, families)) in wanted.chain(gone).enumerate() {
            let owned = Owned {
                pods: None,
                owner: self.row,
                namespace: self.namespace,
                resource: self.resource,
                kind: self.kind,
                labels: json!({MANAGED_BY: MANAGER, PEERS: id}),
                annotations: Value::Null,
                // Gives the new slices of different peers different names.
                seed: ctx.seed.wrapping_add(u64::from(u32::MAX) * at as u64),
            };
            let own = existing.remove(id).unwrap_or_default();
            let writes = settle(&owned, families, &own, groups).stages;
            plan = writes.into_iter().fold(plan, Plan::then);
        }
        plan
    }
}

fn too_large(row: &CachedObject) -> Event {
    let message = "the policy has too many Pod peers: traffic is denied for some of them";
    let (version, kind) = ("networking.k8s.io/v1", "NetworkPolicy");
    Event::about(row, version, kind, EventKind::Warning, "NetworkPolicyTooLarge", message)
}

/// The endpoints of the Pods that a peer selects, grouped by named ports if `by_port` is set.
pub(crate) fn groups(
    view: &InformerCache,
    own: &str,
    peers: &PodPeers,
    by_port: bool,
) -> Vec<Group> {
    let mut groups: Vec<Group> = Vec::new();
    for namespace in namespaces(view, own, peers.namespaces.as_ref()) {
        let word = selector_word(&namespace, &peers.pods);
        let pods = view.by_index(PODS, &BY_LABEL, &word);
        let pods = pods.filter(|pod| peers.pods.matches_map(&pod.meta.labels));
        for pod in pods {
            let ports = if by_port { named_ports(pod) } else { json!([]) };
            for address in addresses(pod) {
                put(&mut groups, Family::of(*address), &ports, &address.to_string());
            }
        }
        for address in dns(view, &namespace, &peers.pods) {
            let family = if address.contains(':') { Family::V6 } else { Family::V4 };
            put(&mut groups, family, &json!([]), &address);
        }
    }
    groups
}

pub(crate) fn put(groups: &mut Vec<Group>, family: Family, ports: &Value, address: &str) {
    let endpoint = json!({"addresses": [address], "conditions": {}});
    let same = |group: &&mut Group| group.family == family && group.ports == *ports;
    match groups.iter_mut().find(same) {
        Some(group) => group.endpoints.push(endpoint),
        None => groups.push(Group { family, ports: ports.clone(), endpoints: [endpoint].into() }),
    }
}

fn namespaces(view: &InformerCache, own: &str, selector: Option<&LabelSelector>) -> Vec<String> {
    let Some(selector) = selector else { return [own.to_string()].into() };
    let all = view.all(NAMESPACES).filter(|row| selector.matches_map(&row.meta.labels));
    all.map(|row| row.key.name.clone()).collect()
}

fn named_ports(pod: &CachedObject) -> Value {
    let ports = Pod::of(pod).ports.iter();
    let ports = ports
        .map(|port| json!({"name": &*port.name, "protocol": &*port.protocol, "port": port.number}));
    ports.collect()
}

/// The cluster DNS runs on each node, not in a Pod. Rules treat it as a Pod with its Service's
/// labels (`k8s-app: kube-dns`).
fn dns(view: &InformerCache, namespace: &str, pods: &LabelSelector) -> Vec<String> {
    let service = view.get(SERVICES, &ObjectKey::new(namespace, "kube-dns"));
    let service = service.filter(|row| {
        namespace == "kube-system"
            && Service::of(row).selector.is_none()
            && pods.matches_map(&row.meta.labels)
    });
    let addresses = service.into_iter().flat_map(|row| Service::of(row).cluster_ips.iter());
    addresses.map(ToString::to_string).collect()
}
