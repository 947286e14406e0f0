//! Turns a certificate signing request into the parameters of its certificate.
//!
//! Approval and admission read a request with [`pkcs10`]. rcgen has another parser, which an
//! untrusted requester could lead to other names, so the identity comes from [`pkcs10`] alone.

use knarr_x509_core::pkcs10::{self, Request};
use rcgen::{
    CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType, DnValue,
    SanType, SubjectPublicKeyInfo,
};
use x509_parser::prelude::{FromDer, X509CertificationRequest};

use crate::PkiError;

/// Verifies the request's signature.
pub(crate) fn parse(pem: &str) -> Result<(CertificateParams, SubjectPublicKeyInfo), PkiError> {
    let malformed = || PkiError::Material("malformed certificate signing request".into());
    let der = pkcs10::decode_pem(pem).ok_or_else(malformed)?;
    let approved = Request::from_der(&der).ok_or_else(malformed)?;

    let mut params = CertificateSigningRequestParams::from_der(&der[..].into())?.params;
    params.distinguished_name = subject(&params.distinguished_name, &approved);
    params.subject_alt_names = names(&params.subject_alt_names, &approved)?;

    // rcgen guesses a key's curve from the digest of the request's signature.
    let (_, request) = X509CertificationRequest::from_der(&der).map_err(|_| malformed())?;
    let key = &request.certification_request_info.subject_pki;
    if *key.subject_public_key.data != *approved.public_key {
        return Err(malformed());
    }
    Ok((params, SubjectPublicKeyInfo::from_der(key.raw)?))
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

    if let [dropped @ .., group] = &approved.organizations[..] {
        subject.push(DnType::OrganizationName, group.as_str());
        if !dropped.is_empty() {
            tracing::warn!(?dropped, "a certificate keeps only its request's last organization");
        }
    }
    if !approved.common_name.is_empty() {
        subject.push(DnType::CommonName, approved.common_name.as_str());
    }
    subject
}

/// Approval only counts e-mail addresses and URIs. As upstream, other kinds are left out.
fn names(requested: &[SanType], approved: &Request) -> Result<Vec<SanType>, PkiError> {
    let dns = approved.dns_names.iter().map(|name| name.as_str().try_into().map(SanType::DnsName));
    let mut names = dns.collect::<Result<Vec<_>, _>>()?;
    names.extend(approved.addresses.iter().copied().map(SanType::IpAddress));
    let emails = requested.iter().filter(|name| matches!(name, SanType::Rfc822Name(_)));
    let uris = requested.iter().filter(|name| matches!(name, SanType::URI(_)));
    names.extend(emails.take(approved.emails).chain(uris.take(approved.other_names)).cloned());
    Ok(names)
}

#[cfg(test)]
mod tests {
    use rcgen::{Attribute, KeyPair};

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
        assert_eq!(names(&naive.subject_alt_names, &Request::default()).unwrap(), []);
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
