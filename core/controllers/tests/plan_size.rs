//! No number in a spec, and no large template, makes a plan large.

use knarr_reconcile_core::{Config, Plan, Write};
use serde_json::{Value, json};

use crate::sim::Sim;

/// The workloads that create many Pods at once, each asking for `count`.
fn workloads(count: i64, padding: usize) -> [Value; 4] {
    let labels = json!({"app": "a"});
    let template = json!({"metadata": {"labels": labels}, "spec": {"restartPolicy": "Never",
        "containers": [{"name": "c", "args": ["x".repeat(padding)]}]}});
    let workload = |api_version: &str, kind: &str, mut spec: Value| {
        (spec["selector"], spec["template"]) = (json!({"matchLabels": labels}), template.clone());
        json!({"apiVersion": api_version, "kind": kind,
            "metadata": {"name": "a", "namespace": "a"}, "spec": spec})
    };
    let parallel = json!({"replicas": count, "podManagementPolicy": "Parallel"});
    // Validation limits an Indexed Job's parallelism.
    let indexed = json!({"parallelism": count.min(100_000), "completions": count,
        "completionMode": "Indexed"});
    [
        workload("apps/v1", "StatefulSet", parallel),
        workload("apps/v1", "ReplicaSet", json!({"replicas": count})),
        workload("batch/v1", "Job", json!({"parallelism": count})),
        workload("batch/v1", "Job", indexed),
    ]
}

/// The number of Pods in each stage of the first plan that creates some.
fn batches(workload: Value) -> Vec<usize> {
    let mut controllers = knarr_controllers_core::all(&Config::default());
    let own = format!("{}-controller", workload["kind"].as_str().unwrap().to_lowercase());
    controllers.retain(|controller| controller.name == own);
    let mut sim = Sim::new(controllers);
    sim.refuse = Some((knarr_api_core::Resource::new("v1", "pods"), "exceeded quota".into()));
    sim.put(workload);
    let pods = |stage: &Vec<Write>| stage.iter().filter(|w| w.resource().plural == "pods").count();
    let sizes = |plan: Plan| plan.stages.iter().map(pods).filter(|size| *size > 0).collect();
    let mut plans = std::iter::from_fn(|| sim.step()).map(|job| sizes(job.plan));
    plans.find(|sizes: &Vec<usize>| !sizes.is_empty()).unwrap()
}

#[test]
fn pods_are_created_in_doubling_batches_up_to_500() {
    // The small number comes first, so that a regression fails before it exhausts memory.
    for workload in [600, i32::MAX.into()].into_iter().flat_map(|count| workloads(count, 0)) {
        let kind = workload["kind"].clone();
        assert_eq!(batches(workload), [1, 2, 4, 8, 16, 32, 64, 128, 245], "{kind}");
    }
}

#[test]
fn a_plan_holds_few_copies_of_a_large_template() {
    for workload in workloads(10, 1 << 20) {
        let kind = workload["kind"].clone();
        assert_eq!(batches(workload), [1, 2, 1], "{kind}");
    }
}
