//! Reading and writing kubeconfig files.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Command;

use knarr_json_core::Value;
use knarr_kubeconfig::{Error, Kubeconfig, Sources, modify};
use knarr_kubeconfig_core::Paths;
use knarr_pki::Signed;

#[test]
fn current_context_is_used_and_paths_are_relative_to_the_file() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("ca.crt"), "CA").unwrap();
    let text = "current-context: b\ncontexts:\n- {name: a, context: {cluster: a, user: a}}\n\
        - {name: b, context: {cluster: c, user: u, namespace: ns}}\nclusters:\n\
        - {name: a, cluster: {server: https://a}}\n\
        - {name: c, cluster: {server: https://c, certificate-authority: ca.crt}}\n\
        users:\n- {name: u, user: {token: t, as: ada}}\n";
    let file = dir.path().join("config");
    fs::write(&file, text).unwrap();

    let read = Kubeconfig::read(&file).unwrap();
    assert_eq!(
        (&*read.server, &*read.ca, read.token.as_deref(), &*read.namespace),
        ("https://c", "CA", Some("t"), "ns")
    );
    assert!(read.client.is_none());
    assert!(read.auth.impersonation.is_some());
    assert!(read.with_token("other").auth.impersonation.is_none());
}

#[test]
fn rendered_kubeconfig_round_trips() {
    let dir = tempfile::tempdir().unwrap();
    let client = Signed { certificate: "certificate".into(), key: "key".into() };
    let config = Kubeconfig::new("https://a:1,https://b:1", "CA").with_client(client);
    let file = dir.path().join("config");
    fs::write(&file, config.render("knarr")).unwrap();
    let read = Kubeconfig::read(&file).unwrap();
    assert_eq!(Kubeconfig { namespace: String::new(), ..read }, config);
}

#[test]
fn rendered_key_is_in_sec1_as_openssl_writes_it() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("config");
    let key_file = dir.path().join("key");
    let client = Signed { certificate: "certificate".into(), key: knarr_pki::new_key().unwrap() };
    fs::write(&key_file, &client.key).unwrap();
    let sec1 = Command::new("openssl").args(["ec", "-in"]).arg(key_file).output().unwrap().stdout;
    let config = Kubeconfig::new("https://a:1", "CA").with_client(client);
    fs::write(&file, config.render("knarr")).unwrap();
    let key = Kubeconfig::read(&file).unwrap().client.unwrap().key;
    assert_eq!(key, String::from_utf8(sec1).unwrap());
}

fn use_context(sources: &Sources, name: &str) -> Result<(), Error> {
    modify(sources, Paths::Relative, Value::to_string, |config| {
        config.current_context = name.to_owned();
        Ok(())
    })
}

#[test]
fn write_keeps_the_symlink_and_mode_and_respects_the_lock() {
    let dir = tempfile::tempdir().unwrap();
    let target = dir.path().join("target");
    let link = dir.path().join("link");
    fs::write(&target, "current-context: a\n").unwrap();
    fs::set_permissions(&target, fs::Permissions::from_mode(0o640)).unwrap();
    symlink(&target, &link).unwrap();

    let sources = Sources::Explicit(link.to_str().unwrap().to_owned());
    use_context(&sources, "b").unwrap();
    assert!(link.is_symlink());
    assert_eq!(fs::metadata(&target).unwrap().permissions().mode() & 0o777, 0o640);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "no lock or temporary file is left");

    fs::write(dir.path().join("link.lock"), "").unwrap();
    let error = use_context(&sources, "c").unwrap_err().to_string();
    assert!(error.ends_with("link.lock: file exists"), "{error}");
    assert!(fs::read_to_string(&target).unwrap().contains(r#""current-context":"b""#));
}

#[test]
fn write_through_a_symlink_creates_its_target_and_respects_its_lock() {
    let dir = tempfile::tempdir().unwrap();
    let link = dir.path().join("link");
    symlink("target", &link).unwrap();
    let sources = Sources::Explicit(link.to_str().unwrap().to_owned());
    use_context(&sources, "a").unwrap();
    assert!(link.is_symlink() && dir.path().join("target").is_file());
    fs::write(dir.path().join("target.lock"), "").unwrap();
    let error = use_context(&sources, "b").unwrap_err().to_string();
    assert!(error.ends_with("target.lock: file exists"), "{error}");
}

#[test]
fn parent_directory_paths_are_resolved_through_symlinks() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir_all(dir.path().join("real/conf")).unwrap();
    symlink("real/conf", dir.path().join("link")).unwrap();
    fs::write(dir.path().join("real/ca"), "CA").unwrap();
    let text = "clusters: [cluster: {server: 'https://a', certificate-authority: ../ca}]";
    fs::write(dir.path().join("link/config"), text).unwrap();
    assert_eq!(Kubeconfig::read(&dir.path().join("link/config")).unwrap().ca, "CA");
}

#[test]
fn write_keeps_hard_links() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    let link = dir.path().join("link");
    fs::write(&file, format!("current-context: a\n#{}", "x".repeat(1000))).unwrap();
    fs::hard_link(&file, &link).unwrap();
    use_context(&Sources::Explicit(file.to_str().unwrap().to_owned()), "b").unwrap();
    let written: Value = serde_json::from_slice(&fs::read(&link).unwrap()).unwrap();
    assert_eq!(written["current-context"], "b");
}
