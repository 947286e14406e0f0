//! Objects as earlier releases stored them, and fields that an update must not lose.

use knarr_apiserver_core::{Method, Storage};
use knarr_json_core::{Value, json};
use knarr_mvcc_core::{Event, KeyRange, Revision};

use crate::cluster::{Cluster, ScriptRequest};

const APPS: &str = "/apis/apps/v1/namespaces/default";

fn workload(kind: &str, pod: &Value) -> Value {
    let mut pod = pod.clone();
    pod["containers"] = json!([{"name": "c", "image": "i"}]);
    json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": "w", "namespace": "default"},
        "spec": {"selector": {"matchLabels": {"a": "b"}},
            "template": {"metadata": {"labels": {"a": "b"}}, "spec": pod}}})
}

/// Stores the object at `path` again, without some fields.
fn store_without(cluster: &mut Cluster, path: &str, fields: &[&str]) {
    let mut object = cluster.get(path);
    for field in fields.iter().chain(&["/metadata/resourceVersion"]) {
        let (parent, name) = field.rsplit_once('/').unwrap();
        object.pointer_mut(parent).unwrap().as_object_mut().unwrap().remove(name).unwrap();
    }
    let word = |name: &str| object[name].as_str().unwrap();
    let bytes = knarr_schema_core::encode(word("kind"), word("apiVersion"), &object);
    let plural = path.rsplit('/').nth(1).unwrap();
    cluster.put(&format!("/registry/{plural}/default/w"), bytes.into());
}

#[track_caller]
fn write(cluster: &mut Cluster, method: Method, path: &str, body: &Value) {
    let mut sent = ScriptRequest::new(method, path);
    if method == Method::Patch {
        sent.content_type = "application/merge-patch+json".into();
    }
    sent.body = body.to_string();
    let answer = cluster.send(&sent);
    assert!(answer.lines().any(|line| line.starts_with("200")), "{answer}");
}

#[test]
fn stateful_set_with_untyped_claim_templates_can_be_scaled() {
    let mut cluster = Cluster::new();
    let path = format!("{APPS}/statefulsets/w");
    let mut set = workload("StatefulSet", &json!({}));
    set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec":
        {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}}]);
    cluster.create(&set);
    let claim = ["/spec/volumeClaimTemplates/0/kind", "/spec/volumeClaimTemplates/0/apiVersion"];
    store_without(&mut cluster, &path, &claim);
    assert_eq!(cluster.get(&path).pointer(claim[0]).unwrap(), "PersistentVolumeClaim");
    write(&mut cluster, Method::Patch, &path, &json!({"spec": {"replicas": 2}}));
}

#[test]
fn defaulting_a_stored_object_does_not_increment_generation() {
    let mut cluster = Cluster::new();
    let path = format!("{APPS}/statefulsets/w");
    cluster.create(&workload("StatefulSet", &json!({})));
    store_without(&mut cluster, &path, &["/spec/podManagementPolicy"]);
    write(&mut cluster, Method::Patch, &path, &json!({"metadata": {"labels": {"x": "y"}}}));
    assert_eq!(cluster.get(&path)["metadata"]["generation"], 1);
}

#[test]
fn stored_job_without_a_selector_gets_one() {
    let mut cluster = Cluster::new();
    let path = "/apis/batch/v1/namespaces/default/jobs/w";
    let mut job = workload("Job", &json!({"restartPolicy": "Never"}));
    job["apiVersion"] = "batch/v1".into();
    job["spec"].as_object_mut().unwrap().remove("selector");
    cluster.create(&job);
    store_without(&mut cluster, path, &["/spec/selector", "/spec/template/metadata/labels"]);
    let job = cluster.get(path);
    let uid = &job["spec"]["selector"]["matchLabels"]["batch.kubernetes.io/controller-uid"];
    assert_eq!(uid, &job["metadata"]["uid"]);
    write(&mut cluster, Method::Patch, path, &json!({"metadata": {"labels": {"x": "y"}}}));
}

/// Expected values: `pkg/apis/core/v1/conversion.go` of upstream.
#[test]
fn service_account_is_an_alias_in_both_directions() {
    let both = |spec: &Value| [spec["serviceAccount"].clone(), spec["serviceAccountName"].clone()];
    for given in [
        json!({"serviceAccount": "worker"}),
        json!({"serviceAccountName": "worker"}),
        json!({"serviceAccount": "other", "serviceAccountName": "worker"}),
    ] {
        let mut cluster = Cluster::new();
        let path = format!("{APPS}/deployments/w");
        let deployment = workload("Deployment", &given);

        let object = |kind: &str, name: &str| {
            json!({"apiVersion": "v1", "kind": kind,
                "metadata": {"name": name, "namespace": "default"}})
        };
        let mut pod = object("Pod", "p");
        pod["spec"] = deployment["spec"]["template"]["spec"].clone();
        for object in [object("ServiceAccount", "worker"), pod, deployment] {
            cluster.create(&object);
        }

        assert_eq!(both(&cluster.get("/api/v1/namespaces/default/pods/p")["spec"]), ["worker"; 2]);
        for field in ["serviceAccount", "serviceAccountName"] {
            store_without(&mut cluster, &path, &[&format!("/spec/template/spec/{field}")]);
            assert_eq!(both(&cluster.get(&path)["spec"]["template"]["spec"]), ["worker"; 2]);
        }
    }
}

#[test]
fn only_the_finalize_subresource_changes_namespace_finalizers() {
    let mut cluster = Cluster::new();
    let path = "/api/v1/namespaces/shop";
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}});
    cluster.create(&namespace);
    write(&mut cluster, Method::Put, path, &namespace);
    write(&mut cluster, Method::Patch, path, &json!({"spec": {"finalizers": null}}));
    assert_eq!(cluster.get(path)["spec"]["finalizers"], json!(["kubernetes"]));
    write(&mut cluster, Method::Put, &format!("{path}/finalize"), &namespace);
    assert_eq!(cluster.get(path)["spec"]["finalizers"], Value::Null);
}

#[test]
fn storage_events_are_complete_after_many_unrelated_writes() {
    let mut cluster = Cluster::new();
    let before = cluster.keyspace().revision();
    for _ in 0..70_000 {
        cluster.put("/other", "x".into());
    }
    cluster.put("/wanted", "x".into());
    let keyspace = cluster.keyspace();
    let range = KeyRange::single("/wanted");
    let events = Storage::events(&*keyspace, &range, before, keyspace.revision()).unwrap();
    let revisions: Vec<Revision> = events.iter().map(|event: &Event| event.revision).collect();
    assert_eq!(revisions, [keyspace.revision()]);
}
