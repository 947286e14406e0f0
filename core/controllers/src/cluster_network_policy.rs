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
use crate::network_policy::{MAX_ENDPOINTS, Policy, addresses, groups, has_names, put, size};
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
            Watch::new(PODS, Wake::With(of_pod)).with_indexes(&[BY_LABEL]),
            Watch::new(NAMESPACES, Wake::With(of_namespace)),
            Watch::new(NODES, Wake::With(of_node)),
            Watch::new(SERVICES, Wake::Nobody),
            Watch::new(ENDPOINT_SLICES, Wake::With(of_slice)).with_indexes(&[BY_CONTROLLER]),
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

fn key(row: &CachedObject) -> Key {
    Key::new(CLUSTER_NETWORK_POLICIES, row.key.clone())
}

/// The policies with a peer that matches `is_other`.
fn with(view: &InformerCache, is_other: impl Fn(&Peer) -> bool) -> Vec<Key> {
    let policies = view.all(CLUSTER_NETWORK_POLICIES);
    let policies = policies
        .filter(|row| row.facts::<ClusterNetworkPolicy>().peers().any(|(_, peer)| is_other(peer)));
    policies.map(key).collect()
}

fn of_pod(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    if !delta.differs(|row| (&row.meta.labels, addresses(row))) {
        return Vec::new();
    }
    with(view, |peer| match peer {
        Peer::Pods(peers) => delta.rows().any(|row| peers.pods.matches_map(&row.meta.labels)),
        Peer::Nodes(_) | Peer::Network(_) => false,
    })
}

fn of_namespace(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    match delta.differs(|row| &row.meta.labels) {
        true => with(view, |peer| matches!(peer, Peer::Pods(_))),
        false => Vec::new(),
    }
}

fn of_node(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    match delta.differs(|row| (&row.meta.labels, &Node::of(row).addresses)) {
        true => with(view, |peer| matches!(peer, Peer::Nodes(_))),
        false => Vec::new(),
    }
}

fn of_slice(_: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let owners = delta.rows().filter_map(|row| row.meta.controller());
    let mut owners = owners.filter(|owner| *owner.kind == *KIND);
    let key = |name: &str| Key::new(CLUSTER_NETWORK_POLICIES, ObjectKey::new("", name));
    owners.next().map(|owner| key(&owner.name)).into_iter().collect()
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let resource = CLUSTER_NETWORK_POLICIES;
    let Some(row) = view.get(resource, &key.object) else { return Plan::none() };
    let policy = row.facts::<ClusterNetworkPolicy>();
    let by_port = has_names(policy.egress.iter().flat_map(|rule| &rule.ports));
    let peers: BTreeMap<&str, &Peer> = policy.peers().collect();
    let mut left = MAX_ENDPOINTS;
    let mut wanted = BTreeMap::new();
    for (id, peer) in peers {
        let groups = match peer {
            Peer::Pods(peers) => groups(view, "", peers, by_port),
            Peer::Nodes(peers) => {
                let nodes = view.all(NODES);
                nodes_as_groups(nodes.filter(|row| peers.nodes.matches_map(&row.meta.labels)))
            }
            Peer::Network(_) => Vec::new(),
        };
        let Some(rest) = left.checked_sub(size(&groups)) else {
            let message = "the policy has too many Pod peers: its current version is not enforced";
            return Plan::none().with_event(event(row, "NetworkPolicyTooLarge", message));
        };
        left = rest;
        wanted.insert(id, groups);
    }
    let slices = Policy { row, resource, kind: KIND, namespace: SLICES_IN };
    let plan = slices.sync_slices(view, &[Family::V4], wanted, ctx);
    match &policy.not_kept {
        Some(what) => plan.with_event(event(row, "NetworkPolicyNotKept", what)),
        None => plan,
    }
}

fn nodes_as_groups<'a>(nodes: impl Iterator<Item = &'a CachedObject>) -> Vec<Group> {
    let mut groups = Vec::new();
    for address in nodes.flat_map(|row| &Node::of(row).addresses) {
        put(&mut groups, Family::of(*address), &json!([]), &address.to_string());
    }
    groups
}

fn event(row: &CachedObject, reason: &'static str, message: &str) -> Event {
    let version = CLUSTER_NETWORK_POLICIES.api_version;
    Event::about(row, version, KIND, EventKind::Warning, reason, message)
}
