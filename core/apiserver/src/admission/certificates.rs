//! The CertificateApproval, CertificateSigning, ClusterTrustBundleAttest and
//! CertificateSubjectRestriction admission plugins: authorize approval, signing and attestation per
//! signer, and reject requests for `system:masters`.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::Status;
use knarr_x509_core::pkcs10::Request;
use serde_json::Value;

use super::{Attributes, Operation};
use crate::auth;
use crate::call::World;
use crate::object::{remove, text};
use crate::rbac;
use crate::request::User;

const GROUP: &str = "certificates.k8s.io";
const REQUESTS: &str = "certificatesigningrequests";
const CLIENT: &str = "kubernetes.io/kube-apiserver-client";
const MASTERS: &str = "system:masters";

/// Parses `spec.request` of a CertificateSigningRequest; `None` if it is not PKCS#10 in PEM.
pub(crate) fn certificate_request(encoded: &str) -> Option<Request> {
    use base64::Engine;
    let pem = base64::engine::general_purpose::STANDARD.decode(encoded).ok()?;
    Request::from_pem(core::str::from_utf8(&pem).ok()?)
}

pub(super) fn approval(
    world: &World,
    attributes: &Attributes<'_>,
    object: &Value,
) -> Result<(), Status> {
    match (attributes.operation, attributes.target()) {
        (Operation::Update, (GROUP, REQUESTS, "approval")) => {
            signer_allows(world, attributes, object, "approve")
        }
        _ => Ok(()),
    }
}

pub(super) fn signing(
    world: &World,
    attributes: &Attributes<'_>,
    object: &Value,
) -> Result<(), Status> {
    let signed = |field: &str| {
        let part = |tree: &Value| tree["status"].get(field).cloned().unwrap_or_default();
        part(object) != attributes.old.map(part).unwrap_or_default()
    };
    match (attributes.operation, attributes.target()) {
        (Operation::Update, (GROUP, REQUESTS, "status"))
            if signed("certificate") || signed("conditions") =>
        {
            signer_allows(world, attributes, object, "sign")
        }
        _ => Ok(()),
    }
}

pub(super) fn attest(
    world: &World,
    attributes: &Attributes<'_>,
    object: &Value,
) -> Result<(), Status> {
    let signer = text(object, "/spec/signerName");
    if attributes.target() != (GROUP, "clustertrustbundles", "") || signer.is_empty() {
        return Ok(());
    }
    let is_collection = attributes.old.is_some_and(|old| only_changes_gc_fields(object, old));
    if is_collection || may_use_signer(world, attributes.user, "attest", signer) {
        return Ok(());
    }
    let why = format!("user not permitted to attest for signerName {signer:?}");
    Err(attributes.forbidden(object, &why))
}

/// Whether an update changes only what the garbage collector writes.
fn only_changes_gc_fields(new: &Value, old: &Value) -> bool {
    let rest = |object: &Value| {
        let mut object = object.clone();
        for key in ["ownerReferences", "finalizers", "managedFields", "resourceVersion"] {
            remove(&mut object, &["metadata", key]);
        }
        object
    };
    rest(new) == rest(old)
}

/// Whether a user has a verb on a signer, or on all signers of its domain.
pub(crate) fn may_use_signer(world: &World, user: &User, verb: &str, signer: &str) -> bool {
    let domain = signer.split('/').next().unwrap_or_default();
    let may = |name: String| {
        let wanted = rbac::Attributes {
            verb: verb.into(),
            group: GROUP.into(),
            resource: "signers".into(),
            name,
            ..rbac::Attributes::default()
        };
        auth::allowed(world, user, &wanted)
    };
    may(signer.into()) || may(format!("{domain}/*"))
}

/// Asks whether the user may `approve` or `sign` a request.
fn signer_allows(
    world: &World,
    attributes: &Attributes<'_>,
    object: &Value,
    verb: &str,
) -> Result<(), Status> {
    // Use the old signer name, so that an update cannot evade the check by changing it.
    let signer = attributes.old.map_or("", |old| text(old, "/spec/signerName"));
    if may_use_signer(world, attributes.user, verb, signer) {
        return Ok(());
    }
    let why = format!("user not permitted to {verb} requests with signerName {signer:?}");
    Err(attributes.forbidden(object, &why))
}

pub(super) fn subject(
    _: &World,
    attributes: &Attributes<'_>,
    object: &Value,
) -> Result<(), Status> {
    let new =
        (attributes.operation, attributes.target()) == (Operation::Create, (GROUP, REQUESTS, ""));
    if !new || text(object, "/spec/signerName") != CLIENT {
        return Ok(());
    }
    let organizations: Vec<String> = match certificate_request(text(object, "/spec/request")) {
        Some(request) => request.organizations,
        None => return Err(attributes.forbidden(object, "failed to parse CSR")),
    };
    if organizations.iter().any(|group| group == MASTERS) {
        let why = format!("use of {CLIENT} signer with {MASTERS} group is not allowed");
        return Err(attributes.forbidden(object, &why));
    }
    Ok(())
}
