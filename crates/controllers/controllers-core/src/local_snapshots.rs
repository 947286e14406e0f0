//! Takes VolumeSnapshots of local volumes.
//!
//! For the driver `knarr.io/local-path`, it does the work of upstream's snapshot controller
//! ([`binding`]) and of a driver's sidecar ([`content`]). It writes what they would write, so
//! upstream's controller can run beside it.
//!
//! All snapshots of a namespace share one key, so that two cannot both take the rest of a quota.

mod binding;
mod content;
mod quota;
mod schedule;

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{ObjectKey, json};
use knarr_pod_api_core::kept_volumes::KEPT_SINCE;
use knarr_pod_api_core::storage::PersistentVolumeClaim;
use knarr_pod_api_core::volume_snapshots::{
    CLASSES, CONTENTS, Handle, SNAPSHOTS, VolumeSnapshot, VolumeSnapshotContent, content_name,
};
use knarr_reconcile_core::{
    CUSTOM_KINDS, CachedObject, Controller, Ctx, Delta, Event, EventKind, Index, InformerCache,
    Key, Plan, Wake, Watch,
};

pub(crate) use self::quota::{add_usage, is_usage_unknown, quota_namespace};
use crate::facts::BY_VOLUME_CLAIM;
use crate::fields::{
    NAMESPACES, NODES, PERSISTENT_VOLUME_CLAIMS as CLAIMS, PERSISTENT_VOLUMES as VOLUMES, PODS,
    RESOURCE_QUOTAS, STORAGE_CLASSES,
};

/// Starts the errors that this controller writes to a status, to tell them from upstream's.
const ERROR_PREFIX: &str = "local-path: ";

/// Local VolumeSnapshotContents by the namespace of their VolumeSnapshot.
pub(crate) const BY_SNAPSHOT_NAMESPACE: Index = Index {
    name: "snapshot namespace",
    values: |object| Vec::from_iter(snapshot_namespace(object)),
};

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "local-snapshot-controller",
        user: "system:serviceaccount:kube-system:local-path-provisioner",
        watches: Vec::from([
            Watch::new(CUSTOM_KINDS, Wake::With(keys_of_custom))
                .with_indexes(&[BY_SNAPSHOT_NAMESPACE]),
            Watch::new(CLAIMS, Wake::With(key_of_claim)),
            Watch::new(RESOURCE_QUOTAS, Wake::With(key_if_it_has_snapshots)),
            Watch::new(STORAGE_CLASSES, Wake::With(schedule::keys_of_class)),
            Watch::new(VOLUMES, Wake::Nobody),
            Watch::new(NAMESPACES, Wake::Nobody),
            Watch::new(NODES, Wake::Nobody),
            Watch::new(PODS, Wake::Nobody).with_indexes(&[BY_VOLUME_CLAIM]),
        ]),
        reconcile,
    }
}

/// The part of the controller that deletes snapshots past their retention. It needs no node, so a
/// simulation can run it.
pub fn retention_controller() -> Controller {
    Controller { reconcile: expire, ..controller() }
}

/// The index sees the objects of all custom kinds.
fn snapshot_namespace(object: &CachedObject) -> Option<String> {
    let is_content =
        object.key.namespace.is_empty() && object.field(&["kind"]) == "VolumeSnapshotContent";
    let content = is_content.then(|| Content::of(object)).filter(|it| it.fields.is_local())?;
    Some(content.fields.spec.volume_snapshot_ref.namespace.into())
}

fn namespace_key(namespace: &str) -> Key {
    Key::new(NAMESPACES, ObjectKey::new("", namespace))
}

fn keys_of_custom(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let object = delta.latest();
    match delta.resource {
        SNAPSHOTS => {
            let content = ObjectKey::new("", Snapshot::of(object).content_name());
            [namespace_key(&object.key.namespace), Key::new(CONTENTS, content)].into()
        }
        CONTENTS => {
            let keys =
                |name: String| [namespace_key(&name), Key::new(CONTENTS, object.key.clone())];
            snapshot_namespace(object).into_iter().flat_map(keys).collect()
        }
        CLASSES => cache.all(SNAPSHOTS).map(|it| namespace_key(&it.key.namespace)).collect(),
        _ => Vec::new(),
    }
}

fn key_if_it_has_snapshots(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let namespace = &delta.latest().key.namespace;
    let snapshot = cache.in_namespace(SNAPSHOTS, namespace).next();
    Vec::from_iter(snapshot.map(|_| namespace_key(namespace)))
}

fn key_of_claim(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let claim = delta.latest();
    if claim.meta.has_finalizer(binding::SNAPSHOTTING) || schedule::covers(cache, claim) {
        return [namespace_key(&claim.key.namespace)].into();
    }
    key_if_it_has_snapshots(cache, delta)
}

/// The plan while the kinds of snapshots are not listed. The engine does not wait for custom kinds.
fn wait_for_lists(cache: &InformerCache) -> Option<Plan> {
    let kinds = [SNAPSHOTS, CONTENTS, CLASSES];
    if !kinds.iter().all(|kind| cache.watches(*kind)) {
        return Some(Plan::none());
    }
    (!kinds.iter().all(|kind| cache.synced(*kind))).then(Plan::cache_is_stale)
}

