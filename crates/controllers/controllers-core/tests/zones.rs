//! The eviction rate of a large zone follows the zone's health.

use knarr_json_core::{Value, json};
use knarr_reconcile_core::Config;

use crate::sim::Sim;

fn node(name: &str, zone: &str, ready: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Node",
        "metadata": {"name": name, "labels": {"topology.kubernetes.io/zone": zone}},
        "status": {"conditions": [{"type": "Ready", "status": ready,
            "lastHeartbeatTime": "2026-01-01T09:00:00Z"}]}})
}

fn tainted(sim: &Sim) -> usize {
    let nodes = sim.all("nodes");
    nodes.iter().filter(|node| node["spec"]["taints"].to_string().contains("NoExecute")).count()
}

/// Upstream taints 0.01 nodes a second in a partly disrupted zone, and 0.1 in a fully
/// disrupted one.
#[test]
fn fully_disrupted_zone_switches_to_the_normal_taint_rate() {
    let controllers = knarr_controllers_core::enabled_controllers(&Config::default()).into_iter();
    let lifecycle = controllers.filter(|it| it.name == "node-lifecycle-controller");
    let mut sim = Sim::new(lifecycle.collect());

    sim.put(node("other", "b", "True"));
    sim.put(node("last", "a", "True"));
    for n in 0..60 {
        sim.put(node(&format!("a-{n}"), "a", "False"));
    }
    sim.settle();

    let wait_and_count = |sim: &mut Sim| {
        for _ in 0..30 {
            sim.wait(1);
            sim.settle();
        }
        tainted(sim)
    };
    assert_eq!(wait_and_count(&mut sim), 1);

    sim.put(node("last", "a", "False"));
    sim.settle();
    assert_eq!(wait_and_count(&mut sim), 4);
}
