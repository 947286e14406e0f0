//! The local-path provisioner: backs a claim with a directory on the node of its first Pod.
//!
//! A node publishes its volume directory in an annotation ([`VOLUMES_DIR`]); without it, the node
//! gets no volumes. See [`keeping`], [`record`] and [`removal`] for what becomes of a released
//! volume.
//!
//! A node creates a volume's directory only while the volume is marked [`UNUSED`]. The mark goes
//! when a Pod has run on it, so that lost data is a failed mount and never an empty directory.
//! Clones and volumes on other disks are created earlier: see [`on_node`].

mod keeping;
mod on_node;
mod record;
mod removal;

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::ops::ControlFlow;

use knarr_api_core::ObjectKey;
use knarr_json_core::{Value, json};
use knarr_pod_api_core::kept_volumes::{KEEP_DELETED, KEEP_PARAMETER, RECORDS};
use knarr_pod_api_core::local_volumes::{CloneSource, CreateVolume, NODE_PATH, is_node_path};
use knarr_pod_api_core::storage::{
    LOCAL_PATH_PROVISIONER as PROVISIONER, LOCAL_VOLUME_UNUSED as UNUSED,
    LOCAL_VOLUMES_DIR as VOLUMES_DIR, PROVISIONED_BY, PersistentVolume, PersistentVolumeClaim,
    SELECTED_NODE, StorageClass,
};
use knarr_pod_api_core::volume_snapshots::{CONTENTS, SNAPSHOTS};
use knarr_pod_api_core::volume_transfers::{HOSTNAME_LABEL, host, place};
use knarr_reconcile_core::{
    CUSTOM_KINDS, CachedObject, Controller, Ctx, Delta, Event, EventKind, InformerCache, Key, Plan,
    Wake, Watch, Write,
};
use knarr_views_core as api;
use knarr_views_core::PersistentVolumeMode;

use self::keeping::BY_KEEPING_HOST;
pub(crate) use self::keeping::{expire, is_ephemeral, keep_snapshot, kept_until};
use self::on_node::PROVISIONING;
use self::removal::BY_RELEASED_VOLUME;
use crate::csi::without_finalizer;
use crate::facts::{BY_VOLUME_CLAIM, Phase, Pod};
use crate::fields::{
    NAMESPACES, NODES, PERSISTENT_VOLUME_CLAIMS as CLAIMS, PERSISTENT_VOLUMES as VOLUMES, PODS,
    STORAGE_CLASSES,
};
use crate::local_snapshots::snapshot_source;
use crate::local_transfers;

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "local-path-provisioner",
        user: "system:serviceaccount:kube-system:local-path-provisioner",
        watches: Vec::from([
            Watch::new(CLAIMS, Wake::Itself),
            Watch::new(VOLUMES, Wake::With(keeping::keys_of_volume))
                .with_indexes(&[BY_KEEPING_HOST]),
            Watch::new(CUSTOM_KINDS, Wake::With(keys_of_custom)).with_indexes(&[BY_KEEPING_HOST]),
            Watch::new(NAMESPACES, Wake::Nobody),
            Watch::new(STORAGE_CLASSES, Wake::With(keys_of_class)),
            Watch::new(NODES, Wake::With(keys_of_node)).with_indexes(&[BY_RELEASED_VOLUME]),
            Watch::new(PODS, Wake::With(keys_of_pod)).with_indexes(&[BY_VOLUME_CLAIM]),
        ]),
        reconcile,
    }
}

fn keys_of_node(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let mut keys = removal::keys_of_node(cache, delta);
    keys.extend(delta.new.and_then(|node| keeping::key_of_node(cache, node)));
    keys
}

/// The keys of a kept volume or snapshot, or the claims that restore a VolumeSnapshot.
fn keys_of_custom(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let ObjectKey { namespace, name } = &*delta.latest().key;
    let restores_it = |claim: &&CachedObject| {
        claim.facts::<PersistentVolumeClaim>().snapshot_source.as_deref() == Some(name)
    };

    match delta.resource {
        RECORDS => keeping::keys_of_volume(cache, delta),
        CONTENTS => keeping::keys_of_host(cache, delta),
        SNAPSHOTS => {
            let claims = cache.in_namespace(CLAIMS, namespace).filter(restores_it);
            claims.map(|claim| Key::new(CLAIMS, claim.key.clone())).collect()
        }
        _ => Vec::new(),
    }
}

/// The claims that restore a snapshot. Others change once their class exists.
fn keys_of_class(cache: &InformerCache, _: &Delta<'_>) -> Vec<Key> {
    let is_restore =
        |it: &&CachedObject| it.facts::<PersistentVolumeClaim>().snapshot_source.is_some();
    cache.all(CLAIMS).filter(is_restore).map(|claim| Key::new(CLAIMS, claim.key.clone())).collect()
}

