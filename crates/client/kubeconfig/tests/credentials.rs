//! Token files and credential plugins.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use knarr_kubeconfig::{Authenticator, Kubeconfig};
use knarr_kubeconfig_core::PluginPolicy;

/// A credential plugin whose token is the number of times it has run.
const PLUGIN: &str = r#"#!/bin/sh
echo "$KUBERNETES_EXEC_INFO" >> "$0.log"
echo "{\"status\": {\"token\": \"$1$SUFFIX$(wc -l < "$0.log")\"}}"
"#;

fn read(dir: &Path, user: &str) -> Kubeconfig {
    let text = format!("clusters: [cluster: {{server: 'https://a'}}]\nusers: [user: {user}]\n");
    fs::write(dir.join("config"), text).unwrap();
    Kubeconfig::read(&dir.join("config")).unwrap()
}

fn with_plugin(dir: &Path) -> Kubeconfig {
    fs::write(dir.join("plugin"), PLUGIN).unwrap();
    fs::set_permissions(dir.join("plugin"), fs::Permissions::from_mode(0o755)).unwrap();
    let user = "{exec: {command: ./plugin, args: [run], env: [{name: SUFFIX, value: _}], \
                apiVersion: client.authentication.k8s.io/v1, interactiveMode: Never}}";
    read(dir, user)
}

async fn header(authenticator: &Authenticator) -> String {
    authenticator.current().await.unwrap().authorization.clone().unwrap()
}

#[tokio::test]
async fn exec_plugin_runs_once_until_its_token_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let authenticator = Authenticator::new(&with_plugin(dir.path()));
    let (a, b) = tokio::join!(header(&authenticator), header(&authenticator));
    assert_eq!([a, b], ["Bearer run_1"; 2]);
    authenticator.current().await.unwrap().reject();
    assert_eq!(header(&authenticator).await, "Bearer run_2");
    let log = fs::read_to_string(dir.path().join("plugin.log")).unwrap();
    assert!(log.contains(r#""spec":{"interactive":false}"#), "{log}");
}

#[tokio::test]
async fn denied_exec_plugin_does_not_run() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = with_plugin(dir.path());
    config.auth.plugin.as_mut().unwrap().policy = PluginPolicy::DenyAll;
    let error = Authenticator::new(&config).current().await.unwrap_err();
    assert!(matches!(error, knarr_kubeconfig::CredentialError::Config(_)));
    assert!(error.to_string().ends_with("not allowed: policy set to \"DenyAll\""), "{error}");
    assert!(!dir.path().join("plugin.log").exists());
}

#[tokio::test]
async fn token_file_is_reread_and_an_empty_file_keeps_the_token() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("token");
    fs::write(&file, "one\n").unwrap();
    let authenticator = Authenticator::new(&read(dir.path(), "{tokenFile: token}"));
    assert_eq!(header(&authenticator).await, "Bearer one");
    for text in ["two", ""] {
        fs::write(&file, text).unwrap();
        authenticator.current().await.unwrap().reject();
        assert_eq!(header(&authenticator).await, "Bearer two");
    }
}
