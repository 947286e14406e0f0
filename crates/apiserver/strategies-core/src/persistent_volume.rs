//! Validation of PersistentVolumes and PersistentVolumeClaims.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::quantity::Quantity;
use knarr_api_core::{Cause, names};
use knarr_apiserver_context_core::metadata::seconds;
use knarr_apiserver_context_core::object::{remove, set, text};
use knarr_json_core::Value;

use crate::part::Part;
use crate::volume_source::{self, Owner};
use crate::{formats, pod_spec};

const EXPAND_SECRET: &str = "controllerExpandSecretRef";
const CLAIM: &str = "PersistentVolumeClaim";
const ACCESS_MODES: [&str; 4] =
    ["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];
const VOLUME_MODES: [&str; 2] = ["Block", "Filesystem"];
const RECLAIM_POLICIES: [&str; 3] = ["Delete", "Recycle", "Retain"];
const RESIZE_STATES: [&str; 5] = [
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
    "NodeResizePending",
];
/// The source fields of a PersistentVolumeSpec, in upstream's order.
const SOURCES: &str = "hostPath gcePersistentDisk awsElasticBlockStore glusterfs flocker nfs rbd \
quobyte cephfs iscsi cinder fc flexVolume azureFile vsphereVolume photonPersistentDisk \
portworxVolume azureDisk scaleIO local storageos csi";

pub(crate) fn validate_volume(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let spec = Part::root(tree).get("spec");
    let modes = spec.get("accessModes");
    modes.require(out);
    validate_access_modes(&modes, out);

    let capacity = spec.get("capacity");
    capacity.require(out);
    if capacity.get("storage").is_empty() || capacity.entries().count() > 1 {
        out.push(Cause::not_supported(capacity.path(), capacity.value, &["storage"]));
    }
    capacity.entries().for_each(|(_, amount)| validate_positive(&amount, out));

    let policy = spec.get("persistentVolumeReclaimPolicy");
    if !policy.is_empty() && !RECLAIM_POLICIES.contains(&policy.text()) {
        policy.not_supported(&RECLAIM_POLICIES, out);
    }

    let affinity = spec.get("nodeAffinity");
    match affinity.get("required") {
        required if required.is_set() => pod_spec::validate_node_selector(&required, out),
        required if affinity.is_set() => {
            required.required("must specify required node constraints", out);
        }
        _ => {}
    }

    validate_source(&spec, text(tree, "/metadata/name"), out);
    if spec.get("hostPath").get("path").text() == "/" && policy.text() == "Recycle" {
        policy.forbidden("may not be 'recycle' for a hostPath mount of '/'", out);
    }
    validate_classes(&spec, out);
    validate_attributes_class(&spec, live, out);

    if let Some(live) = live {
        validate_volume_update(&spec, live, out);
    }
}

fn validate_volume_update(spec: &Part<'_>, live: &Value, out: &mut Vec<Cause>) {
    // The expansion Secret may be added later.
    let mut source = spec.value.clone();
    if live["spec"]["csi"][EXPAND_SECRET].is_null() && source["csi"].is_object() {
        remove(&mut source, &["csi", EXPAND_SECRET]);
    }
    let is_same = |kind: &str| source.get(kind) == live["spec"].get(kind);
    if !SOURCES.split(' ').all(is_same) {
        let detail = "spec.persistentvolumesource is immutable after creation";
        spec.get("persistentvolumesource").forbidden(detail, out);
    }

    let mode = spec.get("volumeMode").shown_at("volumeMode".into());
    mode.immutable(&live["spec"]["volumeMode"], out);
    if live["spec"]["nodeAffinity"].is_object() {
        let affinity = spec.get("nodeAffinity").shown_at("nodeAffinity".into());
        affinity.immutable(&live["spec"]["nodeAffinity"], out);
    }
}

fn validate_attributes_class(spec: &Part<'_>, live: Option<&Value>, out: &mut Vec<Cause>) {
    let class = spec.get("volumeAttributesClassName");
    if class.is_set() && class.is_empty() {
        class.required("an empty string is disallowed", out);
    }
    if class.is_set() && !spec.get("csi").is_set() {
        spec.get("csi").required("has to be specified when using volumeAttributesClassName", out);
    }
    let had_class = live.is_some_and(|live| live["spec"]["volumeAttributesClassName"].is_string());
    if had_class && !class.is_set() {
        class.forbidden("update from non-nil value to nil is forbidden", out);
    }
}

/// Validates the `inlineVolumeSpec` of a VolumeAttachment.
pub(crate) fn validate_inline_spec(spec: &Part<'_>, out: &mut Vec<Cause>) {
    const CONTEXT: &str = "in the context of inline volumes";
    for field in ["claimRef", "capacity", "nodeAffinity", "storageClassName"] {
        if spec.get(field).is_set() {
            spec.get(field).forbidden(&format!("may not be specified {CONTEXT}"), out);
        }
    }
    if !spec.get("csi").is_set() {
        spec.get("csi").required(&format!("has to be specified {CONTEXT}"), out);
    }

    spec.get("accessModes").require(out);
    validate_access_modes(&spec.get("accessModes"), out);

    let policy = spec.get("persistentVolumeReclaimPolicy");
    let mode = spec.get("volumeMode");
    if !policy.is_empty() && policy.text() != "Retain" {
        policy.forbidden(&format!("may only be Retain {CONTEXT}"), out);
    }
    validate_source(spec, "", out);
    if mode.is_set() && mode.text() != "Filesystem" {
        mode.forbidden(&format!("may not specify volumeMode other than Filesystem {CONTEXT}"), out);
    }
}

/// Keeps `status.lastPhaseTransitionTime` of a PersistentVolume, unless the writer sets it.
pub(crate) fn note_transition(tree: &mut Value, live: Option<&Value>, now: Timestamp) {
    const TIME: &str = "lastPhaseTransitionTime";
    let old = live.map_or(&Value::Null, |live| &live["status"]);
    let given = &tree["status"][TIME];
    if tree["status"]["phase"] != old["phase"] && (given.is_null() || *given == old[TIME]) {
        set(tree, &["status", TIME], seconds(now).into());
    } else if given.is_null() && !old[TIME].is_null() {
        set(tree, &["status", TIME], old[TIME].clone());
    }
}

fn validate_source(spec: &Part<'_>, name: &str, out: &mut Vec<Cause>) {
    let sources = SOURCES.split(' ').map(|name| (name, spec.get(name)));
    let mut given = sources.filter(|(_, part)| part.is_set());
    match given.next() {
        None => spec.required("must specify a volume type", out),
        Some((kind, _)) => volume_source::validate(spec, kind, Owner::PersistentVolume(name), out),
    }
    if spec.get("local").is_set() && !spec.get("nodeAffinity").is_set() {
        spec.get("nodeAffinity").required("Local volume requires node affinity", out);
    }
    given.for_each(|(_, part)| part.forbidden("may not specify more than 1 volume type", out));
}

fn validate_positive(amount: &Part<'_>, out: &mut Vec<Cause>) {
    if formats::quantity(amount.value).is_none_or(|amount| amount <= Quantity::default()) {
        amount.invalid("must be greater than zero", out);
    }
}

fn validate_access_modes(modes: &Part<'_>, out: &mut Vec<Cause>) {
    let texts = modes.texts();
    for mode in texts.iter().filter(|mode| !ACCESS_MODES.contains(&&***mode)) {
        out.push(Cause::not_supported(modes.path(), &mode.as_str().into(), &ACCESS_MODES));
    }
    let (alone, others): (Vec<_>, Vec<_>) =
        texts.iter().partition(|mode| *mode == "ReadWriteOncePod");
    if !alone.is_empty() && others.iter().any(|mode| ACCESS_MODES.contains(&&***mode)) {
        modes.forbidden("may not use ReadWriteOncePod with other access modes", out);
    }
}

fn validate_classes(spec: &Part<'_>, out: &mut Vec<Cause>) {
    for class in ["storageClassName", "volumeAttributesClassName"] {
        spec.get(class).validate_unless_empty(names::dns1123_subdomain, out);
    }
    let mode = spec.get("volumeMode");
    if mode.is_set() && !VOLUME_MODES.contains(&mode.text()) {
        mode.not_supported(&VOLUME_MODES, out);
    }
}

pub(crate) fn validate_claim(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let root = Part::root(tree);
    validate_claim_spec(&root.get("spec"), out);
    let Some(live) = live else { return };

    // A claim stored by an earlier server may have only one of the two data source fields.
    let mut live_with_sources = live.clone();
    prepare_claim(&mut live_with_sources, Some(live));
    let live = &live_with_sources;

    // `volumeName` can be set once, and so can a missing storage class.
    let mut mutable_fields = Vec::new();
    if live["spec"]["volumeName"].as_str().is_none_or(str::is_empty) {
        mutable_fields.push("volumeName");
    }
    if live["spec"]["storageClassName"].is_null() {
        mutable_fields.push("storageClassName");
    }
    if live["status"]["phase"] == "Bound" {
        mutable_fields.extend(["resources", "volumeAttributesClassName"]);
    }

    if spec_without(live, &mutable_fields) != spec_without(tree, &mutable_fields) {
        let detail = "spec is immutable after creation except resources.requests and \
                      volumeAttributesClassName for bound claims";
        root.get("spec").forbidden(detail, out);
    }

    let size = |tree: &Value| formats::quantity(&tree["spec"]["resources"]["requests"]["storage"]);
    let capacity = formats::quantity(&live["status"]["capacity"]["storage"]).unwrap_or_default();
    if let (Some(new), Some(old)) = (size(tree), size(live))
        && new < old
        && new <= capacity
    {
        let requests = root.get("spec").get("resources").get("requests").get("storage");
        requests.forbidden("field can not be less than status.capacity", out);
    }
}

fn spec_without(claim: &Value, omitted: &[&str]) -> knarr_json_core::Map {
    let fields = claim["spec"].as_object().cloned().unwrap_or_default();
    fields.into_iter().filter(|(name, _)| !omitted.contains(&name.as_str())).collect()
}

pub(crate) fn validate_claim_status(status: &Part<'_>, _: &Value, out: &mut Vec<Cause>) {
    let check_amounts = |list: &Part<'_>, out: &mut Vec<Cause>| {
        for (_, amount) in list.entries() {
            if let Some(number) = formats::quantity(amount.value).filter(|it| it.signum() < 0) {
                amount.invalid_as(&number.value().into(), "must be a valid resource quantity", out);
            }
        }
    };
    check_amounts(&status.get("capacity"), out);

    let states = status.get("allocatedResourceStatuses");
    let allocated = status.get("allocatedResources");
    for (name, state) in states.entries() {
        validate_storage_resource(&states, name, out);
        if !RESIZE_STATES.contains(&state.text()) {
            out.push(Cause::not_supported(states.path(), &name.into(), &RESIZE_STATES));
        }
    }

    allocated.entries().for_each(|(name, _)| validate_storage_resource(&allocated, name, out));
    check_amounts(&allocated, out);
}