/// The claims of a Pod that has started.
fn keys_of_pod(_: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let started = delta.new.filter(|pod| has_started(pod) && !delta.old.is_some_and(has_started));
    let keys = started.into_iter().flat_map(|pod| {
        let key = |name: &str| Key::new(CLAIMS, ObjectKey::new(&*pod.key.namespace, name));
        Pod::of(pod).claims.iter().map(move |name| key(name))
    });
    keys.collect()
}

/// Whether a Pod with claims has started a container, which implies that its volumes were mounted.
fn has_started(pod: &CachedObject) -> bool {
    let facts = Pod::of(pod);
    let has_container = || {
        let tree = pod.tree();
        let status = api::Pod(&tree).status();
        let mut containers = status.init_container_statuses().chain(status.container_statuses());
        containers.any(|container| !container.container_id().is_empty())
    };
    !facts.claims.is_empty() && (facts.phase == Phase::Running || has_container())
}

/// Removes the [`UNUSED`] mark of a claim's volume once a Pod has run on it.
fn mark_used(cache: &InformerCache, claim: &CachedObject, volume: &CachedObject) -> Plan {
    let mut pods = cache.by_index(PODS, &BY_VOLUME_CLAIM, &claim.key.to_string());
    if annotation(volume, UNUSED).is_empty() || !pods.any(has_started) {
        return Plan::none();
    }
    let mut tree = volume.tree();
    tree["metadata"]["annotations"].as_object_mut().map(|annotations| annotations.remove(UNUSED));
    Plan::writes([Write::put_exact(VOLUMES, volume, "", tree)].into())
}

/// Updates the annotations of a claim's volume.
fn update_marks(cache: &InformerCache, claim: &CachedObject, volume: &CachedObject) -> Plan {
    // Earlier releases did not mark ephemeral volumes, and the claim is gone when it matters.
    if keeping::is_ephemeral(claim)
        && is_ours(volume)
        && annotation(volume, KEEP_DELETED).is_empty()
    {
        let mut tree = volume.tree();
        tree["metadata"]["annotations"][KEEP_DELETED] = "false".into();
        let write = Write::put_exact(VOLUMES, volume, "", tree);
        return Plan::writes([write].into()).again_after(on_node::POLL);
    }
    mark_used(cache, claim, volume)
}

/// The volume of a bound claim. One that was handed back is named after an earlier claim.
pub(crate) fn bound_volume<'a>(
    cache: &'a InformerCache,
    claim: &CachedObject,
) -> Option<&'a CachedObject> {
    let name = &*claim.facts::<PersistentVolumeClaim>().volume;
    let volume = cache.get(VOLUMES, &ObjectKey::new("", name))?;
    let claim_ref = volume.facts::<PersistentVolume>().claim.as_ref()?;
    (*claim_ref.uid == *claim.meta.uid).then_some(volume)
}

pub(crate) fn annotation(object: &CachedObject, name: &str) -> String {
    api::Object(&object.tree()).metadata().annotations()[name]
        .as_str()
        .unwrap_or_default()
        .to_owned()
}

pub(crate) fn is_ours(volume: &CachedObject) -> bool {
    &*volume.facts::<PersistentVolume>().provisioned_by == PROVISIONER
}

pub(crate) fn hostname(node: &CachedObject) -> &str {
    node.meta.labels.get(HOSTNAME_LABEL).unwrap_or(&node.key.name)
}

/// The [`hostname`] of a volume's node.
pub(crate) fn host_of(volume: &CachedObject) -> String {
    host(&volume.tree()).to_owned()
}

fn reconcile(cache: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    if key.resource == VOLUMES {
        return record::reconcile(cache, &key.object, ctx);
    }

    let Some(object) = cache.get(key.resource, &key.object) else { return Plan::none() };
    match key.resource {
        NODES => keeping::reconcile_node(cache, object, ctx.now),
        _ => provision(cache, object, ctx),
    }
}

