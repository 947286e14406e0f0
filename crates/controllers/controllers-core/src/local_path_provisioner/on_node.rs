//! Volumes that their node creates before the PersistentVolume exists: clones, restored snapshots,
//! and those with a `nodePath`. A claim is therefore never bound to a partial copy or to a missing
//! disk.
//!
//! Meanwhile the claim has a finalizer, so that its deletion leaves nothing on the node.

use alloc::format;
use alloc::string::String;
use core::ops::ControlFlow::{self, Break, Continue};
use core::time::Duration;

use knarr_api_core::ObjectKey;
use knarr_json_core::json;
use knarr_pod_api_core::local_volumes::{
    CREATE_PATH, CloneSource, CreateVolume, Creation, TORN, is_directory_of,
};
use knarr_pod_api_core::storage::{
    PersistentVolume, PersistentVolumeClaim, SELECTED_NODE, StorageClass,
};
use knarr_reconcile_core::{Ask, CachedObject, Ctx, Event, EventKind, InformerCache, Plan, Write};
use knarr_views_core as api;

use super::{
    CLAIMS, NODES, PROVISIONER, STORAGE_CLASSES, UNUSED, VOLUMES, annotation, event, failure,
    host_of, hostname, is_ours, removal, reschedule,
};
use crate::csi::{with_finalizer, without_finalizer};
use crate::local_snapshots::snapshot_source;

/// A claim's finalizer while its node may hold a directory without a PersistentVolume.
pub(super) const PROVISIONING: &str = "local-path.knarr.io/provisioning";
/// The interval of requests during a copy.
pub(super) const POLL: Duration = Duration::from_secs(2);
/// The first retry delay, if the node is unreachable.
pub(super) const FIRST_RETRY: Duration = Duration::from_secs(1);
/// The first retry delay after a failed copy, which is costly.
const FIRST_COPY_RETRY: Duration = Duration::from_secs(30);

/// The volume that a claim clones, if that is possible on this node.
pub(super) fn clone_source(
    cache: &InformerCache,
    cached_claim: &CachedObject,
    node: &CachedObject,
) -> Result<Option<CloneSource>, String> {
    let claim = cached_claim.facts::<PersistentVolumeClaim>();
    let Some(name) = claim.clone_source.as_deref() else { return Ok(None) };
    let source = cache.get(CLAIMS, &ObjectKey::new(&*cached_claim.key.namespace, name));
    let source = source.filter(|source| !source.meta.deleting());
    let source = source.ok_or_else(|| format!("the source claim {name:?} does not exist"))?;
    let facts = source.facts::<PersistentVolumeClaim>();

    // Anyone can name a volume in a claim, so only the volume's own reference counts.
    let is_bound = |volume: &&CachedObject| {
        let claim_ref = volume.facts::<PersistentVolume>().claim.as_ref();
        claim_ref.is_some_and(|claim_ref| *claim_ref.uid == *source.meta.uid)
    };
    let volume = cache.get(VOLUMES, &ObjectKey::new("", &*facts.volume)).filter(is_bound);
    let volume = volume.ok_or_else(|| format!("the source claim {name:?} is not bound"))?;

    if !is_ours(volume) {
        return Err(format!("the source claim {name:?} has a volume of another provisioner"));
    }
    if host_of(volume) != hostname(node) {
        return Err(format!("the source claim {name:?} is on node {:?}", host_of(volume)));
    }
    let size = facts.terms.size;
    if claim.terms.size < size {
        return Err(format!("request at least the {size} bytes of the source claim {name:?}"));
    }

    let is_unused = !annotation(volume, UNUSED).is_empty();
    Ok(Some(CloneSource { name: volume.key.name.clone(), is_unused }))
}

