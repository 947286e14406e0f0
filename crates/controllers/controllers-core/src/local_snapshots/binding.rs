//! Gives each VolumeSnapshot of a local volume its VolumeSnapshotContent, and copies its status.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::time::Duration;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::ObjectKey;
use knarr_api_core::quantity::Quantity;
use knarr_gostd_core::duration::parse_nanos;
use knarr_json_core::{Value, json};
use knarr_pod_api_core::kept_volumes::{KEEP_DELETED, unmark};
use knarr_pod_api_core::storage::{
    LOCAL_PATH_PROVISIONER, PersistentVolume, PersistentVolumeClaim,
};
use knarr_pod_api_core::volume_snapshots::{
    CLASSES, CONTENTS, DEFAULT_MAX_PAUSE, LONGEST_PAUSE, SNAPSHOTS,
};
use knarr_reconcile_core::{CachedObject, Ctx, EventKind, InformerCache, Plan, Write};

use super::content::{self, MAX_PAUSE_MS};
use super::quota::{self, Budget};
use super::{CLAIMS, Content, ERROR_PREFIX, NAMESPACES, NODES, Snapshot};
use crate::csi::{with_finalizer, without_finalizer};
use crate::local_path_provisioner::{
    annotation, bound_volume, host_of, hostname, is_ours, keep_snapshot,
};

/// A VolumeSnapshot's finalizer, until its content is deleted and no claim is restored from it.
const FINALIZER: &str = "local-path.knarr.io/snapshot";
/// A claim's finalizer while its volume is being copied.
pub(super) const SNAPSHOTTING: &str = "local-path.knarr.io/snapshotting";
/// The VolumeSnapshotClass that is created for the first snapshot that needs it.
const BUILT_IN_CLASS: &str = "local-path";
const IS_DEFAULT: &str = "snapshot.storage.kubernetes.io/is-default-class";
const MAX_PAUSE: &str = "maxPause";
/// The interval of checks while a snapshot waits for something that wakes no key.
const RECHECK: Duration = Duration::from_secs(5);
/// How long upstream's controller may take to notice a snapshot, if it is installed.
const UNANSWERED: SignedDuration = SignedDuration::from_secs(30);

/// One round over the snapshots of a namespace. Each gets at most one write.
struct Binder<'a> {
    cache: &'a InformerCache,
    ctx: &'a Ctx<'a>,
    budget: Budget,
    writes: Vec<Write>,
    /// The Events and the timer.
    plan: Plan,
    /// The claims that need the finalizer [`SNAPSHOTTING`].
    copied_claims: BTreeSet<String>,
}

