//! Creates VolumeSnapshots on the schedule of a StorageClass, and deletes those past its retention.
//!
//! The snapshots are the only state: the next ones are due by the time of the newest. All claims of
//! a class in a namespace get theirs together, so that a Pod's volumes share an instant.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use knarr_api_core::ObjectKey;
use knarr_cron_core::Schedule;
use knarr_json_core::json;
use knarr_pod_api_core::storage::{LOCAL_PATH_PROVISIONER, PersistentVolumeClaim, StorageClass};
use knarr_pod_api_core::volume_snapshots::{SCHEDULED_VOLUME, SNAPSHOTS};
use knarr_reconcile_core::{
    CachedObject, Delta, Event, EventKind, InformerCache, Key, Plan, Write,
};

use super::{CLAIMS, NAMESPACES, STORAGE_CLASSES, Snapshot, namespace_key};
use crate::local_path_provisioner::{annotation, is_ephemeral};

/// A StorageClass's annotation: a cron schedule in UTC. Unlike a parameter, it can be changed.
const SCHEDULE: &str = "local-path.knarr.io/snapshot-schedule";
/// A StorageClass's annotation: how many ready snapshots of each volume stay.
const RETENTION: &str = "local-path.knarr.io/snapshot-retention";
const DEFAULT_RETENTION: usize = 5;
/// The longest wait before the schedule is checked again, since the clock may step.
const RECHECK: Duration = Duration::from_mins(10);
/// Leaves room for the time in a snapshot's name.
const MAX_STEM: usize = 230;

/// A claim's StorageClass, if that is local and has a schedule.
fn scheduled_class<'a>(cache: &'a InformerCache, claim: &CachedObject) -> Option<&'a CachedObject> {
    let name = claim.facts::<PersistentVolumeClaim>().class.as_deref()?;
    cache.get(STORAGE_CLASSES, &ObjectKey::new("", name)).filter(|class| {
        *class.facts::<StorageClass>().provisioner == *LOCAL_PATH_PROVISIONER
            && class.field(&["metadata", "annotations", SCHEDULE]).is_string()
    })
}

/// Whether a claim gets scheduled snapshots.
pub(super) fn covers(cache: &InformerCache, claim: &CachedObject) -> bool {
    scheduled_class(cache, claim).is_some()
}

/// The namespaces with claims of a class that has a schedule.
pub(super) fn keys_of_class(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let Some(class) = delta.new.filter(|class| !annotation(class, SCHEDULE).is_empty()) else {
        return Vec::new();
    };
    let is_of_class = |claim: &&CachedObject| {
        claim.facts::<PersistentVolumeClaim>().class.as_deref() == Some(&class.key.name)
    };
    cache.all(CLAIMS).filter(is_of_class).map(|claim| namespace_key(&claim.key.namespace)).collect()
}

