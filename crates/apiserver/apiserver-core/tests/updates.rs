//! Updates that must succeed or write nothing: ratcheting of built-in rules, and repeated applies.

use knarr_apiserver_core::Method;
use knarr_json_core::{Value, json};

use crate::cluster::{Cluster, ScriptRequest};

const DEPLOYMENT: &str = "/apis/apps/v1/namespaces/default/deployments/d";

fn patch(cluster: &mut Cluster, path: &str, form: &str, body: &Value) -> u16 {
    let mut sent = ScriptRequest::new(Method::Patch, path);
    sent.content_type = format!("application/{form}");
    sent.body = body.to_string();
    cluster.respond(&sent).code
}

fn merge(cluster: &mut Cluster, path: &str, body: &Value) -> u16 {
    patch(cluster, path, "merge-patch+json", body)
}

/// Stores an object without validation, as an earlier release might have.
fn store(cluster: &mut Cluster, key: &str, object: &Value) {
    let text = |name: &str| object[name].as_str().unwrap();
    cluster.put(key, knarr_schema_core::encode(text("kind"), text("apiVersion"), object).into());
}

fn pod_spec(volumes: &Value) -> Value {
    json!({"containers": [{"name": "c", "image": "i"}], "volumes": volumes})
}

fn volume(name: &str, partition: i64) -> Value {
    json!({"name": name, "awsElasticBlockStore": {"volumeID": "v", "partition": partition}})
}

/// A cluster with a stored Deployment whose finalizers, volume and status are invalid.
fn with_invalid_deployment() -> Cluster {
    let mut cluster = Cluster::new();
    let labels = json!({"a": "b"});
    let object = json!({"apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": "d", "namespace": "default", "uid": "u", "finalizers": ["x", "y"]},
        "spec": {"selector": {"matchLabels": labels}, "template": {
            "metadata": {"labels": labels}, "spec": pod_spec(&json!([volume("v", -1)]))}},
        "status": {"unavailableReplicas": -1}});
    store(&mut cluster, "/registry/deployments/default/d", &object);
    cluster
}

#[test]
fn update_may_keep_an_invalid_value_but_not_add_one() {
    let volumes = |list: Value| json!({"spec": {"template": {"spec": {"volumes": list}}}});
    for (subresource, change, code) in [
        ("", json!({"metadata": {"labels": {"c": "d"}}}), 200),
        ("", json!({"spec": {"replicas": 3}}), 200),
        ("/scale", json!({"spec": {"replicas": 3}}), 200),
        ("/status", json!({"status": {"replicas": 3}}), 200),
        ("", volumes(json!([volume("first", 1), volume("v", -1)])), 200),
        ("", volumes(json!([volume("v", 1)])), 200),
        ("", volumes(json!([volume("v", -2)])), 422),
        ("", volumes(json!([volume("v", -1), volume("second", -1)])), 422),
        ("", json!({"spec": {"replicas": -1}}), 422),
        ("", json!({"metadata": {"finalizers": ["x", "z"]}}), 422),
        ("/status", json!({"status": {"unavailableReplicas": -2}}), 422),
    ] {
        let path = format!("{DEPLOYMENT}{subresource}");
        assert_eq!(merge(&mut with_invalid_deployment(), &path, &change), code, "{change}");
    }
}

#[test]
fn invalid_stored_object_can_be_deleted() {
    let mut cluster = with_invalid_deployment();
    assert_eq!(cluster.respond(&ScriptRequest::new(Method::Delete, DEPLOYMENT)).code, 200);
    for left in [json!(["y"]), Value::Null] {
        let change = json!({"metadata": {"finalizers": left}});
        assert_eq!(merge(&mut cluster, DEPLOYMENT, &change), 200);
    }
    assert_eq!(cluster.respond(&ScriptRequest::new(Method::Get, DEPLOYMENT)).code, 404);
}

/// `orphan` and `foregroundDeletion` conflict. The error quotes the whole list, so its text changes
/// with every removal.
#[test]
fn finalizer_can_be_removed_from_an_invalid_finalizer_list() {
    let mut cluster = Cluster::new();
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c",
        "namespace": "default", "finalizers": ["orphan", "foregroundDeletion", "a.b/c"]}});
    store(&mut cluster, "/registry/configmaps/default/c", &object);
    let change = json!({"metadata": {"finalizers": ["orphan", "foregroundDeletion"]}});
    assert_eq!(merge(&mut cluster, "/api/v1/namespaces/default/configmaps/c", &change), 200);
}

#[test]
fn stored_pod_keeps_disabled_fields_on_update() {
    let mut cluster = Cluster::new();
    let sources = json!([{"clusterTrustBundle": {"name": "t", "path": "p"}}]);
    let mut spec = pod_spec(&json!([{"name": "v", "projected": {"sources": sources}}]));
    spec["containers"][0]["lifecycle"] = json!({});
    let object = json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "p", "namespace": "default"}, "spec": spec});
    store(&mut cluster, "/registry/pods/default/p", &object);
    let path = "/api/v1/namespaces/default/pods/p";
    let change = json!({"spec": {"containers": [
        {"name": "c", "image": "new", "lifecycle": {"stopSignal": "SIGHUP"}}]}});
    assert_eq!(patch(&mut cluster, path, "strategic-merge-patch+json", &change), 200);
    assert_eq!(cluster.get(path)["spec"]["volumes"][0]["projected"]["sources"], sources);
}

/// Objects to which the server adds something, or from which it drops something.
fn changed_by_the_server() -> Vec<(&'static str, Value)> {
    let container = json!({"name": "c", "image": "i", "lifecycle": {"stopSignal": "SIGHUP"}});
    let labels = json!({"a": "b"});
    let pod = json!({"containers": [container]});
    let claim = json!({"metadata": {"name": "d"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    let device = json!({"name": "d", "taints": [{"key": "k", "effect": "NoSchedule"}]});

    vec![
        (
            "/apis/apps/v1/namespaces/default/statefulsets",
            json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "spec": {
                "selector": {"matchLabels": labels}, "volumeClaimTemplates": [claim],
                "template": {"metadata": {"labels": labels}, "spec": pod}}}),
        ),
        (
            "/apis/batch/v1/namespaces/default/jobs",
            json!({"apiVersion": "batch/v1", "kind": "Job", "spec": {"template": {
                "metadata": {"labels": {}},
                "spec": {"restartPolicy": "Never", "containers": [container]}}}}),
        ),
        (
            "/apis/resource.k8s.io/v1/resourceslices",
            json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceSlice", "spec": {
                "driver": "d.example.com", "nodeName": "n", "devices": [device],
                "pool": {"name": "p", "generation": 1, "resourceSliceCount": 1}}}),
        ),
        (
            "/apis/storage.k8s.io/v1/csinodes",
            json!({"apiVersion": "storage.k8s.io/v1", "kind": "CSINode", "spec": {"drivers": []}}),
        ),
        (
            "/api/v1/namespaces/default/secrets",
            json!({"apiVersion": "v1", "kind": "Secret", "stringData": {"a": "b"}}),
        ),
    ]
}

#[test]
fn applying_an_unchanged_object_writes_nothing() {
    for (collection, mut object) in changed_by_the_server() {
        let mut cluster = Cluster::new();
        object["metadata"] = json!({"name": "a"});
        let path = format!("{collection}/a");
        let states = [201, 200].map(|code| {
            cluster.wait(5);
            let target = format!("{path}?fieldManager=m");
            assert_eq!(patch(&mut cluster, &target, "apply-patch+yaml", &object), code, "{path}");
            cluster.get(&path)
        });
        assert_eq!(states[0], states[1]);
    }
}
