//! Regression tests for the guards against upstream's security advisories.

use knarr_apiserver_core::Method;
use knarr_json_core::{Value, json};

use crate::cluster::{Cluster, ScriptRequest};

const PODS: &str = "/api/v1/namespaces/default/pods";

fn write(cluster: &mut Cluster, method: Method, path: &str, body: &Value) -> String {
    let mut sent = ScriptRequest::new(method, path);
    if method == Method::Patch {
        sent.content_type = "application/merge-patch+json".into();
    }
    sent.body = body.to_string();
    cluster.send(&sent)
}

/// CVE-2022-3162: a reader of one custom resource got others of its group through `..`.
#[test]
fn dot_segments_in_a_path_do_not_reach_another_resource() {
    let mut cluster = Cluster::new();
    for (plural, kind) in [("opens", "Open"), ("vaults", "Vault")] {
        let schema = json!({"openAPIV3Schema": {"type": "object"}});
        cluster.create(&json!({"apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition", "metadata": {"name": format!("{plural}.x.example")},
            "spec": {"group": "x.example", "scope": "Namespaced",
                "names": {"plural": plural, "kind": kind},
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]}}));
    }
    cluster.create(&json!({"apiVersion": "x.example/v1", "kind": "Vault",
        "metadata": {"name": "v", "namespace": "default", "labels": {"hidden": "content"}}}));

    let mut is_shown = |path: &str| {
        let sent = ScriptRequest::new(Method::Get, &format!("/apis/x.example/v1/{path}"));
        let body = cluster.respond(&sent).bytes().unwrap();
        String::from_utf8_lossy(&body).contains("hidden")
    };

    assert!(is_shown("namespaces/default/vaults"));
    for path in [
        "namespaces/../opens",
        "namespaces/%2e%2e/opens",
        "namespaces/..%2Fvaults/opens",
        "namespaces/..%2Fvaults%2Fdefault/opens/v",
        "namespaces/default/opens/..%2F..%2Fvaults%2Fdefault%2Fv",
        "namespaces/default/opens?fieldSelector=metadata.name%3D../../vaults/default/v",
        "opens?fieldSelector=metadata.namespace%3D../vaults",
    ] {
        assert!(!is_shown(path), "{path}");
    }
}

/// CVE-2022-3294: a Node's address sent proxy requests to the API server's own machine.
#[test]
fn node_proxy_rejects_local_addresses_or_verifies_the_kubelet() {
    let mut cluster = Cluster::new();
    cluster.create(&json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n"}}));
    for address in ["127.0.0.1", "::1", "::ffff:127.0.0.1", "0.0.0.0", "fe80::1", "localhost"] {
        let status = json!({"status": {"addresses": [{"type": "InternalIP", "address": address}]}});
        let patched = write(&mut cluster, Method::Patch, "/api/v1/nodes/n/status", &status);
        assert!(patched.starts_with("200"), "{patched}");

        let mut proxy = |node: &str| {
            cluster.send(&ScriptRequest::new(Method::Get, &format!("/api/v1/nodes/{node}/proxy/x")))
        };
        let other_port = proxy("https:n:6443");
        let kubelet = proxy("n");
        assert!(other_port.contains("address not allowed"), "{address}: {other_port}");
        assert!(kubelet.contains(r#"transport: Node("n")"#), "{address}: {kubelet}");
    }
}

/// CVE-2023-2728 (ephemeral containers) and CVE-2024-3177 (`envFrom`). The messages are those of
/// upstream's ServiceAccount plugin.
#[test]
fn mountable_secrets_are_enforced_for_every_container_and_reference() {
    let mut cluster = Cluster::new();
    let annotations = json!({"kubernetes.io/enforce-mountable-secrets": "true"});
    cluster.create(&json!({"apiVersion": "v1", "kind": "ServiceAccount",
        "metadata": {"name": "limited", "namespace": "default", "annotations": annotations},
        "secrets": [{"name": "own"}]}));
    let pod = json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "p", "namespace": "default"},
        "spec": {"serviceAccountName": "limited", "containers": [{"name": "c", "image": "i"}]}});
    cluster.create(&pod);

    let references = |name: &str| {
        let key = json!({"secretKeyRef": {"name": name, "key": "k"}});
        let env = json!({"name": "A", "valueFrom": key});
        let from = json!({"secretRef": {"name": name}});
        [("env", env), ("envFrom", from)]
    };

    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for secret in ["own", "other"] {
            for (field, reference) in references(secret) {
                let mut pod = pod.clone();
                pod["spec"][list] = json!([{"name": "x", "image": "i", field: [reference]}]);
                let answer = if list == "ephemeralContainers" {
                    let path = format!("{PODS}/p/ephemeralcontainers?dryRun=All");
                    write(&mut cluster, Method::Patch, &path, &pod)
                } else {
                    pod["metadata"]["name"] = "q".into();
                    write(&mut cluster, Method::Post, &format!("{PODS}?dryRun=All"), &pod)
                };

                let refusal = "is not allowed because service account limited does not reference";
                let outcome = (answer.starts_with("20"), answer.contains(refusal));
                assert_eq!(outcome, (secret == "own", secret != "own"), "{list} {field} {answer}");
            }
        }
    }
}
