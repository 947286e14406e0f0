//! Access to the data that outlives an object: kept volumes and log tails.

use knarr_api_core::ObjectKey;
use knarr_apiserver_core::{Body, Method};
use knarr_history_core::TIMELINE_PATH;
use knarr_json_core::{Value, json};
use knarr_pod_api_core::kept_volumes::{self, FINALIZER, is_kept};
use knarr_pod_api_core::storage::{LOCAL_PATH_PROVISIONER, PROVISIONED_BY};

use crate::cluster::{Cluster, ScriptRequest};

const SHOP: &str = "/api/v1/namespaces/shop";
const CLAIM: &str = "/api/v1/namespaces/shop/persistentvolumeclaims/data";
const VOLUME: &str = "/api/v1/persistentvolumes/pvc-a";

fn edit(cluster: &mut Cluster, path: &str, subresource: &str, change: impl FnOnce(&mut Value)) {
    let mut object = cluster.get(path);
    change(&mut object);
    let put = ScriptRequest::new(Method::Put, &format!("{path}{subresource}"));
    assert_eq!(cluster.call(put.request(), &object.to_string()).code, 200, "{path}");
}

fn create_shop(cluster: &mut Cluster) {
    cluster.create(&json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}}));
}

/// Gives the name to a new namespace. The role bindings stay, and stand for the new tenant's.
fn replace_shop(cluster: &mut Cluster) {
    cluster.send(&ScriptRequest::new(Method::Delete, SHOP));
    edit(cluster, SHOP, "/finalize", |namespace| namespace["spec"] = json!({}));
    create_shop(cluster);
}

fn cluster_with_users() -> Cluster {
    let mut cluster = Cluster::new();
    create_shop(&mut cluster);

    let api_version = "rbac.authorization.k8s.io/v1";
    for (user, verb, resources, kind, namespace) in [
        ("tenant", "*", "*", "RoleBinding", "shop"),
        ("viewer", "get", "persistentvolumeclaims", "RoleBinding", "shop"),
        ("creator", "create", "persistentvolumeclaims", "RoleBinding", "shop"),
        ("operator", "*", "*", "ClusterRoleBinding", ""),
    ] {
        cluster.create(&json!({"apiVersion": api_version, "kind": "ClusterRole",
            "metadata": {"name": user},
            "rules": [{"apiGroups": [""], "resources": [resources, "pods"], "verbs": [verb]}]}));
        cluster.create(&json!({"apiVersion": api_version, "kind": kind,
            "metadata": {"name": user, "namespace": namespace},
            "roleRef": {"kind": "ClusterRole", "name": user},
            "subjects": [{"kind": "User", "name": user}]}));
    }
    cluster
}

fn create_claim(cluster: &mut Cluster, size: &str) {
    cluster.create(&json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"name": "data", "namespace": "shop"},
        "spec": {"volumeName": "pvc-a", "storageClassName": "a", "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": size}}}}));
}

/// Deletes the claim, and does the controllers' part.
fn release(cluster: &mut Cluster) {
    edit(cluster, CLAIM, "", |claim| claim["metadata"]["finalizers"] = json!([]));
    cluster.send(&ScriptRequest::new(Method::Delete, CLAIM));
    edit(cluster, VOLUME, "/status", |volume| volume["status"]["phase"] = "Released".into());
    edit(cluster, VOLUME, "", |volume| volume["metadata"]["finalizers"] = json!([FINALIZER]));
}

/// Also returns a revision at which the volume was bound.
fn with_kept_volume() -> (Cluster, u64) {
    let mut cluster = cluster_with_users();
    let bound_at = keep_volume(&mut cluster);
    (cluster, bound_at)
}

/// Returns a revision at which the volume was bound.
fn keep_volume(cluster: &mut Cluster) -> u64 {
    create_claim(cluster, "2Gi");
    let uid = cluster.get(CLAIM)["metadata"]["uid"].clone();
    cluster.create(&json!({"apiVersion": "v1", "kind": "PersistentVolume",
        "metadata": {"name": "pvc-a", "annotations": {PROVISIONED_BY: LOCAL_PATH_PROVISIONER}},
        "spec": {"capacity": {"storage": "2Gi"}, "accessModes": ["ReadWriteOnce"],
            "storageClassName": "a", "persistentVolumeReclaimPolicy": "Delete",
            "hostPath": {"path": "/v/pvc-a"},
            "claimRef": {"namespace": "shop", "name": "data", "uid": uid}}}));

    let revision = cluster.keyspace().revision().0;
    release(cluster);
    revision
}

