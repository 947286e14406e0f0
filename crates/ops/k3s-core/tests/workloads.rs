//! The Pods that the dry run evaluates.

use knarr_json_core::json;
use knarr_k3s_core::workloads::{may_run_on, template_pod};

#[test]
fn workload_stands_for_its_next_pod() {
    let template = json!({"spec": {"volumes": [{"name": "data"}, {"name": "cache"}]}});
    let mut workload = json!({"apiVersion": "apps/v1", "kind": "StatefulSet",
        "metadata": {"name": "db"},
        "spec": {"template": template, "volumeClaimTemplates": [{"metadata": {"name": "data"}}]}});
    let claim = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data-db-0"}});
    assert_eq!(
        template_pod(&workload).unwrap()["spec"]["volumes"],
        json!([{"name": "cache"}, claim])
    );
    workload["kind"] = "ReplicaSet".into();
    assert!(template_pod(&workload).is_some());
    workload["metadata"]["ownerReferences"] = json!([{"kind": "Deployment"}]);
    assert_eq!(template_pod(&workload), None);

    let mut job = json!({"apiVersion": "batch/v1", "kind": "Job", "spec": {"template": template}});
    let cron = json!({"apiVersion": "batch/v1", "kind": "CronJob", "spec": {"jobTemplate": job}});
    assert_eq!(template_pod(&cron).unwrap(), template_pod(&job).unwrap());
    job["status"] = json!({"conditions": [{"type": "Complete", "status": "True"}]});
    assert_eq!(template_pod(&job), None);
}

#[test]
fn pod_for_other_nodes_is_not_evaluated() {
    let node = json!({"metadata": {"name": "pi", "labels": {"kubernetes.io/os": "linux"}}});
    let runs = |spec| may_run_on(&json!({"spec": spec}), &node);
    assert!(runs(json!({})) && runs(json!({"nodeName": "pi"})));
    assert!(!runs(json!({"nodeName": "other"})));
    assert!(!runs(json!({"nodeSelector": {"kubernetes.io/os": "windows"}})));
}
