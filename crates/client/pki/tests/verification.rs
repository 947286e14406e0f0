//! Which certificates a handshake accepts. The expected results are those of Go's `crypto/x509`
//! (`Certificate.Verify`, `CheckSignatureFrom`).

use std::sync::Arc;

use knarr_pki::{Clients, Signed, Trust, client_config, peer_identity, server_config};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, ExtendedKeyUsagePurpose, GeneralSubtree,
    IsCa, KeyUsagePurpose, NameConstraints,
};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, Error, RootCertStore, ServerConfig, SupportedProtocolVersion};

use crate::support::{Issued, ca, expired, handshake, leaf, not_yet_valid, with};

const OPENSSL_CA: &str = include_str!("openssl/ca.crt");
const OPENSSL_V1: &str = include_str!("openssl/v1.crt");
const OPENSSL_SELF_SIGNED: &str = include_str!("openssl/self-signed.crt");

fn openssl(certificate: &str) -> Signed {
    Signed { certificate: certificate.into(), key: include_str!("openssl/leaf.key").into() }
}

fn as_server(trust: Trust<'_>, server: &Signed, name: &'static str) -> Result<(), Error> {
    let server = server_config(server, Clients::Anyone).unwrap();
    handshake(client_config(trust, None).unwrap(), server, name).map(drop)
}

/// The user and groups that a server sees.
fn as_client(roots: &str, client: &Signed) -> Result<(String, Vec<String>), Error> {
    let serving = Issued::self_signed(leaf()).signed(&[]);
    let server = server_config(&serving, Clients::MayShow(roots)).unwrap();
    let client = client_config(Trust::Anyone, Some(client)).unwrap();
    let connection = handshake(client, server, "localhost")?;
    Ok(peer_identity(connection.peer_certificates()).unwrap())
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Error>, reason: &str) {
    let error = format!("{:?}", result.unwrap_err());
    assert!(error.contains(reason), "{error}");
}

#[test]
fn v1_client_certificate_from_openssl_authenticates_its_user() {
    let identity = as_client(OPENSSL_CA, &openssl(OPENSSL_V1)).unwrap();
    assert_eq!(identity, ("alice".to_owned(), vec!["developers".to_owned()]));
    let sha1 = openssl(include_str!("openssl/v1-sha1.crt"));
    assert_refused(as_client(OPENSSL_CA, &sha1), "algorithm is not supported");
}

#[test]
fn short_rsa_key_can_be_stored_and_its_other_uses_name_the_limit() {
    const SHORT: &str = include_str!("openssl/short.crt");
    for key in [include_str!("openssl/short.key"), include_str!("openssl/short-pkcs1.key")] {
        let pair = Signed { certificate: SHORT.into(), key: key.into() };
        knarr_pki::check_key_pair(&pair).unwrap();
        let error = client_config(Trust::Anyone, Some(&pair)).unwrap_err().to_string();
        assert!(error.contains("2048 to 8192 bits"), "{error}");
    }
    let error = knarr_pki::check_key_pair(&openssl(SHORT)).unwrap_err().to_string();
    assert_eq!(error, "the private key does not match the certificate");
    let client = openssl(include_str!("openssl/by-short.crt"));
    assert_refused(as_client(SHORT, &client), "2048 to 8192 bits");
}

#[test]
fn v1_server_certificate_works_only_without_verification() {
    let server = openssl(OPENSSL_V1);
    as_server(Trust::Anyone, &server, "alice").unwrap();
    for roots in [OPENSSL_CA, OPENSSL_V1] {
        assert_refused(as_server(Trust::Authority(roots), &server, "alice"), "subjectAltName");
    }
}

