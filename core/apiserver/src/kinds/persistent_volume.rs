//! Validation of PersistentVolumes and PersistentVolumeClaims.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::quantity::Quantity;
use knarr_api_core::{Cause, names};
use serde_json::Value;

use super::formats;
use super::part::Part;
use crate::object::text;

const EXPAND_SECRET: &str = "controllerExpandSecretRef";
const CLAIM: &str = "PersistentVolumeClaim";
const ACCESS_MODES: [&str; 4] =
    ["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];
const VOLUME_MODES: [&str; 2] = ["Block", "Filesystem"];
const RECLAIM_POLICIES: [&str; 3] = ["Delete", "Recycle", "Retain"];
/// What of a PersistentVolumeSpec says where the volume is, in upstream's order.
const SOURCES: &str = "hostPath gcePersistentDisk awsElasticBlockStore glusterfs flocker nfs rbd \
quobyte cephfs iscsi cinder fc flexVolume azureFile vsphereVolume photonPersistentDisk \
portworxVolume azureDisk scaleIO local storageos csi";

pub(super) fn volume(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let spec = Part::root(tree).get("spec");
    let modes = spec.get("accessModes");
    modes.must_be(out);
    access_modes(&modes, out);
    let capacity = spec.get("capacity");
    capacity.must_be(out);
    if capacity.get("storage").is_empty() || capacity.entries().count() > 1 {
        out.push(Cause::not_supported(capacity.path(), capacity.value, &["storage"]));
    }
    capacity.entries().for_each(|(_, amount)| positive(&amount, out));
    let policy = spec.get("persistentVolumeReclaimPolicy");
    if !policy.is_empty() && !RECLAIM_POLICIES.contains(&policy.text()) {
        policy.not_supported(&RECLAIM_POLICIES, out);
    }
    source(&spec, out);
    if spec.get("hostPath").get("path").text() == "/" && policy.text() == "Recycle" {
        policy.forbidden("may not be 'recycle' for a hostPath mount of '/'", out);
    }
    classes(&spec, out);
    if let Some(live) = live {
        // A Secret for expansion may come later.
        let mut source = tree["spec"].clone();
        if live["spec"]["csi"][EXPAND_SECRET].is_null() && source["csi"].is_object() {
            crate::object::remove(&mut source, &["csi", EXPAND_SECRET]);
        }
        let is_same = |kind: &str| source.get(kind) == live["spec"].get(kind);
        if !SOURCES.split(' ').all(is_same) {
            let why = "spec.persistentvolumesource is immutable after creation";
            spec.get("persistentvolumesource").forbidden(why, out);
        }
        let mode = spec.get("volumeMode").shown_at("volumeMode".into());
        mode.immutable(&live["spec"]["volumeMode"], out);
        if live["spec"]["nodeAffinity"].is_object() {
            let affinity = spec.get("nodeAffinity").shown_at("nodeAffinity".into());
            affinity.immutable(&live["spec"]["nodeAffinity"], out);
        }
    }
}

fn source(spec: &Part<'_>, out: &mut Vec<Cause>) {
    let sources = SOURCES.split(' ').map(|name| (name, spec.get(name)));
    let mut set = sources.filter(|(_, part)| part.is_set());
    match set.next() {
        None => spec.required("must specify a volume type", out),
        Some(("hostPath", part)) => {
            if part.get("path").must_be(out) {
                formats::no_backsteps(&part.get("path"), out);
            }
        }
        Some(("local", part)) => {
            if part.get("path").must_be(out) {
                formats::no_backsteps(&part.get("path"), out);
            }
            if !spec.get("nodeAffinity").is_set() {
                let affinity = spec.get("nodeAffinity");
                affinity.required("Local volume requires node affinity", out);
            }
        }
        Some(("nfs", part)) => {
            part.get("server").must_be(out);
            part.get("path").must_be(out);
            if !part.get("path").text().starts_with('/') {
                part.get("path").invalid("must be an absolute path", out);
            }
        }
        Some(("csi", part)) => {
            part.get("driver").must_be(out);
            part.get("volumeHandle").must_be(out);
        }
        Some(_) => {}
    }
    set.for_each(|(_, part)| part.forbidden("may not specify more than 1 volume type", out));
}

fn positive(amount: &Part<'_>, out: &mut Vec<Cause>) {
    if formats::quantity(amount.value).is_none_or(|amount| amount <= Quantity::default()) {
        amount.invalid("must be greater than zero", out);
    }
}

fn access_modes(modes: &Part<'_>, out: &mut Vec<Cause>) {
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

fn classes(spec: &Part<'_>, out: &mut Vec<Cause>) {
    for class in ["storageClassName", "volumeAttributesClassName"] {
        spec.get(class).if_set_follows(names::dns1123_subdomain, out);
    }
    let mode = spec.get("volumeMode");
    if mode.is_set() && !VOLUME_MODES.contains(&mode.text()) {
        mode.not_supported(&VOLUME_MODES, out);
    }
}

pub(super) fn claim(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let root = Part::root(tree);
    claim_spec(&root.get("spec"), out);
    let Some(live) = live else { return };
    // One that was stored by an earlier server says it in one way only.
    let live = &{
        let mut as_now = live.clone();
        prepare_claim(&mut as_now, Some(live));
        as_now
    };
    // A volume is named once, and a class that came later is filled in.
    let mut free = Vec::new();
    if live["spec"]["volumeName"].as_str().is_none_or(str::is_empty) {
        free.push("volumeName");
    }
    if live["spec"]["storageClassName"].is_null() {
        free.push("storageClassName");
    }
    if live["status"]["phase"] == "Bound" {
        free.extend(["resources", "volumeAttributesClassName"]);
    }
    let fixed = |tree: &Value| {
        let fields = tree["spec"].as_object().cloned().unwrap_or_default();
        let fixed = fields.into_iter().filter(|(name, _)| !free.contains(&name.as_str()));
        fixed.collect::<serde_json::Map<String, Value>>()
    };
    if fixed(live) != fixed(tree) {
        let why = "spec is immutable after creation except resources.requests and \
                   volumeAttributesClassName for bound claims";
        root.get("spec").forbidden(why, out);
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

/// A PersistentVolumeClaimSpec, also that of a template.
pub(super) fn claim_spec(spec: &Part<'_>, out: &mut Vec<Cause>) {
    let modes = spec.get("accessModes");
    if modes.is_empty() {
        modes.required("at least 1 access mode is required", out);
    }
    spec.get("selector").label_selector(out);
    access_modes(&modes, out);
    let size = spec.get("resources").get("requests").get("storage");
    let shown = size.shown_at(format!("{}[storage]", spec.get("resources").path()));
    if shown.must_be(out) {
        positive(&shown, out);
    }
    classes(spec, out);
    data_sources(spec, out);
}

/// What a claim's volume is to hold at first.
fn data_sources(spec: &Part<'_>, out: &mut Vec<Cause>) {
    let (source, reference) = (spec.get("dataSource"), spec.get("dataSourceRef"));
    for part in [&source, &reference].into_iter().filter(|part| part.is_set()) {
        let (kind, group) = (part.get("kind"), part.get("apiGroup"));
        part.get("name").must_be(out);
        kind.must_be(out);
        if group.is_empty() && kind.text() != CLAIM {
            let why = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
            part.invalid_as(kind.value, why, out);
        }
        group.if_set_follows(names::dns1123_subdomain, out);
    }
    let same = |field: &str| source.get(field).value == reference.get(field).value;
    let is_same = ["apiGroup", "kind", "name"].iter().all(|field| same(field));
    if source.is_set() && reference.is_set() && !is_same {
        // Upstream shows a value without exported fields here.
        spec.invalid_as(&serde_json::json!({}), "must match dataSourceRef", out);
    }
}

/// Brings both ways to name a data source in line (KEP-1495): the older one drops what it never
/// could name, and what one says the other does too. References to other namespaces are behind a
/// gate that is off.
pub(super) fn prepare_claim(tree: &mut Value, live: Option<&Value>) {
    let has_source = |claim: &Value| {
        claim["spec"]["dataSource"].is_object() || claim["spec"]["dataSourceRef"].is_object()
    };
    let had_source = live.is_some_and(has_source);
    let Some(spec) = tree["spec"].as_object_mut() else { return };
    let elsewhere = |reference: &Value| !text(reference, "/namespace").is_empty();
    if !had_source && spec.get("dataSourceRef").is_some_and(elsewhere) {
        spec.remove("dataSourceRef");
    }
    let is_known = |source: &Value| {
        let named = (text(source, "/apiGroup"), text(source, "/kind"));
        [("", CLAIM), ("snapshot.storage.k8s.io", "VolumeSnapshot")].contains(&named)
    };
    let (source, reference) = (spec.get("dataSource").cloned(), spec.get("dataSourceRef").cloned());
    match (source, reference) {
        (Some(source), None) if had_source || is_known(&source) => {
            spec.insert("dataSourceRef".to_owned(), source);
        }
        (Some(_), None) => drop(spec.remove("dataSource")),
        (None, Some(reference)) if !elsewhere(&reference) => {
            spec.insert("dataSource".to_owned(), reference);
        }
        _ => {}
    }
}
