//! A node's grace period counts from its last heartbeat, whatever the node's clock says.

use knarr_json_core::json;
use knarr_reconcile_core::Config;

use crate::sim::Sim;

fn wait_and_check_ready(sim: &mut Sim) -> bool {
    sim.wait(40);
    sim.settle();
    let node = sim.all("nodes").remove(0);
    let mut conditions = node["status"]["conditions"].as_array().unwrap().iter();
    conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

/// Whether a node is Ready 40 and 80 seconds after its last heartbeat at second 40. The node's
/// clock shows `hour` when the control plane's shows 2026-01-01T00.
fn ready_after_last_heartbeat(hour: &str) -> [bool; 2] {
    let controllers = knarr_controllers_core::all(&Config::default()).into_iter();
    let lifecycle = controllers.filter(|it| it.name == "node-lifecycle-controller");
    let mut sim = Sim::new(lifecycle.collect());
    sim.put(json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1"},
        "status": {"conditions": [{"type": "Ready", "status": "True",
            "lastHeartbeatTime": format!("{hour}:00:00Z")}]}}));
    for second in ["00", "40"] {
        if second != "00" {
            assert!(wait_and_check_ready(&mut sim));
        }
        sim.put(json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
            "metadata": {"name": "n1", "namespace": "kube-node-lease", "managedFields": [{
                "manager": "kubelet", "time": format!("2026-01-01T00:00:{second}Z"),
                "fieldsV1": {"f:spec": {"f:renewTime": {}}}}]},
            "spec": {"renewTime": format!("{hour}:00:{second}.000000Z")}}));
        sim.settle();
    }
    [wait_and_check_ready(&mut sim), wait_and_check_ready(&mut sim)]
}

#[test]
fn node_whose_clock_is_behind_gets_the_whole_grace_period() {
    assert_eq!(ready_after_last_heartbeat("2025-12-31T23"), [true, false]);
}

#[test]
fn silent_node_whose_clock_is_ahead_becomes_not_ready() {
    assert_eq!(ready_after_last_heartbeat("2026-01-01T01"), [true, false]);
}
