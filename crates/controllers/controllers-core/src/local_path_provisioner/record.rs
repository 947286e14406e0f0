//! Replaces a kept PersistentVolume with a KeptVolume, and back.
//!
//! The replacement is created before the original is deleted, so a volume always has one of the
//! two. While it has both, the PersistentVolume decides.

use knarr_api_core::ObjectKey;
use knarr_json_core::Value;
use knarr_pod_api_core::kept_volumes::{FINALIZER, RECORDS, is_being_purged, to_volume};
use knarr_pod_api_core::local_volumes::is_released;
use knarr_pod_api_core::volume_transfers::{DEMOTION, Ownership};
use knarr_reconcile_core::{Ask, CachedObject, Ctx, InformerCache, Plan, Write};
use knarr_views_core as api;

use super::{NODES, VOLUMES, annotation, host_of, hostname, is_ours, removal};
use crate::csi::without_finalizer;
use crate::persistent_volume::is_still_released;

/// Whether the cache has all KeptVolumes. The engine does not wait for the lists of custom kinds.
pub(super) fn are_known(cache: &InformerCache) -> bool {
    !cache.watches(RECORDS) || cache.synced(RECORDS)
}

/// Reconciles the PersistentVolume and the KeptVolume of a name.
pub(super) fn reconcile(cache: &InformerCache, name: &ObjectKey, ctx: &Ctx<'_>) -> Plan {
    let volume = cache.get(VOLUMES, name);
    if volume.is_some_and(|volume| !is_ours(volume)) {
        return Plan::none();
    }
    if !are_known(cache) {
        return Plan::cache_is_stale();
    }

    match (volume, cache.get(RECORDS, name)) {
        // A move ends first, so that the record names the volume's final node.
        (Some(volume), _) if is_moving(volume) => Plan::none(),
        (None, Some(record)) if awaits_demotion(cache, record) => Plan::none(),
        (None, None) => Plan::none(),
        (Some(volume), None) => removal::reconcile(cache, volume, ctx),
        (None, Some(record)) => reconcile_record(cache, record, ctx),
        (Some(volume), Some(record)) => delete_one(cache, volume, record, ctx),
    }
}

fn is_moving(volume: &CachedObject) -> bool {
    Ownership::of(&volume.tree()).is_ok_and(|state| state.active_move().is_some())
}

/// Whether a former owner that still exists has yet to give its directory the record's name.
fn awaits_demotion(cache: &InformerCache, record: &CachedObject) -> bool {
    let host = host_of(record);
    !annotation(record, DEMOTION).is_empty() && cache.all(NODES).any(|node| hostname(node) == host)
}

fn reconcile_record(cache: &InformerCache, record: &CachedObject, ctx: &Ctx<'_>) -> Plan {
    if !record.meta.has_finalizer(FINALIZER) {
        return forget(record);
    }

    // It was handed back, offered to another claim, or given the policy Retain.
    let tree = record.tree();
    if !is_released(api::PersistentVolume(&tree)) {
        return Plan::writes([Write::create(VOLUMES, "", to_volume(&tree))].into());
    }
    removal::reconcile(cache, record, ctx)
}

/// Completes a replacement in either direction.
fn delete_one(
    cache: &InformerCache,
    volume: &CachedObject,
    record: &CachedObject,
    ctx: &Ctx<'_>,
) -> Plan {
    let tree = volume.tree();
    let claim_of = |object: &CachedObject| object.field(&["spec", "claimRef", "uid"]);
    let is_recorded = is_released(api::PersistentVolume(&tree))
        && claim_of(volume) == claim_of(record)
        && record.meta.has_finalizer(FINALIZER)
        && !volume.meta.has_finalizer(FINALIZER);

    if is_recorded && volume.meta.deleting() {
        // Another controller's finalizer must not postpone the expiry.
        let is_expiring = is_released(api::PersistentVolume(&record.tree()));
        return if is_expiring { removal::reconcile(cache, record, ctx) } else { Plan::none() };
    }
    if is_recorded && !is_being_purged(api::PersistentVolume(&tree)) {
        if !is_still_released(cache, volume) {
            return Plan::cache_is_stale();
        }
        return Plan::writes([Write::delete(VOLUMES, volume).if_unchanged(volume)].into());
    }

    // The cache may show a PersistentVolume that this record has replaced since.
    let ask = Ask::get(VOLUMES, (*volume.key).clone());
    let Some(live) = ctx.answer(&ask) else { return Plan::ask([ask].into()) };
    if is_at(live, volume.revision) { forget(record) } else { Plan::cache_is_stale() }
}

fn is_at(object: &Value, revision: u64) -> bool {
    api::Object(object).metadata().resource_version().parse() == Ok(revision)
}

/// Deletes a record, and leaves the data. With the finalizer, a deletion would be a purge.
fn forget(record: &CachedObject) -> Plan {
    let write = if record.meta.has_finalizer(FINALIZER) {
        Write::put_exact(RECORDS, record, "", without_finalizer(record, FINALIZER))
    } else if record.meta.deleting() {
        return Plan::none();
    } else {
        Write::delete(RECORDS, record).if_unchanged(record)
    };
    Plan::writes([write].into())
}
