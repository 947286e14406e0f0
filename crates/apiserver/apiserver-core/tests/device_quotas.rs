//! ResourceClaims count towards the quota of their class's extended resource. The expected usage
//! follows upstream's `pkg/quota/v1/evaluator/core/resource_claims.go`, except for the choice of a
//! Pod's free claim: upstream charges a retry, and lets claims of the same second all be free.

use knarr_apiserver_core::Method;
use knarr_json_core::{Value, json};

use crate::cluster::{Cluster, ScriptRequest};

const QUOTA: &str = "/api/v1/namespaces/default/resourcequotas/gpus";
const POD: &str = "/api/v1/namespaces/default/pods/web";
const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
const GPUS: &str = "requests.example.com/gpu";

/// A cluster with a quota of four GPUs, and the Pod `web`, which requests one.
fn cluster() -> Cluster {
    let mut cluster = Cluster::new();
    for (name, spec) in
        [("gpu", json!({"extendedResourceName": "example.com/gpu"})), ("nic", json!({}))]
    {
        cluster.create(&json!({"apiVersion": "resource.k8s.io/v1", "kind": "DeviceClass",
            "metadata": {"name": name}, "spec": spec}));
    }

    cluster.create(&json!({"apiVersion": "v1", "kind": "ResourceQuota",
        "metadata": {"name": "gpus", "namespace": "default"}, "spec": {"hard": {GPUS: "4"}}}));
    patch_status(&mut cluster, QUOTA, &json!({"hard": {GPUS: "4"}, "used": {GPUS: "0"}}));

    let resources = json!({"limits": {"example.com/gpu": "1"}});
    cluster.create(&json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {"containers": [{"name": "c", "image": "i", "resources": resources}]}}));
    cluster
}

fn patch_status(cluster: &mut Cluster, path: &str, status: &Value) {
    patch(cluster, &format!("{path}/status"), &json!({"status": status}));
}

fn patch(cluster: &mut Cluster, path: &str, body: &Value) {
    let mut request = ScriptRequest::new(Method::Patch, path);
    request.content_type = "application/merge-patch+json".into();
    let response = cluster.call(request.request(), &body.to_string());
    assert_eq!(response.code, 200, "{}", String::from_utf8_lossy(&response.bytes().unwrap()));
}

fn claim(name: &str, class: &str, count: u32) -> Value {
    let request = json!({"name": "r", "exactly": {"deviceClassName": class, "count": count}});
    json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim",
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"devices": {"requests": [request]}}})
}

/// A claim for one GPU, as the scheduler makes it for a Pod `web` with this UID.
fn extended_claim(name: &str, uid: &Value) -> Value {
    let mut claim = claim(name, "gpu", 1);
    let metadata = &mut claim["metadata"];
    metadata["annotations"] = json!({"resource.kubernetes.io/extended-resource-claim": "true"});
    metadata["ownerReferences"] =
        json!([{"apiVersion": "v1", "kind": "Pod", "name": "web", "uid": uid, "controller": true}]);
    claim
}

/// Creates a claim, and returns the quota's usage.
fn usage_with(cluster: &mut Cluster, claim: &Value) -> Value {
    cluster.create(claim);
    cluster.get(QUOTA)["status"]["used"][GPUS].clone()
}

#[test]
fn claim_cannot_bypass_the_quota_of_its_extended_resource() {
    let mut cluster = cluster();
    assert_eq!(usage_with(&mut cluster, &claim("other-class", "nic", 8)), "1");
    assert_eq!(usage_with(&mut cluster, &claim("fits", "gpu", 2)), "3");

    let mut create = ScriptRequest::new(Method::Post, CLAIMS);
    create.body = claim("too-many", "gpu", 2).to_string();
    let refusal = cluster.send(&create);
    assert!(refusal.starts_with("403") && refusal.contains("exceeded quota: gpus"), "{refusal}");
}

#[test]
fn only_the_first_extended_claim_of_a_pod_is_free() {
    let mut cluster = cluster();
    let uid = cluster.get(POD)["metadata"]["uid"].clone();

    assert_eq!(usage_with(&mut cluster, &extended_claim("forged", &json!("other"))), "2");
    assert_eq!(usage_with(&mut cluster, &extended_claim("first", &uid)), "2");
    assert_eq!(usage_with(&mut cluster, &extended_claim("a-second", &uid)), "3");
}

#[test]
fn free_claim_is_charged_when_it_loses_its_owner() {
    let mut cluster = cluster();
    let uid = cluster.get(POD)["metadata"]["uid"].clone();
    assert_eq!(usage_with(&mut cluster, &extended_claim("free", &uid)), "1");

    patch(&mut cluster, &format!("{CLAIMS}/free"), &json!({"metadata": {"ownerReferences": null}}));
    assert_eq!(cluster.get(QUOTA)["status"]["used"][GPUS], "2");
}

/// Records a claim in the status of the Pod `web`, and returns the Pod's UID.
fn record_in_pod(cluster: &mut Cluster, claim_name: &str) -> Value {
    let mapping =
        json!({"containerName": "c", "resourceName": "example.com/gpu", "requestName": "r"});
    let status = json!({"resourceClaimName": claim_name, "requestMappings": [mapping]});
    patch_status(cluster, POD, &json!({"extendedResourceClaimStatus": status}));
    cluster.get(POD)["metadata"]["uid"].clone()
}

#[test]
fn only_the_claim_in_the_pod_status_is_free() {
    let mut cluster = cluster();
    let uid = record_in_pod(&mut cluster, "named");

    assert_eq!(usage_with(&mut cluster, &extended_claim("named", &uid)), "1");
    assert_eq!(usage_with(&mut cluster, &extended_claim("another", &uid)), "2");
}

#[test]
fn claim_that_replaces_a_deleted_one_is_free() {
    let mut cluster = cluster();
    let uid = record_in_pod(&mut cluster, "deleted");

    assert_eq!(usage_with(&mut cluster, &extended_claim("retry", &uid)), "1");
}
