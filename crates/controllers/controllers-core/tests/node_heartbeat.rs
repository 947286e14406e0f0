//! A node's grace period counts from its last heartbeat, whatever the cache or its clock says.

use knarr_json_core::{Value, json};
use knarr_reconcile_core::{Config, Outcome};

use crate::sim::{Sim, key_of, resource_of};

/// The control plane's clock at the start.
const HOUR: &str = "2026-01-01T00";

/// The Lease after a renewal at `time` (MM:SS) by a node whose clock shows `hour`.
fn lease(hour: &str, time: &str) -> Value {
    json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
        "metadata": {"name": "n1", "namespace": "kube-node-lease", "managedFields": [{
            "manager": "kubelet", "time": format!("{HOUR}:{time}Z"),
            "fieldsV1": {"f:spec": {"f:renewTime": {}}}}]},
        "spec": {"renewTime": format!("{hour}:{time}.000000Z")}})
}

/// A Ready node, 40 seconds after its first heartbeat.
fn cluster(hour: &str) -> Sim {
    let controllers = knarr_controllers_core::enabled_controllers(&Config::default()).into_iter();
    let lifecycle = controllers.filter(|it| it.name == "node-lifecycle-controller");
    let mut sim = Sim::new(lifecycle.collect());
    sim.put(json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1"},
        "status": {"conditions": [{"type": "Ready", "status": "True",
            "lastHeartbeatTime": format!("{hour}:00:00Z")}]}}));
    sim.put(lease(hour, "00:00"));
    sim.settle();
    assert!(is_ready_after(&mut sim, 40));
    sim
}

/// Stores an object without a watch event.
fn put_uncached(sim: &mut Sim, object: Value) {
    sim.revision += 1;
    sim.objects.insert((resource_of(&object), key_of(&object)), (object, sim.revision));
}

fn is_ready_after(sim: &mut Sim, seconds: i64) -> bool {
    sim.wait(seconds);
    sim.settle();
    let node = sim.all("nodes").remove(0);
    let mut conditions = node["status"]["conditions"].as_array().unwrap().iter();
    conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

#[track_caller]
fn assert_expires_in(sim: &mut Sim, seconds: i64) {
    assert_eq!([is_ready_after(sim, seconds - 1), is_ready_after(sim, 1)], [true, false]);
}

#[test]
fn clock_skew_does_not_change_the_grace_period() {
    for hour in ["2025-12-31T23", "2026-01-01T01"] {
        let mut sim = cluster(hour);
        sim.put(lease(hour, "00:40"));
        assert_expires_in(&mut sim, 50);
    }
}

#[test]
fn rarely_renewed_leader_lease_does_not_extend_the_grace_period() {
    let mut sim = cluster(HOUR);
    let mut leader = lease(HOUR, "00:40");
    leader["metadata"] = json!({"name": "kube-controller-manager", "namespace": "kube-system"});
    sim.put(leader);
    assert_expires_in(&mut sim, 10);
}

#[test]
fn renewals_count_while_the_cache_is_stalled() {
    let mut sim = cluster(HOUR);
    for second in (40..=800).step_by(40) {
        let time = format!("{:02}:{:02}", second / 60, second % 60);
        put_uncached(&mut sim, lease(HOUR, &time));
        assert!(is_ready_after(&mut sim, 40), "{time}");
    }
    assert_expires_in(&mut sim, 10);
}

#[test]
fn live_read_that_waited_in_the_queue_is_repeated() {
    let mut sim = cluster(HOUR);
    sim.wait(10);
    let job = sim.engine.poll(sim.now, 0).unwrap();
    sim.engine.finish(&job, Outcome::Answered(vec![lease(HOUR, "00:45")]), sim.now);
    put_uncached(&mut sim, lease(HOUR, "01:50"));
    assert!(is_ready_after(&mut sim, 60));
    assert_expires_in(&mut sim, 50);
}

#[test]
fn status_that_the_cache_lacks_is_not_overwritten() {
    let mut sim = cluster(HOUR);
    let mut node = sim.all("nodes").remove(0);
    node["status"]["conditions"][0]["lastHeartbeatTime"] = format!("{HOUR}:00:40Z").into();
    put_uncached(&mut sim, node);
    assert!(is_ready_after(&mut sim, 10));
}
