//! Validation of the `clusterTrustBundle` and `podCertificate` sources of projected volumes.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::Cause;

use crate::certificate::validate_signer_name;
use crate::cluster_trust_bundle;
use crate::part::Part;
use crate::pod_certificate_request::{MIN_SECONDS, max_seconds, validate_user_annotations};
use crate::volume::validate_local_name;

const KEY_TYPES: [&str; 6] =
    ["RSA3072", "RSA4096", "ECDSAP256", "ECDSAP384", "ECDSAP521", "ED25519"];
const CERTIFICATE_PATHS: [&str; 3] = ["credentialBundlePath", "keyPath", "certificateChainPath"];

/// Validates one source of `volume`; `taken` has the paths of its earlier sources.
pub(crate) fn validate<'v>(
    source: &Part<'v>,
    volume: &Part<'_>,
    taken: &mut BTreeSet<&'v str>,
    out: &mut Vec<Cause>,
) {
    let mut claim_path = |path: &Part<'v>, out: &mut Vec<Cause>| {
        validate_local_name(path, out);
        if !taken.insert(path.text()) {
            volume.invalid_as(&path.text().into(), "conflicting duplicate paths", out);
        }
    };

    let bundle = source.get("clusterTrustBundle");
    if bundle.is_set() {
        validate_selection(&bundle, out);
        bundle.get("path").require(out);
        claim_path(&bundle.get("path"), out);
    }

    let certificate = source.get("podCertificate");
    if certificate.is_set() {
        validate_request(&certificate, out);
        let paths = CERTIFICATE_PATHS.map(|name| certificate.get(name));
        paths.iter().filter(|path| !path.is_empty()).for_each(|path| claim_path(path, out));
        if paths.iter().all(Part::is_empty) {
            let detail =
                "specify at least one of credentialBundlePath, keyPath, and certificateChainPath";
            certificate.required(detail, out);
        }
    }
}

fn validate_selection(bundle: &Part<'_>, out: &mut Vec<Cause>) {
    let [name, signer, selector] = ["name", "signerName", "labelSelector"].map(|it| bundle.get(it));
    match (name.is_set(), signer.is_set()) {
        (true, true) => bundle.invalid("only one of name and signerName may be used", out),
        (true, false) => {
            if name.is_empty() {
                name.required("must be a valid object name", out);
            }

            // A bundle's name may start with its signer's, with colons for slashes.
            let signer_prefix =
                name.text().rsplit_once(':').map_or("", |(signer_prefix, _)| signer_prefix);
            if let Err(detail) =
                cluster_trust_bundle::name(&signer_prefix.replace(':', "/"), name.text())
            {
                for detail in detail.lines() {
                    name.invalid(&format!("not a valid clustertrustbundlename: {detail}"), out);
                }
            }

            if selector.is_set() {
                let detail = "labelSelector must be unset if name is specified";
                selector.invalid_struct(&selector.go_selector(), detail, out);
            }
        }
        (false, true) => {
            if signer.is_empty() {
                signer.required("must be a valid signer name", out);
            }
            validate_signer_name(&signer, out);
            selector.label_selector(out);
        }
        (false, false) => bundle.required("either name or signerName must be specified", out),
    }
}

fn validate_request(certificate: &Part<'_>, out: &mut Vec<Cause>) {
    let [signer, key_type, seconds] =
        ["signerName", "keyType", "maxExpirationSeconds"].map(|name| certificate.get(name));
    validate_signer_name(&signer, out);
    validate_user_annotations(&certificate.get("userAnnotations"), out);
    if !KEY_TYPES.contains(&key_type.text()) {
        key_type.not_supported(&KEY_TYPES, out);
    }

    let max = max_seconds(signer.text());
    let bound = match seconds.int() {
        Some(..MIN_SECONDS) => format!(">= {MIN_SECONDS}"),
        Some(seconds) if seconds > max => format!("<= {max}"),
        _ => return,
    };
    seconds.invalid(&format!("if provided, maxExpirationSeconds must be {bound}"), out);
}
