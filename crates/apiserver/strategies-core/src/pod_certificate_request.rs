//! Validation of a PodCertificateRequest's spec, which is immutable and proves that the requester
//! has the private key.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use knarr_api_core::{Cause, names};
use knarr_apiserver_context_core::{Attributes, Context};
use knarr_json_core::Value;
use knarr_x509_core::x509::{PublicKey, Scheme, Signed, VerifySignature};

use crate::certificate::validate_signer_name;
use crate::part::Part;
use crate::pod_certificate_status;

/// The shortest lifetime of a certificate.
pub(crate) const MIN_SECONDS: i64 = 3600;
const MAX_UID: usize = 128;
const MAX_PROOF_BYTES: usize = 10 << 10;
const MAX_ANNOTATIONS: usize = 256 << 10;
const UNKNOWN_KEY: &str = "unknown public key type; supported types are Ed25519, ECDSA, and RSA";

pub(crate) fn validate(
    ctx: &Context,
    attributes: &Attributes<'_>,
    tree: &Value,
    out: &mut Vec<Cause>,
) {
    let spec = Part::root(tree).get("spec");
    match (attributes.old, attributes.subresource) {
        (None, _) => {
            validate_identity(&spec, out);
            validate_proof(&spec, ctx.config.verify_signature, out);
        }
        (Some(live), "status") => {
            pod_certificate_status::validate(ctx, attributes, (tree, live), out);
        }
        (Some(live), _) => spec.immutable(&live["spec"], out),
    }
}

/// The longest lifetime that may be requested from a signer.
pub(crate) fn max_seconds(signer: &str) -> i64 {
    let domain = signer.split('/').next().unwrap_or_default();
    let is_builtin = domain == "kubernetes.io" || domain.ends_with(".kubernetes.io");
    86_400 * if is_builtin { 1 } else { 91 }
}

pub(crate) fn validate_user_annotations(map: &Part<'_>, out: &mut Vec<Cause>) {
    for key in map.entries().map(|(key, _)| key.to_lowercase()) {
        if key.is_empty() {
            map.required("", out);
        } else if let Err(detail) = names::qualified_name(&key) {
            map.invalid_as(&key.into(), &detail, out);
        } else if !key.contains('/') {
            let detail = "must be a domain-prefixed key (such as \"acme.io/foo\")";
            map.invalid_as(&key.into(), detail, out);
        }
    }

    let size: usize = map.entries().map(|(key, value)| key.len() + value.text().len()).sum();
    if size > MAX_ANNOTATIONS {
        map.too_long(MAX_ANNOTATIONS, out);
    }
}

/// Decodes a base64 field.
pub(crate) fn bytes(field: &Part<'_>) -> Vec<u8> {
    STANDARD.decode(field.text()).unwrap_or_default()
}

fn validate_identity(spec: &Part<'_>, out: &mut Vec<Cause>) {
    let signer = spec.get("signerName");
    validate_signer_name(&signer, out);
    validate_user_annotations(&spec.get("unverifiedUserAnnotations"), out);

    for object in ["pod", "serviceAccount", "node"] {
        spec.get(&format!("{object}Name")).validate_with(names::dns1123_subdomain, out);
        let uid = spec.get(&format!("{object}UID"));
        if uid.is_empty() {
            uid.invalid_as(&"".into(), "must not be empty", out);
        }
        uid.at_most(MAX_UID, out);
    }

    let seconds = spec.get("maxExpirationSeconds");
    let max = max_seconds(signer.text());
    if !(MIN_SECONDS..=max).contains(&seconds.int().unwrap_or_default()) {
        seconds.invalid(&format!("must be in the range [{MIN_SECONDS}, {max}]"), out);
    }
}

fn validate_proof(spec: &Part<'_>, verify: VerifySignature, out: &mut Vec<Cause>) {
    let stub = spec.get("stubPKCS10Request");
    let key = spec.get("pkixPublicKey");
    let proof = spec.get("proofOfPossession");

    let has_only_stub = !stub.is_empty() && key.is_empty() && proof.is_empty();
    let has_only_key_and_proof = stub.is_empty() && !key.is_empty() && !proof.is_empty();
    if !has_only_stub && !has_only_key_and_proof {
        let detail =
            "exactly one of (stubPKCS10Request) or (pkixPublicKey, proofOfPossession) must be set";
        return spec.invalid_struct("", detail, out);
    }

    for field in [&stub, &key, &proof] {
        if bytes(field).len() > MAX_PROOF_BYTES {
            return field.too_long(MAX_PROOF_BYTES, out);
        }
    }

    if has_only_stub {
        validate_stub_request(&stub, verify, out);
    } else {
        validate_signed_uid(spec, verify, out);
    }
}

fn validate_stub_request(field: &Part<'_>, verify: VerifySignature, out: &mut Vec<Cause>) {
    let der = bytes(field);
    let Some(signed) = Signed::of_request(&der) else {
        return field.invalid_struct("", "must be a valid PKCS#10 CSR", out);
    };
    if signed.key == PublicKey::Other {
        field.invalid_struct("", UNKNOWN_KEY, out);
    } else if let Some((size, why)) = size_error(signed.key, "P256, P384, or P521") {
        field.invalid_as(&size.into(), &why, out);
    } else if !verify(&signed) {
        field.invalid_struct("", "invalid signature", out);
    }
}

/// Validates the deprecated proof of possession: a public key, and its signature of the Pod's UID.
fn validate_signed_uid(spec: &Part<'_>, verify: VerifySignature, out: &mut Vec<Cause>) {
    let field = spec.get("pkixPublicKey");
    let proof = spec.get("proofOfPossession");
    let der = bytes(&field);
    let signature = &bytes(&proof);

    let Some(key) = PublicKey::from_der(&der) else {
        return field.invalid("must be a valid PKIX-serialized public key", out);
    };
    let scheme = Some(match key {
        PublicKey::Ed25519(_) => Scheme::Ed25519,
        PublicKey::Ecdsa(..) => Scheme::Ecdsa(256),
        PublicKey::Rsa(..) => Scheme::RsaPss,
        PublicKey::Other => return field.invalid(UNKNOWN_KEY, out),
    });

    let message = spec.get("podUID").text().as_bytes();
    if let Some((size, detail)) = size_error(key, "P256 or P384") {
        field.invalid_as(&size.into(), &detail, out);
    } else if !verify(&Signed { key, scheme, message, signature }) {
        proof.invalid_struct("", "could not verify proof-of-possession signature", out);
    }
}

/// If a key's size is not allowed: that size, and the rule that it breaks.
fn size_error(key: PublicKey<'_>, curves: &str) -> Option<(String, String)> {
    match key {
        PublicKey::Ecdsa(bits @ ..256, _) => Some((
            format!("curve P-{bits}"),
            format!("elliptic public keys must use curve {curves}"),
        )),
        PublicKey::Rsa(modulus, _) if ![3072, 4096].contains(&(modulus.len() * 8)) => {
            let why = "RSA keys must have modulus size 3072 or 4096";
            Some((format!("{}-bit modulus", modulus.len() * 8), why.into()))
        }
        _ => None,
    }
}