pub(super) fn reconcile(
    cache: &InformerCache,
    namespace: &str,
    snapshots: &[Snapshot<'_>],
    ctx: &Ctx<'_>,
) -> Plan {
    let mut binder = Binder {
        cache,
        ctx,
        budget: Budget::of(cache, namespace),
        writes: Vec::new(),
        plan: Plan::none(),
        copied_claims: BTreeSet::new(),
    };
    snapshots.iter().for_each(|snapshot| binder.reconcile(snapshot));

    for claim in cache.in_namespace(CLAIMS, namespace) {
        let is_copied = binder.copied_claims.contains(&claim.key.name);
        let tree = match (is_copied, claim.meta.has_finalizer(SNAPSHOTTING)) {
            (true, false) if !claim.meta.deleting() => with_finalizer(claim, SNAPSHOTTING),
            (false, true) => without_finalizer(claim, SNAPSHOTTING),
            _ => continue,
        };
        binder.writes.push(Write::put_exact(CLAIMS, claim, "", tree));
    }
    binder.plan.then(binder.writes)
}

impl Binder<'_> {
    fn reconcile(&mut self, snapshot: &Snapshot<'_>) {
        let content = snapshot.content(self.cache);
        if snapshot.object.meta.deleting() {
            return self.finalize(snapshot, content.as_ref());
        }

        match content {
            Some(content) => self.follow(snapshot, &content),
            None if self.is_local(snapshot) => {
                if let Err(why) = self.begin(snapshot) {
                    self.report(snapshot, &why);
                }
            }
            None => self.warn_if_unanswered(snapshot),
        }
    }

    fn claim_of(&self, snapshot: &Snapshot<'_>) -> Option<&CachedObject> {
        let key = ObjectKey::new(&*snapshot.object.key.namespace, snapshot.claim_name()?);
        self.cache.get(CLAIMS, &key)
    }

    fn class(&self, name: &str) -> Option<&CachedObject> {
        self.cache.get(CLASSES, &ObjectKey::new("", name))
    }

    /// Whether a snapshot without a content is this controller's.
    fn is_local(&self, snapshot: &Snapshot<'_>) -> bool {
        let class_name = snapshot.fields.spec.volume_snapshot_class_name.as_deref();
        let claim = self.claim_of(snapshot);
        let is_local_claim = claim.is_some_and(|claim| {
            *claim.facts::<PersistentVolumeClaim>().provisioner == *LOCAL_PATH_PROVISIONER
                || bound_volume(self.cache, claim).is_some_and(is_ours)
        });

        snapshot.object.meta.has_finalizer(FINALIZER)
            || is_local_claim
            || class_name.and_then(|name| self.class(name)).is_some_and(is_local_class)
    }

    /// Makes the next write towards a snapshot's content.
    fn begin(&mut self, snapshot: &Snapshot<'_>) -> Result<(), String> {
        let status = snapshot.fields.status.as_ref();
        let was_bound = status.is_some_and(|it| it.bound_volume_snapshot_content_name.is_some());
        // A new content would hold later data under the same name.
        let Some(claim_name) = snapshot.claim_name().filter(|_| !was_bound) else {
            let name = snapshot.content_name();
            return Err(format!("VolumeSnapshotContent {name} is missing, or is another's"));
        };

        let cache = self.cache;
        let claim = cache.get(CLAIMS, &ObjectKey::new(&*snapshot.object.key.namespace, claim_name));
        let claim = claim.filter(|it| !it.meta.deleting() || it.meta.has_finalizer(SNAPSHOTTING));
        let claim = claim.ok_or_else(|| format!("the claim {claim_name:?} does not exist"))?;
        let volume = bound_volume(cache, claim).filter(|volume| is_ours(volume));
        let volume = volume
            .ok_or_else(|| format!("the claim {claim_name:?} is not bound to a local volume"))?;

        let Some(class) = self.choose_class(snapshot)? else {
            self.copied_claims.insert(claim_name.to_owned());
            return Ok(());
        };
        let content = new_content(snapshot, volume, node_of(cache, volume)?, &class)?;
        self.budget.charge(volume.facts::<PersistentVolume>())?;

        self.copied_claims.insert(claim_name.to_owned());
        if !self.prepare(snapshot, class["metadata"]["name"].as_str()) {
            self.writes.push(Write::create(CONTENTS, "", content));
        }
        Ok(())
    }

    /// A snapshot's VolumeSnapshotClass; `None` while that is being created.
    fn choose_class(&mut self, snapshot: &Snapshot<'_>) -> Result<Option<Value>, String> {
        let is_default = |class: &&CachedObject| {
            is_local_class(class) && annotation(class, IS_DEFAULT) == "true"
        };
        let default = self.cache.all(CLASSES).filter(is_default);
        let default = default.max_by_key(|class| class.meta.creation_timestamp);

        let named = snapshot.fields.spec.volume_snapshot_class_name.as_deref();
        let name = named.or(default.map(|class| &*class.key.name)).unwrap_or(BUILT_IN_CLASS);
        match self.class(name) {
            Some(class) if is_local_class(class) => Ok(Some(class.tree())),
            None if name == BUILT_IN_CLASS => {
                let create = Write::create(CLASSES, "", built_in_class(default.is_none()));
                if !self.writes.contains(&create) {
                    self.writes.push(create);
                }
                Ok(None)
            }
            _ => Err(format!(
                "no VolumeSnapshotClass {name:?} has the driver {LOCAL_PATH_PROVISIONER}: leave \
                 volumeSnapshotClassName out"
            )),
        }
    }

    /// Adds the finalizer, and names the class. Returns whether that needs a write.
    fn prepare(&mut self, snapshot: &Snapshot<'_>, class: Option<&str>) -> bool {
        let object = snapshot.object;
        let has_finalizer = object.meta.has_finalizer(FINALIZER);
        let class = class.filter(|_| snapshot.fields.spec.volume_snapshot_class_name.is_none());
        if has_finalizer && class.is_none() {
            return false;
        }

        let mut tree =
            if has_finalizer { object.tree() } else { with_finalizer(object, FINALIZER) };
        if let Some(class) = class {
            tree["spec"]["volumeSnapshotClassName"] = class.into();
        }
        self.writes.push(Write::put_exact(SNAPSHOTS, object, "", tree));
        true
    }

    /// Completes the binding, and copies the content's status.
    fn follow(&mut self, snapshot: &Snapshot<'_>, content: &Content<'_>) {
        let status = &content.fields.status;
        // A node that is down must not hold up the claim's deletion.
        if content.is_pending() && status.error.is_none() {
            self.copied_claims.extend(snapshot.claim_name().map(str::to_owned));
        }
        if self.prepare(snapshot, None) {
            return;
        }

        if content.fields.spec.volume_snapshot_ref.uid.is_empty() || content.is_kept() {
            let mut tree = content.object.tree();
            unmark(&mut tree);
            tree["spec"]["volumeSnapshotRef"]["uid"] = (*snapshot.object.meta.uid).into();
            return self.writes.push(Write::put_exact(CONTENTS, content.object, "", tree));
        }

        let taken_at =
            status.creation_time.and_then(|it| Timestamp::from_nanosecond(it.into()).ok());
        let change = json!({
            "boundVolumeSnapshotContentName": content.object.key.name,
            "readyToUse": status.ready_to_use,
            "creationTime": taken_at.map(|time| format!("{time:.0}")),
            "restoreSize": status.restore_size.map(|size| Quantity::from_bytes(size).to_string()),
            "error": content.object.field(&["status", "error"]),
        });
        self.writes.extend(Write::status(SNAPSHOTS, snapshot.object, &change));
    }

    /// Deletes or keeps the content of a deleted snapshot, and then lets the snapshot go.
    fn finalize(&mut self, snapshot: &Snapshot<'_>, content: Option<&Content<'_>>) {
        let object = snapshot.object;
        if !object.meta.has_finalizer(FINALIZER) {
            return;
        }

        let is_restoring = |claim: &&CachedObject| {
            let claim = claim.facts::<PersistentVolumeClaim>();
            claim.volume.is_empty()
                && !claim.is_deleting
                && claim.snapshot_source.as_deref() == Some(&object.key.name)
        };
        let mut claims = self.cache.in_namespace(CLAIMS, &object.key.namespace);
        let has_data = content.is_some_and(|content| content.fields.status.ready_to_use);
        if let Some(claim) = claims.find(is_restoring).filter(|_| has_data) {
            let message = format!("The claim {:?} has yet to be restored from it", claim.key.name);
            let event = snapshot.event(EventKind::Warning, "SnapshotDeletePending", message);
            return self.plan.events.push(event);
        }

        let doomed = content.filter(|it| {
            it.fields.has_delete_policy() && !it.object.meta.deleting() && !it.is_kept()
        });
        if let Some(plan) = doomed.filter(|_| has_data).and_then(|it| self.keep(it)) {
            self.plan = core::mem::replace(&mut self.plan, Plan::none()).after_independent(plan);
            return;
        }

        self.writes.push(match doomed {
            Some(content) => Write::delete(CONTENTS, content.object).if_unchanged(content.object),
            None => Write::put_exact(SNAPSHOTS, object, "", without_finalizer(object, FINALIZER)),
        });
    }

    /// Begins to keep a content that would be deleted along with its namespace.
    fn keep(&self, content: &Content<'_>) -> Option<Plan> {
        let name = &*content.fields.spec.volume_snapshot_ref.namespace;
        let namespace = self.cache.get(NAMESPACES, &ObjectKey::new("", name));
        // A content that names its data only shares it with the one that has taken it.
        let is_due =
            namespace.is_none_or(|it| it.meta.deleting()) && content.fields.volume().is_some();
        is_due.then(|| keep_snapshot(self.cache, content.object, self.ctx))?
    }

    /// Reports why a snapshot cannot be taken now.
    fn report(&mut self, snapshot: &Snapshot<'_>, why: &str) {
        self.plan.retry_after = Some(RECHECK);
        let message = format!("{ERROR_PREFIX}{why}");
        let status = snapshot.fields.status.as_ref();
        let current = status.and_then(|status| Some(&status.error.as_ref()?.message));
        if current == Some(&message) {
            return;
        }

        // Upstream's controller would write its own error again, without end.
        if current.is_none_or(|current| current.starts_with(ERROR_PREFIX)) {
            let change = content::error_status(&message, self.ctx.now);
            self.writes.extend(Write::status(SNAPSHOTS, snapshot.object, &change));
        }
        self.plan.events.push(snapshot.event(EventKind::Warning, "SnapshotPending", why));
    }

    fn warn_if_unanswered(&mut self, snapshot: &Snapshot<'_>) {
        let created = snapshot.object.meta.creation_timestamp.unwrap_or(self.ctx.now);
        if snapshot.fields.status.is_some() {
            return;
        }
        if self.ctx.now.duration_since(created) < UNANSWERED {
            self.plan.retry_after = Some(RECHECK);
            return;
        }

        let message = "Its source is missing, or is no local volume. The volume of a CSI driver \
            needs upstream's snapshot controller, and the driver's csi-snapshotter";
        self.plan.events.push(snapshot.event(EventKind::Warning, "NoSnapshotController", message));
    }
}

