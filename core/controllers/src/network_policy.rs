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
use knarr_network_api_core::network_policy::{
    NETWORK_POLICIES, NetworkPolicy, Numbers, PEERS, PodPeers, Port,
};
use knarr_reconcile_core::{
    CachedObject, Controller, Ctx, Delta, Event, EventKind, Index, InformerCache, Key, Plan, Wake,
    Watch,
};
use serde_json::{Value, json};

use crate::facts::{
    BY_CONTROLLER, BY_LABEL, Pod, Service, controlled_by, label_words, selector_word,
};
use crate::fields::{ENDPOINT_SLICES, NAMESPACES, NODES, PODS, SERVICES};
use crate::slices::{Group, MAX_ENDPOINTS as SLICE_ENDPOINTS, Owned, reconcile as settle};

const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
const MANAGER: &str = "network-policy-controller.knarr.io";
/// For peers in other namespaces.
const ANYWHERE: &str = "*";

/// What the slices of a policy may hold: it has room for thousands of peers, each of which may be
/// all Pods.
pub(crate) const MAX_ENDPOINTS: usize = 1 << 17;
/// What a slice takes beside its endpoints.
const PEER_SIZE: usize = 16;

/// Finds policies by the first label that a peer wants.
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

/// The policies that may mean a Pod, before or after it changed.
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

/// Where a Pod is met, if it has a network of its own.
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

/// What a peer's groups take of [`MAX_ENDPOINTS`].
pub(crate) fn size(groups: &[Group]) -> usize {
    let ports = |group: &Group| group.ports.as_array().map_or(0, Vec::len);
    let size = |group: &Group| {
        group.endpoints.len() + ports(group) * group.endpoints.len().div_ceil(SLICE_ENDPOINTS)
    };
    groups.iter().map(size).sum::<usize>() + PEER_SIZE
}

/// Whether ports are meant by the names that Pods have for them.
pub(crate) fn has_names<'a>(mut ports: impl Iterator<Item = &'a Port>) -> bool {
    ports.any(|port| matches!(port.numbers, Numbers::Named(_)))
}

/// A policy whose peers nodes are told.
pub(crate) struct Policy<'a> {
    pub(crate) row: &'a CachedObject,
    pub(crate) resource: Resource,
    pub(crate) kind: &'static str,
    /// Where its slices are.
    pub(crate) namespace: &'a str,
}

impl Policy<'_> {
    /// The writes after which its slices tell of these peers, by id, and then of no others. Each
    /// peer keeps a slice of these families, be it an empty one.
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
                trigger_time: None,
                owner: self.row,
                namespace: self.namespace,
                resource: self.resource,
                kind: self.kind,
                labels: json!({MANAGED_BY: MANAGER, PEERS: id}),
                annotations: Value::Null,
                // Names of several peers' new slices have to differ.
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

/// The Pods that a peer means, as endpoints, and apart where they have other ports if those matter.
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

/// The cluster's DNS answers on each node, and is no Pod. To rules it is one with its Service's
/// labels, as people know it (`k8s-app: kube-dns`).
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
