//! The checks of settings and files: each change affects exactly the expected checks.

use std::time::Duration;

use knarr_auth_core::{Anonymous, Authorizer};
use knarr_encryption_core::Configuration;
use knarr_json_core::{Value, from_value, json};
use knarr_security_check_core::facts::{Cipher, Facts, Rotation, Store};
use knarr_security_check_core::files::{File, Kind};

use crate::{audit_policy, changes, embedded, server};

#[test]
fn files_are_judged_by_kind_mode_and_owner() {
    for (kind, metadata, expected) in [
        (Kind::Key, Ok((0o100_600, 0)), "file-keys=pass"),
        (Kind::Key, Ok((0o400, 1000)), "file-keys=pass"),
        (Kind::Key, Ok((0o640, 0)), "file-keys=fail"),
        (Kind::Key, Ok((0o600, 1001)), "file-keys=fail"),
        (Kind::Key, Err("denied".into()), "file-keys=unknown"),
        (Kind::State, Ok((0o711, 0)), "file-state=fail"),
        (Kind::Kubeconfig, Ok((0o604, 0)), "file-kubeconfigs=fail"),
        (Kind::Token, Ok((0o644, 0)), "file-tokens=fail"),
        (Kind::AuditLog, Ok((0o644, 0)), "file-audit-log=fail"),
        (Kind::Certificate, Ok((0o644, 0)), "file-certificates=pass"),
        (Kind::Configuration, Ok((0o664, 0)), "file-configuration=fail"),
        (Kind::Cni, Ok((0o757, 0)), "file-cni=fail"),
    ] {
        changes(
            |it| it.files.push(File { kind, path: "/f".into(), user: 1000, metadata }),
            expected,
        );
    }
}

#[test]
fn anonymous_access_and_authorizers_are_checked() {
    let limited = from_value(json!({"enabled": true, "conditions": [{"path": "/livez"}]})).unwrap();
    for (anonymous, expected) in
        [(Anonymous::everywhere(true), "api-anonymous=fail"), (limited, "api-anonymous=manual")]
    {
        changes(|it| server(it).access.as_mut().unwrap().anonymous = anonymous, expected);
    }

    let with_always_allow = vec![Authorizer::Node, Authorizer::Rbac, Authorizer::AlwaysAllow];
    for authorizers in [vec![Authorizer::Node], vec![Authorizer::Rbac], with_always_allow] {
        changes(
            |it| server(it).access.as_mut().unwrap().authorizers = authorizers,
            "api-authorizers=fail",
        );
    }
}

#[test]
fn admission_plugins_count_with_their_defaults() {
    let off = "admission-external-ips=fail admission-image-pulls=manual";
    changes(|it| server(it).enabled_plugins.clear(), off);
    let disable =
        |name: &'static str| move |it: &mut Facts| server(it).disabled_plugins.push(name.into());
    changes(disable("NodeRestriction"), "admission-defaults=fail");
    changes(disable("LimitRanger"), "");
    let open = "pod-security-default=fail pod-security-baseline=fail pod-security-restricted=fail";
    changes(disable("PodSecurity"), open);
}

#[test]
fn only_the_first_provider_of_secrets_counts() {
    let keys = json!({"keys": [{"name": "a", "secret": "A".repeat(43) + "="}]});
    for (resource, providers, expected) in [
        ("secrets", json!([{"aescbc": keys}, {"identity": {}}]), ""),
        ("secrets", json!([{"identity": {}}, {"secretbox": keys}]), "api-encryption=fail"),
        ("secrets", json!([{"aesgcm": keys}]), "api-encryption=manual"),
        ("configmaps", json!([{"secretbox": keys}]), "api-encryption=fail"),
    ] {
        let config = Configuration::read(&json!({"apiVersion": "apiserver.config.k8s.io/v1",
            "kind": "EncryptionConfiguration",
            "resources": [{"resources": [resource], "providers": providers}]}));
        let cipher = Cipher::of(&config.unwrap().providers("", "secrets"));
        changes(|it| server(it).secrets_provider = Ok(cipher), expected);
    }
}

#[test]
fn audit_policy_must_log_sensitive_requests_without_bodies() {
    let with = |first: Value, expected| {
        let policy = audit_policy(json!([first, {"level": "Metadata"}]));
        changes(|it| server(it).audit.policy = Ok(policy), expected)
    };
    let rule =
        |level: &str, name: &str| json!({"level": level, "resources": [{"resources": [name]}]});

    with(rule("RequestResponse", "pods"), "");
    let bodies = with(rule("Request", "serviceaccounts/token"), "audit-policy=fail");
    assert_eq!(bodies, ["create serviceaccounts/token is logged with its body"]);
    let gaps = with(rule("None", "pods/exec"), "audit-policy=fail");
    assert_eq!(gaps, ["create pods/exec is not logged", "get pods/exec is not logged"]);

    with(json!({"level": "None", "userGroups": ["system:masters"]}), "audit-policy=fail");
    with(json!({"level": "Metadata", "omitStages": ["RequestReceived"]}), "");
    let stages = ["RequestReceived", "ResponseComplete"];
    with(json!({"level": "Metadata", "omitStages": stages}), "audit-policy=fail");
}

#[test]
fn audit_log_needs_a_destination_and_retention() {
    for (days, max_backups, max_size, expected) in [
        (0, 0, 100, ""),
        (29, 10, 100, "audit-retention=fail"),
        (30, 9, 100, "audit-retention=fail"),
        (30, 10, 99, "audit-retention=fail"),
    ] {
        let rotation = Rotation { max_age: Duration::from_hours(24 * days), max_backups, max_size };
        changes(|it| server(it).audit.rotation = Some(rotation), expected);
    }

    changes(|it| server(it).audit.rotation = None, "audit-log=fail audit-retention=not-applicable");
    changes(|it| server(it).audit.policy = Ok(None), "audit-log=fail audit-policy=not-applicable");

    let forward = |it: &mut Facts| {
        server(it).audit.rotation = None;
        server(it).audit.is_forwarded = true;
    };
    changes(forward, "audit-retention=manual");
}

#[test]
fn datastore_connections_need_mutual_tls() {
    changes(|it| it.store = embedded("unix:///s", "http://a:2380", false), "store-peers=fail");
    changes(|it| it.store = embedded("https://a:1", "https://a:2", true), "store-clients=fail");
    for (url, has_certificates, status) in
        [("https://a", true, "pass"), ("https://a", false, "fail"), ("http://a", true, "fail")]
    {
        let store = Store::External { urls: vec![url.into()], has_certificates };
        let expected = format!("store-clients=manual store-peers=manual store-external={status}");
        changes(|it| it.store = Some(store), &expected);
    }
}

#[test]
fn each_switch_has_its_own_check() {
    changes(|it| server(it).extends_token_expiration = true, "api-token-lifetime=fail");
    changes(|it| server(it).collects_terminated_pods = false, "controller-pod-gc=fail");
    changes(|it| server(it).enforces_network_policies = false, "network-policy-enforcement=manual");
    changes(|it| it.component_addresses.push([0; 4].into()), "component-ports=fail");
    changes(|it| it.node.as_mut().unwrap().has_seccomp_default = false, "node-seccomp=fail");
    changes(|it| it.node.as_mut().unwrap().pod_pids_limit = None, "node-pid-limit=fail");
    changes(|it| it.node.as_mut().unwrap().lacks_pids_controller = true, "node-pid-limit=fail");
}
