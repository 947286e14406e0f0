//! The readers of PEM and X.509: what they read, and that nothing makes them panic.

use knarr_api_core::pem;
use knarr_x509_core::x509::{Certificate, PublicKey, Signed};
use proptest::prelude::*;

/// Made by `openssl req -x509`. It starts at a UTCTime and ends at a GeneralizedTime.
const CA: &str = "\
-----BEGIN CERTIFICATE-----
MIIBhjCCASygAwIBAgIUG3t3BTjoJD78vOcfUZMTYHq4yu0wCgYIKoZIzj0EAwIw
DDEKMAgGA1UEAwwBdDAgFw0yNjEyMjgwNTQxMjdaGA8yMDgxMDkzMDA1NDEyN1ow
DDEKMAgGA1UEAwwBdDBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IABC2sTy1/3X8a
anjS8JmIp6MFk3vj9efrbpjGlSKUrE+epD1u0xlPe2iE9mdMZYg6vZhgYuxu1DJg
Y4h/he9Tmo+jajBoMB0GA1UdDgQWBBTgHF4ai3ppf60HHEzP7PkPsoFPVzAfBgNV
HSMEGDAWgBTgHF4ai3ppf60HHEzP7PkPsoFPVzAPBgNVHRMBAf8EBTADAQH/MBUG
A1UdEQQOMAyCA2EuYoEFY0BkLmUwCgYIKoZIzj0EAwIDSAAwRQIgI0XwauaUa1Iu
h2Q5GTek5kpQCdYFLbQNExivBQpiN50CIQDkmOCwRMT/Pod39H3No3NdCgYWPEgj
HUl7Ql1ZrZ1ajQ==
-----END CERTIFICATE-----
";

#[test]
fn certificate_fields_are_parsed() {
    let der = pem::blocks(CA).remove(0).der;
    let read = Certificate::from_der(&der).unwrap();
    assert!(read.is_ca && matches!(read.key, PublicKey::Ecdsa(256, _)));
    assert_eq!([read.not_before, read.not_after], ["2026-12-28T05:41:27Z", "2081-09-30T05:41:27Z"]);
    assert_eq!([read.dns_names, read.emails], [["a.b"], ["c@d.e"]]);
    assert!((0..der.len()).all(|end| Certificate::from_der(&der[..end]).is_none()));
    assert_eq!(pem::encode(pem::CERTIFICATE, &der), CA);
}

#[test]
fn malformed_pem_blocks_are_skipped() {
    let unclosed = CA.replace("END CERTIFICATE", "END KEY");
    let text = [&unclosed, &CA.replace("MII", "!"), "-----BEGIN A-----\n", CA].concat();
    assert_eq!(pem::blocks(&text.replace('\n', "\r\n")), pem::blocks(CA));
}

proptest! {
    #[test]
    fn parsers_do_not_panic_on_corrupted_certificates(
        changes in prop::collection::vec(any::<(usize, u8)>(), 1..4),
    ) {
        let (mut der, mut text) = (pem::blocks(CA).remove(0).der, CA.as_bytes().to_vec());
        for (at, byte) in changes {
            for bytes in [&mut der, &mut text] {
                let at = at % bytes.len();
                bytes[at] = byte;
            }
        }
        pem::blocks(&String::from_utf8_lossy(&text));
        for rest in (0..der.len()).map(|start| &der[start..]) {
            let _ = (Certificate::from_der(rest), Signed::of_request(rest));
            let _ = PublicKey::from_der(rest);
        }
    }

    #[test]
    fn pem_blocks_round_trip(der in prop::collection::vec(any::<u8>(), 0..200)) {
        prop_assert_eq!(pem::blocks(&pem::encode("A B", &der)).remove(0).der, der);
    }
}
