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

use crate::facts::Pod;
use crate::fields::{PODS, RESOURCE_CLAIMS as CLAIMS, RESOURCE_SLICES as SLICES};
use crate::live_read::unless_confirmed;
use crate::{api, disruption_target};

/// Finds claims by the pools of their devices, `DRIVER/POOL`.
const BY_ALLOCATED_POOL: Index = Index {
    name: "allocated device pool",
    values: |cached_claim| {
        let claim = cached_claim.tree();
        let mut pools: Vec<String> = results(&claim).map(pool_of_result).collect();
        pools.dedup();
        pools
    },
};
/// Finds ResourceSlices by pool.
const BY_POOL: Index = Index { name: "device pool", values: |slice| [pool_of_slice(slice)].into() };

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

fn results(claim: &Value) -> impl Iterator<Item = api::DeviceRequestAllocationResult<'_>> {
    api::ResourceClaim(claim).status().allocation().devices().results()
}

fn pool_of_result(result: api::DeviceRequestAllocationResult<'_>) -> String {
    format!("{}/{}", result.driver(), result.pool())
}

fn pool_of_slice(slice: &CachedObject) -> String {
    let tree = slice.tree();
    let spec = api::ResourceSlice(&tree).spec();
    format!("{}/{}", spec.driver(), spec.pool().name())
}

/// The key of a scheduled Pod that has ResourceClaims.
fn itself(_: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let has_claims = |cached_pod: &&CachedObject| {
        let pod = Pod::of(cached_pod);
        !pod.node.is_empty() && !pod.resource_claims.is_empty()
    };
    let pod = delta.new.filter(has_claims);
    pod.map(|pod| Key::new(PODS, pod.key.clone())).into_iter().collect()
}

/// The Pods that a claim is reserved for.
fn users_of(cached_claim: &CachedObject) -> Vec<Key> {
    let claim = cached_claim.tree();
    let users =
        api::ResourceClaim(&claim).status().reserved_for().filter(|user| user.resource() == "pods");
    let keys = users.map(|user| ObjectKey::new(&*cached_claim.key.namespace, user.name()));
    keys.map(|pod| Key::new(PODS, pod)).collect()
}

fn users(_: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    delta.new.map(users_of).unwrap_or_default()
}

/// The Pods with devices of a pool, if it has or had tainted ones.
fn users_of_slice(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let is_tainted =
        |slice: &CachedObject| devices(&slice.tree()).any(|device| taints(device).next().is_some());
    if !delta.versions().any(is_tainted) {
        return Vec::new();
    }
    let pool = pool_of_slice(delta.latest());
    cache.by_index(CLAIMS, &BY_ALLOCATED_POOL, &pool).flat_map(users_of).collect()
}

fn devices(slice: &Value) -> impl Iterator<Item = api::Device<'_>> {
    api::ResourceSlice(slice).spec().devices()
}

