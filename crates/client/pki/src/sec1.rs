//! Converts private keys to SEC 1, the form in which k3s and kubeadm write EC keys.

use aws_lc_rs::encoding::{AsDer, EcPrivateKeyRfc5915Der};
use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair};
use knarr_api_core::pem;

/// A P-256 key in PKCS #8 as an `EC PRIVATE KEY`, both PEM; `None` for any other text. Java's
/// fabric8 client takes every PKCS #8 key for an RSA key.
pub fn to_sec1(key: &str) -> Option<String> {
    let blocks = pem::blocks(key);
    let [pem::Block { label: "PRIVATE KEY", der, .. }] = &blocks[..] else { return None };
    let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, der).ok()?;
    let der: EcPrivateKeyRfc5915Der<'_> = pair.private_key().as_der().ok()?;
    Some(pem::encode("EC PRIVATE KEY", der.as_ref()))
}