#[test]
fn self_signed_certificate_from_openssl_is_its_own_ca() {
    let certificate = openssl(OPENSSL_SELF_SIGNED);
    let roots = OPENSSL_SELF_SIGNED;
    for trust in [Trust::Authority(roots), Trust::Bundle(roots), Trust::SystemAnd(roots)] {
        as_server(trust, &certificate, "localhost").unwrap();
        as_server(trust, &certificate, "127.0.0.1").unwrap();
        assert_refused(as_server(trust, &certificate, "127.0.0.2"), "NotValidForName");
    }
    as_client(roots, &certificate).unwrap();
    assert_refused(
        as_server(Trust::Authority(OPENSSL_CA), &certificate, "localhost"),
        "UnknownIssuer",
    );
    assert_refused(as_server(Trust::System, &certificate, "localhost"), "UnknownIssuer");
    assert_refused(as_client(OPENSSL_CA, &certificate), "UnknownIssuer");
}

/// envtest's `caBundle` has the webhook's serving certificate, without its CA.
#[test]
fn issued_leaf_can_be_trusted_without_its_issuer() {
    let root = Issued::self_signed(ca("root"));
    let trusted = root.issue(leaf());
    let bundle = trusted.pem();
    as_server(Trust::Bundle(&bundle), &trusted.signed(&[]), "localhost").unwrap();

    let sibling = root.issue(leaf()).signed(&[]);
    assert!(as_server(Trust::Bundle(&bundle), &sibling, "localhost").is_err());
}

type Edit = fn(&mut CertificateParams);

/// Faults that disqualify a certificate at any place in a path, with the reason given.
const FAULTS: [(Edit, &str); 4] = [
    (expired, "Expired"),
    (not_yet_valid, "NotValidYet"),
    (|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::CodeSigning], "Purpose"),
    (
        |params| {
            let mut unknown = CustomExtension::from_oid_content(&[1, 3, 9999, 1], vec![5, 0]);
            unknown.set_criticality(true);
            params.custom_extensions.push(unknown);
        },
        "CriticalExtension",
    ),
];

/// Faults that disqualify an issuer.
const ISSUER_FAULTS: [(Edit, &str); 3] = [
    (|params| params.is_ca = IsCa::ExplicitNoCa, "not a CA"),
    // No basicConstraints: the reason differs between a root and an intermediate.
    (|params| params.is_ca = IsCa::NoCa, "InvalidCertificate"),
    (|params| params.key_usages = vec![KeyUsagePurpose::DigitalSignature], "not a CA"),
];

/// An ordinary leaf, a v1 leaf and a leaf with `CA:TRUE`.
fn leaves(issuer: &Issued) -> [Issued; 3] {
    [issuer.issue(leaf()), issuer.issue_v1(leaf()), issuer.issue(ca("leaf"))]
}

#[test]
fn directly_trusted_leaf_is_still_validated() {
    for (fault, reason) in FAULTS {
        let certificate = Issued::self_signed(with(ca("own"), fault));
        let roots = certificate.pem();
        let signed = certificate.signed(&[]);
        assert_refused(as_server(Trust::Authority(&roots), &signed, "localhost"), reason);
        assert_refused(as_client(&roots, &signed), reason);
    }
    let certificate = Issued::self_signed(ca("own"));
    let twin = Issued::self_signed(ca("own"));
    let twin = twin.signed(&[]);
    assert_refused(
        as_server(Trust::Authority(&certificate.pem()), &twin, "localhost"),
        "BadSignature",
    );
}

#[test]
fn all_leaf_kinds_chain_through_intermediates_to_v1_and_v3_roots() {
    for root in [Issued::self_signed(ca("root")), Issued::self_signed_v1(ca("root"))] {
        let intermediate = root.issue(ca("intermediate"));
        for leaf in leaves(&intermediate) {
            as_client(&root.pem(), &leaf.signed(&[&intermediate])).unwrap();
            as_client(&root.pem(), &leaf.signed(&[&root, &intermediate])).unwrap();
            assert_refused(as_client(&root.pem(), &leaf.signed(&[])), "UnknownIssuer");
        }
        let server = intermediate.issue(ca("leaf")).signed(&[&intermediate]);
        as_server(Trust::Authority(&root.pem()), &server, "localhost").unwrap();
    }
}

