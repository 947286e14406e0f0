//! VolumeSnapshots of local volumes, with a node that gives prepared answers.

use jiff::SignedDuration;
use knarr_api_core::{ObjectKey, Resource};
use knarr_json_core::{Value, json};
use knarr_pod_api_core::kept_volumes::{NODE_GIVE_UP, NODE_KEPT, is_kept_snapshot};
use knarr_pod_api_core::storage::{
    BIND_COMPLETED, LOCAL_PATH_PROVISIONER, LOCAL_VOLUMES_DIR, PROVISIONED_BY, SELECTED_NODE,
};
use knarr_pod_api_core::volume_snapshots::{CONTENTS, SNAPSHOTS};
use knarr_reconcile_core::{Change, Config};

use crate::sim::Sim;
use crate::stale_volumes::local_storage_cluster;

const CLAIMS: Resource = Resource::new("v1", "persistentvolumeclaims");
const NODE_PATH: &str = "/api/v1/nodes/n1/proxy/local-snapshots";

fn cluster() -> Sim {
    let controllers =
        ["local-snapshot-controller", "local-path-provisioner", "resourcequota-controller"];
    let mut sim = local_storage_cluster(&controllers, Config::default());
    sim.put(json!({"apiVersion": "v1", "kind": "Node",
        "metadata": {"name": "n1", "annotations": {LOCAL_VOLUMES_DIR: "/v"}}}));
    for name in ["x", "y"] {
        sim.put(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}));
    }
    set_class(&mut sim, json!({}));
    for name in ["data", "wal"] {
        put_claim(&mut sim, name);
    }
    answer_ready(&mut sim, &["pvc-data"]);
    sim
}

fn set_class(sim: &mut Sim, annotations: Value) {
    sim.put(json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass",
        "metadata": {"name": "local", "annotations": annotations},
        "provisioner": LOCAL_PATH_PROVISIONER, "volumeBindingMode": "WaitForFirstConsumer"}));
}

fn claim(namespace: &str, name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"name": name, "namespace": namespace, "uid": name},
        "spec": {"storageClassName": "local", "resources": {"requests": {"storage": "1Gi"}}}})
}

fn put_claim(sim: &mut Sim, name: &str) {
    let host = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["n1"]});
    sim.put(json!({"apiVersion": "v1", "kind": "PersistentVolume",
        "metadata": {"name": format!("pvc-{name}"),
            "annotations": {PROVISIONED_BY: LOCAL_PATH_PROVISIONER}},
        "spec": {"capacity": {"storage": "1Gi"}, "storageClassName": "local",
            "claimRef": {"namespace": "x", "name": name, "uid": name},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [host]}]}}},
        "status": {"phase": "Bound"}}));

    let mut claim = claim("x", name);
    claim["metadata"]["annotations"] = json!({BIND_COMPLETED: "yes"});
    claim["spec"]["volumeName"] = format!("pvc-{name}").into();
    sim.put(claim);
}

fn answer(sim: &mut Sim, answer: Value) {
    sim.pages.insert(NODE_PATH.into(), answer);
}

fn answer_ready(sim: &mut Sim, volumes: &[&str]) {
    answer(
        sim,
        json!({"state": "Ready", "detail": {"takenAt": 5_500_000_000_i64, "volumes": volumes}}),
    );
}

fn put_snapshot(sim: &mut Sim, name: &str, claim: &str) {
    sim.put(json!({"apiVersion": SNAPSHOTS.api_version, "kind": "VolumeSnapshot",
        "metadata": {"name": name, "namespace": "x", "uid": name},
        "spec": {"source": {"persistentVolumeClaimName": claim}}}));
}

fn pass(sim: &mut Sim, seconds: i64) {
    sim.settle();
    sim.wait(seconds);
    sim.settle();
}

fn snapshot(sim: &Sim, name: &str) -> Value {
    sim.get(SNAPSHOTS, &ObjectKey::new("x", name)).cloned().unwrap_or_default()
}

fn error_of(sim: &Sim, name: &str) -> String {
    snapshot(sim, name)["status"]["error"]["message"].as_str().unwrap_or_default().into()
}

fn requests(sim: &Sim, verb: &str) -> Vec<String> {
    let lines = sim.log.lines().filter(|line| line.contains(NODE_PATH));
    lines.filter(|line| line.contains(&format!("\"{verb}\""))).map(String::from).collect()
}

fn delete(sim: &mut Sim, name: &str) {
    sim.delete(SNAPSHOTS, &ObjectKey::new("x", name), &json!({}));
    sim.settle();
}

