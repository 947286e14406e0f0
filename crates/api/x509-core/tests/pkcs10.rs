//! The certificate request reader: what it reads, and that nothing makes it panic.

use knarr_x509_core::pkcs10::Request;
use proptest::prelude::*;

const SERVING: &str = "\
-----BEGIN CERTIFICATE REQUEST-----
MIIBETCBuAIBADAwMRUwEwYDVQQKDAxzeXN0ZW06bm9kZXMxFzAVBgNVBAMMDnN5
c3RlbTpub2RlOm4xMFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEkMwgn9S3WjcB
GJDVywctZimGkyJ10JFJhaaeR1wyybLmTl6ZtWxmbF5z3iRbCnYwNV/XhDe6rUFt
GdmFw6s07qAmMCQGCSqGSIb3DQEJDjEXMBUwEwYDVR0RBAwwCoICbjGHBAoAAAEw
CgYIKoZIzj0EAwIDSAAwRQIhAPihf5vS9VnAowVQ3hCwHfs2NCiA8qPFQtQixXK4
rZtMAiBjAyO0MGh7IZHT/FBNCk7H/FnUnENzAmqK0bU5tN8IAw==
-----END CERTIFICATE REQUEST-----
";

fn der() -> Vec<u8> {
    use base64::Engine as _;
    let body: String = SERVING.lines().filter(|line| !line.starts_with('-')).collect();
    base64::engine::general_purpose::STANDARD.decode(body).unwrap()
}

#[test]
fn csr_subject_and_alternative_names_are_parsed() {
    let request = Request::from_pem(SERVING).unwrap();
    assert_eq!(request.common_name, "system:node:n1");
    assert_eq!(request.organizations, ["system:nodes"]);
    assert_eq!((request.public_key.len(), &request.public_key[..3]), (65, &[4, 0x90, 0xcc][..]));
    assert_eq!(request.dns_names, ["n1"]);
    assert_eq!(request.addresses, [std::net::Ipv4Addr::new(10, 0, 0, 1)]);
    assert_eq!((request.emails, request.other_names), (0, 0));
    assert_eq!(Request::from_pem("nothing"), None);
}

#[test]
fn truncated_csr_is_rejected() {
    let der = der();
    for end in 0..der.len() {
        assert_eq!(Request::from_der(&der[..end]), None, "{end}");
    }
}

#[test]
fn csr_must_be_the_first_pem_block_and_the_only_request() {
    let other = SERVING.replace("CERTIFICATE REQUEST", "NOTE");
    assert!(Request::from_pem(&format!("a comment\n{SERVING}{other}")).is_some());
    for pem in [format!("{other}{SERVING}"), format!("x{SERVING}{SERVING}")] {
        assert_eq!(Request::from_pem(&pem), None, "{pem}");
    }
}

#[test]
fn oid_with_a_malformed_arc_is_rejected() {
    let mut der = der();
    let at = der.windows(7).position(|it| it == b"\x06\x03\x55\x04\x0a\x0c\x0c").unwrap();
    let mut unterminated = der.clone();
    unterminated[at + 4] |= 0x80;
    assert_eq!(Request::from_der(&unterminated), None);
    // 2.5.4.10 in four bytes, and a value that is one byte shorter.
    der[at..at + 8].copy_from_slice(b"\x06\x04\x55\x04\x80\x0a\x0c\x0b");
    assert_eq!(Request::from_der(&der), None);
}

proptest! {
    #[test]
    fn csr_parser_does_not_panic_on_arbitrary_bytes(
        bytes in proptest::collection::vec(any::<u8>(), 0..300),
    ) {
        let _ = Request::from_der(&bytes);
    }

    #[test]
    fn csr_parser_does_not_panic_on_a_corrupted_byte(at in 0usize..200, byte in any::<u8>()) {
        let mut der = der();
        let at = at % der.len();
        der[at] = byte;
        let _ = Request::from_der(&der);
    }
}
