//! Defaults and references cannot expand a small request without bounds.

use knarr_apiserver_core::Method;
use knarr_json_core::{Value, json};

use crate::cluster::{Cluster, ScriptRequest};

fn post(cluster: &mut Cluster, path: &str, body: &Value) -> String {
    cluster
        .send(&ScriptRequest { body: body.to_string(), ..ScriptRequest::new(Method::Post, path) })
}

#[test]
fn limit_range_entries_times_containers_are_limited() {
    let mut cluster = Cluster::new();
    let max: Value = (0..200).map(|at| (format!("example.com/r{at}"), "1")).collect();
    cluster.create(&json!({"apiVersion": "v1", "kind": "LimitRange",
        "metadata": {"name": "many", "namespace": "default"},
        "spec": {"limits": [{"type": "Container", "max": max}]}}));
    let containers: Value =
        (0..40).map(|at| json!({"name": format!("c{at}"), "image": "i"})).collect();
    let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": containers}});
    let answer = post(&mut cluster, "/api/v1/namespaces/default/pods", &pod);
    assert!(answer.contains("40 containers times 601 entries"), "{answer:.300}");
}

#[test]
fn custom_resource_whose_defaults_exceed_3_mib_is_refused() {
    let mut cluster = Cluster::new();
    let text = json!({"type": "string", "default": "x".repeat(1 << 16)});
    let items = json!({"type": "object", "properties": {"text": text}});
    let schema = json!({"type": "object",
        "properties": {"items": {"type": "array", "items": items}}});
    cluster.create(&json!({"apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition", "metadata": {"name": "foos.example.com"},
        "spec": {"group": "example.com", "scope": "Cluster",
            "names": {"plural": "foos", "kind": "Foo"},
            "versions": [{"name": "v1", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": schema}}]}}));

    for (count, expected) in [(49, "413 RequestEntityTooLarge"), (2, "201")] {
        let foo = json!({"apiVersion": "example.com/v1", "kind": "Foo",
            "metadata": {"name": "a"}, "items": vec![json!({}); count]});
        let answer = post(&mut cluster, "/apis/example.com/v1/foos", &foo);
        assert!(answer.trim_start_matches("=> ").starts_with(expected), "{answer:.300}");
    }
}

#[test]
fn pod_with_over_1000_references_or_scheduling_terms_is_refused() {
    let mut cluster = Cluster::new();
    for (count, code) in [(1001, "403"), (990, "201")] {
        let secrets: Value = (0..count).map(|index| json!({"name": format!("s{index}")})).collect();
        let terms = vec![json!({"topologyKey": "zone", "labelSelector": {}}); count];
        let affinity =
            json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}});

        for (field, value) in [("imagePullSecrets", secrets), ("affinity", affinity)] {
            let pod = json!({"metadata": {"name": field.to_lowercase()},
                "spec": {"containers": [{"name": "c", "image": "i"}], field: value}});
            let answer = post(&mut cluster, "/api/v1/namespaces/default/pods", &pod);
            assert!(answer.trim_start_matches("=> ").starts_with(code), "{field}: {answer:.300}");
        }
    }
}
