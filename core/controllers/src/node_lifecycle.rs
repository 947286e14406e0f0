//! The node lifecycle controller: turns node conditions into taints, and marks a node not ready
//! when its heartbeats stop. [`crate::node_lifecycle_pods`] then marks its Pods.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use jiff::{SignedDuration, Timestamp};
use knarr_json_core::{Map, Value, json};
use knarr_reconcile_core::{
    CachedObject, Controller, Ctx, Event, EventKind, InformerCache, Key, Plan, Wake, Watch, Write,
};

use crate::facts::Node;
use crate::fields::{NODES, items, stamp, text, timestamp};
use crate::node_eviction::{BY_HEALTH, Eviction, eviction};
use crate::node_heartbeat::{Grace, LEASES, grace};

/// How long before the controller manager's start a Node may be created and still count as new.
const STARTUP: SignedDuration = SignedDuration::from_mins(1);

/// The requeue delay for a NotReady node, whose eviction depends on other nodes too.
const LOOK_AGAIN: Duration = Duration::from_secs(10);

/// The taint for each condition type and status.
const TAINTS: [(&str, &str, &str); 6] = [
    ("Ready", "False", "node.kubernetes.io/not-ready"),
    ("Ready", "Unknown", "node.kubernetes.io/unreachable"),
    ("MemoryPressure", "True", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "True", "node.kubernetes.io/disk-pressure"),
    ("NetworkUnavailable", "True", "node.kubernetes.io/network-unavailable"),
    ("PIDPressure", "True", "node.kubernetes.io/pid-pressure"),
];
const CORDONED: &str = "node.kubernetes.io/unschedulable";

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "node-lifecycle-controller",
        user: "system:serviceaccount:kube-system:node-controller",
        watches: Vec::from([
            Watch::new(NODES, Wake::Itself).with_indexes(&[BY_HEALTH]),
            // Leases are read when a node's grace period expires, so renewals need not queue it.
            Watch::new(LEASES, Wake::Nobody),
        ]),
        reconcile,
    }
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let event = |uid: &Value, reason: &'static str, what: String| {
        let name = &key.object.name;
        let regarding = json!({"apiVersion": "v1", "kind": "Node", "name": name, "uid": uid});
        let message = format!("Node {name} event: {what}");
        Event { kind: EventKind::Normal, reason: reason.into(), message, regarding }
    };
    // The soft state is the UID of the registered Node, and the time of the last plan.
    let state = ctx.soft_state.cloned().unwrap_or_default();
    let (mut registered, planned_at) = (state[0].clone(), state[1].as_i64());
    let Some(row) = view.get(NODES, &key.object) else {
        if registered.is_null() {
            return Plan::none();
        }
        let what = format!("Removing Node {} from Controller", key.object.name);
        return Plan::none().with_event(event(&registered, "RemovingNode", what));
    };
    let planned_at = planned_at.and_then(|time| Timestamp::from_microsecond(time).ok());
    let mut plan = monitor(view, row, planned_at, ctx);
    let uid = Value::from(&*row.meta.uid);
    if registered == uid || !is_new(row, ctx) {
        registered = uid;
    } else if !plan.has_requests() {
        // A failed write would drop the Event, so it waits for a plan without writes.
        let what = format!("Registered Node {} in Controller", key.object.name);
        plan.events.push(event(&uid, "RegisteredNode", what));
        registered = uid;
    }
    Plan { soft_state: Some(json!([registered, ctx.now.as_microsecond()])), ..plan }
}

/// Whether a Node was created while this controller manager ran or started. Upstream registers
/// every Node again at each start, which costs one Event per Node.
fn is_new(row: &CachedObject, ctx: &Ctx<'_>) -> bool {
    row.meta.creation_timestamp.is_some_and(|created| ctx.since.duration_since(created) < STARTUP)
}

/// The deprecated OS and architecture labels that differ from the stable ones.
fn beta_labels(row: &CachedObject) -> Map {
    let labels = &row.meta.labels;
    let outdated = ["kubernetes.io/os", "kubernetes.io/arch"].into_iter().filter_map(|stable| {
        let (value, beta) = (labels.get(stable)?, format!("beta.{stable}"));
        (labels.get(&*beta) != Some(value)).then(|| (beta, value.as_str().into()))
    });
    outdated.collect()
}

