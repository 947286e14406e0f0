//! Fuzzes the parsers of `knarr-x509-core` against `x509-parser`, as a second opinion.

use std::net::IpAddr;

use knarr_api_core::pem;
use knarr_fuzz::{Element, Framing, with_memory_limit};
use knarr_pki::{Signer, Usage, peer_identity};
use knarr_x509_core::extension::{AltName, Extension, ExtensionValue, KeyPurpose};
use knarr_x509_core::name::Name;
use knarr_x509_core::pkcs10::Request;
use knarr_x509_core::x509::{Certificate, PublicKey, RawCertificate, Signed};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, SanType, SigningKey,
};
use x509_parser::objects::{oid_registry, oid2abbrev};
use x509_parser::prelude::{
    FromDer, GeneralName, ParsedExtension, X509Certificate, X509CertificationRequest,
    X509Extension, X509Name,
};

use crate::support::{HOUR, Issued, ca, elements, encode, leaf, with};

const DER: Framing = Framing { take: take_element, encode: |tag, content| encode(tag[0], content) };
/// Made by `openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-384 -sha256`.
const P384_WITH_SHA256: &str = "\
-----BEGIN CERTIFICATE REQUEST-----
MIIBBzCBjgIBADAPMQ0wCwYDVQQDDARqYW5lMHYwEAYHKoZIzj0CAQYFK4EEACID
YgAEb7N/fevr9EAQlf1fELyWB2mWaRb5P+j0Q0oxoESKuuPzi6rQ+0p+dq1rVOEK
Ju9il28A2jE/KmuhAnPfeXYH9FJVyR4ReZK2H6bdV1/lRQIntt5M7O46Cd6de7jn
zwIboAAwCgYIKoZIzj0EAwIDaAAwZQIxAJ4ITEcA9UkfyNLPHnZAJKQ+mt/wki1V
pn9xLBQf2feVfb3CwSkVVCPFM784USCd0QIwa4BxLRJG5wLRyGrU3IcW5GzTfH/z
eT69Pt/JOrc5ZJ5rpQioJlOpWRjDU1Skh4KQ
-----END CERTIFICATE REQUEST-----
";

fn take_element(bytes: &mut &[u8]) -> Option<Element> {
    let (tag, length, rest) = match **bytes {
        [tag, low @ ..=0x7f, ref rest @ ..] | [tag, 0x81, low, ref rest @ ..] => {
            (tag, [0, low], rest)
        }
        [tag, 0x82, high, low, ref rest @ ..] => (tag, [high, low], rest),
        _ => return None,
    };
    let (content, rest) = rest.split_at_checked(u16::from_be_bytes(length).into())?;
    *bytes = rest;
    Some((vec![tag], content.into()))
}

/// Ed25519 signs deterministically, so a seed always gives the same inputs.
fn key() -> KeyPair {
    let prefix = b"\x30\x2e\x02\x01\0\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
    KeyPair::try_from([&prefix[..], &[7; 32]].concat()).unwrap()
}

fn templates() -> [CertificateParams; 2] {
    let node = with(leaf(), |params| {
        params.distinguished_name.push(DnType::OrganizationName, "system:nodes");
        params.distinguished_name.push(DnType::OrganizationalUnitName, "system:masters");
        params.key_usages.push(KeyUsagePurpose::DigitalSignature);
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        params.subject_alt_names.extend([
            SanType::IpAddress([10, 0, 0, 1].into()),
            SanType::Rfc822Name("a@b.c".try_into().unwrap()),
            SanType::URI("spiffe://a".try_into().unwrap()),
        ]);
    });
    let root = with(ca("root"), |params| {
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(200));
        params.key_usages.push(KeyUsagePurpose::KeyCertSign);
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::Any, ExtendedKeyUsagePurpose::ServerAuth];
    });
    [node, root]
}

fn memory_limit(input: &[u8]) -> usize {
    4096 + 48 * input.len()
}

