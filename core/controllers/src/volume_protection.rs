//! Storage object in use protection: delays the deletion of volumes and claims that are in use.

use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::{ObjectKey, Resource};
use knarr_json_core::Value;
use knarr_pod_api_core::storage::{PersistentVolume, volume_claim};
use knarr_reconcile_core::{
    Ask, CachedObject, Controller, Ctx, Delta, Index, InformerCache, Key, Plan, Wake, Watch, Write,
};

use crate::facts::{BY_VOLUME_CLAIM, Pod};
use crate::fields::{
    PERSISTENT_VOLUME_CLAIMS as CLAIMS, PERSISTENT_VOLUMES as VOLUMES, PODS, items, text,
};

const VOLUME: &str = "kubernetes.io/pv-protection";
const CLAIM: &str = "kubernetes.io/pvc-protection";
const CLASS: &str = "kubernetes.io/vac-protection";
const CLASSES: Resource = Resource::new("storage.k8s.io/v1", "volumeattributesclasses");
/// Finds volumes and claims by their VolumeAttributesClasses.
const BY_CLASS: Index = Index { name: "attributes class", values: classes };

/// The PVC protection controller.
pub fn claims() -> Controller {
    Controller {
        name: "persistentvolumeclaim-protection-controller",
        user: "system:serviceaccount:kube-system:pvc-protection-controller",
        watches: Vec::from([
            Watch::new(CLAIMS, Wake::Itself),
            Watch::new(PODS, Wake::With(keys_of_pod)).with_indexes(&[BY_VOLUME_CLAIM]),
        ]),
        reconcile: reconcile_claim,
    }
}

/// The PV protection controller.
pub fn volumes() -> Controller {
    Controller {
        name: "persistentvolume-protection-controller",
        user: "system:serviceaccount:kube-system:pv-protection-controller",
        watches: Vec::from([Watch::new(VOLUMES, Wake::Itself)]),
        reconcile: reconcile_volume,
    }
}

/// The VolumeAttributesClass protection controller.
pub fn attributes_classes() -> Controller {
    Controller {
        name: "volumeattributesclass-protection-controller",
        user: "system:serviceaccount:kube-system:volumeattributesclass-protection-controller",
        watches: Vec::from([
            Watch::new(CLASSES, Wake::Itself),
            Watch::new(VOLUMES, Wake::With(keys_of_classes)).with_indexes(&[BY_CLASS]),
            Watch::new(CLAIMS, Wake::With(keys_of_classes)).with_indexes(&[BY_CLASS]),
        ]),
        reconcile: reconcile_class,
    }
}

/// The requested, current and target VolumeAttributesClasses of a volume or claim.
fn classes(row: &CachedObject) -> Vec<String> {
    const FIELDS: [&str; 3] = [
        "/spec/volumeAttributesClassName",
        "/status/currentVolumeAttributesClassName",
        "/status/modifyVolumeStatus/targetVolumeAttributesClassName",
    ];
    let tree = row.tree();
    let mut names: Vec<String> = FIELDS.map(|field| text(&tree, field).to_string()).into();
    names.sort_unstable();
    names.dedup();
    names.retain(|name| !name.is_empty());
    names
}

fn keys_of_classes(_: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let names = delta.rows().flat_map(classes);
    names.map(|name| Key::new(CLASSES, ObjectKey::new("", name))).collect()
}

fn reconcile_class(view: &InformerCache, key: &Key, _: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(CLASSES, &key.object) else { return Plan::none() };
    if !row.meta.deleting() {
        return protect(CLASSES, row, CLASS);
    }
    let is_used = |by| view.by_index(by, &BY_CLASS, &row.key.name).next().is_some();
    match is_used(VOLUMES) || is_used(CLAIMS) {
        true => Plan::none(),
        false => release(CLASSES, row, CLASS),
    }
}

