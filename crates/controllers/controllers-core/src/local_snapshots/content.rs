//! Has a VolumeSnapshotContent's node take, check and remove its data.
//!
//! A snapshot that its node has failed to take is not tried again, because each attempt may pause
//! the Pods. One that has run out of space before the pause is.

use alloc::borrow::ToOwned;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::ops::ControlFlow::{self, Break, Continue};
use core::time::Duration;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::ObjectKey;
use knarr_json_core::{Value, from_value, json};
use knarr_pod_api_core::local_volumes::CloneSource;
use knarr_pod_api_core::storage::LOCAL_VOLUME_UNUSED;
use knarr_pod_api_core::volume_snapshots::{
    CONTENTS, DEFAULT_MAX_PAUSE, Handle, MAX_GROUP, NewSnapshot, SNAPSHOT_PATH, SNAPSHOTS,
    SnapshotInfo, SnapshotRequest, SnapshotState,
};
use knarr_reconcile_core::{Ask, CachedObject, Ctx, EventKind, InformerCache, Plan, Write};
use knarr_views_core as api;

use super::{CLAIMS, Content, ERROR_PREFIX, NODES, PODS, Snapshot, VOLUMES, quota};
use crate::csi::{with_finalizer, without_finalizer};
use crate::facts::{BY_VOLUME_CLAIM, Pod};
use crate::local_path_provisioner::{annotation, bound_volume, expire, is_ephemeral, is_ours};

/// Upstream's finalizer, which its controller adds and a driver's sidecar removes.
pub(super) const FINALIZER: &str =
    "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection";
/// A content's annotation: why its node has failed to take it.
pub(super) const FAILED: &str = "local-path.knarr.io/failed";
/// A content's annotation: the longest pause that its class allowed.
pub(super) const MAX_PAUSE_MS: &str = "local-path.knarr.io/max-pause-ms";
/// How long a snapshot waits for those of its Pods' other volumes.
const GATHER: SignedDuration = SignedDuration::from_secs(5);
/// Likewise for those that exist, and have no content yet. A busy API server delays that.
const GATHER_CONTENTS: SignedDuration = SignedDuration::from_secs(60);
const POLL: Duration = Duration::from_millis(250);
/// The first delay after a request has failed.
const FIRST_RETRY: Duration = Duration::from_secs(1);
/// The first delay after a copy has run out of space.
const FIRST_NEW_ATTEMPT: Duration = Duration::from_secs(15);
/// The longest message of a node that is stored.
const MAX_MESSAGE: usize = 1000;

/// The status of a snapshot or content that is not ready.
pub(super) fn error_status(message: &str, now: Timestamp) -> Value {
    json!({"readyToUse": false, "error": {"message": message, "time": format!("{now:.0}")}})
}

struct Sidecar<'a> {
    cache: &'a InformerCache,
    content: &'a Content<'a>,
    /// The VolumeSnapshot that it is bound to.
    snapshot: Option<Snapshot<'a>>,
    ctx: &'a Ctx<'a>,
}

pub(super) fn reconcile(cache: &InformerCache, content: &Content<'_>, ctx: &Ctx<'_>) -> Plan {
    let reference = &content.fields.spec.volume_snapshot_ref;
    let snapshot = cache.get(SNAPSHOTS, &reference.key()).filter(|it| it.meta.uid == reference.uid);
    let sidecar = Sidecar { cache, content, snapshot: snapshot.map(Snapshot::of), ctx };

    let (Break(plan) | Continue(plan)) = sidecar.reconcile();
    plan
}

/// Breaks with the plan that has to run first.
type Step<T = Plan> = ControlFlow<Plan, T>;