/// What `x509-parser` reads, in the form of our parser.
fn identity<'a>(
    subject: &X509Name<'_>,
    key: &[u8],
    extensions: impl Iterator<Item = &'a ParsedExtension<'a>>,
) -> Option<Request> {
    let mut request = Request { public_key: key.into(), ..Request::default() };
    for name in subject.iter_common_name() {
        request.common_name = name.as_str().ok()?.into();
    }
    for name in subject.iter_organization() {
        request.organizations.push(name.as_str().ok()?.into());
    }

    for extension in extensions {
        let names = match extension {
            ParsedExtension::SubjectAlternativeName(names) => &names.general_names,
            ParsedExtension::ParseError { .. } => return None,
            _ => continue,
        };
        for name in names {
            match *name {
                GeneralName::DNSName(name) => request.dns_names.push(name.into()),
                GeneralName::RFC822Name(_) => request.emails += 1,
                GeneralName::IPAddress(bytes) => request.addresses.push(address(bytes)?),
                GeneralName::Invalid(..) => return None,
                _ => request.other_names += 1,
            }
        }
    }
    Some(request)
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

fn certificate_identity(certificate: &X509Certificate<'_>) -> Option<Request> {
    let extensions = certificate.extensions().iter().map(|it| it.parsed_extension());
    identity(certificate.subject(), &certificate.public_key().subject_public_key.data, extensions)
}

fn check_name(ours: Name<'_>, theirs: &X509Name<'_>) {
    // `x509-parser` reads a malformed name up to its fault. Ours gives no identity.
    let Some(attributes) = ours.attributes() else { return };
    assert_eq!(ours.der, theirs.as_raw());

    let read = attributes.iter().map(|it| (it.oid, it.value, it.text(), it.joins_previous));
    let expected = theirs.iter().flat_map(|set| set.iter().enumerate()).map(|(index, it)| {
        // `x509-parser` reads a string by its tag's number alone.
        let header = &it.attr_value().header;
        let text = it.as_str().ok().filter(|_| header.is_universal() && header.is_primitive());
        (it.attr_type().as_bytes(), it.as_slice(), text, index > 0)
    });
    assert_eq!(read.collect::<Vec<_>>(), expected.collect::<Vec<_>>());

    for (ours, theirs) in attributes.iter().zip(theirs.iter_attributes()) {
        // `x509-parser` misreads the first two arcs of other OIDs.
        if let ([1..120, ..], Some(arcs)) = (ours.oid, theirs.attr_type().iter()) {
            assert!(ours.arcs().is_none_or(|ours| ours.into_iter().eq(arcs)));
        }
    }
}

fn check_extension(ours: &Extension<'_>, theirs: &X509Extension<'_>) {
    use ExtensionValue as Ours;
    use ParsedExtension as Theirs;

    assert_eq!((ours.oid, ours.is_critical), (theirs.oid.as_bytes(), theirs.critical));
    let Some(value) = ours.parse() else { return };
    match (value, theirs.parsed_extension()) {
        (Ours::BasicConstraints { is_ca, max_path_length }, Theirs::BasicConstraints(basic)) => {
            assert_eq!((is_ca, max_path_length), (basic.ca, basic.path_len_constraint));
        }
        (Ours::KeyUsage { signs_certificates }, Theirs::KeyUsage(usage)) => {
            assert_eq!(signs_certificates, usage.key_cert_sign());
        }
        (Ours::ExtendedKeyUsage(usages), Theirs::ExtendedKeyUsage(usage)) => {
            use KeyPurpose::{Any, ClientAuth, ServerAuth, Unknown};
            let read = [Any, ServerAuth, ClientAuth, Unknown].map(|it| usages.contains(&it));
            let has_unknown = !usage.other.is_empty();
            assert_eq!(read, [usage.any, usage.server_auth, usage.client_auth, has_unknown]);
        }
        (Ours::AltNames(names), Theirs::SubjectAlternativeName(expected)) => {
            assert_eq!(names.len(), expected.general_names.len());
            names.into_iter().zip(&expected.general_names).for_each(check_alt_name);
        }
        (Ours::NameConstraints, Theirs::NameConstraints(_)) | (_, Theirs::ParseError { .. }) => {}
        (Ours::PolicyConstraints, Theirs::PolicyConstraints(_) | Theirs::InhibitAnyPolicy(_)) => {}
        (
            Ours::Informational,
            Theirs::CertificatePolicies(_) | Theirs::CRLDistributionPoints(_),
        ) => {}
        (
            Ours::Unknown,
            Theirs::BasicConstraints(_)
            | Theirs::KeyUsage(_)
            | Theirs::ExtendedKeyUsage(_)
            | Theirs::SubjectAlternativeName(_)
            | Theirs::NameConstraints(_),
        ) => panic!("a restriction is ignored: {theirs:?}"),
        (value, _) => assert_eq!(value, Ours::Unknown, "{theirs:?}"),
    }
}

fn check_alt_name((ours, theirs): (AltName<'_>, &GeneralName<'_>)) {
    let expected = match *theirs {
        GeneralName::DNSName(name) => AltName::Dns(name.as_bytes()),
        GeneralName::RFC822Name(email) => AltName::Email(email.as_bytes()),
        GeneralName::URI(uri) => AltName::Uri(uri.as_bytes()),
        GeneralName::IPAddress(bytes) => AltName::Address(address(bytes)),
        GeneralName::Invalid(..) => return,
        _ => return assert!(matches!(ours, AltName::OtherName | AltName::Unsupported), "{ours:?}"),
    };
    assert_eq!(ours, expected);
}

/// Compares the fields that authentication and path validation use.
fn check_raw_certificate(input: &[u8]) {
    let ours = with_memory_limit(memory_limit(input), || RawCertificate::from_der(input));
    let (Some(ours), Ok((_, theirs))) = (ours, X509Certificate::from_der(input)) else { return };

    assert_eq!(u32::from(ours.version), theirs.version().0 + 1);
    check_name(ours.subject, theirs.subject());
    check_name(ours.issuer, theirs.issuer());
    assert_eq!(ours.not_before(), theirs.validity().not_before.timestamp());
    assert_eq!(ours.not_after(), theirs.validity().not_after.timestamp());

    let key = theirs.public_key();
    assert_eq!((ours.key.der, ours.key.bits), (key.raw, &*key.subject_public_key.data));
    assert_eq!(ours.signature.message, theirs.tbs_certificate.as_ref());
    assert!(ours.signature.bits.is_empty() || *ours.signature.bits == *theirs.signature_value.data);
    for (ours, theirs) in [
        (ours.key.algorithm, &key.algorithm),
        (ours.signature.algorithm, &theirs.signature_algorithm),
        (ours.signed_algorithm, &theirs.signature),
    ] {
        let oid = knarr_x509_core::sequence_element(&encode(0x30, ours), 0).map(<[u8]>::to_vec);
        assert!(oid.is_none_or(|oid| oid == theirs.algorithm.as_bytes()));
    }

    // `x509-parser` stops at an extension that it cannot read.
    assert!(ours.extensions.len() >= theirs.extensions().len());
    for (ours, theirs) in ours.extensions.iter().zip(theirs.extensions()) {
        check_extension(ours, theirs);
    }
}

fn check_certificate(input: &[u8]) -> bool {
    check_raw_certificate(input);
    let Some(ours) = with_memory_limit(memory_limit(input), || Certificate::from_der(input)) else {
        return false;
    };
    let Ok((_, theirs)) = X509Certificate::from_der(input) else { return false };
    let Some(read) = certificate_identity(&theirs) else { return false };

    assert_eq!(ours.dns_names, read.dns_names);
    assert_eq!((ours.emails.len(), ours.is_ca), (read.emails, theirs.is_ca()));
    assert_eq!(Some(ours.key), PublicKey::from_der(theirs.public_key().raw));

    let validity = [theirs.validity().not_before, theirs.validity().not_after].map(|time| {
        let (year, month, day) = time.to_datetime().to_calendar_date();
        let (hour, minute, second) = time.to_datetime().to_hms();
        format!("{year:04}-{:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z", month as u8)
    });
    assert_eq!([ours.not_before, ours.not_after], validity);
    true
}

fn fuzz_certificates(seeds: u64) {
    let generated = templates().map(|params| params.self_signed(&key()).unwrap().der().to_vec());
    let openssl = [include_str!("openssl/ca.crt"), include_str!("openssl/v1.crt")];
    let corpus = [generated, openssl.map(|text| pem::blocks(text).remove(0).der)].concat();
    knarr_fuzz::run(seeds, &corpus, Some(DER), check_certificate);
}

fn signer() -> Signer {
    Signer::of_ca(&Issued::self_signed(ca("root")).signed(&[])).unwrap()
}

/// Signs the `CertificationRequestInfo`, as a requester can do with any bytes.
fn sign_request(key: &KeyPair, info: &[u8]) -> Vec<u8> {
    let signature = encode(0x03, &[vec![0], key.sign(info).unwrap()].concat());
    encode(0x30, &[info, b"\x30\x05\x06\x03\x2b\x65\x70", &signature].concat())
}

fn check_request(signer: &Signer, der: &[u8]) -> bool {
    let parse = || (Request::from_der(der), Signed::of_request(der));
    let (Some(approved), verified) = with_memory_limit(memory_limit(der), parse) else {
        return false;
    };

    if let Ok((_, theirs)) = X509CertificationRequest::from_der(der) {
        let info = &theirs.certification_request_info;
        let extensions = theirs.requested_extensions().into_iter().flatten();
        // A malformed key is read as an empty one, which is never signed.
        let key = &*info.subject_pki.subject_public_key.data;
        let key = if approved.public_key.is_empty() { &[] } else { key };
        let read = identity(&info.subject, key, extensions);
        assert_eq!(read.as_ref().unwrap_or(&approved), &approved);
        assert!(verified.is_none_or(|verified| verified.message == info.raw));
    }

    let request = pem::encode("CERTIFICATE REQUEST", der);
    let Ok(issued) = signer.sign(&request, Usage::Client, HOUR) else { return false };
    check_issued(&pem::blocks(&issued).remove(0).der, approved, verified);
    true
}

/// Checks that a certificate has the verified key, and no more than the approved identity.
fn check_issued(der: &[u8], mut approved: Request, verified: Option<Signed<'_>>) {
    let (_, issued) = X509Certificate::from_der(der).unwrap();
    let read = certificate_identity(&issued).unwrap();
    approved.other_names = approved.other_names.min(read.other_names);
    assert_eq!(read, approved);
    assert!(!issued.is_ca());
    let key = PublicKey::from_der(issued.public_key().raw);
    assert!(verified.is_none_or(|verified| key == Some(verified.key)), "another key: {key:?}");
    let user = Some((approved.common_name, approved.organizations)).filter(|it| !it.0.is_empty());
    assert_eq!(peer_identity(Some(&[der.into()])), user);
}

fn fuzz_requests(seeds: u64) {
    let key = key();
    let signer = signer();
    let info = |params: CertificateParams| {
        elements(params.serialize_request(&key).unwrap().der())[0].to_vec()
    };
    knarr_fuzz::run(seeds, &templates().map(info), Some(DER), |info| {
        check_request(&signer, &sign_request(&key, info))
    });
}

#[test]
fn parsers_agree_on_mutated_certificates() {
    fuzz_certificates(20);
}

#[test]
fn mutated_requests_are_signed_only_as_approved() {
    fuzz_requests(6);
}

#[test]
fn issued_key_keeps_its_curve_whatever_the_digest_of_the_request() {
    assert!(check_request(&signer(), &pem::blocks(P384_WITH_SHA256).remove(0).der));
}

#[test]
fn request_is_signed_only_with_a_valid_signature_of_a_supported_algorithm() {
    let signer = signer();
    let sign =
        |der: &[u8]| signer.sign(&pem::encode("CERTIFICATE REQUEST", der), Usage::Client, HOUR);

    for algorithm in [
        &rcgen::PKCS_RSA_SHA256,
        &rcgen::PKCS_RSA_SHA384,
        &rcgen::PKCS_RSA_SHA512,
        &rcgen::PKCS_ECDSA_P256_SHA256,
        &rcgen::PKCS_ECDSA_P384_SHA384,
        &rcgen::PKCS_ED25519,
    ] {
        let rsa = KeyPair::from_pem_and_sign_algo(include_str!("openssl/leaf.key"), algorithm);
        let key = rsa.or_else(|_| KeyPair::generate_for(algorithm)).unwrap();
        let mut der = leaf().serialize_request(&key).unwrap().der().to_vec();
        assert!(check_request(&signer, &der), "{algorithm:?}");

        *der.last_mut().unwrap() ^= 1;
        assert!(sign(&der).is_err(), "{algorithm:?}");
    }

    let p521 = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512).unwrap();
    assert!(sign(leaf().serialize_request(&p521).unwrap().der()).is_err());
}