pub(super) fn reconcile(
    cache: &InformerCache,
    namespace: &str,
    snapshots: &[Snapshot<'_>],
    now: Timestamp,
) -> Plan {
    let plans =
        by_class(cache, namespace, snapshots).map(|(class, series)| match settings(class) {
            Ok((schedule, retention)) => follow(&schedule, retention, &series, now),
            Err(why) => {
                Plan { events: series.iter().map(|it| it.warning(&why)).collect(), ..Plan::none() }
            }
        });
    plans.fold(Plan::none(), Plan::after_independent)
}

/// Only the deletions of [`reconcile`].
pub(super) fn expire(cache: &InformerCache, namespace: &str, snapshots: &[Snapshot<'_>]) -> Plan {
    let mut writes = Vec::new();
    for (class, series) in by_class(cache, namespace, snapshots) {
        let Ok((_, retention)) = settings(class) else { continue };
        writes.extend(series.iter().flat_map(|it| it.expired(retention)));
    }
    Plan::writes(writes)
}

/// The classes with a schedule, each with the series of its claims in a namespace.
fn by_class<'a>(
    cache: &'a InformerCache,
    namespace: &'a str,
    snapshots: &[Snapshot<'a>],
) -> impl Iterator<Item = (&'a CachedObject, Vec<Series<'a>>)> + use<'a> {
    let is_terminating =
        cache.get(NAMESPACES, &ObjectKey::new("", namespace)).is_some_and(|it| it.meta.deleting());

    let mut by_class = BTreeMap::new();
    for claim in cache.in_namespace(CLAIMS, namespace).filter(|_| !is_terminating) {
        let is_bound = claim.facts::<PersistentVolumeClaim>().is_bound;
        if let Some(class) = scheduled_class(cache, claim)
            && is_bound
            && !claim.meta.deleting()
            && !is_ephemeral(claim)
        {
            let (_, series) = by_class.entry(&class.key.name).or_insert((class, Vec::new()));
            series.push(Series::of(cache, claim, snapshots));
        }
    }
    by_class.into_values()
}

fn settings(class: &CachedObject) -> Result<(Schedule, usize), String> {
    let invalid = |name, why: &str| format!("{name} of StorageClass {}: {why}", class.key.name);
    let schedule =
        Schedule::parse(&annotation(class, SCHEDULE)).map_err(|why| invalid(SCHEDULE, &why))?;

    let retention = match annotation(class, RETENTION).as_str() {
        "" => Some(DEFAULT_RETENTION),
        text => text.parse().ok().filter(|count| *count > 0),
    };
    Ok((schedule, retention.ok_or_else(|| invalid(RETENTION, "it must be a number above 0"))?))
}

fn follow(schedule: &Schedule, retention: usize, series: &[Series<'_>], now: Timestamp) -> Plan {
    let mut writes: Vec<Write> = series.iter().flat_map(|it| it.expired(retention)).collect();

    let newest = series.iter().filter_map(|it| it.newest).max();
    let first_claim = series.iter().filter_map(|it| it.claim.meta.creation_timestamp).min();
    let due = schedule.next_after(newest.or(first_claim).unwrap_or(now), &TimeZone::UTC);

    // While a node is down, its snapshots must not pile up.
    if due.is_some_and(|due| due <= now) {
        writes.extend(series.iter().filter(|it| !it.has_pending).map(|it| it.create(now)));
    }
    let wait = due.filter(|due| *due > now).map(|due| now.duration_until(due).unsigned_abs());
    let on_refusal = series.first().map(|it| it.warning("failed to write a scheduled snapshot"));
    Plan { on_refusal, ..Plan::writes(writes).again_after(wait.unwrap_or(RECHECK).min(RECHECK)) }
}

/// The scheduled snapshots of a claim's volume. Those of an earlier claim of its name are no part.
struct Series<'a> {
    claim: &'a CachedObject,
    /// When the newest was created.
    newest: Option<Timestamp>,
    has_pending: bool,
    /// Newest first.
    ready: Vec<&'a CachedObject>,
    /// Newest first.
    failed: Vec<&'a CachedObject>,
}

impl<'a> Series<'a> {
    fn of(cache: &InformerCache, claim: &'a CachedObject, all: &[Snapshot<'a>]) -> Self {
        let volume = &*claim.facts::<PersistentVolumeClaim>().volume;
        let is_own = |snapshot: &&Snapshot<'_>| {
            snapshot.object.meta.labels.get(SCHEDULED_VOLUME).is_some_and(|name| name == volume)
        };
        let mut own: Vec<_> = all.iter().filter(is_own).collect();
        // An undo recreates several in one second, in the order of their names.
        let age = |it: &CachedObject| (it.meta.creation_timestamp, it.key.name.clone());
        own.sort_by_cached_key(|snapshot| Reverse(age(snapshot.object)));

        let newest = own.first().and_then(|snapshot| snapshot.object.meta.creation_timestamp);
        let mut series =
            Self { claim, newest, has_pending: false, ready: Vec::new(), failed: Vec::new() };
        for snapshot in own.into_iter().filter(|snapshot| !snapshot.object.meta.deleting()) {
            let status = snapshot.fields.status.as_ref();
            let was_bound =
                status.is_some_and(|it| it.bound_volume_snapshot_content_name.is_some());
            match snapshot.content(cache) {
                Some(content) if content.fields.status.ready_to_use => {
                    series.ready.push(snapshot.object);
                }
                Some(content) if content.is_pending() => series.has_pending = true,
                Some(content) if content.has_failed() => series.failed.push(snapshot.object),
                // Its data may be on a disk that is not mounted, so it stays.
                Some(_) => {}
                None => series.has_pending |= !was_bound,
            }
        }
        series
    }

    /// The newest failed snapshot stays until a later one is ready, because it shows the cause.
    fn expired(&self, retention: usize) -> impl Iterator<Item = Write> {
        let created = |list: &[&CachedObject]| list.first().map(|it| it.meta.creation_timestamp);
        let shown = usize::from(created(&self.failed) > created(&self.ready));

        let expired = self.ready.iter().skip(retention).chain(self.failed.iter().skip(shown));
        // A user may have removed the label, to keep the snapshot.
        expired.map(|snapshot| Write::delete(SNAPSHOTS, snapshot).if_unchanged(snapshot))
    }

    fn create(&self, now: Timestamp) -> Write {
        let ObjectKey { namespace, name } = &*self.claim.key;
        let stem = name[..name.len().min(MAX_STEM)].trim_end_matches('.');
        let volume = &self.claim.facts::<PersistentVolumeClaim>().volume;

        let snapshot = json!({"apiVersion": SNAPSHOTS.api_version, "kind": "VolumeSnapshot",
            "metadata": {"name": format!("{stem}-{}", now.strftime("%Y%m%d-%H%M%S")),
                "namespace": namespace, "labels": {SCHEDULED_VOLUME: volume}},
            "spec": {"source": {"persistentVolumeClaimName": name}}});
        Write::create(SNAPSHOTS, namespace, snapshot)
    }

    fn warning(&self, why: &str) -> Event {
        let kind = "PersistentVolumeClaim";
        Event::about(self.claim, "v1", kind, EventKind::Warning, "SnapshotScheduleFailed", why)
    }
}
