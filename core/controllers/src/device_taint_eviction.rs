//! Device taint eviction: evicts Pods whose claims do not, or no longer, tolerate a device's
//! NoExecute taint.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::ObjectKey;
use knarr_dra_core::{ClaimName, claim_names, is_for_pod};
use knarr_json_core::Value;
use knarr_reconcile_core::{
    CachedObject, Controller, Ctx, Delta, Event, EventKind, Index, InformerCache, Key, Plan, Wake,
    Watch,
};

use crate::disruption_target;
use crate::facts::Pod;
use crate::fields::{PODS, RESOURCE_CLAIMS as CLAIMS, RESOURCE_SLICES as SLICES, int, items, text};
use crate::live_read::unless_confirmed;

/// Finds claims by the pools of their devices, `DRIVER/POOL`.
const BY_ALLOCATED_POOL: Index = Index {
    name: "allocated device pool",
    values: |row| {
        let claim = row.tree();
        let mut pools: Vec<String> = results(&claim).map(|one| pool(one, "/pool")).collect();
        pools.dedup();
        pools
    },
};
/// Finds ResourceSlices by pool.
const BY_POOL: Index =
    Index { name: "device pool", values: |row| [pool(&row.tree()["spec"], "/pool/name")].into() };

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "device-taint-eviction-controller",
        user: "system:serviceaccount:kube-system:device-taint-eviction-controller",
        watches: Vec::from([
            Watch::new(PODS, Wake::With(itself)),
            Watch::new(CLAIMS, Wake::With(users)).with_indexes(&[BY_ALLOCATED_POOL]),
            Watch::new(SLICES, Wake::With(users_of_slice)).with_indexes(&[BY_POOL]),
        ]),
        reconcile,
    }
}

fn results(claim: &Value) -> impl Iterator<Item = &Value> {
    items(claim, "/status/allocation/devices/results")
}

fn pool(of: &Value, name: &str) -> String {
    format!("{}/{}", text(of, "/driver"), text(of, name))
}

/// The key of a scheduled Pod that has ResourceClaims.
fn itself(_: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let has_claims = |row: &&CachedObject| {
        let pod = Pod::of(row);
        !pod.node.is_empty() && !pod.resource_claims.is_empty()
    };
    let pod = delta.new.filter(has_claims);
    pod.map(|pod| Key::new(PODS, pod.key.clone())).into_iter().collect()
}

/// The Pods that a claim is reserved for.
fn users_of(row: &CachedObject) -> Vec<Key> {
    let claim = row.tree();
    let users = items(&claim, "/status/reservedFor").filter(|user| user["resource"] == "pods");
    let keys = users.map(|user| ObjectKey::new(&*row.key.namespace, text(user, "/name")));
    keys.map(|pod| Key::new(PODS, pod)).collect()
}

fn users(_: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    delta.new.map(users_of).unwrap_or_default()
}

/// The Pods with devices of a pool, if it has or had tainted ones.
fn users_of_slice(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let is_tainted =
        |row: &CachedObject| devices(&row.tree()).any(|device| taints(device).next().is_some());
    if !delta.rows().any(is_tainted) {
        return Vec::new();
    }
    let pool = pool(&delta.latest().tree()["spec"], "/pool/name");
    view.by_index(CLAIMS, &BY_ALLOCATED_POOL, &pool).flat_map(users_of).collect()
}

fn devices(slice: &Value) -> impl Iterator<Item = &Value> {
    items(slice, "/spec/devices")
}

fn taints(device: &Value) -> impl Iterator<Item = &Value> {
    items(device, "/taints").filter(|taint| taint["effect"] == "NoExecute")
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(PODS, &key.object).filter(|row| !row.meta.deleting()) else {
        return Plan::none();
    };
    let facts = Pod::of(row);
    if facts.finished() || facts.node.is_empty() {
        return Plan::none();
    }
    let pod = row.tree();
    let claims = claim_names(&pod).filter_map(|(_, name)| {
        let (name, is_own) = match name {
            ClaimName::Given(name) => (name, false),
            ClaimName::Generated(name) => (name, true),
            ClaimName::Nothing | ClaimName::Pending => return None,
        };
        let claim = view.get(CLAIMS, &ObjectKey::new(&*row.key.namespace, name))?;
        uses(row, claim, is_own).then(|| claim.tree())
    });
    let evictions = claims.filter_map(|claim| leaves_at(view, &claim, ctx));
    let Some((at, slice)) = evictions.min_by_key(|(at, _)| *at) else { return Plan::none() };
    match Duration::try_from(at.duration_since(ctx.now)) {
        Ok(wait) if !wait.is_zero() => Plan::none().again_after(wait),
        _ => evict(row, slice, ctx),
    }
}

