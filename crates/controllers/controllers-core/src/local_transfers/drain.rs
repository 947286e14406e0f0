//! The part of Pods in a move that a drain starts.
//!
//! The API server accepts the eviction of such a Pod, but only marks it [`DRAINING`]. The move
//! evicts it once its volumes are copied, and holds it with a finalizer until they have switched.
//! So `kubectl drain` returns when the node is no longer needed.

use knarr_json_core::json;
use knarr_pod_api_core::volume_transfers::{Cause, DRAINING};
use knarr_reconcile_core::{CachedObject, InformerCache, Plan, Write};

use super::volume::Volume;
use super::{BY_HOST, PODS, VOLUMES, policy, targets};
use crate::csi::{with_finalizer, without_finalizer};
use crate::facts::Pod;

const FINALIZER: &str = "local-path.knarr.io/moving";

fn is_draining(pod: &CachedObject) -> bool {
    !pod.field(&["metadata", "annotations", DRAINING]).is_null()
}

pub(super) fn is_involved(pod: &CachedObject) -> bool {
    pod.meta.has_finalizer(FINALIZER) || is_draining(pod)
}

fn is_opted_in(cache: &InformerCache, volume: &Volume<'_>) -> bool {
    volume.class(cache).is_some_and(|class| policy::moves_on_drain(class) == Ok(true))
}

/// Whether a volume has to leave its node. A cordon alone moves nothing.
pub(super) fn is_due(cache: &InformerCache, volume: &Volume<'_>) -> bool {
    // A drain without evictions has deleted the Pod, and its replacement waits.
    let has_to_leave = |pod: &CachedObject| {
        let is_active = !pod.meta.deleting() && !Pod::of(pod).finished();
        pod.meta.has_finalizer(FINALIZER)
            || (is_active && (is_draining(pod) || Pod::of(pod).node.is_empty()))
    };
    is_opted_in(cache, volume)
        && volume.owner(cache).is_some_and(targets::is_cordoned)
        && volume.pods(cache).any(has_to_leave)
}

/// Whether the volume's node is sending others for its drain. They go one after the other.
pub(super) fn is_busy(cache: &InformerCache, volume: &Volume<'_>) -> bool {
    let mut others =
        cache.by_index(VOLUMES, &BY_HOST, volume.host()).filter_map(|it| Volume::of(it).ok());
    others.any(|other| other.state.active_move().is_some_and(|it| it.cause == Cause::Drain))
}

/// Adds the finalizer to a drained Pod that is about to be evicted.
pub(super) fn hold(pod: &CachedObject) -> Option<Write> {
    let lacks_finalizer = is_draining(pod) && !pod.meta.has_finalizer(FINALIZER);
    lacks_finalizer.then(|| Write::put_exact(PODS, pod, "", with_finalizer(pod, FINALIZER)))
}

/// Releases a Pod once its volumes have moved, or no longer have to. After a failed move it stays,
/// so that the drain does not succeed.
pub(super) fn reconcile_pod(cache: &InformerCache, pod: &CachedObject) -> Plan {
    let is_pending = |volume: Volume<'_>| {
        let is_drained = |node: &CachedObject| {
            *node.key.name == *Pod::of(pod).node && targets::is_cordoned(node)
        };
        volume.state.active_move().is_some()
            || (is_opted_in(cache, &volume) && volume.owner(cache).is_some_and(is_drained))
    };
    if !is_involved(pod) || Volume::of_pod(cache, pod).any(is_pending) {
        return Plan::none();
    }

    let write = match pod.meta.has_finalizer(FINALIZER) {
        true => Write::put_exact(PODS, pod, "", without_finalizer(pod, FINALIZER)),
        false => {
            Write::patch_exact(PODS, pod, json!({"metadata": {"annotations": {DRAINING: null}}}))
        }
    };
    Plan::writes([write].into())
}
