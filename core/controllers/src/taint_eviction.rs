//! Taint-based eviction: evicts Pods that do not, or no longer, tolerate a node's NoExecute taint.

use alloc::format;
use alloc::vec::Vec;
use core::time::Duration;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::ObjectKey;
use knarr_json_core::{Value, json};
use knarr_pod_api_core::taint::Taint;
use knarr_reconcile_core::{
    CachedObject, Controller, Ctx, Delta, Event, EventKind, InformerCache, Key, Plan, Wake, Watch,
    Write,
};

use crate::facts::{BY_NODE, Node, Pod};
use crate::fields::{NODES, PODS, int, items, stamp, text};

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "taint-eviction-controller",
        user: "system:serviceaccount:kube-system:node-controller",
        watches: Vec::from([
            Watch::new(PODS, Wake::With(on_tainted)).with_indexes(&[BY_NODE]),
            Watch::new(NODES, Wake::With(on)),
        ]),
        reconcile,
    }
}

/// The Pods of a node whose NoExecute taints changed.
fn on(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let node = delta.latest();
    let is_tainted = delta.rows().any(|node| Node::of(node).no_execute().next().is_some());
    if !is_tainted || !delta.differs(|node| Vec::from_iter(Node::of(node).no_execute())) {
        return Vec::new();
    }
    let pods = view.by_index(PODS, &BY_NODE, &node.key.name);
    pods.map(|pod| Key::new(PODS, pod.key.clone())).collect()
}

/// A Pod on a node with NoExecute taints.
fn on_tainted(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let pod = delta.new.filter(|pod| !taints(view, pod).is_empty());
    pod.map(|pod| Key::new(PODS, pod.key.clone())).into_iter().collect()
}

/// The NoExecute taints of a Pod's node.
fn taints<'a>(view: &'a InformerCache, pod: &CachedObject) -> Vec<&'a Taint> {
    let node = view.get(NODES, &ObjectKey::new("", &*Pod::of(pod).node));
    node.into_iter().flat_map(|node| Node::of(node).no_execute()).collect()
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(PODS, &key.object) else { return Plan::none() };
    let taints = taints(view, row);
    // The UID of a Pod whose eviction is scheduled.
    let scheduled = Value::from(&*row.meta.uid);
    let is_scheduled = ctx.soft_state == Some(&scheduled);
    if row.meta.deleting() || (taints.is_empty() && !is_scheduled) {
        return Plan::none();
    }
    let pod = row.tree();
    let ends = taints.iter().filter_map(|taint| leaves_at(&pod, taint, ctx));
    let Some(at) = ends.min() else {
        let cancelled = is_scheduled.then(|| event(row, "Cancelling deletion of"));
        return cancelled.into_iter().fold(Plan::none(), Plan::with_event);
    };
    match Duration::try_from(at.duration_since(ctx.now)) {
        Ok(wait) if !wait.is_zero() => {
            Plan { soft_state: Some(scheduled), ..Plan::none() }.again_after(wait)
        }
        _ => evict(row, &pod, ctx),
    }
}

/// When a taint evicts a Pod; `None` if never.
fn leaves_at(pod: &Value, taint: &Taint, ctx: &Ctx<'_>) -> Option<Timestamp> {
    let added = taint.time_added.unwrap_or(ctx.now);
    let mut patience = None;
    let mut tolerated = false;
    for toleration in items(pod, "/spec/tolerations").filter(|t| tolerates(t, taint)) {
        tolerated = true;
        let seconds = int(toleration, "/tolerationSeconds").map(|seconds| seconds.max(0));
        patience = [patience, seconds].into_iter().flatten().min();
    }
    match (tolerated, patience) {
        (false, _) => Some(ctx.now),
        (true, None) => None,
        (true, Some(seconds)) => added.saturating_add(SignedDuration::from_secs(seconds)).ok(),
    }
}

fn tolerates(toleration: &Value, taint: &Taint) -> bool {
    let word = |key| text(toleration, key);
    let effect = word("/effect");
    let key = word("/key");
    (effect.is_empty() || effect == "NoExecute")
        && (key.is_empty() || *taint.key == *key)
        && (toleration["operator"] == "Exists"
            || (!key.is_empty() && *word("/value") == *taint.value))
}

fn event(pod: &CachedObject, action: &str) -> Event {
    let message = format!("{action} Pod {}", pod.key);
    Event::about(pod, "v1", "Pod", EventKind::Normal, "TaintManagerEviction", message)
}

fn evict(row: &CachedObject, pod: &Value, ctx: &Ctx<'_>) -> Plan {
    let text = "Taint manager: deleting due to NoExecute taint";
    let marked = disruption(row, pod, "DeletionByTaintManager", text, ctx);
    let delete = Write::delete(PODS, row);
    Plan::writes([marked].into())
        .then([delete].into())
        .with_event(event(row, "Marking for deletion"))
}

/// Sets a Pod's DisruptionTarget condition.
pub(crate) fn disruption(
    row: &CachedObject,
    pod: &Value,
    reason: &str,
    message: &str,
    ctx: &Ctx<'_>,
) -> Write {
    let mut condition = json!({"type": "DisruptionTarget", "status": "True", "reason": reason,
        "message": message, "lastTransitionTime": stamp(ctx)});
    if let Some(generation) = int(pod, "/metadata/generation") {
        condition["observedGeneration"] = generation.into();
    }
    Write::patch(PODS, row, "status", json!({"status": {"conditions": [condition]}}))
}
