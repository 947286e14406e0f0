//! Certificate requests, and permissions on their signers.

use alloc::format;
use alloc::string::String;

use knarr_x509_core::pkcs10::Request;

use crate::context::Context;
use crate::request::User;
use crate::{authz, rbac};

/// Parses `spec.request` of a CertificateSigningRequest; `None` if it is not PKCS#10 in PEM.
pub fn certificate_request(encoded: &str) -> Option<Request> {
    use base64::Engine;
    let pem = base64::engine::general_purpose::STANDARD.decode(encoded).ok()?;
    Request::from_pem(core::str::from_utf8(&pem).ok()?)
}

/// Whether a user has a verb on a signer, or on all signers of its domain.
pub fn may_use_signer(ctx: &Context, user: &User, verb: &str, signer: &str) -> bool {
    let domain = signer.split('/').next().unwrap_or_default();
    let may = |name: String| {
        let wanted = rbac::Attributes {
            verb: verb.into(),
            group: "certificates.k8s.io".into(),
            resource: "signers".into(),
            name,
            ..rbac::Attributes::default()
        };
        authz::allowed(ctx, user, &wanted)
    };
    may(signer.into()) || may(format!("{domain}/*"))
}
