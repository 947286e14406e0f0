//! Requests that get no response.

use jiff::SignedDuration;
use knarr_json_core::json;
use knarr_reconcile_core::Outcome;

use crate::golden::named;
use crate::sim::Sim;

#[test]
fn pod_cidr_of_a_timed_out_patch_is_not_given_to_another_node() {
    let node = |name| json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}});
    let mut sim = Sim::new(named("node-ipam-controller"));
    sim.put(node("b"));
    let timed_out = sim.engine.poll(sim.now, 0).unwrap();
    sim.engine.finish(&timed_out, Outcome::Unknown(vec![], vec![]), sim.now);

    // The first patch is applied after the retry was planned.
    sim.put(node("a"));
    sim.wait(1);
    let retry = sim.engine.poll(sim.now, 0).unwrap();
    sim.execute(timed_out);
    sim.execute(retry);

    let nodes = sim.all("nodes");
    assert_eq!(nodes[1]["spec"]["podCIDR"], "10.244.0.0/24");
    assert_eq!(nodes[0]["spec"]["podCIDR"], "10.244.1.0/24");
}

#[test]
fn autoscaler_retries_timed_out_metrics_within_its_sync_period() {
    let mut sim = Sim::new(named("horizontal-pod-autoscaler"));
    let metadata = json!({"name": "web", "namespace": "a"});
    sim.put(json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata,
        "spec": {"replicas": 1, "selector": {"matchLabels": {"app": "web"}}}}));
    sim.put(json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler",
        "metadata": metadata, "spec": {"maxReplicas": 2,
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"},
            "metrics": [{"type": "Resource", "resource": {"name": "cpu"}}]}}));

    for _attempt in 0..20 {
        sim.step().expect("the scale is read");
        let metrics = sim.engine.poll(sim.now, 0).expect("the scale is used while it is fresh");
        sim.engine.finish(&metrics, Outcome::Failed(vec![], None), sim.now);

        let retry_at = sim.engine.deadline().unwrap();
        assert!(retry_at.duration_since(sim.now) <= SignedDuration::from_secs(15));
        sim.now = retry_at;
    }
}
