//! Generates the key of a `podCertificate` source, and the stub request that proves its possession.

use aws_lc_rs::signature::Ed25519KeyPair;
use knarr_kubelet_core::pod_certificates::PrivateKey;
use rcgen::{CertificateParams, DistinguishedName, Error, KeyPair, RsaKeySize};

/// A new key, and a PKCS#10 request in DER without subject or extensions. RSA takes seconds.
pub(crate) fn generate(key_type: &str) -> Result<(PrivateKey, Vec<u8>), Error> {
    let key = match key_type {
        "RSA3072" => KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, RsaKeySize::_3072),
        "RSA4096" => KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, RsaKeySize::_4096),
        "ECDSAP256" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256),
        "ECDSAP384" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384),
        "ECDSAP521" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512),
        "ED25519" => ed25519(),
        _ => Err(Error::KeyGenerationUnavailable),
    }?;

    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    let stub = params.serialize_request(&key)?.der().to_vec();
    Ok((PrivateKey::from_pkcs8(key.serialized_der()), stub))
}

/// rcgen writes version 2 of PKCS#8, which OpenSSL 3.0 cannot read.
fn ed25519() -> Result<KeyPair, Error> {
    let document = Ed25519KeyPair::generate().and_then(|key| key.to_pkcs8v1());
    KeyPair::try_from(document.map_err(|_| Error::RingUnspecified)?.as_ref())
}
