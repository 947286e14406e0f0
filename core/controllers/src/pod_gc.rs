//! The Pod garbage collector: force-deletes Pods whose node is gone, as no kubelet can stop them.

use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_reconcile_core::{
    Ask, CachedObject, Controller, Ctx, Delta, InformerCache, Key, Plan, Wake, Watch, Write,
};
use serde_json::{Value, json};

use crate::facts::{BY_NODE, Pod};
use crate::fields::{NODES, PODS};
use crate::taint_eviction::disruption;

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "pod-garbage-collector-controller",
        user: "system:serviceaccount:kube-system:pod-garbage-collector",
        watches: Vec::from([
            Watch::new(PODS, Wake::With(stranded)).with_indexes(&[BY_NODE]),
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

fn stranded(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let pod = delta.new.filter(|pod| is_stranded(view, pod));
    pod.map(|pod| Key::new(PODS, pod.key.clone())).into_iter().collect()
}

fn of_gone_node(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    if delta.new.is_some() {
        return Vec::new();
    }
    let pods = view.by_index(PODS, &BY_NODE, &delta.latest().key.name);
    pods.map(|pod| Key::new(PODS, pod.key.clone())).collect()
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let pod = view.get(PODS, &key.object).filter(|pod| is_stranded(view, pod));
    let Some(row) = pod else { return Plan::none() };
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
    // One plan: the node may be back before the next.
    Plan::writes([mark].into()).then([delete].into())
}