impl Sidecar<'_> {
    fn reconcile(&self) -> Step {
        let Content { object, fields } = self.content;
        if object.meta.deleting() {
            return self.finalize();
        }
        if !object.meta.has_finalizer(FINALIZER) {
            return Continue(self.update(with_finalizer(object, FINALIZER)));
        }
        if self.snapshot.is_none() && self.content.is_kept() && fields.has_delete_policy() {
            return Continue(expire(object, self.ctx));
        }
        self.delete_if_orphaned()?;

        match (self.content.annotation(FAILED), fields.data(), fields.volume()) {
            (Some(why), ..) => Continue(self.report(&why)),
            (None, Some(data), _) => self.check(&data),
            (None, None, Some(volume)) => self.take(&volume),
            (None, None, None) => Continue(self.report("its handle must have the form NODE/NAME")),
        }
    }

    fn update(&self, tree: Value) -> Plan {
        Plan::writes([Write::put_exact(CONTENTS, self.content.object, "", tree)].into())
    }

    /// A tenant can remove a snapshot's finalizer, and would be left with data that it cannot
    /// delete.
    fn delete_if_orphaned(&self) -> Step<()> {
        let Content { object, fields } = self.content;
        let reference = &fields.spec.volume_snapshot_ref;
        if self.snapshot.is_some() || fields.volume().is_none() || !fields.has_delete_policy() {
            return Continue(());
        }

        let ask = Ask::get(SNAPSHOTS, reference.key());
        let Some(live) = self.ctx.answer(&ask) else { return Break(Plan::ask([ask].into())) };
        if api::Object(live).metadata().uid() == Some(&reference.uid) {
            return Break(Plan::cache_is_stale());
        }
        Break(Plan::writes([Write::delete(CONTENTS, object).if_unchanged(object)].into()))
    }

    /// Sends a request to a node. The error is that of a node that has not answered it.
    fn ask(&self, node: &str, request: &SnapshotRequest) -> Step<Result<SnapshotState, String>> {
        if self.cache.get(NODES, &ObjectKey::new("", node)).is_none() {
            return Continue(Err(format!("its node {node:?} does not exist")));
        }

        // The request may have gained a member meanwhile, but the answer is about the first.
        let path = format!("/api/v1/nodes/{node}/proxy{SNAPSHOT_PATH}");
        let body = json!(request);
        let is_same =
            |ask: &Ask| matches!(ask, Ask::Post { body: sent, .. } if sent["verb"] == body["verb"]);
        let Some((_, answer)) = self.ctx.answers.iter().find(|(ask, _)| is_same(ask)) else {
            return Break(Plan::ask([Ask::Post { path, body }].into()));
        };

        let status = api::Status(answer);
        Continue(from_value(answer.clone()).map_err(|_| match status.code() {
            Some(404) => format!("snapshots need a newer knarr on node {node:?}"),
            _ => format!("node {node:?} does not answer: {}", status.message()),
        }))
    }

    fn take(&self, volume: &Handle) -> Step {
        if !self.claim_has(&volume.name) {
            return self.end_without_claim(volume);
        }
        let others = self.other_claims(&volume.name);
        let snapshots = self.group(volume, &others);

        let created = self.content.object.meta.creation_timestamp.unwrap_or_default();
        let patience = if self.awaits_content(&others) { GATHER_CONTENTS } else { GATHER };
        if snapshots.len() <= others.len() && self.ctx.now.duration_since(created).abs() < patience
        {
            return Continue(Plan::none().again_after(POLL));
        }

        let max_pause_ms = self.content.annotation(MAX_PAUSE_MS).and_then(|ms| ms.parse().ok());
        let max_pause_ms = max_pause_ms.unwrap_or(DEFAULT_MAX_PAUSE.as_secs() * 1000);
        let state = self.ask(&volume.node, &SnapshotRequest::Take { snapshots, max_pause_ms })?;

        Continue(match state {
            Ok(SnapshotState::Ready(info)) => self.report_taken(volume, &info, &others),
            Ok(SnapshotState::Failed(why)) => self.fail(&why),
            Ok(SnapshotState::Pending | SnapshotState::Absent) => Plan::none().again_after(POLL),
            Ok(SnapshotState::Postponed(why)) => self.report(&why).back_off(FIRST_NEW_ATTEMPT),
            Err(why) => self.report(&why).back_off(FIRST_RETRY),
        })
    }

    /// Whether one of these claims has a snapshot that has yet to get its content.
    fn awaits_content(&self, others: &BTreeMap<String, String>) -> bool {
        let namespace = &self.content.fields.spec.volume_snapshot_ref.namespace;
        self.cache.in_namespace(SNAPSHOTS, namespace).map(Snapshot::of).any(|snapshot| {
            others.values().any(|claim| snapshot.claim_name() == Some(claim))
                && !snapshot.object.meta.deleting()
                && snapshot.content(self.cache).is_none()
        })
    }

    /// Whether the snapshot's claim is still bound to a volume.
    fn claim_has(&self, volume: &str) -> bool {
        let claim = self.snapshot.as_ref().and_then(|snapshot| {
            let key = ObjectKey::new(&*snapshot.object.key.namespace, snapshot.claim_name()?);
            self.cache.get(CLAIMS, &key)
        });
        claim.and_then(|it| bound_volume(self.cache, it)).is_some_and(|it| it.key.name == volume)
    }

    /// Takes no snapshot, because the volume may be another tenant's by now. The node may have one.
    fn end_without_claim(&self, volume: &Handle) -> Step {
        let name = self.content.object.key.name.clone();
        Continue(match self.ask(&volume.node, &SnapshotRequest::Get { name })? {
            Ok(SnapshotState::Ready(info)) => self.report_taken(volume, &info, &BTreeMap::new()),
            Ok(SnapshotState::Failed(why)) | Err(why) => self.report(&why).back_off(FIRST_RETRY),
            Ok(_) => self.fail("its claim was deleted before the node took it"),
        })
    }

    fn fail(&self, why: &str) -> Plan {
        let mut tree = self.content.object.tree();
        tree["metadata"]["annotations"][FAILED] = bounded(why).into();
        self.update(tree)
    }

    /// The other local claims of the Pods that use the snapshot's claim, and of their other Pods,
    /// by the names of their volumes.
    fn other_claims(&self, volume: &str) -> BTreeMap<String, String> {
        let namespace = &*self.content.fields.spec.volume_snapshot_ref.namespace;
        let first = self.snapshot.as_ref().and_then(Snapshot::claim_name);
        let mut pending = Vec::from_iter(first);
        let mut seen = BTreeSet::from_iter(first);

        let mut claims = BTreeMap::new();
        while let Some(name) = pending.pop() {
            let key = ObjectKey::new(namespace, name);
            let claim = self.cache.get(CLAIMS, &key).filter(|claim| !is_ephemeral(claim));
            let bound = claim.and_then(|claim| bound_volume(self.cache, claim));
            let Some(bound) = bound.filter(|bound| is_ours(bound)) else { continue };
            claims.insert(bound.key.name.clone(), name.to_owned());

            let pods = self.cache.by_index(PODS, &BY_VOLUME_CLAIM, &key.to_string());
            let names = pods.map(Pod::of).filter(|pod| !pod.finished()).flat_map(|pod| &pod.claims);
            pending.extend(names.map(|name| &**name).filter(|name| seen.insert(name)));
        }
        claims.remove(volume);
        claims
    }

    /// This snapshot, and a pending one for each of the other volumes that has one.
    fn group(&self, volume: &Handle, others: &BTreeMap<String, String>) -> Vec<NewSnapshot> {
        let member = |content: &Content<'_>, volume: &str| {
            let cached = self.cache.get(VOLUMES, &ObjectKey::new("", volume));
            let is_unused = |it: &CachedObject| !annotation(it, LOCAL_VOLUME_UNUSED).is_empty();
            let source =
                CloneSource { name: volume.to_owned(), is_unused: cached.is_some_and(is_unused) };
            NewSnapshot { name: content.object.key.name.clone(), source }
        };

        let namespace = &self.content.fields.spec.volume_snapshot_ref.namespace;
        let mut pending = Content::in_namespace(self.cache, namespace);
        pending.retain(Content::is_pending);
        let of_others = others.keys().filter_map(|name| {
            let handle = Some(Handle { node: volume.node.clone(), name: name.clone() });
            pending.iter().find(|it| it.fields.volume() == handle).map(|it| member(it, name))
        });
        [member(self.content, &volume.name)].into_iter().chain(of_others).take(MAX_GROUP).collect()
    }

    fn report_taken(
        &self,
        volume: &Handle,
        info: &SnapshotInfo,
        others: &BTreeMap<String, String>,
    ) -> Plan {
        let handle =
            Handle { node: volume.node.clone(), name: self.content.object.key.name.clone() };
        let mut plan = self.report_ready(&handle, info);
        let Some(snapshot) = &self.snapshot else { return plan };

        let message =
            format!("Took the snapshot; its writers were paused for {} ms", info.pause_ms);
        plan.events.push(snapshot.event(EventKind::Normal, "SnapshotReady", message));

        let left_out = others.iter().filter(|(volume, _)| !info.volumes.contains(volume));
        let left_out: Vec<&str> = left_out.map(|(_, claim)| claim.as_str()).collect();
        if !left_out.is_empty() {
            let message = format!(
                "Its Pods also use claims that have no snapshot of this instant: {}. Create the \
                 VolumeSnapshots of all these claims together",
                left_out.join(", ")
            );
            plan.events.push(snapshot.event(EventKind::Warning, "PartialSnapshot", message));
        }
        plan
    }

    fn report_ready(&self, data: &Handle, info: &SnapshotInfo) -> Plan {
        // Most file systems do not enforce a volume's size.
        let bytes = i64::try_from(info.bytes).unwrap_or(i64::MAX);
        let change = json!({
            "snapshotHandle": format!("{}/{}", data.node, data.name),
            "creationTime": info.taken_at,
            "restoreSize": bytes.max(quota::volume_size(self.content)),
            "readyToUse": true,
            "error": null,
        });

        let write = Write::status(CONTENTS, self.content.object, &change);
        Plan { soft_state: Some(true.into()), ..Plan::writes(write.into_iter().collect()) }
    }

    /// Checks once after each start that the data exists. A restore brings back only the object.
    fn check(&self, data: &Handle) -> Step {
        let is_ready = self.content.fields.status.ready_to_use;
        if is_ready && self.ctx.soft_state.is_some() {
            return Continue(Plan { soft_state: Some(true.into()), ..Plan::none() });
        }

        let plan = match self.ask(&data.node, &SnapshotRequest::Get { name: data.name.clone() })? {
            Ok(SnapshotState::Ready(info)) => return Continue(self.report_ready(data, &info)),
            Ok(SnapshotState::Pending | SnapshotState::Absent) => {
                self.report(&format!("its data is missing on node {:?}", data.node))
            }
            _ if is_ready => Plan::none(),
            Ok(SnapshotState::Failed(why) | SnapshotState::Postponed(why)) | Err(why) => {
                self.report(&why)
            }
        };
        Continue(plan.back_off(FIRST_RETRY))
    }

    /// Removes the data of a deleted content, once its snapshot is deleted too.
    fn finalize(&self) -> Step {
        let Content { object, fields } = self.content;
        let is_in_use = self.snapshot.as_ref().is_some_and(|it| !it.object.meta.deleting());
        if is_in_use || !object.meta.has_finalizer(FINALIZER) {
            return Continue(Plan::none());
        }

        let partial = || Some(Handle { name: object.key.name.clone(), ..fields.volume()? });
        // If the node was deleted, nothing can remove the data.
        let has_node =
            |data: &Handle| self.cache.get(NODES, &ObjectKey::new("", &*data.node)).is_some();
        let data = fields.data().or_else(partial).filter(has_node);

        if let Some(Handle { node, name }) = data.filter(|_| fields.has_delete_policy()) {
            match self.ask(&node, &SnapshotRequest::Remove { name })? {
                Ok(SnapshotState::Absent) => {}
                Ok(SnapshotState::Failed(why)) | Err(why) => {
                    let why = format!("failed to remove its data: {why}");
                    return Continue(self.report(&why).back_off(FIRST_RETRY));
                }
                Ok(_) => return Continue(Plan::none().again_after(POLL)),
            }
        }
        Continue(self.update(without_finalizer(object, FINALIZER)))
    }

    /// Writes an error to the status, unless it is there.
    fn report(&self, why: &str) -> Plan {
        let message = format!("{ERROR_PREFIX}{}", bounded(why));
        let current = self.content.fields.status.error.as_ref();
        if current.is_some_and(|error| error.message == message) {
            return Plan::none();
        }

        let write =
            Write::status(CONTENTS, self.content.object, &error_status(&message, self.ctx.now));
        let mut plan = Plan::writes(write.into_iter().collect());
        let warning =
            |it: &Snapshot<'_>| it.event(EventKind::Warning, "SnapshotFailed", bounded(why));
        plan.events.extend(self.snapshot.as_ref().map(warning));
        plan
    }
}

fn bounded(message: &str) -> &str {
    &message[..message.floor_char_boundary(MAX_MESSAGE)]
}
