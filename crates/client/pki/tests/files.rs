//! The files of a `pki` directory after a wrong clock or a power cut.

use std::fs;
use std::path::Path;

use knarr_pki::{Authority, Identity, Usage, is_fresh};
use tempfile::TempDir;

use crate::support::{Issued, ca, expired, leaf, not_yet_valid, with};

fn directory() -> (TempDir, Authority) {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::load_or_create(dir.path()).unwrap();
    (dir, authority)
}

fn identity() -> Identity {
    Identity { name: "leaf".into(), ..Identity::default() }
}

fn install(dir: &Path, name: &str, issued: &Issued) {
    fs::write(dir.join(format!("{name}.crt")), issued.pem()).unwrap();
    fs::write(dir.join(format!("{name}.key")), issued.key.serialize_pem()).unwrap();
}

fn load_error(dir: &Path) -> String {
    Authority::load_or_create(dir).err().unwrap().to_string()
}

#[test]
fn not_yet_valid_certificates_are_renewed() {
    let (dir, authority) = directory();
    let early = Issued::self_signed(with(leaf(), not_yet_valid));
    assert!(!is_fresh(&early.pem()));
    install(dir.path(), "leaf", &early);
    let renewed = authority.issue_to(dir.path(), "leaf", &identity(), Usage::Client).unwrap();
    assert!(is_fresh(&renewed.certificate));
    install(dir.path(), "front-proxy-ca", &Issued::self_signed(with(ca("proxy"), not_yet_valid)));
    assert!(is_fresh(Authority::load_or_create(dir.path()).unwrap().front_proxy()));
}

#[test]
fn new_ca_is_valid_from_the_unix_epoch() {
    let (_dir, authority) = directory();
    for pem in [authority.certificate(), authority.front_proxy(), &authority.for_nodes()] {
        let (_, pem) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).unwrap();
        assert_eq!(pem.parse_x509().unwrap().validity().not_before.timestamp(), 0);
    }
}

#[test]
fn ca_outside_its_validity_period_is_an_error_with_a_remedy() {
    for (fault, problem) in
        [(not_yet_valid as fn(&mut _), "is not valid before"), (expired, "expired")]
    {
        let (dir, _) = directory();
        install(dir.path(), "ca", &Issued::self_signed(with(ca("kubernetes"), fault)));
        let error = load_error(dir.path());
        assert!(error.contains(&format!("ca.crt {problem}")), "{error}");
        assert!(error.contains("correct the clock"), "{error}");
    }
}

#[test]
fn corrupt_ca_or_service_account_key_is_reported_and_kept() {
    for name in ["ca.crt", "ca.key", "sa.key"] {
        for contents in [&b""[..], b"\0\0\xff"] {
            let (dir, _) = directory();
            let path = dir.path().join(name);
            fs::write(&path, contents).unwrap();
            let error = load_error(dir.path());
            assert!(error.starts_with(path.to_str().unwrap()), "{error}");
            assert!(error.contains("from a backup"), "{error}");
            assert_eq!(fs::read(&path).unwrap(), contents);
        }
    }
}

#[test]
fn missing_ca_key_does_not_replace_the_ca() {
    let (dir, authority) = directory();
    fs::remove_file(dir.path().join("ca.key")).unwrap();
    assert!(load_error(dir.path()).contains("ca.key is missing"));
    assert_eq!(fs::read_to_string(dir.path().join("ca.crt")).unwrap(), authority.certificate());
    // The first start was interrupted.
    fs::remove_file(dir.path().join("sa.key")).unwrap();
    Authority::load_or_create(dir.path()).unwrap();
}

#[test]
fn corrupt_derived_file_is_moved_aside_and_regenerated() {
    for name in ["front-proxy-ca.crt", "leaf.crt", "leaf.key"] {
        let (dir, authority) = directory();
        authority.issue_to(dir.path(), "leaf", &identity(), Usage::Client).unwrap();
        fs::write(dir.path().join(name), "damaged").unwrap();
        let authority = Authority::load_or_create(dir.path()).unwrap();
        authority.issue_to(dir.path(), "leaf", &identity(), Usage::Client).unwrap();
        assert!(fs::read_to_string(dir.path().join(name)).unwrap().starts_with("-----BEGIN"));
        let mut files = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path());
        assert!(files.any(|path| fs::read(path).unwrap() == b"damaged"), "{name} was deleted");
    }
}