fn provision(cache: &InformerCache, cached_claim: &CachedObject, ctx: &Ctx<'_>) -> Plan {
    let claim = cached_claim.facts::<PersistentVolumeClaim>();
    let name = format!("pvc-{}", cached_claim.meta.uid);
    if let Some(volume) = cache.get(VOLUMES, &ObjectKey::new("", &*name)) {
        return on_node::finish(cached_claim, update_marks(cache, cached_claim, volume));
    }
    if !cached_claim.meta.has_finalizer(PROVISIONING)
        && let Some(volume) = bound_volume(cache, cached_claim)
    {
        return mark_used(cache, cached_claim, volume);
    }

    if let Some(plan) = on_node::follow_snapshot(cache, cached_claim) {
        return plan;
    }
    let is_wanted = &*claim.provisioner == PROVISIONER && claim.volume.is_empty();
    if !is_wanted || cached_claim.meta.deleting() {
        return on_node::abandon(cache, cached_claim, &name);
    }

    let class = claim.class.as_deref().unwrap_or_default();
    let Some(class) = cache.get(STORAGE_CLASSES, &ObjectKey::new("", class)) else {
        return Plan::none();
    };
    if claim.selected_node.is_empty() {
        return match class.facts::<StorageClass>().waits() {
            true => Plan::none(),
            false => failure(
                cached_claim,
                "the StorageClass needs volumeBindingMode WaitForFirstConsumer",
            ),
        };
    }

    let node = cache.get(NODES, &ObjectKey::new("", &*claim.selected_node));
    let Some(node) = node.filter(|node| !annotation(node, VOLUMES_DIR).is_empty()) else {
        let why = format!("node {:?} has no directory for local volumes", claim.selected_node);
        return reschedule(cached_claim, failure(cached_claim, &why));
    };
    // After a restore the node may still have to remove an earlier directory of this name.
    if removal::is_requested(node, &name) {
        return Plan::none().again_after(on_node::POLL);
    }

    provision_on_node(cache, cached_claim, class, node, name, ctx)
}

fn provision_on_node(
    cache: &InformerCache,
    cached_claim: &CachedObject,
    class: &CachedObject,
    node: &CachedObject,
    name: String,
    ctx: &Ctx<'_>,
) -> Plan {
    let request = match volume_request(cache, cached_claim, class, node, name) {
        Ok(Some(request)) => request,
        Ok(None) => {
            let text = "Assuming an external populator will provision the volume".to_owned();
            return Plan::none().with_event(event(
                cached_claim,
                EventKind::Normal,
                "Provisioning",
                text,
            ));
        }
        // The claim stays with a node that may hold a part of its volume.
        Err(why) if cached_claim.meta.has_finalizer(PROVISIONING) => {
            return failure(cached_claim, &why).back_off(on_node::FIRST_RETRY);
        }
        Err(why) => return reschedule(cached_claim, failure(cached_claim, &why)),
    };

    let plan = create_volume(cached_claim, class, node, &request, ctx);
    match keeping::earlier_volume_warning(cache, cached_claim) {
        Some(warning) => plan.with_event(warning),
        None => plan,
    }
}

/// Creates the PersistentVolume. A clone or a volume with a `nodePath` first needs its directory.
fn create_volume(
    claim: &CachedObject,
    class: &CachedObject,
    node: &CachedObject,
    request: &CreateVolume,
    ctx: &Ctx<'_>,
) -> Plan {
    let CreateVolume { name, node_path, source, .. } = request;
    if node_path.is_none() && source.is_none() {
        let path = format!("{}/{name}", annotation(node, VOLUMES_DIR));
        let mut volume = new_volume(claim, class, node, name, &path);
        volume["metadata"]["annotations"][UNUSED] = "true".into();
        return publish_volume(claim, class, volume);
    }

    match on_node::create(claim, &node.key.name, request, ctx) {
        ControlFlow::Continue((path, warning)) => {
            let plan = publish_volume(claim, class, new_volume(claim, class, node, name, &path));
            warning.into_iter().fold(plan, Plan::with_event)
        }
        ControlFlow::Break(plan) => plan,
    }
}

/// The volume that a claim needs; `None` if a populator provides it.
fn volume_request(
    cache: &InformerCache,
    cached_claim: &CachedObject,
    class: &CachedObject,
    node: &CachedObject,
    name: String,
) -> Result<Option<CreateVolume>, String> {
    let claim = cached_claim.facts::<PersistentVolumeClaim>();
    if claim.terms.volume_mode() != PersistentVolumeMode::Filesystem {
        return Err("only volumeMode Filesystem is supported".to_owned());
    }

    let node_path = class.facts::<StorageClass>().parameters.get(NODE_PATH);
    let node_path = node_path.filter(|path| !path.is_empty()).cloned();
    if !node_path.as_deref().is_none_or(is_node_path) {
        return Err(format!("{NODE_PATH} must be an absolute path below /, without \"..\""));
    }

    let keep = class.facts::<StorageClass>().parameters.get(KEEP_PARAMETER);
    if keep.is_some_and(|keep| keep.parse::<bool>().is_err()) {
        return Err(format!("{KEEP_PARAMETER} must be \"true\" or \"false\""));
    }

    // An empty volume in place of another source would look like lost data.
    let tree = cached_claim.tree();
    let spec = api::PersistentVolumeClaim(&tree).spec();
    let source_kind = if spec.data_source_ref().json().is_object() {
        Some(spec.data_source_ref().kind())
    } else {
        spec.data_source().json().is_object().then(|| spec.data_source().kind())
    };
    let source = match snapshot_source(cache, cached_claim)? {
        Some(handle) => Some(CloneSource { name: handle.name, is_unused: false }),
        None => on_node::clone_source(cache, cached_claim, node)?,
    };
    if let Some(kind) = source_kind.filter(|_| source.is_none()) {
        if matches!(kind, "VolumeSnapshot" | "PersistentVolumeClaim") {
            return Err("a data source must be in the claim's namespace".to_owned());
        }
        return Ok(None);
    }

    let size = claim.terms.size.unsigned_abs();
    Ok(Some(CreateVolume { name, size, node_path, source }))
}

