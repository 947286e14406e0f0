//! Which endpoint of its Service a webhook call goes to.

use knarr_apiserver_core::Method;
use knarr_json_core::json;

use crate::cluster::{Cluster, ScriptRequest};

#[test]
fn calls_are_spread_over_the_ready_endpoints() {
    let mut cluster = Cluster::new();
    cluster.webhooks.push(("https://judge.".into(), json!({"allowed": true})));

    cluster.create(&json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "judge", "namespace": "default"},
        "spec": {"clusterIP": "None", "ports": [{"port": 443}]}}));

    let endpoints = [("10.1.0.1", true), ("10.1.0.2", true), ("10.1.0.3", false)]
        .map(|(address, ready)| json!({"addresses": [address], "conditions": {"ready": ready}}));
    cluster.create(&json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"name": "judge", "namespace": "default",
            "labels": {"kubernetes.io/service-name": "judge"}},
        "addressType": "IPv4", "ports": [{"port": 443}], "endpoints": endpoints}));

    cluster.create(&json!({"apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "ValidatingWebhookConfiguration", "metadata": {"name": "judge"},
        "webhooks": [{"name": "judge.example.com", "sideEffects": "None",
            "admissionReviewVersions": ["v1"],
            "clientConfig": {"service": {"namespace": "default", "name": "judge"}},
            "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"],
                "resources": ["configmaps"]}]}]}));

    let mut create = ScriptRequest::new(Method::Post, "/api/v1/namespaces/default/configmaps");
    create.body = json!({"metadata": {"generateName": "map-"}}).to_string();
    let calls: String = (0..16).map(|_| cluster.send(&create)).collect();

    assert!(calls.contains(" at 10.1.0.1:443 ") && calls.contains(" at 10.1.0.2:443 "), "{calls}");
    assert!(!calls.contains("10.1.0.3"), "{calls}");
}
