//! The Pods of a node without heartbeats are marked not ready, and the Node does not wait for them.

use knarr_json_core::{Value, json};
use knarr_reconcile_core::{Config, Outcome};

use crate::sim::Sim;

fn ready_pod(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": "a"},
        "spec": {"nodeName": "n"}, "status": {"conditions": [{"type": "Ready", "status": "True"}]}})
}

fn node(ready: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n"},
        "status": {"conditions": [{"type": "Ready", "status": ready}]}})
}

/// A simulation of `--controllers=nodelifecycle` that has reconciled `objects`.
fn started(objects: impl IntoIterator<Item = Value>) -> Sim {
    let config = Config { controllers: vec!["nodelifecycle".into()], ..Config::default() };
    let mut sim = Sim::new(knarr_controllers_core::enabled_controllers(&config));
    for object in objects {
        sim.put(object);
    }
    sim.settle();
    sim
}

fn ready_status(sim: &Sim, resource: &str) -> Value {
    sim.all(resource)[0]["status"]["conditions"][0]["status"].clone()
}

#[test]
fn pods_are_marked_not_ready_once() {
    let mut sim = started([node("True"), ready_pod("p")]);
    sim.wait(51);
    sim.settle();
    assert_eq!(ready_status(&sim, "pods"), "False");

    // Upstream does not undo a later update either.
    sim.put(ready_pod("p"));
    sim.wait(11);
    sim.settle();
    assert_eq!(ready_status(&sim, "pods"), "True");
}

#[test]
fn pods_are_marked_at_once_after_a_restart() {
    for objects in [[node("Unknown"), ready_pod("p")], [ready_pod("p"), node("Unknown")]] {
        assert_eq!(ready_status(&started(objects), "pods"), "False");
    }
}

#[test]
fn node_does_not_wait_for_the_pods_of_another() {
    let mut sim = started((0..100).map(|n| ready_pod(&format!("p{n}"))).chain([node("True")]));
    sim.wait(1);
    let mut late = node("True");
    late["metadata"]["name"] = "late".into();
    sim.put(late);
    sim.settle();

    let step_until_tainted = |sim: &mut Sim, count: usize| {
        while sim.all("nodes").iter().filter(|it| it["spec"]["taints"].is_array()).count() < count {
            sim.step().unwrap();
        }
    };
    sim.wait(49);
    step_until_tainted(&mut sim, 1);
    sim.wait(1);
    step_until_tainted(&mut sim, 2);

    let pods = sim.all("pods");
    let marked = pods.iter().filter(|it| it["status"]["conditions"][0]["status"] == "False");
    assert!(marked.count() < 10);
}

#[test]
fn refused_pod_write_does_not_keep_a_recovered_node_tainted() {
    let mut sim = started([node("True"), ready_pod("p")]);
    sim.wait(51);
    let settle_with_pods_refused = |sim: &mut Sim| {
        while let Some(job) = sim.engine.poll(sim.now, 0) {
            let (job, outcome) =
                if job.plan.stages.iter().flatten().any(|it| it.resource().plural == "pods") {
                    (job, Outcome::Failed(Vec::new(), Some("denied".into())))
                } else {
                    let finished = sim.execute(job);
                    (finished.job, finished.outcome)
                };
            sim.engine.finish(&job, outcome, sim.now);
        }
    };
    settle_with_pods_refused(&mut sim);
    let mut recovered = sim.all("nodes").remove(0);
    assert!(recovered["spec"]["taints"].is_array());

    recovered["status"]["conditions"] =
        json!([{"type": "Ready", "status": "True", "lastHeartbeatTime": sim.stamp()}]);
    sim.put(recovered);
    settle_with_pods_refused(&mut sim);
    assert!(sim.all("nodes")[0]["spec"]["taints"].is_null());
}