fn expire(cache: &InformerCache, key: &Key, _: &Ctx<'_>) -> Plan {
    if key.resource != NAMESPACES {
        return Plan::none();
    }

    let namespace = &key.object.name;
    let snapshots: Vec<_> = cache.in_namespace(SNAPSHOTS, namespace).map(Snapshot::of).collect();
    wait_for_lists(cache).unwrap_or_else(|| schedule::expire(cache, namespace, &snapshots))
}

fn reconcile(cache: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    if let Some(plan) = wait_for_lists(cache) {
        return plan;
    }

    if key.resource == CONTENTS {
        let content = Content::find(cache, &key.object.name).filter(|it| it.fields.is_local());
        return content.map_or_else(Plan::none, |it| content::reconcile(cache, &it, ctx));
    }

    let namespace = &key.object.name;
    let snapshots: Vec<_> = cache.in_namespace(SNAPSHOTS, namespace).map(Snapshot::of).collect();
    let scheduled = schedule::reconcile(cache, namespace, &snapshots, ctx.now);
    binding::reconcile(cache, namespace, &snapshots, ctx).after_independent(scheduled)
}

/// A cached VolumeSnapshot.
struct Snapshot<'a> {
    object: &'a CachedObject,
    fields: VolumeSnapshot,
}

impl<'a> Snapshot<'a> {
    fn of(object: &'a CachedObject) -> Self {
        Self { object, fields: json::parse(&object.bytes).unwrap_or_default() }
    }

    fn claim_name(&self) -> Option<&str> {
        self.fields.spec.source.persistent_volume_claim_name.as_deref()
    }

    fn content_name(&self) -> String {
        let named = self.fields.spec.source.volume_snapshot_content_name.clone();
        named.unwrap_or_else(|| content_name(&self.object.meta.uid))
    }

    /// Its local content. Anyone can name a content in a snapshot, so that must refer to it too.
    fn content<'c>(&self, cache: &'c InformerCache) -> Option<Content<'c>> {
        Content::find(cache, &self.content_name()).filter(|content| {
            let reference = &content.fields.spec.volume_snapshot_ref;
            content.fields.is_local() && reference.means(&self.object.key, &self.object.meta.uid)
        })
    }

    fn event(&self, kind: EventKind, reason: &'static str, message: impl Into<String>) -> Event {
        Event::about(self.object, SNAPSHOTS.api_version, "VolumeSnapshot", kind, reason, message)
    }
}

/// A cached VolumeSnapshotContent.
struct Content<'a> {
    object: &'a CachedObject,
    fields: VolumeSnapshotContent,
}

impl<'a> Content<'a> {
    fn of(object: &'a CachedObject) -> Self {
        Self { object, fields: json::parse(&object.bytes).unwrap_or_default() }
    }

    fn find(cache: &'a InformerCache, name: &str) -> Option<Self> {
        cache.get(CONTENTS, &ObjectKey::new("", name)).map(Self::of)
    }

    fn in_namespace(cache: &'a InformerCache, namespace: &str) -> Vec<Self> {
        cache.by_index(CONTENTS, &BY_SNAPSHOT_NAMESPACE, namespace).map(Self::of).collect()
    }

    fn annotation(&self, name: &str) -> Option<String> {
        self.object.field(&["metadata", "annotations", name]).as_str().map(str::to_owned)
    }

    /// Whether it has failed for good.
    fn has_failed(&self) -> bool {
        self.annotation(content::FAILED).is_some()
    }

    /// Whether it is kept since the deletion of its namespace.
    fn is_kept(&self) -> bool {
        self.annotation(KEPT_SINCE).is_some()
    }

    /// Whether its node has yet to take it.
    fn is_pending(&self) -> bool {
        self.fields.data().is_none() && !self.has_failed() && !self.object.meta.deleting()
    }
}

/// The data that a claim is to be restored from; `None` if its source is no VolumeSnapshot.
pub(crate) fn snapshot_source(
    cache: &InformerCache,
    claim: &CachedObject,
) -> Result<Option<Handle>, String> {
    let facts = claim.facts::<PersistentVolumeClaim>();
    let Some(name) = facts.snapshot_source.as_deref() else { return Ok(None) };
    let snapshot = cache.get(SNAPSHOTS, &ObjectKey::new(&*claim.key.namespace, name));
    let snapshot = snapshot.ok_or_else(|| format!("the snapshot {name:?} does not exist"))?;

    // A server that does not know the kind deletes a namespace, and leaves its snapshots.
    let namespace = cache.get(NAMESPACES, &ObjectKey::new("", &*claim.key.namespace));
    if namespace.is_none_or(|it| it.meta.creation_timestamp > snapshot.meta.creation_timestamp) {
        return Err(format!("the snapshot {name:?} is older than its namespace"));
    }

    let content = Snapshot::of(snapshot).content(cache).map(|content| content.fields);
    if let Some(error) = content.as_ref().and_then(|it| it.status.error.as_ref()) {
        return Err(format!("the snapshot {name:?} is not ready: {}", error.message));
    }
    let content = content.filter(|content| content.status.ready_to_use);
    let Some((data, status)) = content.and_then(|it| Some((it.data()?, it.status))) else {
        return Err(format!("the snapshot {name:?} is not ready, or is not of a local volume"));
    };

    let size = status.restore_size.unwrap_or(0);
    if facts.terms.size < size {
        return Err(format!("request at least the {size} bytes of the snapshot {name:?}"));
    }
    Ok(Some(data))
}