/// The claims of a Pod that is deleted or shut down.
fn keys_of_pod(_: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let has_ended = delta.new.is_none_or(|pod| pod.meta.deleting() && is_shut_down(&pod.tree()));
    let Some(pod) = delta.old.filter(|_| has_ended) else { return Vec::new() };
    let claims = Pod::of(pod).claims.iter();
    claims.map(|name| Key::new(CLAIMS, ObjectKey::new(&*pod.key.namespace, &**name))).collect()
}

/// Whether a Pod is deleted with no grace period left: by its kubelet, or by a force deletion.
fn is_shut_down(pod: &Value) -> bool {
    let metadata = &pod["metadata"];
    metadata["deletionTimestamp"].is_string() && metadata["deletionGracePeriodSeconds"] == 0
}

/// Whether a Pod blocks a claim's deletion. A shut-down Pod does not block its ephemeral claims,
/// because it may itself wait for their deletion (`foregroundDeletion`).
fn keeps(pod: &Value, claim: &str) -> bool {
    let is_shut_down = is_shut_down(pod);
    let mut volumes = items(pod, "/spec/volumes")
        .filter(|volume| !is_shut_down || !volume["ephemeral"].is_object());
    !text(pod, "/spec/nodeName").is_empty()
        && volumes.any(|volume| volume_claim(pod, volume).as_deref() == Some(claim))
}

fn reconcile_claim(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(CLAIMS, &key.object) else { return Plan::none() };
    if !row.meta.deleting() {
        return protect(CLAIMS, row, CLAIM);
    }
    if !row.meta.has_finalizer(CLAIM) {
        return Plan::none();
    }
    let ObjectKey { namespace, name } = &*row.key;
    let own = alloc::format!("{namespace}/{name}");
    // The kubelet does not start a Pod whose claim is being deleted.
    let is_kept_by = |pod: &CachedObject| {
        !Pod::of(pod).node.is_empty() && (!pod.meta.deleting() || keeps(&pod.tree(), name))
    };
    if view.by_index(PODS, &BY_VOLUME_CLAIM, &own).any(is_kept_by) {
        return Plan::none();
    }
    // The cache may miss a newly scheduled Pod: confirm with a live list.
    let ask = Ask::All { resource: PODS, namespace: namespace.clone() };
    let Some(pods) = ctx.answer(&ask) else { return Plan::ask([ask].into()) };
    match items(pods, "").any(|pod| keeps(pod, name)) {
        true => Plan::view_is_behind(),
        false => release(CLAIMS, row, CLAIM),
    }
}

fn reconcile_volume(view: &InformerCache, key: &Key, _: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(VOLUMES, &key.object) else { return Plan::none() };
    match (row.meta.deleting(), &*row.facts::<PersistentVolume>().phase) {
        (false, _) => protect(VOLUMES, row, VOLUME),
        (true, "Bound") => Plan::none(),
        (true, _) => release(VOLUMES, row, VOLUME),
    }
}

/// Adds the protection finalizer if admission has not.
fn protect(resource: Resource, row: &CachedObject, finalizer: &str) -> Plan {
    if row.meta.has_finalizer(finalizer) {
        return Plan::none();
    }
    let all = row.meta.finalizers.iter().map(|own| &**own).chain([finalizer]);
    put(resource, row, all.collect())
}

/// Removes the protection finalizer.
fn release(resource: Resource, row: &CachedObject, finalizer: &str) -> Plan {
    if !row.meta.has_finalizer(finalizer) {
        return Plan::none();
    }
    let others = row.meta.finalizers.iter().map(|own| &**own).filter(|own| *own != finalizer);
    put(resource, row, others.collect())
}

fn put(resource: Resource, row: &CachedObject, finalizers: Vec<&str>) -> Plan {
    let mut tree = row.tree();
    tree["metadata"]["finalizers"] = finalizers.iter().map(ToString::to_string).collect();
    Plan::writes([Write::put_exact(resource, row, "", tree)].into())
}