#[test]
fn snapshot_needs_no_class_and_its_data_is_deleted_with_it() {
    let mut sim = cluster();
    put_snapshot(&mut sim, "s", "data");
    sim.settle();

    let expected = json!({"boundVolumeSnapshotContentName": "snapcontent-s", "readyToUse": true,
        "creationTime": "1970-01-01T00:00:05Z", "restoreSize": "1Gi"});
    assert_eq!(snapshot(&sim, "s")["status"], expected, "{}", sim.log);
    assert_eq!(snapshot(&sim, "s")["spec"]["volumeSnapshotClassName"], "local-path");
    assert!(!json!(sim.all("persistentvolumeclaims")).to_string().contains("snapshotting"));

    // The content stays while its node is down.
    sim.pages.clear();
    delete(&mut sim, "s");
    assert!(snapshot(&sim, "s").is_null() && sim.all("volumesnapshotcontents").len() == 1);
    answer(&mut sim, json!({"state": "Absent"}));
    pass(&mut sim, 60);
    assert!(sim.all("volumesnapshotcontents").is_empty());
}

#[test]
fn failed_snapshot_pauses_no_pod_again() {
    let mut sim = cluster();
    answer(&mut sim, json!({"state": "Failed", "detail": "too long"}));
    put_snapshot(&mut sim, "s", "data");
    pass(&mut sim, 3600);

    assert_eq!(
        (&*error_of(&sim, "s"), requests(&sim, "Take").len()),
        ("local-path: too long", 1),
        "{}",
        sim.log
    );
}

#[test]
fn snapshot_that_lacked_space_before_its_pause_is_tried_again() {
    let mut sim = cluster();
    answer(&mut sim, json!({"state": "Postponed", "detail": "short of space"}));
    put_snapshot(&mut sim, "s", "data");
    pass(&mut sim, 1);
    assert_eq!(error_of(&sim, "s"), "local-path: short of space");

    answer_ready(&mut sim, &["pvc-data"]);
    pass(&mut sim, 600);
    assert_eq!(
        (&snapshot(&sim, "s")["status"]["readyToUse"], &*error_of(&sim, "s")),
        (&json!(true), "")
    );
}

/// A cluster whose snapshot `s` was deleted along with its namespace.
fn with_kept_snapshot() -> Sim {
    let mut sim = cluster();
    put_snapshot(&mut sim, "s", "data");
    sim.settle();
    sim.put(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "x",
        "deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": ["test"]}}));
    delete(&mut sim, "s");

    assert!(snapshot(&sim, "s").is_null(), "{}", sim.log);
    assert!(is_kept_snapshot(&sim.all("volumesnapshotcontents")[0]));
    sim
}

#[test]
fn snapshot_of_a_deleted_namespace_is_kept_for_a_day() {
    let mut sim = with_kept_snapshot();
    answer(&mut sim, json!({"state": "Absent"}));

    let removals = [23, 1].map(|hours| {
        pass(&mut sim, hours * 3600);
        requests(&sim, "Remove").len()
    });
    assert_eq!(removals, [0, 1]);
    assert!(sim.all("volumesnapshotcontents").is_empty());
}

#[test]
fn kept_snapshot_gives_way_when_its_node_needs_the_space() {
    let mut sim = with_kept_snapshot();
    answer(&mut sim, json!({"state": "Absent"}));
    let mut node = sim.all("nodes").remove(0);
    assert_eq!(node["metadata"]["annotations"][NODE_KEPT], "snapcontent-s");

    node["metadata"]["annotations"][NODE_GIVE_UP] = "snapcontent-s".into();
    sim.put(node);
    pass(&mut sim, 1);
    assert!(sim.all("volumesnapshotcontents").is_empty());
    assert!(sim.all("nodes")[0]["metadata"]["annotations"][NODE_KEPT].is_null());
}

#[test]
fn kept_snapshot_that_is_bound_again_does_not_expire() {
    let mut sim = with_kept_snapshot();
    let mut content = sim.all("volumesnapshotcontents").remove(0);
    content["spec"]["volumeSnapshotRef"] = json!({"namespace": "y", "name": "back"});
    sim.put(content);
    pass(&mut sim, 1);

    sim.put(json!({"apiVersion": SNAPSHOTS.api_version, "kind": "VolumeSnapshot",
        "metadata": {"name": "back", "namespace": "y", "uid": "back"},
        "spec": {"source": {"volumeSnapshotContentName": "snapcontent-s"}}}));
    pass(&mut sim, 48 * 3600);
    assert_eq!(sim.all("volumesnapshots")[0]["status"]["readyToUse"], true);
    assert!(!is_kept_snapshot(&sim.all("volumesnapshotcontents")[0]));
    assert!(requests(&sim, "Remove").is_empty());
}

