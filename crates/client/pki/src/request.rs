//! Turns a certificate signing request into the parameters of its certificate.
//!
//! Approval and admission read a request with [`pkcs10`]. rcgen has another parser, which an
//! untrusted requester could lead to other names, so rcgen never sees the request.

use aws_lc_rs::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use knarr_x509_core::extension::{AltName, Extension, ExtensionValue, KeyPurpose};
use knarr_x509_core::name::{Attribute, StringKind};
use knarr_x509_core::pkcs10::{self, RawRequest, Request};
use knarr_x509_core::x509::{KeyInfo, Scheme, Signature};
use rcgen::string::{BmpString, UniversalString};
use rcgen::{
    CertificateParams, DistinguishedName, DnType, DnValue, Error, PublicKeyData, SanType,
    SignatureAlgorithm,
};
use rustls::pki_types::alg_id;

use crate::PkiError;

/// A key that has signed its request.
pub(crate) struct RequesterKey {
    algorithm: &'static SignatureAlgorithm,
    bits: Vec<u8>,
}

impl PublicKeyData for RequesterKey {
    fn der_bytes(&self) -> &[u8] {
        &self.bits
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.algorithm
    }
}

/// Verifies the request's signature. Usages and constraints are left for the signer to set.
///
/// Also returns all organizations, of which the parameters can hold only the last.
pub(crate) fn parse(pem: &str) -> Result<(CertificateParams, RequesterKey, Vec<String>), PkiError> {
    let malformed = || PkiError::Material("malformed certificate signing request".into());
    let der = pkcs10::decode_pem(pem).ok_or_else(malformed)?;
    let request = RawRequest::from_der(&der).ok_or_else(malformed)?;
    let approved = request.identity().ok_or_else(malformed)?;

    let (key, signature) = request.key.zip(request.signature).ok_or_else(malformed)?;
    let key = verify(key, signature).ok_or(Error::InvalidCertificationRequestSignature)?;
    if !request.extensions.iter().all(is_supported) {
        return Err(Error::UnsupportedExtension.into());
    }

    let attributes = request.subject.attributes().ok_or_else(malformed)?;
    let requested_subject = distinguished_name(&attributes).ok_or_else(malformed)?;
    let mut params = CertificateParams::default();
    params.distinguished_name = subject(&requested_subject, &approved);
    params.subject_alt_names = alt_names(&request.alt_names().ok_or_else(malformed)?)?;
    Ok((params, key, approved.organizations))
}

/// `None` if the signature is invalid, or its algorithm is not supported for this key.
fn verify(key: KeyInfo<'_>, signed: Signature<'_>) -> Option<RequesterKey> {
    // rcgen names the type of a key by a signature algorithm, whatever its digest.
    let key_types = [
        (alg_id::RSA_ENCRYPTION, &rcgen::PKCS_RSA_SHA256),
        (alg_id::ECDSA_P256, &rcgen::PKCS_ECDSA_P256_SHA256),
        (alg_id::ECDSA_P384, &rcgen::PKCS_ECDSA_P384_SHA384),
        (alg_id::ED25519, &rcgen::PKCS_ED25519),
    ];
    let (key_type, algorithm) = key_types.into_iter().find(|(id, _)| **id == *key.algorithm)?;

    let verifier: &'static dyn VerificationAlgorithm = match (key_type, signed.scheme()?) {
        (alg_id::RSA_ENCRYPTION, Scheme::RsaPkcs1(256)) => &signature::RSA_PKCS1_2048_8192_SHA256,
        (alg_id::RSA_ENCRYPTION, Scheme::RsaPkcs1(384)) => &signature::RSA_PKCS1_2048_8192_SHA384,
        (alg_id::RSA_ENCRYPTION, Scheme::RsaPkcs1(512)) => &signature::RSA_PKCS1_2048_8192_SHA512,
        (alg_id::ECDSA_P256, Scheme::Ecdsa(256)) => &signature::ECDSA_P256_SHA256_ASN1,
        (alg_id::ECDSA_P256, Scheme::Ecdsa(384)) => &signature::ECDSA_P256_SHA384_ASN1,
        (alg_id::ECDSA_P384, Scheme::Ecdsa(256)) => &signature::ECDSA_P384_SHA256_ASN1,
        (alg_id::ECDSA_P384, Scheme::Ecdsa(384)) => &signature::ECDSA_P384_SHA384_ASN1,
        (alg_id::ED25519, Scheme::Ed25519) => &signature::ED25519,
        _ => return None,
    };

    UnparsedPublicKey::new(verifier, key.bits).verify(signed.message, signed.bits).ok()?;
    Some(RequesterKey { algorithm, bits: key.bits.to_vec() })
}

fn is_supported(extension: &Extension<'_>) -> bool {
    match extension.parse() {
        Some(ExtensionValue::ExtendedKeyUsage(usages)) => !usages.contains(&KeyPurpose::Unknown),
        Some(
            ExtensionValue::AltNames(_)
            | ExtensionValue::KeyUsage { .. }
            | ExtensionValue::BasicConstraints { .. },
        ) => true,
        _ => false,
    }
}