#[test]
fn attribute_labels_are_those_of_the_oid_registry() {
    let x520 = (0..50).map(|arc| vec![2, 5, 4, arc]);
    let ldap = [1, 25].map(|arc| vec![0, 9, 2342, 19_200_300, 100, 1, arc]);
    let pkcs9 = [1, 2, 20].map(|arc| vec![1, 2, 840, 113_549, 1, 9, arc]);
    let jurisdiction = [1, 2, 3].map(|arc| vec![1, 3, 6, 1, 4, 1, 311, 60, 2, 1, arc]);

    for arcs in x520.chain(ldap).chain(pkcs9).chain(jurisdiction) {
        let oid = x509_parser::asn1_rs::Oid::from(&arcs).unwrap();
        let attribute = encode(0x30, &[encode(0x06, oid.as_bytes()), encode(0x0c, b"a")].concat());
        let der = encode(0x30, &encode(0x31, &attribute));

        let label =
            oid2abbrev(&oid, oid_registry()).map_or_else(|_| oid.to_id_string(), From::from);
        assert_eq!(Name { der: &der }.to_rfc2253(), Some(format!("{label}=a")));
    }
}

/// An Ed25519 request with this content of its attributes.
fn request_with(attributes: &[u8]) -> Vec<u8> {
    let plain = leaf().serialize_request(&key()).unwrap();
    let fields = elements(elements(plain.der())[0])[..3].concat();
    sign_request(&key(), &encode(0x30, &[fields, encode(0xa0, attributes)].concat()))
}

