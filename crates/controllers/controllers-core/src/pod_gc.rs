//! The Pod garbage collector: force-deletes the Pods that no kubelet will stop, and deletes
//! terminated Pods beyond `--terminated-pod-gc-threshold`.

use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use knarr_api_core::ObjectKey;
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{
    CachedObject, Controller, Ctx, Delta, Index, InformerCache, Key, Plan, Wake, Watch, Write,
};

use crate::disruption_target;
use crate::facts::{BY_NODE, Node, Pod};
use crate::fields::{NODES, PODS};
use crate::live_read::unless_confirmed;

/// The time in which a missing Node can register again and keep its Pods, as upstream's.
const QUARANTINE: Duration = Duration::from_secs(40);

const TERMINATED: Index = Index {
    name: "terminated",
    values: |pod| is_terminated(pod).then(String::new).into_iter().collect(),
};

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "pod-garbage-collector-controller",
        user: "system:serviceaccount:kube-system:pod-garbage-collector",
        watches: Vec::from([
            Watch::new(PODS, Wake::With(keys_of_pod)).with_indexes(&[BY_NODE, TERMINATED]),
            Watch::new(NODES, Wake::With(keys_of_node)),
        ]),
        reconcile,
    }
}

fn node_of(pod: &CachedObject) -> ObjectKey {
    ObjectKey::new("", &*Pod::of(pod).node)
}

/// Why no kubelet will stop a Pod.
enum Cause {
    /// It is terminating, and was never bound to a node.
    Unscheduled,
    /// It is terminating, and its node is shut down.
    NodeOutOfService,
    /// Its Node does not exist.
    NodeGone,
}

fn cause(cache: &InformerCache, pod: &CachedObject) -> Option<Cause> {
    let cause = match cache.get(NODES, &node_of(pod)) {
        _ if Pod::of(pod).node.is_empty() => pod.meta.deleting().then_some(Cause::Unscheduled)?,
        None => Cause::NodeGone,
        Some(node) if pod.meta.deleting() && is_shut_down(Node::of(node)) => {
            Cause::NodeOutOfService
        }
        Some(_) => return None,
    };

    // Only finalizers hold a Pod that has ended and was force-deleted.
    let is_collected =
        Pod::of(pod).finished() && pod.field(&["metadata", "deletionGracePeriodSeconds"]) == 0;
    (!is_collected).then_some(cause)
}

fn is_shut_down(node: &Node) -> bool {
    !node.ready && node.is_out_of_service()
}

fn is_terminated(pod: &CachedObject) -> bool {
    Pod::of(pod).finished() && !pod.meta.deleting()
}

/// The key of a Pod to force-delete. All terminated Pods share one key with an empty name.
fn keys_of_pod(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let stranded = delta.new.filter(|pod| cause(cache, pod).is_some());
    let stranded = stranded.map(|pod| Key::new(PODS, pod.key.clone()));
    let is_terminated = |pod: Option<&CachedObject>| pod.is_some_and(is_terminated);
    let counts = is_terminated(delta.old) != is_terminated(delta.new);
    stranded.into_iter().chain(counts.then(|| Key::new(PODS, ObjectKey::default()))).collect()
}

/// Deletes terminated Pods beyond the threshold: evicted ones first, then the oldest. It waits for
/// an excess of 1%, to avoid sorting all Pods for each deletion.
fn collect_terminated(cache: &InformerCache, threshold: usize) -> Plan {
    let excess = cache.count(PODS, &TERMINATED, "").saturating_sub(threshold);
    if excess <= threshold / 100 {
        return Plan::none();
    }
    let mut pods: Vec<_> = cache.by_index(PODS, &TERMINATED, "").collect();
    pods.sort_by_cached_key(|pod| {
        (pod.field(&["status", "reason"]) != "Evicted", pod.meta.creation_timestamp)
    });
    Plan::writes(pods.iter().take(excess).map(|pod| Write::delete(PODS, pod)).collect())
}

/// The Pods of a node that was deleted or has been shut down.
fn keys_of_node(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let has_shut_down = |node| is_shut_down(Node::of(node));
    if delta.new.is_some_and(|node| !has_shut_down(node) || !delta.differs(has_shut_down)) {
        return Vec::new();
    }

    let pods = cache.by_index(PODS, &BY_NODE, &delta.latest().key.name);
    pods.map(|pod| Key::new(PODS, pod.key.clone())).collect()
}

fn reconcile(cache: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    // The key without a name stands for all terminated Pods.
    if key.object.name.is_empty()
        && let Some(threshold) = ctx.config.terminated_pod_threshold
    {
        return collect_terminated(cache, threshold);
    }

    let Some(pod) = cache.get(PODS, &key.object) else { return Plan::none() };
    match cause(cache, pod) {
        None => Plan::none(),
        Some(Cause::Unscheduled) => force_delete(pod, None),
        Some(Cause::NodeOutOfService) => {
            let is_still_down =
                |live: &Value| Node::from_live(live).is_some_and(|node| is_shut_down(&node));
            unless_confirmed(ctx, NODES, &node_of(pod), is_still_down)
                .unwrap_or_else(|| force_delete(pod, None))
        }
        Some(Cause::NodeGone) => collect_after_quarantine(pod, ctx),
    }
}

fn collect_after_quarantine(pod: &CachedObject, ctx: &Ctx<'_>) -> Plan {
    let uid = &*pod.meta.uid;
    let now = ctx.now.as_millisecond();
    let earlier = ctx.soft_state.filter(|state| state["uid"] == uid);
    let since = earlier.and_then(|state| state["since"].as_i64()).unwrap_or(now);
    let elapsed = Duration::from_millis((now - since).try_into().unwrap_or(0));

    let plan = match QUARANTINE.saturating_sub(elapsed) {
        Duration::ZERO => unless_confirmed(ctx, NODES, &node_of(pod), Value::is_null)
            .unwrap_or_else(|| {
                let message = "PodGC: node no longer exists";
                let condition = disruption_target::new(pod, "DeletionByPodGC", message, ctx);
                force_delete(pod, Some(condition))
            }),
        left => Plan::none().again_after(left),
    };
    Plan { soft_state: Some(json!({"uid": uid, "since": since})), ..plan }
}

/// Marks an unfinished Pod as Failed, which its Job may wait for, and deletes it at once. Both are
/// in one plan, because the node may return before the next reconcile.
fn force_delete(pod: &CachedObject, condition: Option<Value>) -> Plan {
    let delete = Write::delete_with(PODS, pod, json!({"gracePeriodSeconds": 0}));
    if Pod::of(pod).finished() {
        return Plan::writes([delete].into());
    }

    let mut status = json!({"phase": "Failed", "observedGeneration": Pod::of(pod).generation});
    if let Some(condition) = condition {
        status["conditions"] = json!([condition]);
    }
    // The precondition protects a phase Succeeded that the cache lacks.
    let mark = Write::patch(PODS, pod, "status", json!({"status": status})).if_unchanged(pod);
    Plan::writes([mark].into()).then([delete].into())
}
