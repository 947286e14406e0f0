//! Resolves ClusterNetworkPolicy peers to Pods and nodes and publishes them as EndpointSlices, as
//! `network_policy` does.
//!
//! Every peer has a slice, even if empty, because a node enforces a policy only once it has all its
//! peers. Obsolete slices are deleted last.

use alloc::collections::BTreeMap;
use alloc::string::ToString;
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_api_core::ip::Family;
use knarr_json_core::json;
use knarr_network_api_core::cluster_network_policy::{
    CLUSTER_NETWORK_POLICIES, ClusterNetworkPolicy, Peer, SLICES_IN,
};
use knarr_reconcile_core::{
    CUSTOM_KINDS, CachedObject, Controller, Ctx, Delta, Event, EventKind, InformerCache, Key, Plan,
    Wake, Watch,
};

use crate::facts::{BY_CONTROLLER, BY_LABEL, Node};
use crate::fields::{ENDPOINT_SLICES, NAMESPACES, NODES, PODS, SERVICES};
use crate::network_policy::{
    MAX_ENDPOINTS, Policy, add_address, addresses, groups, has_names, size,
};
use crate::slices::Group;

const KIND: &str = "ClusterNetworkPolicy";

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "cluster-network-policy-controller",
        user: "system:serviceaccount:kube-system:cluster-network-policy-controller",
        watches: Vec::from([
            // Watches all custom kinds, because this CRD may not be installed.
            Watch::new(CUSTOM_KINDS, Wake::With(itself)),
            Watch::new(PODS, Wake::With(keys_of_pod)).with_indexes(&[BY_LABEL]),
            Watch::new(NAMESPACES, Wake::With(keys_of_namespace)),
            Watch::new(NODES, Wake::With(keys_of_node)),
            Watch::new(SERVICES, Wake::Nobody),
            Watch::new(ENDPOINT_SLICES, Wake::With(keys_of_slice)).with_indexes(&[BY_CONTROLLER]),
        ]),
        reconcile,
    }
}

fn itself(_: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    match delta.resource == CLUSTER_NETWORK_POLICIES {
        true => [key(delta.latest())].into(),
        false => Vec::new(),
    }
}

fn key(policy: &CachedObject) -> Key {
    Key::new(CLUSTER_NETWORK_POLICIES, policy.key.clone())
}

/// The policies with a peer that matches `is_affected`.
fn policies_with_peer(cache: &InformerCache, is_affected: impl Fn(&Peer) -> bool) -> Vec<Key> {
    let policies = cache.all(CLUSTER_NETWORK_POLICIES);
    let policies = policies.filter(|policy| {
        policy.facts::<ClusterNetworkPolicy>().peers().any(|(_, peer)| is_affected(peer))
    });
    policies.map(key).collect()
}

fn keys_of_pod(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    if !delta.differs(|pod| (&pod.meta.labels, addresses(pod))) {
        return Vec::new();
    }
    policies_with_peer(cache, |peer| match peer {
        Peer::Pods(peers) => delta.versions().any(|pod| peers.pods.matches_map(&pod.meta.labels)),
        Peer::Nodes(_) | Peer::Network(_) => false,
    })
}

fn keys_of_namespace(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    match delta.differs(|namespace| &namespace.meta.labels) {
        true => policies_with_peer(cache, |peer| matches!(peer, Peer::Pods(_))),
        false => Vec::new(),
    }
}

fn keys_of_node(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    match delta.differs(|node| (&node.meta.labels, &Node::of(node).addresses)) {
        true => policies_with_peer(cache, |peer| matches!(peer, Peer::Nodes(_))),
        false => Vec::new(),
    }
}

fn keys_of_slice(_: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let owners = delta.versions().filter_map(|slice| slice.meta.controller());
    let mut owners = owners.filter(|owner| *owner.kind == *KIND);
    let key = |name: &str| Key::new(CLUSTER_NETWORK_POLICIES, ObjectKey::new("", name));
    owners.next().map(|owner| key(&owner.name)).into_iter().collect()
}

fn reconcile(cache: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let resource = CLUSTER_NETWORK_POLICIES;
    let Some(cached_policy) = cache.get(resource, &key.object) else { return Plan::none() };
    let policy = cached_policy.facts::<ClusterNetworkPolicy>();
    let has_named_ports = has_names(policy.egress.iter().flat_map(|rule| &rule.ports));
    let peers: BTreeMap<&str, &Peer> = policy.peers().collect();

    let mut endpoints_left = MAX_ENDPOINTS;
    let mut groups_by_peer = BTreeMap::new();
    for (id, peer) in peers {
        let groups = match peer {
            Peer::Pods(peers) => groups(cache, "", peers, has_named_ports),
            Peer::Nodes(peers) => {
                let nodes = cache.all(NODES);
                nodes_as_groups(nodes.filter(|node| peers.nodes.matches_map(&node.meta.labels)))
            }
            Peer::Network(_) => Vec::new(),
        };

        let Some(rest) = endpoints_left.checked_sub(size(&groups)) else {
            let message = "the policy has too many Pod peers: its current version is not enforced";
            return Plan::none().with_event(event(cached_policy, "NetworkPolicyTooLarge", message));
        };
        endpoints_left = rest;
        groups_by_peer.insert(id, groups);
    }

    let slices = Policy { object: cached_policy, resource, kind: KIND, namespace: SLICES_IN };
    let plan = slices.sync_slices(cache, &[Family::V4], groups_by_peer, ctx);
    match &policy.not_kept {
        Some(what) => plan.with_event(event(cached_policy, "NetworkPolicyNotKept", what)),
        None => plan,
    }
}

fn nodes_as_groups<'a>(nodes: impl Iterator<Item = &'a CachedObject>) -> Vec<Group> {
    let mut groups = Vec::new();
    for address in nodes.flat_map(|node| &Node::of(node).addresses) {
        add_address(&mut groups, Family::of(*address), &json!([]), &address.to_string());
    }
    groups
}

fn event(policy: &CachedObject, reason: &'static str, message: &str) -> Event {
    let version = CLUSTER_NETWORK_POLICIES.api_version;
    Event::about(policy, version, KIND, EventKind::Warning, reason, message)
}