#[test]
fn requests_that_parsers_read_differently_are_rejected() {
    let list = |name: &[u8]| {
        let names = encode(0x04, &encode(0x30, name));
        encode(0x30, &encode(0x30, &[b"\x06\x03\x55\x1d\x11", &names[..]].concat()))
    };
    let attribute = |lists: &[u8]| {
        let oid = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x09\x0e";
        encode(0x30, &[oid, &encode(0x31, lists)[..]].concat())
    };

    let valid = list(b"\x82\x01a");
    assert!(check_request(&signer(), &request_with(&attribute(&valid))));
    for attributes in [
        attribute(&valid).repeat(2),
        attribute(&valid.repeat(2)),
        attribute(&list(b"\xa2\x01a")),
        attribute(&list(b"\x9f\x02\x01a")),
    ] {
        assert_eq!(Request::from_der(&request_with(&attributes)), None, "{attributes:x?}");
    }
}

#[test]
fn subject_with_an_empty_set_is_rejected() {
    let request = |subject: &[u8]| {
        let info = [b"\x02\x01\0", &encode(0x30, subject)[..], b"\x30\0\xa0\0"].concat();
        Request::from_der(&sign_request(&key(), &encode(0x30, &info)))
    };
    let name = b"\x31\x0a\x30\x08\x06\x03\x55\x04\x03\x0c\x01a";
    assert_eq!(request(name).unwrap().common_name, "a");
    assert_eq!(request(&[b"\x31\0", &name[..]].concat()), None);
}

#[test]
fn ca_flag_that_is_not_der_is_rejected() {
    let mut der = ca("root").self_signed(&key()).unwrap().der().to_vec();
    assert!(Certificate::from_der(&der).unwrap().is_ca);
    let at = der.windows(5).position(|it| it == b"\x30\x03\x01\x01\xff").unwrap();
    der[at + 4] = 0xfe;
    assert_eq!(Certificate::from_der(&der), None);
}

#[test]
fn public_key_with_trailing_data_is_rejected() {
    let fields = [&b"\x30\x05\x06\x03\x2b\x65\x70\x03\x21\0"[..], &[7; 32]].concat();
    assert!(PublicKey::from_der(&encode(0x30, &fields)).is_some());
    assert_eq!(PublicKey::from_der(&encode(0x30, &[&fields[..], b"\x05\0"].concat())), None);
}

mod long {
    #[test]
    fn parsers_agree_on_mutated_certificates() {
        super::fuzz_certificates(2000);
    }

    #[test]
    fn mutated_requests_are_signed_only_as_approved() {
        super::fuzz_requests(600);
    }
}
