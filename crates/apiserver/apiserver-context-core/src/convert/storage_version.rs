//! Versions that upstream stores and knarr does not serve.
//!
//! Upstream stores a kind in a version that the previous release can read, and keeps objects in
//! that version until they are written again. It always stores CRDs as v1beta1.
//!
//! Invariant: a version that is neither served nor listed here is refused. Decoding it as another
//! version would drop the fields that have moved.

use alloc::vec::Vec;

use bytes::Bytes;
use knarr_api_core::json::raw;
use knarr_json_core::{Value, json};

use crate::object::{remove, tree};

const CRD: &str = "CustomResourceDefinition";

/// The served version, an earlier version of its group, and the kinds that have the same fields and
/// protobuf numbers in both. CRDs are the exception: see [`upgrade`].
const EARLIER: [(&str, &str, &[&str]); 13] = [
    ("admissionregistration.k8s.io/v1", "v1alpha1", POLICIES),
    ("admissionregistration.k8s.io/v1", "v1beta1", POLICIES),
    (
        "admissionregistration.k8s.io/v1",
        "v1beta1",
        &["MutatingWebhookConfiguration", "ValidatingWebhookConfiguration"],
    ),
    ("apiextensions.k8s.io/v1", "v1beta1", &[CRD]),
    ("apiregistration.k8s.io/v1", "v1beta1", &["APIService"]),
    ("batch/v1", "v1beta1", &["CronJob"]),
    ("certificates.k8s.io/v1beta1", "v1alpha1", &["ClusterTrustBundle"]),
    ("flowcontrol.apiserver.k8s.io/v1", "v1beta3", &["FlowSchema", "PriorityLevelConfiguration"]),
    ("networking.k8s.io/v1", "v1beta1", &["IPAddress", "IngressClass", "ServiceCIDR"]),
    ("resource.k8s.io/v1", "v1beta1", &["DeviceClass"]),
    (
        "resource.k8s.io/v1",
        "v1beta2",
        &["DeviceClass", "ResourceClaim", "ResourceClaimTemplate", "ResourceSlice"],
    ),
    ("resource.k8s.io/v1beta2", "v1alpha3", &["DeviceTaintRule"]),
    (
        "storage.k8s.io/v1",
        "v1beta1",
        &[
            "CSIDriver",
            "CSINode",
            "CSIStorageCapacity",
            "StorageClass",
            "VolumeAttachment",
            "VolumeAttributesClass",
        ],
    ),
];

const POLICIES: &[&str] = &[
    "MutatingAdmissionPolicy",
    "MutatingAdmissionPolicyBinding",
    "ValidatingAdmissionPolicy",
    "ValidatingAdmissionPolicyBinding",
];

/// The served version that an earlier storage version of a kind converts to.
pub(crate) fn successor(api_version: &str, kind: &str) -> Option<&'static str> {
    let (group, version) = api_version.split_once('/')?;
    let entry = EARLIER.iter().find(|(served, earlier, kinds)| {
        *earlier == version
            && served.split_once('/').is_some_and(|(served_group, _)| served_group == group)
            && kinds.contains(&kind)
    });
    entry.map(|(served, ..)| *served)
}

/// The apiVersion and kind of a value in JSON. Cheap, as both are among its first fields.
pub(crate) fn type_of(value: &[u8]) -> Option<(&str, &str)> {
    let field = |name| str::from_utf8(raw(value, &[name])?).ok().map(|it| it.trim_matches('"'));
    Some((field("apiVersion")?, field("kind")?))
}

/// Converts a JSON value to its [`successor`] version, if it has one. Release 0.2.0 imported CRDs
/// and APIServices without conversion.
pub(crate) fn upgraded(value: &[u8]) -> Option<Bytes> {
    let (api_version, kind) = type_of(value)?;
    let served = successor(api_version, kind)?;
    let mut object = tree(value).ok()?;
    upgrade(kind, &mut object);
    Some(knarr_schema_core::encode(kind, served, &object).into())
}

/// Moves the fields of an object in an earlier version to their places in its [`successor`].
pub(crate) fn upgrade(kind: &str, object: &mut Value) {
    if let Some(spec) = object.get_mut("spec").filter(|spec| kind == CRD && spec.is_object()) {
        upgrade_crd(spec);
    }
}

/// Whether the [`successor`] version can decode the protobuf of a kind's earlier version.
pub(crate) fn shares_protobuf(kind: &str) -> bool {
    kind != CRD
}

/// v1beta1 has the fields that all versions share directly in `spec`.
fn upgrade_crd(spec: &mut Value) {
    upgrade_crd_versions(spec);

    for (from, to) in [
        ("webhookClientConfig", "clientConfig"),
        ("conversionReviewVersions", "conversionReviewVersions"),
    ] {
        if let Some(value) = remove(spec, &["conversion", from]).filter(|it| !it.is_null()) {
            crate::object::set(spec, &["conversion", "webhook", to], value);
        }
    }

    // The default is true in v1beta1 and false in v1.
    if remove(spec, &["preserveUnknownFields"]) != Some(false.into()) {
        spec["preserveUnknownFields"] = true.into();
    }
}

/// Copies the shared fields into each entry of `spec.versions`.
fn upgrade_crd_versions(spec: &mut Value) {
    let single_version = remove(spec, &["version"]);
    let mut versions = match remove(spec, &["versions"]) {
        Some(Value::Array(versions)) if !versions.is_empty() => versions,
        _ => Vec::from_iter(
            single_version.map(|it| json!({"name": it, "served": true, "storage": true})),
        ),
    };

    for (from, to) in [
        ("validation", "schema"),
        ("subresources", "subresources"),
        ("additionalPrinterColumns", "additionalPrinterColumns"),
        ("selectableFields", "selectableFields"),
    ] {
        let Some(common) = remove(spec, &[from]).filter(|it| !it.is_null()) else { continue };
        for version in versions.iter_mut().filter(|version| version.is_object()) {
            version[to] = common.clone();
        }
    }

    let columns = versions.iter_mut().filter_map(|it| it.get_mut("additionalPrinterColumns"));
    for column in columns.filter_map(Value::as_array_mut).flatten() {
        if let Some(path) = remove(column, &["JSONPath"]) {
            column["jsonPath"] = path;
        }
    }
    spec["versions"] = versions.into();
}
