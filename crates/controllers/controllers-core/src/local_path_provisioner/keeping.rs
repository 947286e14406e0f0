//! Keeps released volumes for a while: see [`knarr_pod_api_core::kept_volumes`].
//!
//! Each Node gets a list of its kept volumes. Only its kubelet knows their disks, so it names those
//! whose space it needs, and this controller deletes them.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::time::Duration;

use jiff::Timestamp;
use knarr_api_core::ObjectKey;
use knarr_api_core::json::text;
use knarr_json_core::{Value, json};
use knarr_pod_api_core::kept_volumes::{
    FINALIZER, KEEP_DELETED, KEPT_SINCE, KEPT_UNTIL, NODE_GIVE_UP, NODE_KEPT, NODE_KEPT_HOLDERS,
    RECORDS, RENEWED, annotated_time, is_kept, is_kept_snapshot, listed, resource_of, to_record,
};
use knarr_pod_api_core::volume_snapshots::{CONTENTS, Handle};
use knarr_pod_api_core::volume_transfers::{COPY_OF, DEMOTION, DIVERGED};
use knarr_reconcile_core::{
    CachedObject, Ctx, Delta, Event, EventKind, Index, InformerCache, Key, Plan, Write,
};
use knarr_views_core as api;

use super::{NAMESPACES, NODES, VOLUMES, VOLUMES_DIR, annotation, host_of, hostname, record};
use crate::csi::with_finalizer;
use crate::persistent_volume::is_still_released;

const DEFAULT_RETENTION: Duration = Duration::from_hours(24);
/// The longest wait before an expiry is checked again, since the clock may step.
const RECHECK: Duration = Duration::from_hours(1);
/// The time that a kubelet has to answer its first list, before it counts as an earlier release's.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// Bounds a Node's annotation. Newer volumes are kept too, and are listed as older ones go.
const MAX_LISTED: usize = 1000;

/// Kept volumes, and those that are being purged, by the hostname of their node. Likewise
/// snapshots, by its name.
pub(super) const BY_KEEPING_HOST: Index = Index { name: "keeping host", values: keeping_host };

fn keeping_host(volume: &CachedObject) -> Vec<String> {
    if volume.meta.has_finalizer(FINALIZER) {
        return [host_of(volume)].into();
    }

    // The index sees the objects of all custom kinds.
    let is_snapshot = volume.key.namespace.is_empty()
        && volume.field(&["metadata", "annotations", KEPT_SINCE]).is_string()
        && volume.field(&["spec", "deletionPolicy"]) == "Delete";
    let data = || Handle::parse(volume.field(&["status", "snapshotHandle"]).as_str()?);
    Vec::from_iter(is_snapshot.then(data).flatten().map(|data| data.node))
}

/// The records of a node's kept volumes, of both kinds, and of its kept snapshots.
fn kept_on<'a>(
    cache: &'a InformerCache,
    node: &'a CachedObject,
) -> impl Iterator<Item = &'a CachedObject> {
    let host = hostname(node);
    let kinds = [(VOLUMES, host), (RECORDS, host), (CONTENTS, node.key.name.as_str())];
    kinds.into_iter().flat_map(|(resource, name)| cache.by_index(resource, &BY_KEEPING_HOST, name))
}

/// The keys of a volume and, if it is or was kept, of its node.
pub(super) fn keys_of_volume(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let mut keys = Vec::from([Key::new(VOLUMES, delta.latest().key.clone())]);
    keys.extend(keys_of_host(cache, delta));
    keys
}

/// The key of the node of a volume or a snapshot that is or was kept.
pub(super) fn keys_of_host(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let Some(host) = delta.versions().flat_map(keeping_host).next() else { return Vec::new() };
    let nodes = cache.all(NODES).filter(|node| hostname(node) == host || node.key.name == host);
    nodes.map(|node| Key::new(NODES, node.key.clone())).collect()
}

/// A node's own key, if it has or lists kept volumes.
pub(super) fn key_of_node(cache: &InformerCache, node: &CachedObject) -> Option<Key> {
    let has_volumes = kept_on(cache, node).next().is_some();
    let has_list = !node.field(&["metadata", "annotations", NODE_KEPT]).is_null();
    (has_volumes || has_list).then(|| Key::new(NODES, node.key.clone()))
}

/// Whether a claim belongs to a generic ephemeral volume.
pub(crate) fn is_ephemeral(claim: &CachedObject) -> bool {
    claim.meta.owner_references.iter().any(|owner| {
        let is_pod = &*owner.api_version == "v1" && &*owner.kind == "Pod";
        // With `whenScaled: Delete` a Pod also owns a StatefulSet's claim, named TEMPLATE-POD.
        owner.controller && is_pod && claim.key.name.starts_with(&format!("{}-", owner.name))
    })
}