/// The state in the answer, or its status code.
fn ask(cluster: &mut Cluster, user: &str, method: Method, revision: u64) -> String {
    let target = kept_volumes::path(&ObjectKey::new("shop", "data"), revision);
    let sent = ScriptRequest { user: user.into(), ..ScriptRequest::new(method, &target) };
    let response = cluster.call(sent.request(), "");
    let body: Value = serde_json::from_slice(&response.bytes().unwrap()).unwrap();
    body["state"].as_str().map_or_else(|| response.code.to_string(), str::to_owned)
}

#[test]
fn tenant_gets_a_kept_volume_back_after_each_deletion() {
    let (mut cluster, bound_at) = with_kept_volume();
    for _ in 0..2 {
        create_claim(&mut cluster, "2Gi");
        assert_eq!(ask(&mut cluster, "stranger", Method::Get, bound_at), "403");
        assert_eq!(ask(&mut cluster, "viewer", Method::Post, bound_at), "403");
        assert_eq!(ask(&mut cluster, "creator", Method::Post, bound_at), "403");
        assert_eq!(ask(&mut cluster, "viewer", Method::Get, bound_at), "Kept");
        assert_eq!(ask(&mut cluster, "tenant", Method::Post, bound_at), "Bound");
        assert_eq!(ask(&mut cluster, "tenant", Method::Post, bound_at), "Bound");

        let volume = cluster.get(VOLUME);
        assert_eq!(volume["spec"]["claimRef"]["uid"], cluster.get(CLAIM)["metadata"]["uid"]);
        assert_eq!(volume["status"]["phase"], "Bound");
        release(&mut cluster);
    }
}

/// Replaces the PersistentVolume with a KeptVolume, as the provisioner does.
fn record(cluster: &mut Cluster) {
    let record = kept_volumes::to_record(&cluster.get(VOLUME));
    cluster.create(&record);
    edit(cluster, VOLUME, "", |volume| volume["metadata"]["finalizers"] = json!([]));
    cluster.send(&ScriptRequest::new(Method::Delete, VOLUME));
}

#[test]
fn record_is_handed_back_as_a_persistent_volume_unless_it_is_purged() {
    const RECORD: &str = "/apis/storage.knarr.io/v1/keptvolumes/pvc-a";
    let (mut cluster, bound_at) = with_kept_volume();

    for _ in 0..2 {
        record(&mut cluster);
        create_claim(&mut cluster, "2Gi");
        assert_eq!(ask(&mut cluster, "tenant", Method::Get, bound_at), "Kept");
        assert_eq!(ask(&mut cluster, "tenant", Method::Post, bound_at), "Bound");
        let claim_uid = cluster.get(CLAIM)["metadata"]["uid"].clone();
        assert_eq!(cluster.get(VOLUME)["spec"]["claimRef"]["uid"], claim_uid);
        assert!(!is_kept(&cluster.get(RECORD)));

        edit(&mut cluster, RECORD, "", |record| record["metadata"]["finalizers"] = json!([]));
        cluster.send(&ScriptRequest::new(Method::Delete, RECORD));
        release(&mut cluster);
    }

    record(&mut cluster);
    cluster.send(&ScriptRequest::new(Method::Delete, RECORD));
    create_claim(&mut cluster, "2Gi");
    assert_eq!(ask(&mut cluster, "tenant", Method::Post, bound_at), "Lost");
}

#[test]
fn new_tenant_of_a_namespace_does_not_get_its_former_volume() {
    let (mut cluster, bound_at) = with_kept_volume();
    replace_shop(&mut cluster);
    create_claim(&mut cluster, "2Gi");
    let copied_at = cluster.keyspace().revision().0;

    assert_eq!(ask(&mut cluster, "tenant", Method::Post, bound_at), "410");
    assert_eq!(ask(&mut cluster, "tenant", Method::Post, copied_at), "Unmanaged");
    assert!(is_kept(&cluster.get(VOLUME)));
    assert_eq!(ask(&mut cluster, "operator", Method::Post, bound_at), "Bound");
}

#[test]
fn volume_is_not_handed_to_a_missing_or_smaller_claim() {
    let (mut cluster, bound_at) = with_kept_volume();
    assert_eq!(ask(&mut cluster, "tenant", Method::Post, bound_at), "400");

    create_claim(&mut cluster, "1Gi");
    assert_eq!(ask(&mut cluster, "tenant", Method::Post, bound_at), "400");
}

