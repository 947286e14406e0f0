//! The integration tests of this crate, linked into one executable.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod cluster;
mod settings;
mod table;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use knarr_api_core::Features;
use knarr_api_core::IoError;
use knarr_apiserver_core::{Access, PodSecurity, default_roles};
use knarr_audit_core::Policy;
use knarr_auth_core::{Anonymous, Authorizer};
use knarr_json_core::{Value, json};
use knarr_security_check_core::cluster::LISTS;
use knarr_security_check_core::facts::{Audit, Cipher, Facts, Node, Rotation, Server, Store};
use knarr_security_check_core::{Outcome, Status, checks};

static DEFAULT_RBAC: LazyLock<Vec<Value>> =
    LazyLock::new(|| default_roles::objects(Features::default()));
static HARDENED: LazyLock<Vec<Status>> = LazyLock::new(|| {
    let facts = hardened();
    checks().map(|check| check.evaluate(&facts).status).collect()
});

fn audit_policy(rules: Value) -> Option<Arc<Policy>> {
    let policy = json!({"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": rules});
    Some(Arc::new(Policy::read(&policy).unwrap()))
}

fn pod_security(defaults: Value, exemptions: Value) -> Result<PodSecurity, IoError> {
    PodSecurity::read(&json!({"apiVersion": "pod-security.admission.config.k8s.io/v1",
        "kind": "PodSecurityConfiguration", "defaults": defaults, "exemptions": exemptions}))
    .map_err(IoError)
}

fn hardened_server() -> Server {
    let rotation = Rotation { max_age: Duration::from_hours(720), max_backups: 10, max_size: 100 };
    Server {
        access: Ok(Access {
            has_bootstrap_tokens: true,
            anonymous: Anonymous::everywhere(false),
            has_other_tokens: false,
            authorizers: vec![Authorizer::Node, Authorizer::Rbac],
        }),
        enabled_plugins: vec!["DenyServiceExternalIPs".into(), "AlwaysPullImages".into()],
        disabled_plugins: Vec::new(),
        pod_security: pod_security(json!({"enforce": "restricted"}), json!({})),
        audit: Audit {
            policy: Ok(audit_policy(json!([{"level": "Metadata"}]))),
            rotation: Some(rotation),
            is_forwarded: false,
        },
        secrets_provider: Ok(Cipher::Other("secretbox")),
        extends_token_expiration: false,
        collects_terminated_pods: true,
        enforces_network_policies: true,
    }
}

fn embedded(client_url: &str, peer_url: &str, allows_registry_writes: bool) -> Option<Store> {
    let client_urls = vec![client_url.into()];
    let peer_urls = vec![peer_url.into()];
    Some(Store::Embedded { client_urls, allows_registry_writes, peer_urls })
}

/// A hardened server and node, in a cluster with the default RBAC objects.
fn hardened() -> Facts {
    let mut facts = Facts {
        component_addresses: vec![[127, 0, 0, 1].into()],
        server: Some(hardened_server()),
        store: embedded("https://a:2379", "https://a:2380", false),
        node: Some(Node {
            has_seccomp_default: true,
            pod_pids_limit: Some(4096),
            lacks_pids_controller: false,
        }),
        ..Facts::default()
    };

    facts.cluster.lists.extend(LISTS.map(|list| (list.resource.plural, Ok(Vec::new()))));
    for object in DEFAULT_RBAC.clone() {
        let plural = object["kind"].as_str().unwrap().to_lowercase() + "s";
        add(&mut facts, &plural, object);
    }
    let migrated = json!({"knarr.io/migrations": "record-host-access"});
    for metadata in
        [json!({"name": "default"}), json!({"name": "kube-system", "annotations": migrated})]
    {
        add(&mut facts, "namespaces", json!({"metadata": metadata}));
    }
    facts
}

fn objects<'a>(facts: &'a mut Facts, plural: &str) -> &'a mut Vec<Value> {
    facts.cluster.lists.get_mut(plural).unwrap().as_mut().unwrap()
}

fn add(facts: &mut Facts, plural: &str, object: Value) {
    let list = LISTS.iter().find(|list| list.resource.plural == plural).unwrap();
    objects(facts, plural).push((list.reduce)(object));
}

fn server(facts: &mut Facts) -> &mut Server {
    facts.server.as_mut().unwrap()
}

/// Asserts which checks get another status after a change to the hardened facts. Each is written
/// as `ID=STATUS`. Returns the items of those checks.
#[track_caller]
fn changes(change: impl FnOnce(&mut Facts), expected: &str) -> Vec<String> {
    let mut after = hardened();
    change(&mut after);

    let mut changed = Vec::new();
    let mut all_items = Vec::new();
    for (check, before) in checks().zip(&*HARDENED) {
        let Outcome { status, items, .. } = check.evaluate(&after);
        if status != *before {
            changed.push(format!("{}={}", check.id, status.name()));
            all_items.extend(items);
        }
    }

    assert_eq!(changed.join(" "), expected);
    all_items
}
