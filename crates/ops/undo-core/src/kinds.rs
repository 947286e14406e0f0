//! The rules of single kinds, such as the fields that cannot simply be written back.

use knarr_history_core::{ObjectRef, configuration};
use knarr_json_core::{Map, Value};
use knarr_pod_api_core::kept_volumes::prepare_claim;
use knarr_views_core::{Job, Object, Pod, ReplicaSet, Secret, Service, ServiceType};

use crate::merge::{assign, unset};
use crate::snapshot;

pub(crate) const CLAIMS: &str = "persistentvolumeclaims";
pub(crate) const DEFINITIONS: &str = "customresourcedefinitions.apiextensions.k8s.io";
pub(crate) const VOLUMES: &str = "persistentvolumes";
pub(crate) const KEPT_VOLUMES: &str = "keptvolumes.storage.knarr.io";
pub(crate) const SNAPSHOTS: &str = "volumesnapshots.snapshot.storage.k8s.io";
pub(crate) const SNAPSHOT_CONTENTS: &str = "volumesnapshotcontents.snapshot.storage.k8s.io";
const TOKEN: &str = "kubernetes.io/service-account-token";

/// The fields in which the API server repeats a Job's UID.
const JOB_UID: [&str; 5] = [
    "/metadata/labels/batch.kubernetes.io~1controller-uid",
    "/metadata/labels/controller-uid",
    "/spec/selector",
    "/spec/template/metadata/labels/batch.kubernetes.io~1controller-uid",
    "/spec/template/metadata/labels/controller-uid",
];
/// The fields that tie a token to its ServiceAccount's UID.
const TOKEN_UID: [&str; 2] = ["/data", "/metadata/annotations/kubernetes.io~1service-account.uid"];
/// The prefixes of the annotations in which controllers keep their state.
const BOOKKEEPING: [&str; 8] = [
    "autoscaling.knarr.io/history",
    "deployment.kubernetes.io/",
    "deprecated.daemonset.template.generation",
    "local-path.knarr.io/",
    "pv.kubernetes.io/",
    "undo.knarr.io/",
    "volume.beta.kubernetes.io/",
    "volume.kubernetes.io/",
];
/// The annotations that change with edits of any field.
const EDIT_RECORDS: [&str; 4] = [
    "deployment.kubernetes.io/revision",
    "deprecated.daemonset.template.generation",
    "kubectl.kubernetes.io/last-applied-configuration",
    "kubernetes.io/change-cause",
];

/// Whether a controller creates an empty one in every namespace.
pub(crate) fn is_default_account(object: &ObjectRef) -> bool {
    object.name == "default" && object.resource() == "serviceaccounts"
}

pub(crate) fn is_token(object: &Value) -> bool {
    Object(object).kind() == "Secret" && Secret(object).type_() == TOKEN
}

pub(crate) fn is_helm_release(object: &Value) -> bool {
    Object(object).kind() == "Secret" && Secret(object).type_() == "helm.sh/release.v1"
}

/// Whether a CRD defines the kind. Kubernetes reserves the other groups, and knarr its own.
pub(crate) fn is_custom(object: &ObjectRef) -> bool {
    let group = object.api_version.split_once('/').map_or("", |(group, _)| group);
    group.contains('.') && !group.ends_with(".k8s.io") && !group.ends_with("knarr.io")
}

/// Whether a recreated object lacks a status that its operator may be unable to work out again.
pub(crate) fn loses_status(object: &ObjectRef, then: &Value) -> bool {
    // Without a status subresource, the creation restores it.
    let mut managers = Object(then).metadata().managed_fields();
    let is_plain_field =
        managers.any(|it| it.subresource().is_empty() && it.fields_v1()["f:status"].is_object());

    let has_status = then["status"].as_object().is_some_and(|status| !status.is_empty());
    is_custom(object) && has_status && !is_plain_field
}

/// Whether deleting an object can delete the data of volumes, or the objects of other users.
pub(crate) fn holds_data(object: &ObjectRef) -> bool {
    let volumes = [CLAIMS, VOLUMES, KEPT_VOLUMES, SNAPSHOTS, SNAPSHOT_CONTENTS];
    let resource = object.resource();
    matches!(resource.as_str(), "namespaces" | DEFINITIONS) || volumes.contains(&resource.as_str())
}