#[test]
fn claim_is_protected_only_while_its_node_copies() {
    let mut sim = cluster();
    let is_protected =
        |sim: &Sim| sim.all("persistentvolumeclaims")[0].to_string().contains("snapshotting");
    answer(&mut sim, json!({"state": "Pending"}));
    put_snapshot(&mut sim, "s", "data");
    pass(&mut sim, 1);
    assert!(is_protected(&sim));

    sim.pages.clear();
    pass(&mut sim, 1);
    assert!(!is_protected(&sim));
}

#[test]
fn volume_is_not_copied_once_its_claim_is_gone() {
    let mut sim = cluster();
    sim.pages.clear();
    put_snapshot(&mut sim, "s", "data");
    pass(&mut sim, 1);
    sim.delete(CLAIMS, &ObjectKey::new("x", "data"), &json!({}));

    sim.log.clear();
    answer(&mut sim, json!({"state": "Absent"}));
    pass(&mut sim, 600);
    assert!(requests(&sim, "Take").is_empty() && error_of(&sim, "s").contains("claim was deleted"));
}

#[test]
fn snapshot_of_an_earlier_namespace_is_not_restored() {
    let mut sim = cluster();
    sim.now -= SignedDuration::from_mins(1);
    put_snapshot(&mut sim, "s", "data");
    pass(&mut sim, 60);

    let mut claim = claim("x", "new");
    claim["spec"]["dataSource"] =
        json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "s"});
    sim.put(claim);
    pass(&mut sim, 2);
    assert!(sim.log.contains("older than its namespace"), "{}", sim.log);
}

#[test]
fn snapshot_whose_content_or_data_is_gone_is_not_taken_again() {
    let mut sim = cluster();
    put_snapshot(&mut sim, "s", "data");
    sim.settle();

    // As after a restore onto another machine.
    let objects = Vec::from_iter(sim.objects.values().map(|(object, _)| object.clone()));
    let mut sim = cluster();
    objects.into_iter().for_each(|object| _ = sim.put(object));
    answer(&mut sim, json!({"state": "Absent"}));
    pass(&mut sim, 1);
    assert!(error_of(&sim, "s").contains("its data is missing"), "{}", sim.log);

    sim.remove(CONTENTS, &ObjectKey::new("", "snapcontent-s"));
    pass(&mut sim, 60);
    assert!(
        error_of(&sim, "s").contains("snapcontent-s is missing")
            && requests(&sim, "Take").is_empty()
    );
}

#[test]
fn volumes_of_one_pod_share_an_instant_or_get_a_warning() {
    let mut sim = cluster();
    let volume = |name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}});
    sim.put(
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "db", "namespace": "x"},
        "spec": {"volumes": [volume("data"), volume("wal")]}}),
    );

    answer_ready(&mut sim, &["pvc-data", "pvc-wal"]);
    put_snapshot(&mut sim, "a", "data");
    pass(&mut sim, 1);
    put_snapshot(&mut sim, "b", "wal");
    pass(&mut sim, 5);
    let first = &requests(&sim, "Take")[0];
    assert!(first.contains("snapcontent-a") && first.contains("snapcontent-b"), "{first}");
    assert!(!sim.log.contains("PartialSnapshot"));

    answer_ready(&mut sim, &["pvc-data"]);
    put_snapshot(&mut sim, "alone", "data");
    pass(&mut sim, 5);
    assert!(sim.log.contains("no snapshot of this instant: wal"), "{}", sim.log);
}

#[test]
fn snapshot_waits_for_the_late_content_of_another_volume() {
    let mut sim = cluster();
    let volume = |name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}});
    sim.put(json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "db", "namespace": "x"},
        "spec": {"volumes": [volume("data"), volume("wal")]}}));

    put_snapshot(&mut sim, "a", "data");
    sim.settle();
    sim.refuse = Some((CONTENTS, "busy".into()));
    put_snapshot(&mut sim, "b", "wal");
    pass(&mut sim, 20);
    sim.refuse = None;
    pass(&mut sim, 20);

    let first = &requests(&sim, "Take")[0];
    assert!(first.contains("snapcontent-a") && first.contains("snapcontent-b"), "{first}");
}

