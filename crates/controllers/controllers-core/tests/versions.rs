//! What happens to existing objects when the controllers restart with another Kubernetes version.

use knarr_api_core::{Features, KubernetesVersion};
use knarr_json_core::{Value, json};

use crate::golden::named;
use crate::sim::Sim;

const CONTROLLER: &str = "statefulset-controller";

/// A cluster at the default version, with a StatefulSet of three running Pods.
fn with_stateful_set(policy: &str, strategy: &Value) -> Sim {
    let labels = json!({"app": "db"});
    let template = json!({"metadata": {"labels": labels},
        "spec": {"containers": [{"name": "c", "image": "i:1"}]}});
    let spec = json!({"replicas": 3, "selector": {"matchLabels": labels}, "template": template,
        "podManagementPolicy": policy, "updateStrategy": strategy});

    let mut sim = Sim::new(named(CONTROLLER));
    sim.put(json!({"apiVersion": "apps/v1", "kind": "StatefulSet",
        "metadata": {"name": "db", "namespace": "a"}, "spec": spec}));
    for _ in 0..4 {
        sim.settle();
        sim.nodes_work(usize::MAX);
    }
    sim
}

#[test]
fn stateful_set_without_max_unavailable_stays_as_it_is_and_then_rolls_one_pod() {
    let strategies = [
        json!({"type": "RollingUpdate"}),
        json!({"type": "RollingUpdate", "rollingUpdate": {"partition": 0}}),
    ];

    for policy in ["OrderedReady", "Parallel"] {
        for strategy in &strategies {
            let before = with_stateful_set(policy, strategy);
            let features = Features::of(KubernetesVersion::V1_37);
            let mut sim = Sim::with_features(named(CONTROLLER), features);
            for (tree, _) in before.objects.values() {
                sim.put(tree.clone());
            }
            sim.settle();
            assert_eq!(sim.log, "", "{policy} {strategy}");

            let mut set = sim.all("statefulsets").remove(0);
            set["spec"]["template"]["spec"]["containers"][0]["image"] = "i:2".into();
            sim.put(set);
            sim.settle();

            let pods = sim.all("pods");
            let deleted = pods.iter().map(|pod| pod["metadata"]["deletionTimestamp"].is_string());
            assert_eq!(Vec::from_iter(deleted), [false, false, true], "{policy} {strategy}");
        }
    }
}