/// The warning for a claim that gets a new volume while one of an earlier claim of its name is
/// kept. It does not name that volume, which may belong to an earlier namespace's tenant.
pub(super) fn earlier_volume_warning(cache: &InformerCache, claim: &CachedObject) -> Option<Event> {
    let ObjectKey { namespace, name } = &*claim.key;
    let is_earlier = |volume: &&CachedObject| {
        let earlier = |field| volume.field(&["spec", "claimRef", field]);
        volume.meta.has_finalizer(FINALIZER)
            && annotation(volume, COPY_OF).is_empty()
            && earlier("name") == name.as_str()
            && earlier("namespace") == namespace.as_str()
    };
    let volumes = cache.all(VOLUMES).chain(cache.all(RECORDS));
    let kept = volumes.filter(is_earlier).map(CachedObject::tree).filter(is_kept);
    let until = kept.filter_map(|volume| annotated_time(&volume, KEPT_UNTIL)).max()?;

    let message = format!(
        "This claim gets a new volume. The data of a deleted claim of the same name is kept until \
         {until:.0}. To get it back, stop the workload, delete this claim, and undo the earlier \
         deletion, which `knarr history pvc/{name} -n {namespace} --all` lists"
    );
    Some(super::event(claim, EventKind::Warning, "KeptVolumeExists", message))
}

/// Whether the settings keep the data of a PersistentVolume or a VolumeSnapshotContent.
fn is_wanted(cache: &InformerCache, volume: &CachedObject, ctx: &Ctx<'_>) -> bool {
    let setting_of = |object: &CachedObject| annotation(object, KEEP_DELETED).parse::<bool>().ok();
    let cluster_default = || setting_of(cache.get(NAMESPACES, &ObjectKey::new("", "kube-system"))?);
    setting_of(volume).or(ctx.config.keep_deleted_volumes).or_else(cluster_default).unwrap_or(true)
}

/// Begins to keep the content of a deleted namespace's snapshot; `None` if it is to be deleted.
pub(crate) fn keep_snapshot(
    cache: &InformerCache,
    content: &CachedObject,
    ctx: &Ctx<'_>,
) -> Option<Plan> {
    let write = |tree| Write::put_exact(CONTENTS, content, "", tree);
    is_wanted(cache, content, ctx).then(|| keep(content, content.tree(), write, ctx))?
}

/// Begins to keep a released volume; `None` if it is to be deleted.
pub(super) fn begin(cache: &InformerCache, volume: &CachedObject, ctx: &Ctx<'_>) -> Option<Plan> {
    if !is_wanted(cache, volume, ctx) {
        return None;
    }

    // Where the API server has no KeptVolumes, the PersistentVolume is the record.
    if !cache.watches(RECORDS) {
        let write = |tree| Write::put_exact(VOLUMES, volume, "", tree);
        return keep(volume, with_finalizer(volume, FINALIZER), write, ctx);
    }
    keep(volume, to_record(&volume.tree()), |tree| Write::create(RECORDS, "", tree), ctx)
}

/// The end of a retention that begins now.
pub(crate) fn kept_until(ctx: &Ctx<'_>) -> String {
    let retention = ctx.config.kept_volume_retention.unwrap_or(DEFAULT_RETENTION);
    format!("{:.0}", ctx.now.checked_add(retention).unwrap_or(Timestamp::MAX))
}

/// Writes `tree` with a retention that begins now; `None` if the retention is zero.
fn keep(
    volume: &CachedObject,
    mut tree: Value,
    write: impl FnOnce(Value) -> Write,
    ctx: &Ctx<'_>,
) -> Option<Plan> {
    let retention = ctx.config.kept_volume_retention.unwrap_or(DEFAULT_RETENTION);
    if retention.is_zero() {
        return None;
    }

    let until = kept_until(ctx);
    let message = format!("Keeping the data until {until}; `knarr volumes purge` erases it");
    tree["metadata"]["annotations"][KEPT_SINCE] = ctx.now.to_string().into();
    tree["metadata"]["annotations"][KEPT_UNTIL] = until.into();

    let kept = event(volume, EventKind::Normal, "VolumeKept", message);
    Some(Plan::none().then_reported(write(tree), kept))
}

/// Purges a kept volume or snapshot when its time is over.
pub(crate) fn expire(volume: &CachedObject, ctx: &Ctx<'_>) -> Plan {
    if is_diverged(volume) {
        return Plan::none();
    }

    let now = ctx.now;
    let mut tree = volume.tree();
    let update = |tree| Write::put_exact(resource_of(&tree), volume, "", tree);
    let Some(until) = annotated_time(&tree, KEPT_UNTIL) else {
        let message = format!("The volume does not expire: {KEPT_UNTIL} is not an RFC 3339 time");
        return Plan::none().with_event(event(
            volume,
            EventKind::Warning,
            "InvalidExpiry",
            message,
        ));
    };

    // The history's retention may have been shortened since, or turned off.
    let limit = ctx.config.kept_volume_retention.and_then(|age| after_release(&tree, age));
    if let Some(limit) = limit.filter(|limit| *limit < until) {
        tree["metadata"]["annotations"][KEPT_UNTIL] = format!("{limit:.0}").into();
        return Plan::writes([update(tree)].into());
    }

    if now < until {
        return Plan::none().again_after(now.duration_until(until).unsigned_abs().min(RECHECK));
    }

    // The state may come from an old backup, and the volume may have been in use since.
    if until < ctx.since && annotation(volume, RENEWED) != annotation(volume, KEPT_SINCE) {
        tree["metadata"]["annotations"][RENEWED] = now.to_string().into();
        if let Some(plan) = keep(volume, tree, update, ctx) {
            return plan;
        }
    }
    Plan::writes([purge(volume)].into())
}

