//! The local-path provisioner keeps released volumes, and purges them.

use std::time::Duration;

use jiff::SignedDuration;
use knarr_json_core::{Value, json};
use knarr_pod_api_core::kept_volumes::{
    FINALIZER, KEEP_DELETED, KEPT_UNTIL, NODE_GIVE_UP, NODE_KEPT, NODE_KEPT_HOLDERS, is_kept,
};
use knarr_pod_api_core::storage::{
    LOCAL_PATH_PROVISIONER, LOCAL_VOLUMES_DIR, LOCAL_VOLUMES_RELEASED, PROVISIONED_BY,
};
use knarr_reconcile_core::Config;

use crate::sim::Sim;
use crate::stale_volumes::{local_storage_cluster, put_stale, run_plans};

fn node(name: &str, host: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name,
        "labels": {"kubernetes.io/hostname": host}, "annotations": {LOCAL_VOLUMES_DIR: "/v"}}})
}

fn released(name: &str) -> Value {
    let host = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["n1"]});
    json!({"apiVersion": "v1", "kind": "PersistentVolume",
        "metadata": {"name": name, "annotations": {PROVISIONED_BY: LOCAL_PATH_PROVISIONER}},
        "spec": {"persistentVolumeReclaimPolicy": "Delete", "local": {"path": format!("/v/{name}")},
            "claimRef": {"namespace": "x", "name": "data", "uid": "old"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [host]}]}}},
        "status": {"phase": "Released"}})
}

fn cluster(default: &str) -> Sim {
    let mut sim = local_storage_cluster(&["local-path-provisioner"], Config::default());
    sim.put(json!({"apiVersion": "v1", "kind": "Namespace",
        "metadata": {"name": "kube-system", "annotations": {KEEP_DELETED: default}}}));
    sim.put(node("n1", "n1"));
    sim
}

fn with_kept_volume() -> Sim {
    let mut sim = cluster("true");
    put(&mut sim, released("pvc-b"));
    assert!(is_kept(&first_volume(&sim)) && sim.all("persistentvolumes").is_empty());
    sim
}

fn put(sim: &mut Sim, object: Value) {
    sim.put(object);
    run_plans(sim);
}

fn put_annotated(sim: &mut Sim, mut object: Value, name: &str, value: &str) {
    object["metadata"]["annotations"][name] = value.into();
    put(sim, object);
}

fn annotate_first(sim: &mut Sim, plural: &str, name: &str, value: &str) {
    let object = sim.all(plural).remove(0);
    put_annotated(sim, object, name, value);
}

fn pass_hours(sim: &mut Sim, hours: i64) {
    sim.now += SignedDuration::from_hours(hours);
    run_plans(sim);
}

/// The PersistentVolumes and KeptVolumes.
fn volumes(sim: &Sim) -> Vec<Value> {
    [sim.all("persistentvolumes"), sim.all("keptvolumes")].concat()
}

fn first_volume(sim: &Sim) -> Value {
    volumes(sim).remove(0)
}

fn node_annotation(sim: &Sim, name: &str) -> String {
    sim.all("nodes")[0]["metadata"]["annotations"][name].as_str().unwrap_or_default().to_owned()
}

#[test]
fn setting_of_a_volume_overrides_the_default_of_the_cluster() {
    for (default, own, expected) in
        [("", "", true), ("false", "", false), ("", "false", false), ("false", "true", true)]
    {
        let mut sim = cluster(default);
        put_annotated(&mut sim, released("pvc-b"), KEEP_DELETED, own);

        assert_eq!(is_kept(&first_volume(&sim)), expected, "{default:?} {own:?}");
        assert_eq!(node_annotation(&sim, LOCAL_VOLUMES_RELEASED).is_empty(), expected);
    }
}

/// Provisions a claim whose StorageClass sets `keepDeleted`.
fn provision(sim: &mut Sim, keep_deleted: &str) {
    sim.put(json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass",
        "metadata": {"name": "disk"}, "provisioner": LOCAL_PATH_PROVISIONER,
        "reclaimPolicy": "Delete", "volumeBindingMode": "WaitForFirstConsumer",
        "parameters": {"keepDeleted": keep_deleted}}));

    let annotations = json!({"volume.kubernetes.io/selected-node": "n1",
        "volume.kubernetes.io/storage-provisioner": LOCAL_PATH_PROVISIONER,
        "volume.beta.kubernetes.io/storage-provisioner": LOCAL_PATH_PROVISIONER});
    sim.put(json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"name": "data", "namespace": "x", "uid": "old", "annotations": annotations},
        "spec": {"storageClassName": "disk", "accessModes": ["ReadWriteOnce"],
            "volumeMode": "Filesystem", "resources": {"requests": {"storage": "1Gi"}}},
        "status": {"phase": "Pending"}}));
    run_plans(sim);
}

