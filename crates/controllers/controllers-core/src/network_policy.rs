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
use crate::slices::{
    Group, MAX_ENDPOINTS as SLICE_ENDPOINTS, SliceSet, reconcile as reconcile_slices,
};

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
    values: |policy| {
        let word = |peers: &PodPeers| match peers.namespaces {
            None => selector_word(&policy.key.namespace, &peers.pods),
            Some(_) => selector_word(ANYWHERE, &peers.pods),
        };
        let words: BTreeSet<String> =
            policy.facts::<NetworkPolicy>().pod_peers().map(word).collect();
        words.into_iter().collect()
    },
};
/// Finds policies with peers in other namespaces.
const ACROSS: Index = Index {
    name: "across namespaces",
    values: |policy| {
        let mut peers = policy.facts::<NetworkPolicy>().pod_peers();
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
            Watch::new(PODS, Wake::With(keys_of_pod)).with_indexes(&[BY_LABEL]),
            Watch::new(NAMESPACES, Wake::With(keys_of_namespace)),
            Watch::new(SERVICES, Wake::With(keys_of_gateway)),
            Watch::new(NODES, Wake::With(keys_of_gateway)).with_indexes(&[gateway::HOSTS]),
            Watch::new(ENDPOINT_SLICES, Wake::With(keys_of_slice)).with_indexes(&[BY_CONTROLLER]),
        ]),
        reconcile,
    }
}

/// The keys of the policies whose peers may select a Pod, before or after its change.
fn keys_of_pod(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let has_policies = cache.all(NETWORK_POLICIES).next().is_some();
    if !has_policies || !delta.differs(|pod| (&pod.meta.labels, addresses(pod))) {
        return Vec::new();
    }
    let words = delta.versions().flat_map(|pod| {
        let here = label_words(&pod.key.namespace, pod);
        here.into_iter().chain(label_words(ANYWHERE, pod))
    });
    let words: BTreeSet<String> = words.collect();
    let policies = words.iter().flat_map(|word| cache.by_index(NETWORK_POLICIES, &BY_PEER, word));
    keys(policies)
}

/// The policies that select namespaces, when one's labels have changed.
fn keys_of_namespace(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    match delta.differs(|namespace| &namespace.meta.labels) {
        true => keys(cache.by_index(NETWORK_POLICIES, &ACROSS, "")),
        false => Vec::new(),
    }
}

/// The policies that may select the gateway, when its addresses may have changed.
fn keys_of_gateway(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    match gateway::may_move(delta) {
        true => keys(cache.by_index(NETWORK_POLICIES, &gateway::MAY_SELECT, "")),
        false => Vec::new(),
    }
}

fn keys_of_slice(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let owner = Wake::Controller(NETWORK_POLICIES, "NetworkPolicy").keys(cache, delta);
    [owner, keys_of_gateway(cache, delta)].concat()
}

fn keys<'a>(policies: impl Iterator<Item = &'a CachedObject>) -> Vec<Key> {
    let keys: BTreeSet<_> = policies.map(|policy| policy.key.clone()).collect();
    keys.into_iter().map(|key| Key::new(NETWORK_POLICIES, key)).collect()
}

/// A Pod's IPs; none if it has terminated or uses the host network.
pub(crate) fn addresses(pod: &CachedObject) -> &[core::net::IpAddr] {
    let pod = Pod::of(pod);
    if pod.finished() || pod.host_network { &[] } else { &pod.addresses }
}