#[test]
fn volume_is_not_handed_to_a_terminating_claim() {
    let (mut cluster, bound_at) = with_kept_volume();
    create_claim(&mut cluster, "2Gi");
    edit(&mut cluster, CLAIM, "", |claim| claim["metadata"]["finalizers"] = json!([FINALIZER]));
    cluster.send(&ScriptRequest::new(Method::Delete, CLAIM));

    assert_eq!(ask(&mut cluster, "tenant", Method::Post, bound_at), "400");
    assert!(is_kept(&cluster.get(VOLUME)));
}

#[test]
fn volume_is_not_handed_back_after_an_administrator_has_taken_it_over() {
    for (field, value, state) in [
        ("/spec/claimRef/name", "other", "Lost"),
        ("/spec/claimRef/uid", "", "Lost"),
        ("/spec/persistentVolumeReclaimPolicy", "Retain", "Unmanaged"),
    ] {
        let (mut cluster, bound_at) = with_kept_volume();
        create_claim(&mut cluster, "2Gi");
        edit(&mut cluster, VOLUME, "", |volume| *volume.pointer_mut(field).unwrap() = value.into());
        assert_eq!(ask(&mut cluster, "tenant", Method::Post, bound_at), state, "{field}");
    }
}

#[test]
fn volume_is_not_handed_back_once_its_purge_has_begun() {
    let (mut cluster, bound_at) = with_kept_volume();
    create_claim(&mut cluster, "2Gi");
    cluster.send(&ScriptRequest::new(Method::Delete, VOLUME));
    assert_eq!(ask(&mut cluster, "tenant", Method::Post, bound_at), "Lost");
}

#[test]
fn log_of_a_deleted_pod_needs_access_to_logs_and_to_its_namespace() {
    let mut cluster = cluster_with_users();
    cluster.create(&json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n"}}));
    cluster.create(&json!({"apiVersion": "v1", "kind": "ServiceAccount",
        "metadata": {"name": "default", "namespace": "shop"}}));
    cluster.create(&json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "p", "namespace": "shop"},
        "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "i"}]}}));

    let path = format!("{SHOP}/pods/p");
    let uid = cluster.get(&path)["metadata"]["uid"].as_str().unwrap().to_owned();
    let on_node = format!("/pastLogs/shop/p/{uid}/c/0?");
    let log = format!("/at/{}{path}/log", cluster.keyspace().revision().0);
    cluster.send(&ScriptRequest::new(Method::Delete, &format!("{path}?gracePeriodSeconds=0")));

    let read = |cluster: &mut Cluster, user: &str| {
        cluster.send(&ScriptRequest { user: user.into(), ..ScriptRequest::new(Method::Get, &log) })
    };
    assert!(read(&mut cluster, "tenant").contains(&on_node));
    assert!(read(&mut cluster, "viewer").contains("403 Forbidden"));

    replace_shop(&mut cluster);
    assert!(read(&mut cluster, "tenant").contains("410 Expired"));
    assert!(read(&mut cluster, "operator").contains(&on_node));
}

/// Binds a user to a ClusterRole. An empty namespace binds it in all of them.
fn grant(cluster: &mut Cluster, user: &str, role: &str, namespace: &str) {
    let kind = if namespace.is_empty() { "ClusterRoleBinding" } else { "RoleBinding" };
    cluster.create(&json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": kind,
        "metadata": {"name": user, "namespace": namespace},
        "roleRef": {"kind": "ClusterRole", "name": role},
        "subjects": [{"kind": "User", "name": user}]}));
}

/// Whether a user may do something in the live namespace of another tenant.
fn may_elsewhere(cluster: &mut Cluster, user: &str, (verb, resource): (&str, &str)) -> bool {
    let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
    let review = json!({"spec": {"resourceAttributes": {"namespace": "default", "verb": verb,
        "resource": resource, "subresource": subresource}}});
    let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    let sent = ScriptRequest { user: user.into(), ..ScriptRequest::new(Method::Post, path) };
    let response = cluster.call(sent.request(), &review.to_string());
    let review: Value = serde_json::from_slice(&response.bytes().unwrap()).unwrap();
    review["status"]["allowed"].as_bool().unwrap()
}

