//! Tests a node's admission of the Pods bound to it.

use knarr_api_core::ObjectKey;
use knarr_json_core::{Value, json};
use knarr_scheduler_core::NodeAdmission;

fn admission() -> NodeAdmission {
    let mut admission = NodeAdmission::default();
    let node = json!({"metadata": {"name": "n", "labels": {"disk": "ssd"}},
        "spec": {"unschedulable": true, "taints": [{"key": "soft", "effect": "NoSchedule"}]},
        "status": {"allocatable":
            {"cpu": "2", "memory": "1Gi", "pods": "3", "example.com/a": "1"}}});
    admission.handle_node(node.to_string().as_bytes());
    admission
}

fn pod(name: &str, requests: Value, spec: Value) -> Vec<u8> {
    let container = json!({"resources": {"requests": requests},
        "ports": [{"containerPort": 80, "hostPort": spec["port"]}]});
    let mut tree = json!({"metadata": {"name": name, "namespace": "x", "uid": name},
        "spec": {"nodeName": "n", "containers": [container], "priority": 0}});
    tree["spec"].as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
    tree.to_string().into_bytes()
}

#[test]
fn node_admission_rejects_pods_that_do_not_fit() {
    let mut admission = admission();
    let mut ask = |name: &str, requests: Value, spec: Value| {
        let answer = admission.admit(&pod(name, requests, spec));
        answer.map(drop).map_err(|failure| format!("{}: {}", failure.reason, failure.message))
    };
    let lacks = |what: &str| Err(format!("OutOf{what}"));

    assert_eq!(ask("a", json!({"cpu": "1500m"}), json!({"port": 80})), Ok(()));
    assert_eq!(
        ask("b", json!({"cpu": "1"}), json!({"port": 0})),
        lacks(
            "cpu: Node didn't have enough resource: cpu, requested: 1000, used: 1500, \
               capacity: 2000"
        )
    );
    assert_eq!(
        ask("b", json!({"example.com/a": "2"}), json!({"port": 0})),
        lacks(
            "example.com/a: Node didn't have enough resource: example.com/a, requested: 2, \
               used: 0, capacity: 1"
        )
    );

    // An extended resource that the node does not advertise is ignored.
    assert_eq!(ask("c", json!({"example.com/b": "2"}), json!({"port": 0})), Ok(()));
    assert_eq!(
        ask("d", json!({}), json!({"port": 80})),
        Err("NodePorts: Predicate NodePorts failed: node(s) didn't have free ports for the \
             requested pod ports"
            .to_owned())
    );
    assert_eq!(
        ask("d", json!({}), json!({"port": 0, "nodeSelector": {"disk": "hdd"}})),
        Err("NodeAffinity: Predicate NodeAffinity failed: node(s) didn't match Pod's node \
             affinity/selector"
            .to_owned())
    );

    assert_eq!(ask("e", json!({}), json!({"port": 0})), Ok(()));
    assert_eq!(
        ask("f", json!({}), json!({"port": 0})),
        lacks("pods: Node didn't have enough resource: pods, requested: 1, used: 3, capacity: 3")
    );

    // Removing a Pod with the same name but another uid frees nothing.
    admission.remove_pod(&ObjectKey::new("x", "a"), "other");
    assert!(admission.admit(&pod("f", json!({}), json!({"port": 0}))).is_err());
    admission.remove_pod(&ObjectKey::new("x", "a"), "a");
    assert!(admission.admit(&pod("f", json!({"cpu": "2"}), json!({"port": 80}))).is_ok());
}

#[test]
fn resize_admission_excludes_the_current_requests_of_the_pod() {
    let mut admission = admission();
    let mut ask = |name: &str, cpu: &str| {
        let answer = admission.admit(&pod(name, json!({"cpu": cpu}), json!({"port": 80})));
        answer.map(drop).map_err(|failure| failure.message)
    };

    assert_eq!(ask("a", "500m"), Ok(()));
    assert_eq!(ask("a", "1500m"), Ok(()));
    let full = "Node didn't have enough resource: cpu, requested: 2500, used: 0, capacity: 2000";
    assert_eq!(ask("a", "2500m"), Err(full.to_owned()));

    // The Pod keeps its previous allocation.
    let mut other = |cpu: &str| {
        let bytes = pod("b", json!({"cpu": cpu}), json!({"port": 0}));
        admission.admit(&bytes).is_ok()
    };
    assert!(!other("600m"));
    assert!(other("500m"));
}

#[test]
fn critical_pod_preempts_other_pods() {
    let mut admission = admission();
    let mut ask = |name: &str, cpu: &str, class: &str, priority: i64| {
        let bytes = pod(name, json!({"cpu": cpu}), json!({"port": 0, "priority": priority}));
        let mut tree: Value = serde_json::from_slice(&bytes).unwrap();
        tree["status"]["qosClass"] = class.into();
        admission.admit(tree.to_string().as_bytes()).map_err(|failure| failure.message)
    };

    let critical = 2_000_000_000;
    assert_eq!(ask("promised", "1", "Guaranteed", 0), Ok(vec![]));
    assert_eq!(ask("small", "200m", "Burstable", 0), Ok(vec![]));
    assert_eq!(ask("large", "800m", "Burstable", 0), Ok(vec![]));

    // One victim is enough, and it is not the Guaranteed Pod.
    assert_eq!(ask("first", "500m", "Burstable", critical), Ok(vec!["large".to_owned()]));
    assert_eq!(
        ask("second", "1500m", "Burstable", critical),
        Ok(vec!["promised".to_owned(), "small".to_owned()])
    );

    let refused = ask("third", "1", "Burstable", critical).unwrap_err();
    assert!(refused.ends_with("to reclaim resources: [(res: cpu, q: 1000), ]"), "{refused}");
}