/// Whether a volume is purged only on request.
fn is_diverged(volume: &CachedObject) -> bool {
    !annotation(volume, DIVERGED).is_empty()
}

/// Fails if the volume has been handed back or restored since it was cached.
fn purge(volume: &CachedObject) -> Write {
    Write::delete(resource_of(&volume.tree()), volume).if_unchanged(volume)
}

/// Purges the kept volumes whose space a node needs, and updates its list.
pub(super) fn reconcile_node(cache: &InformerCache, node: &CachedObject, now: Timestamp) -> Plan {
    if !record::are_known(cache) {
        return Plan::cache_is_stale();
    }

    let host = hostname(node);
    // A former copy has no directory of its name until its node has set it aside.
    let may_go =
        |volume: &&CachedObject| !is_diverged(volume) && annotation(volume, DEMOTION).is_empty();
    let mut volumes: Vec<_> =
        kept_on(cache, node).filter(may_go).map(|volume| (volume, volume.tree())).collect();
    volumes.sort_by_cached_key(|(_, tree)| annotated_time(tree, KEPT_SINCE));
    volumes.truncate(MAX_LISTED);

    // A node can take another's hostname label, so all nodes with that label must agree.
    let namesakes = cache.all(NODES).filter(|other| hostname(other) == host);
    let namesakes: Vec<Value> = namesakes.map(CachedObject::tree).collect();

    let mut plan = Plan::none();
    if !volumes.is_empty() && namesakes.iter().any(has_disk_pressure) {
        plan = plan.again_after(ANSWER_TIMEOUT);
    }
    for (volume, tree) in &volumes {
        let is_needed = namesakes.iter().all(|node| needs_space_of(node, tree, now));
        let is_released = || is_kept(tree) && is_still_released(cache, volume);
        if is_needed && (is_kept_snapshot(tree) || is_released()) {
            let message = format!("Purging the kept data: node {host} is low on disk space");
            let given_up = event(volume, EventKind::Warning, "VolumeGivenUp", message);
            plan = plan.then_reported(purge(volume), given_up);
        }
    }

    let names: Vec<&str> = volumes.iter().map(|(volume, _)| volume.key.name.as_str()).collect();
    let list = names.join(",");
    let holders = holders(volumes.iter().map(|(_, tree)| tree));
    if list == annotation(node, NODE_KEPT) && holders == annotation(node, NODE_KEPT_HOLDERS) {
        return plan;
    }

    let [list, holders] = [list, holders].map(|value| (!value.is_empty()).then_some(value));
    let patch = json!({"metadata": {"annotations": {NODE_KEPT: list, NODE_KEPT_HOLDERS: holders}}});
    plan.then([Write::patch_exact(NODES, node, patch)].into())
}

/// The value of [`NODE_KEPT_HOLDERS`]. Numbers are shorter than the names of namespaces.
fn holders<'a>(records: impl Iterator<Item = &'a Value>) -> String {
    let mut numbers = BTreeMap::new();
    let number_of = |record: &'a Value| {
        let of_snapshot = text(record, "/spec/volumeSnapshotRef/namespace");
        let namespace = text(record, "/spec/claimRef/namespace").max(of_snapshot);
        let next = numbers.len();
        numbers.entry(namespace).or_insert(next).to_string()
    };
    records.map(number_of).collect::<Vec<_>>().join(",")
}

fn needs_space_of(node: &Value, volume: &Value, now: Timestamp) -> bool {
    let name = api::PersistentVolume(volume).metadata().name();
    let annotations = api::Node(node).metadata().annotations();
    if !annotations[NODE_GIVE_UP].is_null() {
        return listed(api::Node(node), NODE_GIVE_UP).any(|given_up| given_up == name);
    }

    // A kubelet of an earlier release reports only disk pressure, and only for its own disk.
    let Some(dir) = annotations[VOLUMES_DIR].as_str() else { return false };
    let default_path = format!("{dir}/{name}");
    api::PersistentVolume(volume).spec().local().path() == default_path
        && has_disk_pressure(node)
        && after_release(volume, ANSWER_TIMEOUT).is_some_and(|deadline| deadline <= now)
}

fn after_release(volume: &Value, delay: Duration) -> Option<Timestamp> {
    annotated_time(volume, KEPT_SINCE)?.checked_add(delay).ok()
}

fn has_disk_pressure(node: &Value) -> bool {
    let mut conditions = api::Node(node).status().conditions();
    conditions.any(|it| it.type_() == "DiskPressure" && it.status() == api::ConditionStatus::True)
}

fn event(volume: &CachedObject, kind: EventKind, reason: &'static str, message: String) -> Event {
    let tree = volume.tree();
    let object = api::Object(&tree);
    Event::about(volume, object.api_version(), object.kind(), kind, reason, message)
}
