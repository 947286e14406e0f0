//! Marks the Pods of an unreachable node not ready, which removes them from Service endpoints.
//!
//! This part of upstream's node lifecycle controller has a queue of its own, so that the status and
//! taints of a Node do not wait behind a backlog or a back-off of Pod writes.

use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_json_core::json;
use knarr_reconcile_core::{
    CachedObject, Controller, Ctx, Delta, Event, EventKind, InformerCache, Key, Plan, Wake, Watch,
    Write,
};

use crate::facts::{BY_NODE, Node, Pod};
use crate::fields::{NODES, PODS, stamp};

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "node-lifecycle-pods-controller",
        user: "system:serviceaccount:kube-system:node-controller",
        watches: Vec::from([
            Watch::new(PODS, Wake::With(on_pod)).with_indexes(&[BY_NODE]),
            Watch::new(NODES, Wake::With(on_node)),
        ]),
        reconcile,
    }
}

/// The Pods of a node that has become unreachable.
fn on_node(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let is_unreachable = |node: &CachedObject| Node::of(node).unreachable;
    if !delta.new.is_some_and(is_unreachable) || delta.old.is_some_and(is_unreachable) {
        return Vec::new();
    }
    let pods = cache.by_index(PODS, &BY_NODE, &delta.latest().key.name);
    pods.map(|pod| Key::new(PODS, pod.key.clone())).collect()
}

/// A Pod that is new to the cache. As in upstream, a later update is not undone: it comes from a
/// kubelet that is back.
fn on_pod(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let pod = delta.new.filter(|pod| delta.old.is_none() && needs_marking(cache, pod));
    pod.map(|pod| Key::new(PODS, pod.key.clone())).into_iter().collect()
}

fn needs_marking(cache: &InformerCache, pod: &CachedObject) -> bool {
    let pod = Pod::of(pod);
    let node = || cache.get(NODES, &ObjectKey::new("", &*pod.node));
    pod.ready.is_some() && node().is_some_and(|node| Node::of(node).unreachable)
}

fn reconcile(cache: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(pod) = cache.get(PODS, &key.object).filter(|pod| needs_marking(cache, pod)) else {
        return Plan::none();
    };

    let condition = json!({"type": "Ready", "status": "False", "lastTransitionTime": stamp(ctx)});
    let write = Write::patch(PODS, pod, "status", json!({"status": {"conditions": [condition]}}));
    // The precondition protects a status that a returning kubelet has posted.
    let write = write.if_unchanged(pod);
    let event =
        Event::about(pod, "v1", "Pod", EventKind::Warning, "NodeNotReady", "Node is not ready");
    Plan::writes([write].into()).with_event(event)
}
