//! The node lifecycle controller: turns node conditions into taints, and marks a node not ready
//! when its heartbeats stop. [`crate::node_lifecycle_pods`] then marks its Pods.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::{ObjectKey, Resource};
use knarr_json_core::{Map, Value, json};
use knarr_reconcile_core::{
    CachedObject, Controller, Ctx, Event, EventKind, InformerCache, Key, Plan, Wake, Watch, Write,
};

use crate::facts::Node;
use crate::fields::{NODES, items, stamp, text, time, timestamp};
use crate::node_eviction::{BY_HEALTH, Eviction, eviction};

const LEASES: Resource = Resource::new("coordination.k8s.io/v1", "leases");
const LEASE_NAMESPACE: &str = "kube-node-lease";
/// Upstream's default node monitor grace period.
const GRACE: SignedDuration = SignedDuration::from_secs(50);
/// The normal age of the leader's Lease, which is renewed every two seconds.
const LEADER_LEASE_AGE: SignedDuration = SignedDuration::from_secs(4);
/// The longest that a lagging cache postpones the detection of a failed node.
const MAX_LAG: SignedDuration = SignedDuration::from_mins(5);
/// The resolution of the timestamps in `managedFields`: a smaller clock skew is not measurable.
const MIN_SKEW: SignedDuration = SignedDuration::from_secs(1);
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
    // The soft state is the UID of the registered Node.
    let Some(row) = view.get(NODES, &key.object) else {
        let Some(uid) = ctx.soft_state else { return Plan::none() };
        let what = format!("Removing Node {} from Controller", key.object.name);
        return Plan::none().with_event(event(uid, "RemovingNode", what));
    };
    let mut plan = monitor(view, row, ctx);
    let uid = Value::from(&*row.meta.uid);
    if ctx.soft_state != Some(&uid) && is_new(row, ctx) {
        // A failed write would drop the Event, so it waits for a plan without writes.
        if plan.has_requests() {
            return plan;
        }
        let what = format!("Registered Node {} in Controller", key.object.name);
        plan.events.push(event(&uid, "RegisteredNode", what));
    }
    Plan { soft_state: Some(uid), ..plan }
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

fn monitor(view: &InformerCache, row: &CachedObject, ctx: &Ctx<'_>) -> Plan {
    let tree = row.tree();
    let left = time_until_unreachable(view, row, &tree, ctx);
    if !left.is_positive()
        && let Some(plan) = declare_unknown(row, &tree, ctx)
    {
        return plan;
    }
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
    match Duration::try_from(left) {
        Ok(left) if !left.is_zero() => plan.again_after(left),
        _ => plan,
    }
}

/// Time until the node monitor grace period expires and the node becomes NotReady. It counts from
/// the last heartbeat (Lease or status), or from the Node's creation if there is none, but never
/// from before the controllers started.
fn time_until_unreachable(
    view: &InformerCache,
    row: &CachedObject,
    tree: &Value,
    ctx: &Ctx<'_>,
) -> SignedDuration {
    let renewed = renew_time(view, LEASE_NAMESPACE, &row.key.name);
    let beats = items(tree, "/status/conditions");
    let beat = beats.filter_map(|condition| time(text(condition, "/lastHeartbeatTime"))).max();
    let skew = clock_skew(view, &row.key.name).unwrap_or_default();
    let heard = renewed.max(beat).and_then(|heard| heard.saturating_add(skew).ok());
    let heard = heard.or(row.meta.creation_timestamp);
    let grace = ctx.config.node_monitor_grace_period;
    let grace = grace.and_then(|grace| grace.try_into().ok()).unwrap_or(GRACE);
    let until = heard.and_then(|heard| heard.max(ctx.since).saturating_add(grace).ok());
    let left = until.map_or(grace, |until| until.duration_since(ctx.now));
    if left.is_positive() {
        return left;
    }
    // The time left does not shrink while the cache is stalled, so wait at least a second.
    let left = left.saturating_add(cache_lag(view, ctx));
    if left.is_positive() { left.max(SignedDuration::from_secs(1)) } else { left }
}

/// A node's clock skew at its last Lease renewal; positive if it is behind the API server, which
/// records the time of that write in the Lease's `managedFields`.
fn clock_skew(view: &InformerCache, node: &str) -> Option<SignedDuration> {
    let lease = view.get(LEASES, &ObjectKey::new(LEASE_NAMESPACE, node))?;
    let renewed = time(lease.field(&["spec", "renewTime"]).as_str()?)?;
    let managers = lease.field(&["metadata", "managedFields"]);
    let owners = managers.as_array()?.iter();
    let owners = owners.filter(|entry| entry["fieldsV1"]["f:spec"]["f:renewTime"].is_object());
    let written = owners.filter_map(|entry| time(text(entry, "/time"))).max()?;
    Some(written.duration_since(renewed)).filter(|skew| skew.abs() > MIN_SKEW)
}

/// How far the cached Leases are behind, as shown by the controller manager's own Lease. Under
/// overload, heartbeats of that period may exist that the cache does not show yet.
fn cache_lag(view: &InformerCache, ctx: &Ctx<'_>) -> SignedDuration {
    let own = renew_time(view, "kube-system", "kube-controller-manager");
    let age = own.filter(|own| *own > ctx.since).map(|own| ctx.now.duration_since(own));
    (age.unwrap_or_default() - LEADER_LEASE_AGE).clamp(SignedDuration::ZERO, MAX_LAG)
}

fn renew_time(view: &InformerCache, namespace: &str, name: &str) -> Option<Timestamp> {
    let lease = view.get(LEASES, &ObjectKey::new(namespace, name))?;
    time(lease.field(&["spec", "renewTime"]).as_str()?)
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
    let body = json!({"status": {"conditions": conditions}});
    let plan = Plan::writes([Write::patch(NODES, row, "status", body)].into());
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