fn monitor(
    view: &InformerCache,
    row: &CachedObject,
    planned_at: Option<Timestamp>,
    ctx: &Ctx<'_>,
) -> Plan {
    let tree = row.tree();
    let left = match grace(view, (row, &tree), planned_at, ctx) {
        Grace::Left(left) => Some(left),
        expired => match (declare_unknown(row, &tree, ctx), expired) {
            (Some(_), Grace::Unconfirmed(read)) => return Plan::ask([read].into()),
            (Some(plan), _) => return plan,
            (None, _) => None,
        },
    };
    let old: Vec<Value> = items(&tree, "/spec/taints").cloned().collect();
    let is_ready = Node::of(row).ready;
    let eviction = if is_ready { Eviction::Now } else { eviction(view, row, ctx) };
    let new = taints(&tree, &old, eviction, ctx);
    let mut plan = match eviction {
        Eviction::Now if is_ready => Plan::none(),
        Eviction::Wait(wait) => Plan::none().again_after(wait),
        Eviction::Now | Eviction::Cancelled => Plan::none().again_after(LOOK_AGAIN),
    };
    let (mut patch, labels) = (Value::Null, beta_labels(row));
    if new != old {
        patch["spec"]["taints"] = if new.is_empty() { Value::Null } else { new.into() };
    }
    if !labels.is_empty() {
        patch["metadata"]["labels"] = labels.into();
    }
    if !patch.is_null() {
        plan = plan.then([Write::patch_exact(NODES, row, patch)].into());
    }
    match left {
        Some(left) => plan.again_after(left),
        None => plan,
    }
}

/// Sets the conditions of a node without heartbeats to `Unknown`; `None` if they already are.
fn declare_unknown(row: &CachedObject, tree: &Value, ctx: &Ctx<'_>) -> Option<Plan> {
    let unknown = |kind: &str| {
        let old = items(tree, "/status/conditions").find(|condition| condition["type"] == kind);
        let (reason, message) = match old {
            Some(old) if old["status"] == "Unknown" => return None,
            Some(_) => ("NodeStatusUnknown", "Kubelet stopped posting node status."),
            None => ("NodeStatusNeverUpdated", "Kubelet never posted node status."),
        };
        let created = Value::from(row.meta.creation_timestamp.map(timestamp));
        let beat = old.map_or(created, |old| old["lastHeartbeatTime"].clone());
        Some(json!({"type": kind, "status": "Unknown", "reason": reason, "message": message,
            "lastHeartbeatTime": beat, "lastTransitionTime": stamp(ctx)}))
    };
    let kinds = ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"];
    let conditions: Vec<Value> = kinds.into_iter().filter_map(unknown).collect();
    if conditions.is_empty() {
        return None;
    }
    let ready =
        items(tree, "/status/conditions").any(|c| c["type"] == "Ready" && c["status"] == "True");
    // The precondition protects a status that the kubelet has posted and the cache lacks.
    let body = json!({"status": {"conditions": conditions}});
    let plan = Plan::writes([Write::patch(NODES, row, "status", body).if_unchanged(row)].into());
    if !ready {
        return Some(plan);
    }
    let message = format!("Node {} status is now: NodeNotReady", row.key.name);
    let kind = EventKind::Normal;
    Some(plan.with_event(Event::about(row, "v1", "Node", kind, "NodeNotReady", message)))
}

/// The node's desired taints: those for its conditions, and all others that it has.
fn taints(tree: &Value, old: &[Value], eviction: Eviction, ctx: &Ctx<'_>) -> Vec<Value> {
    let mut wanted: Vec<(&str, &str)> = Vec::new();
    let holds = |kind: &str, status: &str| {
        items(tree, "/status/conditions").any(|c| c["type"] == kind && c["status"] == status)
    };
    for (kind, _, key) in TAINTS.into_iter().filter(|(kind, status, _)| holds(kind, status)) {
        wanted.push((key, "NoSchedule"));
        if kind == "Ready" && eviction == Eviction::Now {
            wanted.push((key, "NoExecute"));
        }
    }
    if tree["spec"]["unschedulable"] == true {
        wanted.push((CORDONED, "NoSchedule"));
    }
    let is = |taint: &Value, (key, effect): (&str, &str)| {
        taint["key"] == key && taint["effect"] == effect
    };
    let ours = |taint: &Value| {
        let key = text(taint, "/key");
        let noschedule = taint["effect"] == "NoSchedule"
            && (key == CORDONED || TAINTS.iter().any(|(_, _, ours)| *ours == key));
        let noexecute =
            taint["effect"] == "NoExecute" && TAINTS[..2].iter().any(|(_, _, ours)| *ours == key);
        noschedule || noexecute
    };
    let mut new: Vec<Value> = old
        .iter()
        .filter(|taint| !ours(taint) || wanted.iter().any(|wanted| is(taint, *wanted)))
        .cloned()
        .collect();
    for (key, effect) in wanted {
        if !new.iter().any(|taint| is(taint, (key, effect))) {
            new.push(json!({"key": key, "effect": effect, "timeAdded": stamp(ctx)}));
        }
    }
    new
}
