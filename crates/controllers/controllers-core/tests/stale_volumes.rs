//! The controllers of volumes and devices do nothing irreversible on the basis of a stale cache.

use knarr_json_core::{Value, json};
use knarr_reconcile_core::{Change, Config, Engine};

use crate::sim::{self, Sim, resource_of};

pub fn cluster_with(controller: &str) -> Sim {
    let config = Config { kinds: sim::kinds(), ..Config::default() };
    let mut controllers = knarr_controllers_core::enabled_controllers(&config);
    controllers.retain(|candidate| candidate.name == controller);
    Sim::new(controllers)
}

/// Stores `live`, and leaves its earlier version `cached` in the informer cache.
pub fn put_stale(sim: &mut Sim, cached: &Value, live: Value) {
    let revision = sim.put(live);
    let bytes = serde_json::to_vec(cached).unwrap();
    sim.engine.handle(resource_of(cached), &Change::Put(bytes.into(), revision - 1));
}

/// Runs all plans that are due, and returns them as text.
pub fn run_plans(sim: &mut Sim) -> String {
    let mut plans = String::new();
    while let Some(job) = sim.step() {
        sim::print(&job.plan, &mut plans);
    }
    plans
}

#[test]
fn claim_is_not_bound_to_a_volume_that_another_claim_has_taken() {
    let mut sim = cluster_with("persistentvolume-binder-controller");
    sim.put(json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"name": "a", "namespace": "x", "uid": "a"},
        "spec": {"storageClassName": ""}, "status": {"phase": "Pending"}}));
    let volume_of = |claim: &str| {
        json!({"apiVersion": "v1", "kind": "PersistentVolume",
            "metadata": {"name": "v", "uid": "v"},
            "spec": {"claimRef": {"namespace": "x", "name": claim, "uid": claim}},
            "status": {"phase": "Available"}})
    };
    put_stale(&mut sim, &volume_of("a"), volume_of("b"));

    let plans = run_plans(&mut sim);

    assert!(plans.contains("put persistentvolumes v status"), "{plans}");
    assert!(sim.all("persistentvolumeclaims")[0]["spec"]["volumeName"].is_null());
}

#[test]
fn csi_volume_is_not_deleted_after_its_policy_changed_to_retain() {
    let mut sim = cluster_with("csi-provisioner");
    let capabilities =
        json!({"d": {"plugin": ["CONTROLLER_SERVICE"], "controller": ["CREATE_DELETE_VOLUME"]}});
    sim.put(json!({"apiVersion": "v1", "kind": "Node",
        "metadata": {"name": "n", "labels": {"storage": ""}}}));
    sim.put(json!({"apiVersion": "storage.k8s.io/v1", "kind": "CSIDriver",
        "metadata": {"name": "d", "annotations": {"csi.knarr.io/central-controller": "storage"}}}));
    sim.put(json!({"apiVersion": "storage.k8s.io/v1", "kind": "CSINode",
        "metadata": {"name": "n",
            "annotations": {"csi.knarr.io/capabilities": capabilities.to_string()}},
        "spec": {"drivers": [{"name": "d", "nodeID": "n"}]}}));
    let volume_with = |policy: &str| {
        json!({"apiVersion": "v1", "kind": "PersistentVolume",
            "metadata": {"name": "v", "uid": "v"},
            "spec": {"persistentVolumeReclaimPolicy": policy,
                "claimRef": {"namespace": "x", "name": "gone", "uid": "gone"},
                "csi": {"driver": "d", "volumeHandle": "h"}},
            "status": {"phase": "Released"}})
    };

    put_stale(&mut sim, &volume_with("Delete"), volume_with("Retain"));
    assert!(!run_plans(&mut sim).contains("DeleteVolume"));

    sim.put(volume_with("Delete"));
    sim.now += jiff::SignedDuration::from_secs(1);
    assert!(run_plans(&mut sim).contains("DeleteVolume"));
}

#[test]
fn devices_of_a_recreated_pod_stay_allocated() {
    let mut sim = cluster_with("resourceclaim-controller");
    let pod = |uid: &str| {
        json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": "p", "namespace": "x", "uid": uid}})
    };
    put_stale(&mut sim, &pod("old"), pod("new"));

    let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "new",
        "controller": true});
    sim.put(json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim",
        "metadata": {"name": "unreserved", "namespace": "x", "ownerReferences": [owner]}}));
    sim.put(json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim",
        "metadata": {"name": "reserved", "namespace": "x",
            "finalizers": ["resource.kubernetes.io/delete-protection"]},
        "status": {"allocation": {"devices": {}},
            "reservedFor": [{"resource": "pods", "name": "p", "uid": "new"}]}}));
    let before = sim.all("resourceclaims");

    let plans = run_plans(&mut sim);

    assert_eq!(sim.all("resourceclaims"), before, "{plans}");
}

/// These controllers, with an API server that serves the kinds of local storage.
pub fn local_storage_cluster(names: &[&str], config: Config) -> Sim {
    let predefined_kinds = knarr_controllers_core::local_storage_kinds();
    let config = Config { kinds: sim::kinds(), predefined_kinds, ..config };
    let mut controllers = knarr_controllers_core::enabled_controllers(&config);
    controllers.retain(|candidate| names.contains(&candidate.name));

    let mut sim = Sim::new(Vec::new());
    sim.engine = Engine::new(controllers, config);
    for resource in sim.engine.resources() {
        sim.engine.handle(resource, &Change::Synced(1));
    }
    sim
}