/// `None` if rcgen cannot write the name. It keeps the last attribute of each type.
fn distinguished_name(attributes: &[Attribute<'_>]) -> Option<DistinguishedName> {
    let mut name = DistinguishedName::new();
    for attribute in attributes {
        if attribute.joins_previous {
            return None;
        }

        let bytes = || attribute.value.to_vec();
        let text = str::from_utf8(attribute.value).ok();
        let value = match attribute.kind {
            StringKind::Utf8 => DnValue::Utf8String(text?.to_owned()),
            StringKind::Printable => DnValue::PrintableString(text?.try_into().ok()?),
            StringKind::Teletex => DnValue::TeletexString(text?.try_into().ok()?),
            StringKind::Ia5 => DnValue::Ia5String(text?.try_into().ok()?),
            StringKind::Bmp => DnValue::BmpString(BmpString::from_utf16be(bytes()).ok()?),
            StringKind::Universal => {
                DnValue::UniversalString(UniversalString::from_utf32be(bytes()).ok()?)
            }
            StringKind::Numeric | StringKind::Other => return None,
        };
        name.push(DnType::from_oid(&attribute.arcs()?), value);
    }
    Some(name)
}

fn subject(requested: &DistinguishedName, approved: &Request) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    for (kind, value) in requested.iter() {
        match (kind, value) {
            // These are taken from the approved request below.
            (DnType::CommonName | DnType::OrganizationName, _) => {}
            // rcgen panics when it writes an invalid OID.
            (DnType::CustomDnType(oid), _) if !matches!(oid[..], [0..=2, 0..40, ..]) => {}
            // It also panics on some characters of a PrintableString, so use UTF-8.
            (_, DnValue::PrintableString(text)) => subject.push(kind.clone(), text.as_str()),
            _ => subject.push(kind.clone(), value.clone()),
        }
    }

    if let Some(group) = approved.organizations.last() {
        subject.push(DnType::OrganizationName, group.as_str());
    }
    if !approved.common_name.is_empty() {
        subject.push(DnType::CommonName, approved.common_name.as_str());
    }
    subject
}

/// The names, grouped by kind: DNS names, addresses, e-mail addresses, URIs.
fn alt_names(requested: &[AltName<'_>]) -> Result<Vec<SanType>, Error> {
    let ascii = |text| String::from_utf8_lossy(text).into_owned().try_into();
    let mut ranked = Vec::new();
    for name in requested {
        ranked.push(match *name {
            AltName::Dns(name) => (0, SanType::DnsName(ascii(name)?)),
            AltName::Address(Some(address)) => (1, SanType::IpAddress(address)),
            AltName::Email(email) => (2, SanType::Rfc822Name(ascii(email)?)),
            AltName::Uri(uri) => (3, SanType::URI(ascii(uri)?)),
            // Left out, as upstream does.
            AltName::OtherName => continue,
            AltName::Address(None) | AltName::Unsupported => return Err(Error::InvalidNameType),
        });
    }

    ranked.sort_by_key(|(rank, _)| *rank);
    Ok(ranked.into_iter().map(|(_, name)| name).collect())
}

#[cfg(test)]
mod tests {
    use rcgen::{Attribute, CertificateSigningRequestParams, KeyPair};

    use super::*;

    #[test]
    fn csr_names_hidden_from_approval_are_not_signed() {
        // An extension request whose SET is empty, and is followed by the DNS name `victim`.
        let values = b"\x31\x00\x30\x13\x30\x11\x06\x03\x55\x1d\x11\x04\x0a\x30\x08\x82\x06victim";
        let hidden = Attribute { oid: &[1, 2, 840, 113_549, 1, 9, 14], values: values.into() };
        let key = KeyPair::generate().unwrap();
        let request =
            CertificateParams::default().serialize_request_with_attributes(&key, vec![hidden]);
        let pem = request.unwrap().pem().unwrap();
        let naive = CertificateSigningRequestParams::from_pem(&pem).unwrap().params;
        assert_eq!(naive.subject_alt_names.len(), 1);
        assert!(parse(&pem).is_err());
    }

    #[test]
    fn issued_subject_has_only_the_approved_identity() {
        let mut requested = DistinguishedName::new();
        requested.push(DnType::CommonName, "admin");
        requested.push(DnType::OrganizationName, "system:masters");
        requested.push(DnType::CustomDnType(vec![3, 16, 55]), "x");
        let unit = DnValue::PrintableString("who?".try_into().unwrap());
        requested.push(DnType::OrganizationalUnitName, unit);
        let approved = Request { common_name: "jane".into(), ..Request::default() };
        let mut params = CertificateParams::default();
        params.distinguished_name = subject(&requested, &approved);
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        let (_, read) = x509_parser::parse_x509_certificate(certificate.der()).unwrap();
        assert_eq!(read.subject().to_string(), "OU=who?, CN=jane");
    }
}