#[test]
fn class_parameter_overrides_the_default_of_the_cluster() {
    for (default, parameter, expected) in [("false", "true", true), ("true", "false", false)] {
        let mut provisioning = cluster(default);
        provision(&mut provisioning, parameter);
        let volume = first_volume(&provisioning);
        let setting = volume["metadata"]["annotations"][KEEP_DELETED].as_str().unwrap();

        // The setting outlives the claim and the class.
        let mut sim = cluster(default);
        put_annotated(&mut sim, released("pvc-old"), KEEP_DELETED, setting);
        assert_eq!(is_kept(&first_volume(&sim)), expected, "{parameter}");
    }
}

#[test]
fn invalid_class_parameter_fails_provisioning() {
    for parameter in ["yes", "True"] {
        let mut sim = cluster("true");
        provision(&mut sim, parameter);

        assert!(sim.log.contains(r#"keepDeleted must be "true" or "false""#), "{}", sim.log);
        assert!(sim.all("persistentvolumes").is_empty());
    }
}

#[test]
fn expired_volume_stays_until_its_node_has_removed_the_directory() {
    let mut sim = with_kept_volume();
    pass_hours(&mut sim, 23);
    assert!(is_kept(&first_volume(&sim)));

    pass_hours(&mut sim, 1);
    assert!(!is_kept(&first_volume(&sim)));
    assert_eq!(node_annotation(&sim, LOCAL_VOLUMES_RELEASED), "pvc-b");

    annotate_first(&mut sim, "nodes", LOCAL_VOLUMES_RELEASED, "");
    assert!(volumes(&sim).is_empty());
    assert_eq!(node_annotation(&sim, NODE_KEPT), "");
}

fn restart(sim: &mut Sim, retention: Duration) {
    let config = Config { kept_volume_retention: Some(retention), ..Config::default() };
    sim.engine = local_storage_cluster(&["local-path-provisioner"], config).engine;

    let now = sim.now.to_string();
    annotate_first(sim, "nodes", "listed", &now);
    annotate_first(sim, "keptvolumes", "listed", &now);
}

#[test]
fn volume_that_expired_before_the_start_is_kept_once_more() {
    let mut sim = with_kept_volume();

    for expected in [true, false] {
        sim.now += SignedDuration::from_hours(100);
        restart(&mut sim, Duration::from_hours(24));
        pass_hours(&mut sim, 23);
        assert_eq!(is_kept(&first_volume(&sim)), expected);
    }
}

#[test]
fn restart_without_history_purges_the_kept_volumes() {
    let mut sim = with_kept_volume();
    restart(&mut sim, Duration::ZERO);

    assert_eq!(node_annotation(&sim, LOCAL_VOLUMES_RELEASED), "pvc-b");
}

#[test]
fn unreadable_expiry_purges_nothing() {
    let mut sim = with_kept_volume();
    annotate_first(&mut sim, "keptvolumes", KEPT_UNTIL, "next week");
    pass_hours(&mut sim, 48);
    assert!(is_kept(&first_volume(&sim)));
}

#[test]
fn stale_cache_does_not_purge_a_volume_that_was_handed_back() {
    let mut sim = with_kept_volume();
    let cached = first_volume(&sim);
    let mut live = cached.clone();
    live["status"]["phase"] = "Bound".into();
    put_stale(&mut sim, &cached, live.clone());

    pass_hours(&mut sim, 24);

    assert_eq!(first_volume(&sim), live);
    assert_eq!(node_annotation(&sim, LOCAL_VOLUMES_RELEASED), "");
}

#[test]
fn node_lists_the_oldest_first_and_gives_up_only_its_own_volumes() {
    let mut sim = with_kept_volume();
    pass_hours(&mut sim, 1);
    put(&mut sim, released("pvc-a"));
    pass_hours(&mut sim, 1);
    let mut of_other = released("pvc-c");
    of_other["spec"]["claimRef"]["namespace"] = "y".into();
    put(&mut sim, of_other);
    assert_eq!(node_annotation(&sim, NODE_KEPT), "pvc-b,pvc-a,pvc-c");
    assert_eq!(node_annotation(&sim, NODE_KEPT_HOLDERS), "0,0,1");

    for host in ["n1", "n2"] {
        put_annotated(&mut sim, node("n2", host), NODE_GIVE_UP, "pvc-a");
        assert!(volumes(&sim).iter().all(is_kept), "{host}");
    }

    annotate_first(&mut sim, "nodes", NODE_GIVE_UP, "pvc-b");
    assert_eq!(node_annotation(&sim, LOCAL_VOLUMES_RELEASED), "pvc-b");
}

#[test]
fn older_kubelet_gives_up_volumes_under_disk_pressure() {
    let mut sim = with_kept_volume();
    let mut node = sim.all("nodes").remove(0);
    node["status"] = json!({"conditions": [{"type": "DiskPressure", "status": "True"}]});
    put(&mut sim, node);
    // A current kubelet may be about to answer that the volume's disk has room.
    assert!(is_kept(&first_volume(&sim)));

    pass_hours(&mut sim, 1);
    assert_eq!(node_annotation(&sim, LOCAL_VOLUMES_RELEASED), "pvc-b");
}

#[test]
fn policy_retain_ends_the_expiry() {
    let mut sim = with_kept_volume();
    let mut volume = first_volume(&sim);
    volume["spec"]["persistentVolumeReclaimPolicy"] = "Retain".into();
    put(&mut sim, volume);
    pass_hours(&mut sim, 48);

    assert!(first_volume(&sim)["metadata"]["deletionTimestamp"].is_null());
    assert_eq!(node_annotation(&sim, NODE_KEPT), "");
    assert_eq!((sim.all("persistentvolumes").len(), volumes(&sim).len()), (1, 1));
}

#[test]
fn record_that_is_offered_to_a_new_claim_becomes_a_persistent_volume() {
    let mut sim = with_kept_volume();
    let mut record = first_volume(&sim);
    record["spec"]["claimRef"].as_object_mut().unwrap().remove("uid");
    put(&mut sim, record.clone());

    assert_eq!(Vec::from_iter(volumes(&sim).iter().map(|it| &it["kind"])), ["PersistentVolume"]);
    assert_eq!(first_volume(&sim)["spec"], record["spec"]);
    assert_eq!(node_annotation(&sim, LOCAL_VOLUMES_RELEASED), "");
}

#[test]
fn restored_persistent_volume_ends_the_expiry_of_its_record() {
    let mut sim = with_kept_volume();
    let mut volume = released("pvc-b");
    volume["status"]["phase"] = "Bound".into();
    put(&mut sim, volume);
    pass_hours(&mut sim, 48);

    assert!(sim.all("keptvolumes").is_empty());
    assert_eq!(node_annotation(&sim, LOCAL_VOLUMES_RELEASED), "");
}

#[test]
fn volume_that_release_0_4_0_has_kept_stays_until_it_expires() {
    let mut sim = cluster("true");
    let mut volume = released("pvc-b");
    volume["metadata"]["finalizers"] = json!([FINALIZER]);
    put_annotated(&mut sim, volume, KEPT_UNTIL, "2026-01-01T12:00:00Z");

    pass_hours(&mut sim, 11);
    assert!(is_kept(&first_volume(&sim)));
    assert_eq!(node_annotation(&sim, NODE_KEPT), "pvc-b");

    pass_hours(&mut sim, 1);
    assert_eq!(node_annotation(&sim, LOCAL_VOLUMES_RELEASED), "pvc-b");
    annotate_first(&mut sim, "nodes", LOCAL_VOLUMES_RELEASED, "");
    assert!(volumes(&sim).is_empty());
}

#[test]
fn only_an_ephemeral_claim_of_a_pod_is_marked_as_not_kept() {
    for (name, expected) in [("db-0-scratch", Some("false")), ("data-db-0", None)] {
        let mut sim = cluster("true");
        let mut volume = released("pvc-old");
        volume["status"]["phase"] = "Bound".into();
        sim.put(volume);

        let pod = json!({"apiVersion": "v1", "kind": "Pod", "name": "db-0", "uid": "p",
            "controller": true});
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"name": name, "namespace": "x", "uid": "old", "ownerReferences": [pod]}});
        put(&mut sim, claim);

        assert_eq!(first_volume(&sim)["metadata"]["annotations"][KEEP_DELETED].as_str(), expected);
    }
}

#[test]
fn new_claim_with_the_name_of_a_kept_volume_gets_a_warning() {
    let mut sim = with_kept_volume();
    sim.put(json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass",
        "metadata": {"name": "local"}, "provisioner": LOCAL_PATH_PROVISIONER}));
    let mut is_warned = |namespace: &str, name: &str| {
        let annotations = json!({"volume.kubernetes.io/storage-provisioner": LOCAL_PATH_PROVISIONER,
            "volume.kubernetes.io/selected-node": "n1"});
        sim.put(json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"name": name, "namespace": namespace, "annotations": annotations,
                "uid": format!("{namespace}-{name}")},
            "spec": {"storageClassName": "local", "resources": {"requests": {"storage": "1Mi"}}}}));

        sim.log.clear();
        run_plans(&mut sim);
        assert!(sim.log.contains("ProvisioningSucceeded"), "{}", sim.log);
        sim.log.contains("KeptVolumeExists")
    };

    assert!(!is_warned("y", "data") && !is_warned("x", "other"));
    assert!(is_warned("x", "data"));
}