/// Whether a request is served, with `evidence` of the earlier namespace in its response.
fn reveals(
    cluster: &mut Cluster,
    user: &str,
    method: Method,
    target: &str,
    evidence: &str,
) -> bool {
    let sent = ScriptRequest { user: user.into(), ..ScriptRequest::new(method, target) };
    let response = cluster.call(sent.request(), "");
    match &response.body {
        Body::Watch(spec) => spec.hidden_until.is_none(),
        Body::Proxy(_) => true,
        _ if response.code >= 300 => false,
        _ => String::from_utf8_lossy(&response.bytes().unwrap()).contains(evidence),
    }
}

/// A target, what it reveals, and the rights that reveal as much of a live namespace.
type Door<'a> = (String, &'a str, &'a [(&'a str, &'a str)]);

#[test]
fn no_pair_of_built_in_roles_reaches_more_of_an_earlier_namespace_than_of_a_live_one() {
    let mut cluster = cluster_with_users();
    cluster.create(&json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n"}}));
    for mut object in [
        json!({"kind": "ServiceAccount", "metadata": {"name": "default"}}),
        json!({"kind": "Secret", "metadata": {"name": "former"}}),
        json!({"kind": "Pod", "metadata": {"name": "former"},
            "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "i"}]}}),
    ] {
        object["apiVersion"] = "v1".into();
        object["metadata"]["namespace"] = "shop".into();
        cluster.create(&object);
    }
    let at = keep_volume(&mut cluster);
    for object in ["secrets/former", "pods/former?gracePeriodSeconds=0"] {
        cluster.send(&ScriptRequest::new(Method::Delete, &format!("{SHOP}/{object}")));
    }
    replace_shop(&mut cluster);
    create_claim(&mut cluster, "2Gi");

    let secrets = format!("{SHOP}/secrets");
    let kept = kept_volumes::path(&ObjectKey::new("shop", "data"), at);
    let named = "resource=secrets&namespace=shop&name=former";
    let [get, list, watch] = ["get", "list", "watch"].map(|verb| (verb, "secrets"));
    let [get_claims, create_claims] =
        ["get", "create"].map(|verb| (verb, "persistentvolumeclaims"));
    let reads: [Door<'_>; 10] = [
        (format!("/at/{at}{secrets}/former"), "former", &[get]),
        (format!("/at/{at}{secrets}"), "former", &[list]),
        (format!("{secrets}?resourceVersion={at}&resourceVersionMatch=Exact"), "former", &[list]),
        (format!("{secrets}?watch=1&resourceVersion={at}"), "", &[watch]),
        (format!("/history/diff?{named}&since={at}"), "former", &[get]),
        (
            format!("/history/diff?resource=namespaces&name=shop&since={at}"),
            r#""kind":"Secret""#,
            &[("get", "namespaces"), list],
        ),
        (format!("{TIMELINE_PATH}?{named}"), "former", &[get]),
        (format!("{TIMELINE_PATH}?resource=secrets&namespace=shop"), "former", &[list]),
        (format!("/at/{at}{SHOP}/pods/former/log"), "", &[("get", "pods/log")]),
        (kept.clone(), "Kept", &[get_claims]),
    ];
    let hand_back = (format!("{kept}&dryRun=All"), "Bound", &[get_claims, create_claims][..]);
    let doors = reads.iter().map(|door| (Method::Get, door)).chain([(Method::Post, &hand_back)]);
    let doors = Vec::from_iter(doors);

    // cluster-admin in the namespace includes every other role there.
    let user_facing = ["view", "edit", "admin", "cluster-admin"];
    let roles = cluster.get("/apis/rbac.authorization.k8s.io/v1/clusterroles");
    let roles = roles["items"].as_array().unwrap().iter();
    let mut pairs = Vec::from_iter(
        roles.map(|role| ("cluster-admin", role["metadata"]["name"].as_str().unwrap())),
    );
    pairs.extend(user_facing[..3].iter().flat_map(|local| user_facing.map(|wide| (*local, wide))));

    for (number, (local_role, wide_role)) in pairs.into_iter().enumerate() {
        let user = format!("user-{number}");
        grant(&mut cluster, &user, local_role, "shop");
        grant(&mut cluster, &user, wide_role, "");

        for (method, (target, evidence, rights)) in &doors {
            let expected = rights.iter().all(|right| may_elsewhere(&mut cluster, &user, *right));
            assert_eq!(
                reveals(&mut cluster, &user, *method, target, evidence),
                expected,
                "{local_role} in shop and {wide_role} everywhere: {method:?} {target}"
            );
        }
    }
}