fn taints(device: api::Device<'_>) -> impl Iterator<Item = api::DeviceTaint<'_>> {
    device.taints().filter(|taint| taint.effect() == "NoExecute")
}

fn reconcile(cache: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(pod) = cache.get(PODS, &key.object).filter(|pod| !pod.meta.deleting()) else {
        return Plan::none();
    };
    let facts = Pod::of(pod);
    if facts.finished() || facts.node.is_empty() {
        return Plan::none();
    }

    let tree = pod.tree();
    let claims = claim_names(&tree).filter_map(|(_, name)| {
        let (name, is_generated) = match name {
            ClaimName::Given(name) => (name, false),
            ClaimName::Generated(name) => (name, true),
            ClaimName::Nothing | ClaimName::Pending => return None,
        };
        let claim = cache.get(CLAIMS, &ObjectKey::new(&*pod.key.namespace, name))?;
        uses(pod, claim, is_generated).then(|| claim.tree())
    });

    let evictions = claims.filter_map(|claim| eviction_time(cache, &claim, ctx));
    let Some((at, slice)) = evictions.min_by_key(|(at, _)| *at) else { return Plan::none() };
    match Duration::try_from(at.duration_since(ctx.now)) {
        Ok(wait) if !wait.is_zero() => Plan::none().again_after(wait),
        _ => evict(pod, slice, ctx),
    }
}

fn uses(pod: &CachedObject, claim: &CachedObject, is_generated: bool) -> bool {
    let uid = &*pod.meta.uid;
    let owner = claim.meta.controller().map(|owner| &*owner.uid);
    let names = (&*pod.key.namespace, &*pod.key.name, uid);
    let tree = claim.tree();
    let is_reserved =
        api::ResourceClaim(&tree).status().reserved_for().any(|user| user.uid() == Some(uid));
    is_reserved && (!is_generated || is_for_pod(names, (&*claim.key.name, owner)).is_ok())
}

/// When a device taint evicts the claim's Pods, and the slice with that taint; `None` if never.
fn eviction_time<'a>(
    cache: &'a InformerCache,
    claim: &Value,
    ctx: &Ctx<'_>,
) -> Option<(Timestamp, &'a CachedObject)> {
    let ends = results(claim).filter_map(|result| {
        let (device, slice) = device(cache, result)?;
        let ends =
            taints(api::Device(&device)).filter_map(|taint| tolerated_until(result, taint, ctx));
        Some((ends.min()?, slice))
    });
    ends.min_by_key(|(at, _)| *at)
}

/// An allocated device and its slice, from the newest generation of its pool.
fn device<'a>(
    cache: &'a InformerCache,
    result: api::DeviceRequestAllocationResult<'_>,
) -> Option<(Value, &'a CachedObject)> {
    let slices: Vec<_> = cache.by_index(SLICES, &BY_POOL, &pool_of_result(result)).collect();
    let generation = |slice: &CachedObject| slice.field(&["spec", "pool", "generation"]).as_i64();
    let newest = slices.iter().map(|slice| generation(slice)).max()?;

    let mut current = slices.into_iter().filter(|slice| generation(slice) == newest);
    current.find_map(|slice| {
        let tree = slice.tree();
        let device = devices(&tree).find(|device| device.name() == result.device())?;
        Some((device.json().clone(), slice))
    })
}

fn tolerated_until(
    result: api::DeviceRequestAllocationResult<'_>,
    taint: api::DeviceTaint<'_>,
    ctx: &Ctx<'_>,
) -> Option<Timestamp> {
    let added = taint.time_added().unwrap_or(ctx.now);
    let tolerations = result.tolerations();
    let tolerations = tolerations
        .filter(|toleration| toleration.effect() == "NoExecute" && tolerates(*toleration, taint));

    let mut shortest = None;
    for toleration in tolerations {
        // A toleration without a time limit means no eviction.
        let seconds = toleration.toleration_seconds()?.max(0);
        shortest = Some(shortest.map_or(seconds, |least: i64| least.min(seconds)));
    }
    added.saturating_add(SignedDuration::from_secs(shortest.unwrap_or(0))).ok()
}

fn tolerates(toleration: api::DeviceToleration<'_>, taint: api::DeviceTaint<'_>) -> bool {
    let key_matches = toleration.key().is_empty() || toleration.key() == taint.key();
    key_matches
        && match toleration.operator() {
            "Exists" => true,
            "" | "Equal" => toleration.value() == taint.value(),
            _ => false,
        }
}

/// Evicts a Pod if the slice with the taint is still as cached.
fn evict(pod: &CachedObject, slice: &CachedObject, ctx: &Ctx<'_>) -> Plan {
    let is_unchanged =
        |live: &Value| *api::ResourceSlice(live).spec().json() == slice.field(&["spec"]);
    if let Some(plan) = unless_confirmed(ctx, SLICES, &slice.key, is_unchanged) {
        return plan;
    }

    let reason = "DeviceTaintManagerEviction";
    let event = Event::about(pod, "v1", "Pod", EventKind::Normal, reason, "Marking for deletion");
    let message = "Device Taint manager: deleting due to NoExecute taint";
    disruption_target::evict(pod, "DeletionByDeviceTaintManager", message, ctx).with_event(event)
}