fn is_local_class(class: &CachedObject) -> bool {
    class.field(&["driver"]) == LOCAL_PATH_PROVISIONER
}

fn built_in_class(is_default: bool) -> Value {
    json!({"apiVersion": CLASSES.api_version, "kind": "VolumeSnapshotClass",
        "metadata": {"name": BUILT_IN_CLASS, "annotations": {IS_DEFAULT: is_default.to_string()}},
        "driver": LOCAL_PATH_PROVISIONER, "deletionPolicy": "Delete"})
}

/// The name of a volume's Node.
fn node_of<'a>(cache: &'a InformerCache, volume: &CachedObject) -> Result<&'a str, String> {
    let host = host_of(volume);
    let nodes = cache.all(NODES).filter(|node| hostname(node) == host);
    // A node can take another's hostname label, but not its name.
    let node = nodes.min_by_key(|node| (node.key.name != host, node.meta.creation_timestamp));
    node.map(|node| &*node.key.name).ok_or_else(|| format!("its node {host:?} does not exist"))
}

/// The longest pause that a VolumeSnapshotClass allows.
fn max_pause(class: &Value) -> Result<Duration, String> {
    let mut parameters = class["parameters"].as_object().into_iter().flatten();
    if let Some((name, _)) = parameters.find(|(name, _)| **name != *MAX_PAUSE) {
        return Err(format!("its class has the parameter {name:?}; only {MAX_PAUSE} is supported"));
    }

    let Some(text) = class["parameters"][MAX_PAUSE].as_str() else { return Ok(DEFAULT_MAX_PAUSE) };
    let pause = parse_nanos(text).and_then(|nanos| nanos.try_into().ok()).map(Duration::from_nanos);
    let pause = pause.filter(|pause| (Duration::from_millis(1)..=LONGEST_PAUSE).contains(pause));
    pause.ok_or_else(|| format!("its class's {MAX_PAUSE} must be a duration from 1ms to 60s"))
}