fn validate_storage_resource(map: &Part<'_>, name: &str, out: &mut Vec<Cause>) {
    if let Err(why) = names::qualified_name(name) {
        map.invalid_as(&name.into(), &why, out);
    } else if formats::is_native(name) && name != "storage" {
        out.push(Cause::not_supported(map.path(), &name.into(), &["storage"]));
    }
}

/// Validates a PersistentVolumeClaimSpec, in a claim or a template.
pub(crate) fn validate_claim_spec(spec: &Part<'_>, out: &mut Vec<Cause>) {
    let modes = spec.get("accessModes");
    if modes.is_empty() {
        modes.required("at least 1 access mode is required", out);
    }
    spec.get("selector").label_selector(out);
    validate_access_modes(&modes, out);

    let size = spec.get("resources").get("requests").get("storage");
    let shown = size.shown_at(format!("{}[storage]", spec.get("resources").path()));
    if shown.require(out) {
        validate_positive(&shown, out);
    }

    validate_classes(spec, out);
    validate_data_sources(spec, out);
}

/// Validates `dataSource` and `dataSourceRef`.
fn validate_data_sources(spec: &Part<'_>, out: &mut Vec<Cause>) {
    let source = spec.get("dataSource");
    let reference = spec.get("dataSourceRef");
    for part in [&source, &reference].into_iter().filter(|part| part.is_set()) {
        let kind = part.get("kind");
        let group = part.get("apiGroup");
        part.get("name").require(out);
        kind.require(out);
        if group.is_empty() && kind.text() != CLAIM {
            let detail = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
            part.invalid_as(kind.value, detail, out);
        }
        group.validate_unless_empty(names::dns1123_subdomain, out);
    }

    reference.get("namespace").validate_unless_empty(names::dns1123_label, out);
    if source.is_set() && !reference.get("namespace").is_empty() {
        let detail = "may not be specified when dataSourceRef.namespace is specified";
        return spec.invalid_as(&knarr_json_core::json!({}), detail, out);
    }

    let same = |field: &str| source.get(field).value == reference.get(field).value;
    let is_same = ["apiGroup", "kind", "name"].iter().all(|field| same(field));
    if source.is_set() && reference.is_set() && !is_same {
        // Upstream shows a value without exported fields here.
        spec.invalid_as(&knarr_json_core::json!({}), "must match dataSourceRef", out);
    }
}

