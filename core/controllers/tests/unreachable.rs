//! The order of the writes for a node without heartbeats: its status, its taints, then its Pods.

use knarr_json_core::{Value, json};
use knarr_reconcile_core::{Config, Outcome};

use crate::sim::Sim;

fn ready_pod() -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "namespace": "a"},
        "spec": {"nodeName": "n"}, "status": {"conditions": [{"type": "Ready", "status": "True"}]}})
}

/// A controller whose grace period for the node has just expired.
fn expired(node: Value) -> Sim {
    let controllers = knarr_controllers_core::all(&Config::default()).into_iter();
    let mut sim =
        Sim::new(controllers.filter(|it| it.name == "node-lifecycle-controller").collect());
    sim.put(node);
    sim.put(ready_pod());
    sim.settle();
    sim.wait(51);
    sim
}

fn ready_node() -> Value {
    json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n"},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]}})
}

fn ready_status(sim: &Sim, resource: &str) -> Value {
    sim.all(resource)[0]["status"]["conditions"][0]["status"].clone()
}

#[test]
fn pods_are_marked_not_ready_once_and_after_the_node_is_tainted() {
    let mut sim = expired(ready_node());
    sim.step();
    assert_eq!(ready_status(&sim, "nodes"), "Unknown");
    sim.step();
    assert!(sim.all("nodes")[0]["spec"]["taints"].is_array());
    assert_eq!(ready_status(&sim, "pods"), "True");
    sim.settle();
    assert_eq!(ready_status(&sim, "pods"), "False");

    // Upstream does not undo a later update either.
    sim.put(ready_pod());
    sim.wait(11);
    sim.settle();
    assert_eq!(ready_status(&sim, "pods"), "True");
}

#[test]
fn pods_are_marked_after_a_restart_that_followed_the_node_update() {
    let mut before = expired(ready_node());
    before.step();
    let mut after = expired(before.all("nodes").remove(0));
    after.settle();
    assert_eq!(ready_status(&after, "pods"), "False");
}

#[test]
fn pods_are_marked_although_the_taint_is_refused() {
    let mut sim = expired(ready_node());
    sim.step();
    let taint = sim.engine.poll(sim.now, 0).unwrap();
    sim.engine.finish(&taint, Outcome::Failed(Vec::new(), Some("denied".into())), sim.now);
    sim.wait(1);
    let retry = sim.engine.poll(sim.now, 0).unwrap();
    let written: Vec<_> = retry.plan.stages[0].iter().map(|it| it.resource().plural).collect();
    assert_eq!(written, ["nodes", "pods"]);
}