#[test]
fn critical_policy_constraint_is_ignored_only_on_a_root() {
    let inhibit_any_policy: Edit = |params| {
        let mut extension = CustomExtension::from_oid_content(&[2, 5, 29, 54], vec![2, 1, 0]);
        extension.set_criticality(true);
        params.custom_extensions.push(extension);
    };
    let root = Issued::self_signed(with(ca("root"), inhibit_any_policy));
    as_client(&root.pem(), &root.issue(leaf()).signed(&[])).unwrap();
    // Stricter than Go, which validates policies.
    let intermediate = root.issue(with(ca("intermediate"), inhibit_any_policy));
    let below = intermediate.issue(leaf()).signed(&[&intermediate]);
    assert_refused(as_client(&root.pem(), &below), "CriticalExtension");
}

#[test]
fn v1_leaf_needs_a_valid_period_and_the_root_signature() {
    let root = Issued::self_signed(ca("root"));
    let twin = Issued::self_signed(ca("root"));
    for (fault, reason) in &FAULTS[..2] {
        let leaf = root.issue_v1(with(leaf(), fault));
        assert_refused(as_client(&root.pem(), &leaf.signed(&[])), reason);
    }
    for forged in leaves(&twin) {
        assert_refused(as_client(&root.pem(), &forged.signed(&[&twin])), "BadSignature");
    }
}

#[test]
fn every_issuer_must_be_a_valid_ca() {
    for (fault, reason) in FAULTS.into_iter().chain(ISSUER_FAULTS) {
        let root = Issued::self_signed(with(ca("root"), fault));
        for leaf in leaves(&root) {
            assert_refused(as_client(&root.pem(), &leaf.signed(&[])), reason);
        }
        let root = Issued::self_signed(ca("root"));
        let intermediate = root.issue(with(ca("intermediate"), fault));
        for leaf in leaves(&intermediate) {
            assert_refused(as_client(&root.pem(), &leaf.signed(&[&intermediate])), reason);
        }
    }
}

#[test]
fn v1_certificate_cannot_issue_certificates() {
    let root = Issued::self_signed(ca("root"));
    let user = root.issue_v1(ca("user"));
    for forged in leaves(&user) {
        assert_refused(as_client(&root.pem(), &forged.signed(&[&user])), "UnknownIssuer");
    }
}

#[test]
fn path_length_and_name_constraints_are_enforced() {
    let short = |params: &mut CertificateParams| {
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    };
    let root = Issued::self_signed(with(ca("root"), short));
    let intermediate = root.issue(ca("intermediate"));
    for (direct, indirect) in leaves(&root).into_iter().zip(leaves(&intermediate)) {
        as_client(&root.pem(), &direct.signed(&[])).unwrap();
        assert_refused(as_client(&root.pem(), &indirect.signed(&[&intermediate])), "path length");
    }

    let root = Issued::self_signed(with(ca("root"), |params| {
        let permitted_subtrees = vec![GeneralSubtree::DnsName("example.org".into())];
        params.name_constraints =
            Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
    }));
    for outside in [root.issue(leaf()), root.issue(ca("leaf"))] {
        as_server(Trust::Authority(&root.pem()), &outside.signed(&[]), "localhost").unwrap_err();
    }

    // Only WebPKI evaluates constraints, so a leaf that it cannot judge is refused.
    let nameless = root.issue(with(ca("leaf"), |params| params.subject_alt_names.clear()));
    as_client(&root.pem(), &nameless.signed(&[])).unwrap_err();
}

