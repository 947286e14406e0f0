//! Validation of ClusterTrustBundles.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::{Cause, names, pem};
use knarr_json_core::Value;
use knarr_x509_core::x509::Certificate;

use crate::certificate::validate_signer_name;
use crate::part::Part;

const MAX_BYTES: usize = 1 << 20;

pub(crate) fn validate(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let metadata = Part::root(tree).get("metadata");
    let spec = Part::root(tree).get("spec");
    let signer = spec.get("signerName");
    let bundle = spec.get("trustBundle");

    let prefix = metadata.get("generateName");
    // A generated suffix will follow a trailing dash.
    let sample_suffix = if prefix.text().ends_with('-') { "a" } else { "" };
    for (field, suffix) in [(prefix, sample_suffix), (metadata.get("name"), "")] {
        if !field.is_empty()
            && let Err(detail) = name(signer.text(), &[field.text(), suffix].concat())
        {
            field.invalid_as(field.value, &detail, out);
        }
    }

    if !signer.is_empty() {
        validate_signer_name(&signer, out);
    }
    if bundle.text().len() > MAX_BYTES {
        bundle.too_long(MAX_BYTES, out);
    } else {
        for detail in anchor_errors(bundle.text()) {
            bundle.invalid_as(&"<value omitted>".into(), &detail, out);
        }
    }

    if live.is_some_and(|live| live["spec"]["signerName"] != *signer.value) {
        signer.invalid_as(&signer.text().into(), "field is immutable", out);
    }
}

/// The rule for the name of a signer's bundle; `signer` is empty for a bundle without one.
pub(crate) fn name(signer: &str, name: &str) -> names::Verdict {
    let prefix = signer.replace('/', ":") + ":";
    match (signer, name.strip_prefix(&prefix)) {
        ("", _) if name.contains(':') => {
            Err("ClusterTrustBundle without signer name must not have \":\" in its name".into())
        }
        ("", _) => names::dns1123_subdomain(name),
        (_, Some(rest)) => names::dns1123_subdomain(rest),
        (_, None) => Err(format!(
            "ClusterTrustBundle for signerName {signer} must be named with prefix {prefix}"
        )),
    }
}

fn anchor_errors(bundle: &str) -> Vec<String> {
    let blocks = pem::blocks(bundle);
    if blocks.is_empty() {
        return ["at least one trust anchor must be provided".into()].into();
    }

    let numbered = |(index, block)| Some(format!("entry {index} {}", anchor_error(block)?));
    let errors: Vec<String> = blocks.iter().enumerate().filter_map(numbered).collect();
    if !errors.is_empty() {
        return errors;
    }

    let mut indices: BTreeMap<&[u8], Vec<String>> = BTreeMap::new();
    for (index, block) in blocks.iter().enumerate() {
        indices.entry(&block.der).or_default().push(index.to_string());
    }
    let repeated = indices.values().filter(|indices| indices.len() > 1);
    repeated
        .map(|indices| format!("duplicate trust anchor (indices [{}])", indices.join(" ")))
        .collect()
}

fn anchor_error(block: &pem::Block<'_>) -> Option<String> {
    if block.label != pem::CERTIFICATE {
        return Some(format!("has bad block type: {}", block.label));
    }
    match Certificate::from_der(&block.der) {
        _ if block.has_headers => Some("has PEM block headers".into()),
        None => Some("does not parse as X.509".into()),
        Some(certificate) => (!certificate.is_ca).then(|| "does not have the CA bit set".into()),
    }
}