#[test]
fn snapshots_count_towards_the_storage_quota() {
    let mut sim = cluster();
    sim.put(json!({"apiVersion": "v1", "kind": "ResourceQuota",
        "metadata": {"name": "q", "namespace": "x"},
        "spec": {"hard": {"requests.storage": "3Gi"}}}));
    put_snapshot(&mut sim, "a", "data");
    put_snapshot(&mut sim, "b", "data");
    sim.settle();

    assert!(error_of(&sim, "b").contains("exceeded quota: q"), "{}", sim.log);
    assert_eq!(sim.all("resourcequotas")[0]["status"]["used"]["requests.storage"], "3Gi");

    // Removing the finalizer leaves no data behind that is not counted.
    answer(&mut sim, json!({"state": "Absent"}));
    sim.remove(SNAPSHOTS, &ObjectKey::new("x", "a"));
    sim.settle();
    assert!(requests(&sim, "Remove")[0].contains("snapcontent-a"));
    answer_ready(&mut sim, &[]);
    pass(&mut sim, 5);
    assert_eq!(snapshot(&sim, "b")["status"]["readyToUse"], true, "{}", sim.log);
}

#[test]
fn quota_keeps_its_usage_until_the_snapshots_are_listed() {
    let mut sim = local_storage_cluster(&["resourcequota-controller"], Config::default());
    let hard = json!({"requests.storage": "3Gi"});
    sim.put(json!({"apiVersion": "v1", "kind": "ResourceQuota", "spec": {"hard": hard},
        "metadata": {"name": "q", "namespace": "x"}, "status": {"hard": hard, "used": hard}}));
    sim.engine.handle(CONTENTS, &Change::Restarted(0));
    let used_later = |sim: &mut Sim| {
        pass(sim, 5);
        sim.all("resourcequotas")[0]["status"]["used"]["requests.storage"].clone()
    };
    assert_eq!(used_later(&mut sim), "3Gi");

    sim.engine.handle(CONTENTS, &Change::Synced(1));
    assert_eq!(used_later(&mut sim), "0");
}

#[test]
fn only_its_own_namespace_restores_a_snapshot() {
    let mut sim = cluster();
    put_snapshot(&mut sim, "s", "data");
    sim.put(json!({"apiVersion": SNAPSHOTS.api_version, "kind": "VolumeSnapshot",
        "metadata": {"name": "s", "namespace": "y"},
        "spec": {"source": {"volumeSnapshotContentName": "snapcontent-s"}},
        "status": {"readyToUse": true, "boundVolumeSnapshotContentName": "snapcontent-s"}}));

    for (namespace, name, size, node) in [
        ("x", "own", "1Gi", Some("n1")),
        ("x", "small", "1Mi", None),
        ("y", "foreign", "1Gi", None),
    ] {
        let mut claim = claim(namespace, name);
        claim["spec"]["resources"]["requests"]["storage"] = size.into();
        claim["spec"]["dataSource"] =
            json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "s"});
        sim.put(claim);
        pass(&mut sim, 2);

        let claims = sim.all("persistentvolumeclaims");
        let claim = claims.iter().find(|claim| claim["metadata"]["name"] == name).unwrap();
        assert_eq!(claim["metadata"]["annotations"][SELECTED_NODE].as_str(), node, "{name}");
    }

    delete(&mut sim, "s");
    assert!(requests(&sim, "Remove").is_empty(), "a claim has yet to be restored");
}

#[test]
fn schedule_keeps_the_newest_ready_snapshots_whatever_fails() {
    let mut sim = cluster();
    set_class(
        &mut sim,
        json!({"local-path.knarr.io/snapshot-schedule": "0 * * * *",
        "local-path.knarr.io/snapshot-retention": "2"}),
    );
    let mut hours_after = |hours: usize, state: Option<Value>| {
        for _ in 0..hours {
            sim.pages = state.iter().map(|state| (NODE_PATH.to_owned(), state.clone())).collect();
            pass(&mut sim, 3600);
        }
        let names =
            sim.all("volumesnapshots").into_iter().map(|it| it["metadata"]["name"].to_string());
        let hours =
            names.filter_map(|name| Some(name.strip_prefix("\"data-20260101-")?[..2].to_owned()));
        hours.collect::<Vec<_>>().join(" ")
    };

    let ready = json!({"state": "Ready", "detail": {}});
    assert_eq!(hours_after(3, Some(ready.clone())), "02 03");
    assert_eq!(hours_after(3, Some(json!({"state": "Failed", "detail": "full"}))), "02 03 06");
    assert_eq!(hours_after(3, None), "02 03 06 07");
    assert_eq!(hours_after(1, Some(ready)), "07 10");
}
