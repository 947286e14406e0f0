//! The CertificateApproval, CertificateSigning and CertificateSubjectRestriction admission plugins:
//! authorize approval and signing per signer, and reject requests for `system:masters`.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::Status;
use knarr_api_core::pkcs10::Request;
use serde_json::Value;

use super::{Attributes, Operation};
use crate::auth;
use crate::call::World;
use crate::object::text;
use crate::rbac;

const GROUP: &str = "certificates.k8s.io";
const REQUESTS: &str = "certificatesigningrequests";
const CLIENT: &str = "kubernetes.io/kube-apiserver-client";
const MASTERS: &str = "system:masters";

/// What `spec.request` of a CertificateSigningRequest asks for; `None` when that is no PKCS#10 in
/// PEM.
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

/// Asks whether the user may `approve` or `sign` for the signer, or for all of its domain.
fn signer_allows(
    world: &World,
    attributes: &Attributes<'_>,
    object: &Value,
    verb: &str,
) -> Result<(), Status> {
    // The old one counts: nobody talks themselves out of it by another name.
    let signer = attributes.old.map_or("", |old| text(old, "/spec/signerName"));
    let domain = signer.split('/').next().unwrap_or_default();
    let may = |name: String| {
        let wanted = rbac::Attributes {
            verb: verb.into(),
            group: GROUP.into(),
            resource: "signers".into(),
            name,
            ..rbac::Attributes::default()
        };
        auth::allowed(world, attributes.user, &wanted)
    };
    if may(signer.into()) || may(format!("{domain}/*")) {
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