fn event(claim: &CachedObject, kind: EventKind, reason: &'static str, message: String) -> Event {
    Event::about(claim, "v1", "PersistentVolumeClaim", kind, reason, message)
}

fn failure(claim: &CachedObject, why: &str) -> Plan {
    let why = format!("failed to provision volume: {why}");
    Plan::none().with_event(event(claim, EventKind::Warning, "ProvisioningFailed", why))
}

/// Makes the scheduler pick a node again.
fn reschedule(claim: &CachedObject, plan: Plan) -> Plan {
    // Only one node has the snapshot.
    if claim.facts::<PersistentVolumeClaim>().snapshot_source.is_some() {
        return plan.back_off(on_node::FIRST_RETRY);
    }

    let mut tree = match claim.meta.has_finalizer(PROVISIONING) {
        true => without_finalizer(claim, PROVISIONING),
        false => claim.tree(),
    };
    tree["metadata"]["annotations"]
        .as_object_mut()
        .map(|annotations| annotations.remove(SELECTED_NODE));
    plan.then([Write::put_exact(CLAIMS, claim, "", tree)].into())
}

/// Creates a claim's volume, and warns of the class's parameters and options that had no effect.
fn publish_volume(claim: &CachedObject, class: &CachedObject, volume: Value) -> Plan {
    let done = format!(
        "Successfully provisioned volume {}",
        api::PersistentVolume(&volume).metadata().name()
    );
    let done = event(claim, EventKind::Normal, "ProvisioningSucceeded", done);
    let plan = Plan::writes([Write::create(VOLUMES, "", volume)].into()).with_event(done);

    let parameters = class.facts::<StorageClass>().parameters.keys().map(String::as_str);
    let supported = [&[NODE_PATH, KEEP_PARAMETER][..], &local_transfers::PARAMETERS].concat();
    let mut ignored: Vec<&str> = parameters.filter(|name| !supported.contains(name)).collect();
    if !class.facts::<StorageClass>().mount_options.is_empty() {
        ignored.push("mountOptions");
    }
    if ignored.is_empty() {
        return plan;
    }
    let class = &class.key.name;
    let ignored = ignored.join(", ");
    let why =
        format!("StorageClass {class} supports only {}; ignored: {ignored}", supported.join(", "));
    plan.with_event(event(claim, EventKind::Warning, "UnsupportedParameters", why))
}

fn new_volume(
    cached_claim: &CachedObject,
    class: &CachedObject,
    node: &CachedObject,
    name: &str,
    path: &str,
) -> Value {
    let claim = cached_claim.tree();
    let class_tree = class.tree();
    let ObjectKey { namespace, name: claim_name } = &*cached_claim.key;

    let mut annotations = json!({PROVISIONED_BY: PROVISIONER});
    if keeping::is_ephemeral(cached_claim) {
        annotations[KEEP_DELETED] = "false".into();
    } else if let Some(keep) = class.facts::<StorageClass>().parameters.get(KEEP_PARAMETER) {
        annotations[KEEP_DELETED] = keep.as_str().into();
    }

    let mut volume = json!({"apiVersion": "v1", "kind": "PersistentVolume",
    "metadata": {"name": name, "annotations": annotations},
    "spec": {
        "capacity": {"storage": claim["spec"]["resources"]["requests"]["storage"]},
        "accessModes": claim["spec"]["accessModes"],
        "volumeMode": "Filesystem",
        "persistentVolumeReclaimPolicy": class_tree["reclaimPolicy"],
        "storageClassName": class.key.name,
        "claimRef": {"apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "namespace": namespace, "name": claim_name, "uid": cached_claim.meta.uid},
    }});
    place(&mut volume, hostname(node), path);
    volume
}