/// Selects the node of the snapshot that a claim restores, or waits for that snapshot. `None` if
/// neither is needed. The scheduler does not know where snapshots are.
pub(super) fn follow_snapshot(cache: &InformerCache, cached_claim: &CachedObject) -> Option<Plan> {
    let claim = cached_claim.facts::<PersistentVolumeClaim>();
    claim.snapshot_source.as_ref()?;
    let class = cache.get(STORAGE_CLASSES, &ObjectKey::new("", claim.class.as_deref()?))?;
    let is_local = &*class.facts::<StorageClass>().provisioner == PROVISIONER;
    if !is_local || !claim.volume.is_empty() || claim.is_deleting {
        return None;
    }

    let handle = match snapshot_source(cache, cached_claim) {
        Ok(handle) => handle?,
        Err(why) => return Some(failure(cached_claim, &why).back_off(POLL)),
    };
    // A claim stays with a node that may hold a part of its volume.
    if *claim.selected_node == *handle.node || cached_claim.meta.has_finalizer(PROVISIONING) {
        return None;
    }

    let mut tree = cached_claim.tree();
    tree["metadata"]["annotations"][SELECTED_NODE] = handle.node.into();
    Some(Plan::writes([Write::put_exact(CLAIMS, cached_claim, "", tree)].into()))
}

/// The volume's path and a warning about it once the node has created it, or else the next step.
pub(super) fn create(
    claim: &CachedObject,
    node: &str,
    request: &CreateVolume,
    ctx: &Ctx<'_>,
) -> ControlFlow<Plan, (String, Option<Event>)> {
    if !claim.meta.has_finalizer(PROVISIONING) {
        let write = Write::put_exact(CLAIMS, claim, "", with_finalizer(claim, PROVISIONING));
        let text = format!("Creating volume {} on node {node}", request.name);
        let begun = event(claim, EventKind::Normal, "Provisioning", text);
        return Break(Plan::writes([write].into()).with_event(begun));
    }

    let path = format!("/api/v1/nodes/{node}/proxy{CREATE_PATH}");
    let ask = Ask::Post { path, body: json!(request) };
    let Some(answer) = ctx.answer(&ask) else { return Break(Plan::ask([ask].into())) };

    let failed = |why: &str| failure(claim, &format!("node {node:?}: {why}"));
    Break(match knarr_json_core::from_value(answer.clone()) {
        Ok(Creation::Ready(path)) if is_directory_of(&request.name, &path) => {
            return Continue((path, answer[TORN].as_str().map(|why| torn_warning(claim, why))));
        }
        Ok(Creation::Ready(_)) => {
            failed("it answered with a path that is not the volume's").back_off(FIRST_COPY_RETRY)
        }
        Ok(Creation::Pending) => Plan::none().again_after(POLL),
        Ok(Creation::Unavailable(why)) => reschedule(claim, failed(&why)),
        Ok(Creation::Failed(why)) => failed(&why).back_off(FIRST_COPY_RETRY),
        Err(_) if api::Status(answer).code() == Some(404) => {
            reschedule(claim, failed("nodePath and clones need a newer knarr there"))
        }
        Err(_) => failed(api::Status(answer).message()).back_off(FIRST_RETRY),
    })
}

fn torn_warning(claim: &CachedObject, why: &str) -> Event {
    let message = format!("The clone may be inconsistent. Its source was in use, and {why:.1000}");
    event(claim, EventKind::Warning, "CloneMayBeTorn", message)
}

/// Appends the removal of a claim's finalizer to a plan.
pub(super) fn finish(claim: &CachedObject, plan: Plan) -> Plan {
    let write = || Write::put_exact(CLAIMS, claim, "", without_finalizer(claim, PROVISIONING));
    plan.then(claim.meta.has_finalizer(PROVISIONING).then(write).into_iter().collect())
}

/// Has the node remove the directory of a claim that was deleted, or bound to another volume.
pub(super) fn abandon(cache: &InformerCache, cached_claim: &CachedObject, volume: &str) -> Plan {
    let claim = cached_claim.facts::<PersistentVolumeClaim>();
    let is_left = cached_claim.meta.has_finalizer(PROVISIONING) && *claim.volume != *volume;
    let node = cache.get(NODES, &ObjectKey::new("", &*claim.selected_node)).filter(|_| is_left);
    finish(cached_claim, node.map_or_else(Plan::none, |node| removal::request(node, volume)))
}