/// Syncs `dataSource` and `dataSourceRef` (KEP-1495), dropping kinds that `dataSource` never
/// supported. Cross-namespace references are behind a disabled gate.
pub(crate) fn prepare_claim(tree: &mut Value, live: Option<&Value>) {
    let had_source = live.is_some_and(has_data_source);
    let Some(spec) = tree["spec"].as_object_mut() else { return };

    let is_cross_namespace = |reference: &Value| !text(reference, "/namespace").is_empty();
    if !had_source && spec.get("dataSourceRef").is_some_and(is_cross_namespace) {
        spec.remove("dataSourceRef");
    }

    // Upstream drops a snapshot without its group too, and the volume then starts empty. Here it
    // stays, so that validation refuses it.
    let is_mistake = |source: &Value| {
        live.is_none() && source["kind"] == "VolumeSnapshot" && text(source, "/apiGroup").is_empty()
    };

    let source = spec.get("dataSource").cloned();
    let reference = spec.get("dataSourceRef").cloned();
    match (source, reference) {
        (Some(source), None)
            if had_source || is_claim_or_snapshot(&source) || is_mistake(&source) =>
        {
            spec.insert("dataSourceRef".to_owned(), source);
        }
        (Some(_), None) => {
            spec.remove("dataSource");
        }
        (None, Some(mut reference)) if !is_cross_namespace(&reference) => {
            remove(&mut reference, &["namespace"]);
            spec.insert("dataSource".to_owned(), reference);
        }
        _ => {}
    }
}

fn has_data_source(claim: &Value) -> bool {
    claim["spec"]["dataSource"].is_object() || claim["spec"]["dataSourceRef"].is_object()
}

fn is_claim_or_snapshot(source: &Value) -> bool {
    let group_kind = (text(source, "/apiGroup"), text(source, "/kind"));
    [("", CLAIM), ("snapshot.storage.k8s.io", "VolumeSnapshot")].contains(&group_kind)
}