fn uses(pod: &CachedObject, claim: &CachedObject, is_own: bool) -> bool {
    let uid = &*pod.meta.uid;
    let owner = claim.meta.controller().map(|owner| &*owner.uid);
    let names = (&*pod.key.namespace, &*pod.key.name, uid);
    let tree = claim.tree();
    let is_reserved = items(&tree, "/status/reservedFor").any(|user| user["uid"] == uid);
    is_reserved && (!is_own || is_for_pod(names, (&*claim.key.name, owner)).is_ok())
}

/// When a device taint evicts the claim's Pods, and the slice with that taint; `None` if never.
fn leaves_at<'a>(
    cache: &'a InformerCache,
    claim: &Value,
    ctx: &Ctx<'_>,
) -> Option<(Timestamp, &'a CachedObject)> {
    let ends = results(claim).filter_map(|result| {
        let (device, slice) = device(cache, result)?;
        let ends = taints(&device).filter_map(|taint| tolerated_until(result, taint, ctx));
        Some((ends.min()?, slice))
    });
    ends.min_by_key(|(at, _)| *at)
}

/// An allocated device and its slice, from the newest generation of its pool.
fn device<'a>(cache: &'a InformerCache, result: &Value) -> Option<(Value, &'a CachedObject)> {
    let slices: Vec<_> = cache.by_index(SLICES, &BY_POOL, &pool(result, "/pool")).collect();
    let generation = |slice: &CachedObject| slice.field(&["spec", "pool", "generation"]).as_i64();
    let newest = slices.iter().map(|slice| generation(slice)).max()?;

    let mut current = slices.into_iter().filter(|slice| generation(slice) == newest);
    current.find_map(|slice| {
        let tree = slice.tree();
        let device = devices(&tree).find(|device| device["name"] == result["device"])?;
        Some((device.clone(), slice))
    })
}

fn tolerated_until(result: &Value, taint: &Value, ctx: &Ctx<'_>) -> Option<Timestamp> {
    let added = text(taint, "/timeAdded").parse().unwrap_or(ctx.now);
    let tolerations = items(result, "/tolerations");
    let tolerations =
        tolerations.filter(|one| one["effect"] == "NoExecute" && tolerates(one, taint));
    let mut patience = None;
    for toleration in tolerations {
        let seconds = int(toleration, "/tolerationSeconds")?.max(0);
        patience = Some(patience.map_or(seconds, |least: i64| least.min(seconds)));
    }
    added.saturating_add(SignedDuration::from_secs(patience.unwrap_or(0))).ok()
}

fn tolerates(toleration: &Value, taint: &Value) -> bool {
    let word = |key| text(toleration, key);
    (word("/key").is_empty() || word("/key") == text(taint, "/key"))
        && match word("/operator") {
            "Exists" => true,
            "" | "Equal" => word("/value") == text(taint, "/value"),
            _ => false,
        }
}

/// Evicts a Pod if the slice with the taint is still as cached.
fn evict(pod: &CachedObject, slice: &CachedObject, ctx: &Ctx<'_>) -> Plan {
    let is_unchanged = |live: &Value| live["spec"] == slice.field(&["spec"]);
    if let Some(plan) = unless_confirmed(ctx, SLICES, &slice.key, is_unchanged) {
        return plan;
    }

    let reason = "DeviceTaintManagerEviction";
    let event = Event::about(pod, "v1", "Pod", EventKind::Normal, reason, "Marking for deletion");
    let message = "Device Taint manager: deleting due to NoExecute taint";
    disruption_target::evict(pod, "DeletionByDeviceTaintManager", message, ctx).with_event(event)
}