/// The body that creates a deleted object again, without owners.
pub(crate) fn for_creation(object: &ObjectRef, then: &Value) -> Value {
    let mut body = configuration(then);
    // The API server keeps this only for a kind without a status subresource.
    assign(&mut body, "/status", then["status"].clone());
    unset(&mut body, "/metadata/ownerReferences");
    for pointer in uid_fields(object, then) {
        unset(&mut body, pointer);
    }

    match object.resource().as_str() {
        CLAIMS => prepare_claim(&mut body),
        "pods" => {
            unset(&mut body, "/spec/ephemeralContainers");
            if !names_its_node(Pod(then)) {
                unset(&mut body, "/spec/nodeName");
            }
        }
        // It is the rollout history, unless the rollout was incomplete: see `crate::versions`.
        "replicasets.apps" if belongs_to_deployment(ReplicaSet(then)) => {
            body["spec"]["replicas"] = 0.into();
        }
        _ => {}
    }
    body
}

fn belongs_to_deployment(set: ReplicaSet<'_>) -> bool {
    set.metadata().controller().is_some_and(|owner| owner.kind() == "Deployment")
}

/// Whether a Pod's creator chose its node. The scheduler's binding has no field manager.
fn names_its_node(pod: Pod<'_>) -> bool {
    let mut entries = pod.metadata().managed_fields();
    entries.any(|entry| entry.fields_v1()["f:spec"]["f:nodeName"].is_object())
}

/// The fields that are derived from a UID, which a new object does not have.
fn uid_fields(object: &ObjectRef, then: &Value) -> &'static [&'static str] {
    match object.resource().as_str() {
        "jobs.batch" if Job(then).spec().manual_selector() != Some(true) => &JOB_UID,
        "secrets" if is_token(then) => &TOKEN_UID,
        _ => &[],
    }
}

/// The fields that the cluster assigns once.
fn assigned_fields(object: &ObjectRef, then: &Value, now: &Value) -> &'static [&'static str] {
    let has_address =
        |service: &Value| Service(service).spec().type_() != ServiceType::ExternalName;
    match object.resource().as_str() {
        CLAIMS => &["/spec/volumeName", "/spec/storageClassName"],
        "nodes" => &["/spec/podCIDR", "/spec/podCIDRs"],
        // An earlier reference would release the volume, and so delete its data.
        VOLUMES => &["/spec/claimRef"],
        "pods" => &["/spec/nodeName", "/spec/ephemeralContainers"],
        SNAPSHOTS if snapshot::is_of_claim(object, then) => &["/spec/source"],
        "services" if has_address(then) && has_address(now) => {
            &["/spec/clusterIP", "/spec/clusterIPs"]
        }
        _ => &[],
    }
}

/// The configuration of `then`, with what the cluster has since assigned to `now`.
pub(crate) fn for_update(object: &ObjectRef, then: &Value, now: &Value) -> Value {
    let mut desired = configuration(then);

    let is_bookkeeping = |key: &str| BOOKKEEPING.iter().any(|prefix| key.starts_with(prefix));
    let mut annotations = annotations_of(then);
    annotations.retain(|key, _| !is_bookkeeping(key.as_str()));
    annotations
        .extend(annotations_of(now).into_iter().filter(|(key, _)| is_bookkeeping(key.as_str())));
    let annotations = if annotations.is_empty() { Value::Null } else { annotations.into() };
    assign(&mut desired, "/metadata/annotations", annotations);

    let metadata: &[&str] = &["/metadata/finalizers", "/metadata/ownerReferences"];
    for pointer in [metadata, uid_fields(object, then), assigned_fields(object, then, now)].concat()
    {
        assign(&mut desired, pointer, now.pointer(pointer).cloned().unwrap_or_default());
    }
    desired
}

/// An object's configuration with blank [`EDIT_RECORDS`], for comparisons.
pub(crate) fn without_edit_records(object: &Value) -> Value {
    let mut object = configuration(object);
    for key in EDIT_RECORDS {
        object["metadata"]["annotations"][key] = "".into();
    }
    object
}

fn annotations_of(object: &Value) -> Map {
    Object(object).metadata().annotations().as_object().cloned().unwrap_or_default()
}
