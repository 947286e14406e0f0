//! What operators, their installers and their test suites expect of the API.

use knarr_apiserver_core::{Method, Response};
use knarr_json_core::{Value, json};

use crate::cluster::{Cluster, ScriptRequest};

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const BOXES: &str = "/apis/x.example/v1/boxes";

fn write(cluster: &mut Cluster, method: Method, target: &str, body: &Value) -> Response {
    let mut request = ScriptRequest::new(method, target);
    if method == Method::Patch {
        request.content_type = "application/apply-patch+yaml".into();
    }
    request.body = body.to_string();
    cluster.respond(&request)
}

/// Applies an object of a collection as `manager`, and returns the status code.
fn apply(cluster: &mut Cluster, collection: &str, manager: &str, object: &Value) -> u16 {
    let name = object["metadata"]["name"].as_str().unwrap();
    let target = format!("{collection}/{name}?fieldManager={manager}");
    write(cluster, Method::Patch, &target, object).code
}

fn define_boxes(cluster: &mut Cluster, schema: &Value) {
    let version = json!({"name": "v1", "served": true, "storage": true,
        "schema": {"openAPIV3Schema": schema}});
    let crd = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "boxes.x.example"},
        "spec": {"group": "x.example", "scope": "Cluster", "versions": [version],
            "names": {"plural": "boxes", "kind": "Box"}}});
    assert!(apply(cluster, CRDS, "installer", &crd) < 300);
}

fn new_box(spec: &Value) -> Value {
    json!({"apiVersion": "x.example/v1", "kind": "Box", "metadata": {"name": "a"}, "spec": spec})
}

#[test]
fn bare_schema_prunes_a_new_object() {
    let mut cluster = Cluster::new();
    define_boxes(&mut cluster, &json!({"type": "object"}));
    let object = new_box(&json!({"size": 1}));

    let strict = format!("{BOXES}?fieldValidation=Strict");
    assert_eq!(write(&mut cluster, Method::Post, &strict, &object).code, 400);

    let created = write(&mut cluster, Method::Post, BOXES, &object);
    assert_eq!(created.warnings, ["unknown field \"spec\""]);
    assert!(cluster.get(&format!("{BOXES}/a"))["spec"].is_null());
}

#[test]
fn fields_stored_under_a_bare_schema_stay_until_the_next_write() {
    let mut cluster = Cluster::new();
    let path = format!("{BOXES}/a");
    define_boxes(
        &mut cluster,
        &json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true}),
    );
    assert_eq!(apply(&mut cluster, BOXES, "user", &new_box(&json!({"size": 1}))), 201);

    // The CRD is now newer than the object, so each read decodes that.
    define_boxes(&mut cluster, &json!({"type": "object"}));
    let stored = cluster.get(&path);
    assert_eq!(stored["spec"]["size"], 1);

    assert_eq!(write(&mut cluster, Method::Put, &path, &stored).code, 200);
    assert!(cluster.get(&path)["spec"].is_null());
}

#[test]
fn dry_run_create_accepts_a_resource_version() {
    let object = json!({"metadata": {"name": "a", "resourceVersion": "5"}});
    let target = "/api/v1/namespaces/default/configmaps?dryRun=All";
    assert_eq!(write(&mut Cluster::new(), Method::Post, target, &object).code, 201);
}

#[test]
fn dry_run_create_refuses_an_existing_name() {
    let mut cluster = Cluster::new();
    let object = json!({"metadata": {"name": "a"}});
    let collection = "/api/v1/namespaces/default/configmaps";
    assert_eq!(write(&mut cluster, Method::Post, collection, &object).code, 201);

    let dry_run = format!("{collection}?dryRun=All");
    assert_eq!(write(&mut cluster, Method::Post, &dry_run, &object).code, 409);
}

#[test]
fn apply_refuses_null_unless_the_field_is_nullable_or_has_a_default() {
    let mut cluster = Cluster::new();
    let spec = json!({"type": "object", "properties": {
        "plain": {"type": "object"},
        "optional": {"type": "string", "nullable": true},
        "defaulted": {"type": "string", "default": "x"}}});
    define_boxes(&mut cluster, &json!({"type": "object", "properties": {"spec": spec}}));
    let invalid = new_box(&json!({"plain": null}));
    let valid = new_box(&json!({"optional": null, "defaulted": null}));

    assert_eq!(apply(&mut cluster, BOXES, "user", &invalid), 422);
    assert_eq!(apply(&mut cluster, BOXES, "user", &valid), 201);
    assert_eq!(apply(&mut cluster, BOXES, "user", &invalid), 422);
    assert_eq!(apply(&mut cluster, BOXES, "knarr-manifests", &invalid), 200);
}

/// Creates an object with the field manager of bootstrap objects.
fn preinstall(cluster: &mut Cluster, collection: &str, object: &Value) {
    let target = format!("{collection}?fieldManager=kube-apiserver");
    assert_eq!(write(cluster, Method::Post, &target, object).code, 201);
}

#[test]
fn metrics_server_installs_its_role_in_new_and_upgraded_clusters() {
    let roles = "/apis/rbac.authorization.k8s.io/v1/clusterroles";
    let role = |resources: Value| {
        json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole",
            "metadata": {"name": "system:aggregated-metrics-reader"},
            "rules": [{"apiGroups": ["metrics.k8s.io"], "resources": resources, "verbs": ["get"]}]})
    };
    let theirs = role(json!(["pods", "nodes"]));
    assert_eq!(apply(&mut Cluster::new(), roles, "installer", &theirs), 201);

    let mut upgraded = Cluster::new();
    preinstall(&mut upgraded, roles, &role(json!(["nodes", "pods"])));
    assert_eq!(apply(&mut upgraded, roles, "installer", &theirs), 200);
    assert_eq!(apply(&mut upgraded, roles, "other", &role(json!(["pods"]))), 409);
}

#[test]
fn built_in_storage_class_gives_way_only_to_ranchers_provisioner() {
    let classes = "/apis/storage.k8s.io/v1/storageclasses";
    let class = |provisioner: &str| {
        json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass",
            "metadata": {"name": "local-path"}, "provisioner": provisioner})
    };
    let mut cluster = Cluster::new();
    cluster.respond(&ScriptRequest::new(Method::Delete, &format!("{classes}/local-path")));
    preinstall(&mut cluster, classes, &class("knarr.io/local-path"));

    assert_eq!(apply(&mut cluster, classes, "installer", &class("example.org/other")), 422);
    assert_eq!(apply(&mut cluster, classes, "installer", &class("rancher.io/local-path")), 200);
}

#[test]
fn discovery_lists_installed_groups_before_those_of_built_in_add_ons() {
    let mut cluster = Cluster::new();
    define_boxes(&mut cluster, &json!({"type": "object"}));

    let list = cluster.get("/apis");
    let groups = list["groups"].as_array().unwrap();
    let position = |name: &str| groups.iter().position(|group| group["name"] == name).unwrap();
    assert!(position("x.example") < position("helm.cattle.io"));
}
