//! The Pod garbage collector: force-deletes Pods whose node is gone, as no kubelet can stop them,
//! and terminated Pods beyond `--terminated-pod-gc-threshold`.

use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use knarr_api_core::ObjectKey;
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{
    Ask, CachedObject, Controller, Ctx, Delta, Index, InformerCache, Key, Plan, Wake, Watch, Write,
};

use crate::facts::{BY_NODE, Pod};
use crate::fields::{NODES, PODS};
use crate::taint_eviction::disruption;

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
            Watch::new(PODS, Wake::With(of_pod)).with_indexes(&[BY_NODE, TERMINATED]),
            Watch::new(NODES, Wake::With(of_gone_node)),
        ]),
        reconcile,
    }
}

fn node_of(pod: &CachedObject) -> ObjectKey {
    ObjectKey::new("", &*Pod::of(pod).node)
}

fn is_stranded(view: &InformerCache, pod: &CachedObject) -> bool {
    let node = node_of(pod);
    !node.name.is_empty() && view.get(NODES, &node).is_none()
}

fn is_terminated(pod: &CachedObject) -> bool {
    Pod::of(pod).finished() && !pod.meta.deleting()
}

/// The key of a Pod whose node is gone. All terminated Pods share one key with an empty name.
fn of_pod(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let stranded = delta.new.filter(|pod| is_stranded(view, pod));
    let stranded = stranded.map(|pod| Key::new(PODS, pod.key.clone()));
    let is_terminated = |pod: Option<&CachedObject>| pod.is_some_and(is_terminated);
    let counts = is_terminated(delta.old) != is_terminated(delta.new);
    stranded.into_iter().chain(counts.then(|| Key::new(PODS, ObjectKey::default()))).collect()
}

/// Deletes terminated Pods beyond the threshold: evicted ones first, then the oldest. It waits for
/// an excess of 1%, to avoid sorting all Pods for each deletion.
fn collect_terminated(view: &InformerCache, threshold: usize) -> Plan {
    let excess = view.count(PODS, &TERMINATED, "").saturating_sub(threshold);
    if excess <= threshold / 100 {
        return Plan::none();
    }
    let mut pods: Vec<_> = view.by_index(PODS, &TERMINATED, "").collect();
    pods.sort_by_cached_key(|pod| {
        (pod.field(&["status", "reason"]) != "Evicted", pod.meta.creation_timestamp)
    });
    Plan::writes(pods.iter().take(excess).map(|pod| Write::delete(PODS, pod)).collect())
}

fn of_gone_node(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    if delta.new.is_some() {
        return Vec::new();
    }
    let pods = view.by_index(PODS, &BY_NODE, &delta.latest().key.name);
    pods.map(|pod| Key::new(PODS, pod.key.clone())).collect()
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    if let Some(threshold) =
        ctx.config.terminated_pod_threshold.filter(|_| key.object.name.is_empty())
    {
        return collect_terminated(view, threshold);
    }
    let pod = view.get(PODS, &key.object).filter(|pod| is_stranded(view, pod));
    let Some(row) = pod else { return Plan::none() };
    let (uid, now) = (&*row.meta.uid, ctx.now.as_millisecond());
    let earlier = ctx.soft_state.filter(|state| state["uid"] == uid);
    let since = earlier.and_then(|state| state["since"].as_i64()).unwrap_or(now);
    let elapsed = Duration::from_millis((now - since).try_into().unwrap_or(0));
    let plan = match QUARANTINE.saturating_sub(elapsed) {
        Duration::ZERO => collect_stranded(row, ctx),
        left => Plan::none().again_after(left),
    };
    Plan { soft_state: Some(json!({"uid": uid, "since": since})), ..plan }
}

fn collect_stranded(row: &CachedObject, ctx: &Ctx<'_>) -> Plan {
    // The watch of nodes may lag behind that of Pods.
    let ask = Ask::get(NODES, node_of(row));
    match ctx.answer(&ask) {
        None => return Plan::ask([ask].into()),
        Some(Value::Null) => {}
        Some(_) => return Plan::view_is_behind(),
    }
    let text = "PodGC: node no longer exists";
    let mut mark = disruption(row, &row.tree(), "DeletionByPodGC", text, ctx);
    if let Write::Patch { body, .. } = &mut mark
        && !Pod::of(row).finished()
    {
        body["status"]["phase"] = "Failed".into();
    }
    let options = json!({"gracePeriodSeconds": 0, "preconditions": {"uid": row.meta.uid}});
    let delete = Write::Delete { resource: PODS, object: (*row.key).clone(), options };
    // Mark and delete in one plan, because the node may return before the next reconcile.
    Plan::writes([mark].into()).then([delete].into())
}