fn reconcile(cache: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(cached_policy) = cache.get(NETWORK_POLICIES, &key.object) else { return Plan::none() };
    let policy = cached_policy.facts::<NetworkPolicy>();
    let peers: BTreeMap<&str, &PodPeers> =
        policy.pod_peers().map(|peers| (peers.id.as_str(), peers)).collect();
    let by_port = has_names(policy.egress.iter().flatten().flat_map(|rule| &rule.ports));
    let namespace = &*cached_policy.key.namespace;

    // `None` once the limit is exceeded. From then on, peers get no endpoints.
    let mut endpoints_left = Some(MAX_ENDPOINTS);
    let mut groups_by_peer = BTreeMap::new();
    for (id, peers) in peers {
        let mut groups = match endpoints_left {
            Some(_) => groups(cache, namespace, peers, by_port),
            None => Vec::new(),
        };
        endpoints_left = endpoints_left.and_then(|left| left.checked_sub(size(&groups)));
        if endpoints_left.is_none() {
            groups.clear();
        }
        groups_by_peer.insert(id, groups);
    }

    for peers in gateway::peers(cache, cached_policy) {
        let groups = gateway::groups(cache);
        endpoints_left = endpoints_left.and_then(|left| left.checked_sub(size(&groups)));
        if endpoints_left.is_some() {
            groups_by_peer.insert(peers.gateway_id.as_str(), groups);
        }
    }

    let policy = Policy {
        object: cached_policy,
        resource: NETWORK_POLICIES,
        kind: "NetworkPolicy",
        namespace,
    };
    let plan = policy.sync_slices(cache, &[], groups_by_peer, ctx);
    match endpoints_left {
        Some(_) => plan,
        None => plan.with_event(too_large(cached_policy)),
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
    pub(crate) object: &'a CachedObject,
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
        cache: &InformerCache,
        families: &[Family],
        groups_by_peer: BTreeMap<&str, Vec<Group>>,
        ctx: &Ctx<'_>,
    ) -> Plan {
        let mut existing: BTreeMap<&str, Vec<&CachedObject>> = BTreeMap::new();
        for slice in controlled_by(cache, ENDPOINT_SLICES, &self.object.meta.uid) {
            let id = slice.meta.labels.get(PEERS).map_or("", String::as_str);
            existing.entry(id).or_default().push(slice);
        }

        // A former peer gets no groups and no families, which deletes its slices.
        let obsolete = existing.keys().filter(|id| !groups_by_peer.contains_key(*id));
        let obsolete: Vec<(&str, Vec<Group>, &[Family])> =
            obsolete.map(|id| (*id, Vec::new(), [].as_slice())).collect();
        let groups_by_peer = groups_by_peer.into_iter().map(|(id, groups)| (id, groups, families));

        let mut plan = Plan::none();
        for (at, (id, groups, families)) in groups_by_peer.chain(obsolete).enumerate() {
            let slice_set = SliceSet {
                pods: None,
                owner: self.object,
                namespace: self.namespace,
                resource: self.resource,
                kind: self.kind,
                labels: json!({MANAGED_BY: MANAGER, PEERS: id}),
                annotations: Value::Null,
                // Gives the new slices of different peers different names.
                seed: ctx.seed.wrapping_add(u64::from(u32::MAX) * at as u64),
            };
            let slices = existing.remove(id).unwrap_or_default();
            let writes = reconcile_slices(&slice_set, families, &slices, groups).stages;
            plan = writes.into_iter().fold(plan, Plan::then);
        }
        plan
    }
}

fn too_large(policy: &CachedObject) -> Event {
    let message = "the policy has too many Pod peers: traffic is denied for some of them";
    let version = "networking.k8s.io/v1";
    let kind = "NetworkPolicy";
    Event::about(policy, version, kind, EventKind::Warning, "NetworkPolicyTooLarge", message)
}

/// The endpoints of the Pods that a peer selects, grouped by named ports if `by_port` is set.
pub(crate) fn groups(
    cache: &InformerCache,
    policy_namespace: &str,
    peers: &PodPeers,
    by_port: bool,
) -> Vec<Group> {
    let mut groups: Vec<Group> = Vec::new();
    for namespace in namespaces(cache, policy_namespace, peers.namespaces.as_ref()) {
        let word = selector_word(&namespace, &peers.pods);
        let pods = cache.by_index(PODS, &BY_LABEL, &word);
        let pods = pods.filter(|pod| peers.pods.matches_map(&pod.meta.labels));
        for pod in pods {
            let ports = if by_port { named_ports(pod) } else { json!([]) };
            for address in addresses(pod) {
                add_address(&mut groups, Family::of(*address), &ports, &address.to_string());
            }
        }

        for address in dns(cache, &namespace, &peers.pods) {
            let family = if address.contains(':') { Family::V6 } else { Family::V4 };
            add_address(&mut groups, family, &json!([]), &address);
        }
    }
    groups
}

pub(crate) fn add_address(groups: &mut Vec<Group>, family: Family, ports: &Value, address: &str) {
    let endpoint = json!({"addresses": [address], "conditions": {}});
    Group::add(groups, family, ports, endpoint);
}

fn namespaces(
    cache: &InformerCache,
    policy_namespace: &str,
    selector: Option<&LabelSelector>,
) -> Vec<String> {
    let Some(selector) = selector else { return [policy_namespace.to_string()].into() };
    let selected =
        cache.all(NAMESPACES).filter(|namespace| selector.matches_map(&namespace.meta.labels));
    selected.map(|namespace| namespace.key.name.clone()).collect()
}

fn named_ports(pod: &CachedObject) -> Value {
    let ports = Pod::of(pod).ports.iter();
    let ports = ports
        .map(|port| json!({"name": &*port.name, "protocol": &*port.protocol, "port": port.number}));
    ports.collect()
}

/// The cluster DNS runs on each node, not in a Pod. Rules treat it as a Pod with its Service's
/// labels (`k8s-app: kube-dns`).
fn dns(cache: &InformerCache, namespace: &str, pods: &LabelSelector) -> Vec<String> {
    let service = cache.get(SERVICES, &ObjectKey::new(namespace, "kube-dns"));
    let service = service.filter(|service| {
        namespace == "kube-system"
            && Service::of(service).selector.is_none()
            && pods.matches_map(&service.meta.labels)
    });
    let addresses = service.into_iter().flat_map(|service| Service::of(service).cluster_ips.iter());
    addresses.map(ToString::to_string).collect()
}