#[test]
fn certificate_path_search_is_bounded() {
    let root = Issued::self_signed(ca("root"));
    let looping = Issued::self_signed(ca("loop"));
    let params = || ca("loop");
    // Each of these is signed by the key of all the others.
    let copies: Vec<Issued> = (0..16)
        .map(|_| {
            let der = params().self_signed(&looping.key).unwrap().der().to_vec();
            let mut copy = Issued::self_signed(params());
            copy.der = der;
            copy
        })
        .collect();

    let leaf = looping.issue_v1(leaf());
    let mut sent: Vec<&Issued> = copies.iter().collect();
    as_client(&root.pem(), &leaf.signed(&sent)).unwrap_err();
    sent.push(&looping);
    assert_refused(as_client(&root.pem(), &leaf.signed(&sent)), "too long");
}

/// A certificate with a key, whether or not they belong together.
fn unchecked(der: &[u8], key: &str) -> Arc<SingleCertAndKey> {
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
    let key = default_provider().key_provider.load_private_key(key).unwrap();
    Arc::new(CertifiedKey::new(vec![CertificateDer::from(der.to_vec())], key).into())
}

/// A handshake of one TLS version with a client that presents whatever it is given.
fn present(
    root: &Issued,
    presented: Arc<SingleCertAndKey>,
    version: &'static SupportedProtocolVersion,
) -> Result<(), Error> {
    let mut roots = RootCertStore::empty();
    roots.add(root.der.clone().into()).unwrap();
    let client = ClientConfig::builder_with_provider(default_provider().into())
        .with_protocol_versions(&[version])
        .unwrap()
        .with_root_certificates(roots)
        .with_client_cert_resolver(presented);

    let roots = format!("{}{OPENSSL_CA}", root.pem());
    let server = server_config(&root.issue(leaf()).signed(&[]), Clients::MustShow(&roots));
    handshake(client.into(), server.unwrap(), "localhost").map(drop)
}

#[test]
fn v1_certificate_requires_its_private_key() {
    let root = Issued::self_signed(ca("root"));
    let v1 = root.issue_v1(leaf());
    let other_key = root.key.serialize_pem();
    let rsa = CertificateDer::from_pem_slice(OPENSSL_V1.as_bytes()).unwrap();

    for version in [&TLS12, &TLS13] {
        present(&root, unchecked(&v1.der, &v1.key.serialize_pem()), version).unwrap();
        present(&root, unchecked(&rsa, &openssl("").key), version).unwrap();
        assert_refused(present(&root, unchecked(&v1.der, &other_key), version), "BadSignature");
        present(&root, unchecked(&rsa, &other_key), version).unwrap_err();

        let server = ServerConfig::builder_with_provider(default_provider().into())
            .with_protocol_versions(&[version])
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(unchecked(&v1.der, &other_key));
        let client = client_config(Trust::Anyone, None).unwrap();
        assert_refused(handshake(client, server.into(), "localhost"), "BadSignature");
    }

    let mismatched = Signed { certificate: v1.pem(), key: other_key };
    let error = client_config(Trust::Anyone, Some(&mismatched)).unwrap_err().to_string();
    assert_eq!(error, "the private key does not match the certificate");
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

    #[test]
    fn tampered_v1_certificate_is_rejected(at: prop::sample::Index, flip in 1_u8..) {
        let root = Issued::self_signed(ca("root"));
        let mut der = CertificateDer::from_pem_slice(OPENSSL_V1.as_bytes()).unwrap().to_vec();
        *at.get_mut(&mut der) ^= flip;
        prop_assert!(present(&root, unchecked(&der, &openssl("").key), &TLS13).is_err());
    }
}

#[test]
fn issued_certificate_has_all_groups_of_its_request() {
    let root = Issued::self_signed(ca("root")).signed(&[]);
    let request = include_str!("openssl/three-groups.csr");
    let signer = knarr_pki::Signer::of_ca(&root).unwrap();
    let issued = signer.sign(request, knarr_pki::Usage::Client, std::time::Duration::from_hours(1));

    let (user, groups) = as_client(&root.certificate, &openssl(&issued.unwrap())).unwrap();
    assert_eq!((user.as_str(), groups.join(" ").as_str()), ("jane", "dev ops oncall"));
}