fn new_content(
    snapshot: &Snapshot<'_>,
    volume: &CachedObject,
    node: &str,
    class: &Value,
) -> Result<Value, String> {
    let ObjectKey { namespace, name } = &*snapshot.object.key;
    let mut annotations = quota::annotations(volume.facts::<PersistentVolume>());
    annotations[MAX_PAUSE_MS] = max_pause(class)?.as_millis().to_string().into();
    // The setting outlives the volume.
    if let Ok(setting) = annotation(volume, KEEP_DELETED).parse::<bool>() {
        annotations[KEEP_DELETED] = setting.to_string().into();
    }

    Ok(json!({"apiVersion": CONTENTS.api_version, "kind": "VolumeSnapshotContent",
    "metadata": {"name": snapshot.content_name(), "annotations": annotations,
        "finalizers": [content::FINALIZER]},
    "spec": {
        "driver": LOCAL_PATH_PROVISIONER,
        "deletionPolicy": class["deletionPolicy"],
        "volumeSnapshotClassName": class["metadata"]["name"],
        "source": {"volumeHandle": format!("{node}/{}", volume.key.name)},
        "sourceVolumeMode": "Filesystem",
        "volumeSnapshotRef": {"apiVersion": SNAPSHOTS.api_version, "kind": "VolumeSnapshot",
            "namespace": namespace, "name": name, "uid": snapshot.object.meta.uid},
    }}))
}
