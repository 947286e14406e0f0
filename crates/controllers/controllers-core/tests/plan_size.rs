//! No number in a spec, and no large template, makes a plan large.

use knarr_json_core::{Value, json};
use knarr_reconcile_core::{Config, Plan, Write};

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
    let mut controllers = knarr_controllers_core::enabled_controllers(&Config::default());
    let name = format!("{}-controller", workload["kind"].as_str().unwrap().to_lowercase());
    controllers.retain(|controller| controller.name == name);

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
fn plan_holds_few_copies_of_a_large_template() {
    for workload in workloads(10, 1 << 20) {
        let kind = workload["kind"].clone();
        assert_eq!(batches(workload), [1, 2, 1], "{kind}");
    }
}

/// Runs one controller on `objects` until it settles.
fn settled(name: &str, objects: impl IntoIterator<Item = Value>) -> Sim {
    let mut controllers = knarr_controllers_core::enabled_controllers(&Config::default());
    controllers.retain(|controller| controller.name == name);
    let mut sim = Sim::new(controllers);
    for object in objects {
        sim.put(object);
    }
    sim.settle();
    sim
}

fn object(api_version: &str, kind: &str, spec: Value) -> Value {
    let mut object = json!({"apiVersion": api_version, "kind": kind,
        "metadata": {"name": "a", "namespace": "a", "uid": kind}});
    object["spec"] = spec;
    object
}

fn pod_and_template(entries: usize, padding: usize) -> [Value; 2] {
    let entry = |at| json!({"name": format!("c{at}"), "resourceClaimTemplateName": "a"});
    let claims: Value = (0..entries).map(entry).collect();
    let spec = json!({"metadata": {"annotations": {"a": "x".repeat(padding)}}, "spec": {}});
    let template = object("resource.k8s.io/v1", "ResourceClaimTemplate", spec);
    [template, object("v1", "Pod", json!({"resourceClaims": claims}))]
}

#[test]
fn resource_claims_of_a_pod_are_limited_and_created_in_parts() {
    let sim = settled("resourceclaim-controller", pod_and_template(257, 0));
    assert!(sim.log.contains("at most 256 resourceClaims") && sim.all("resourceclaims").is_empty());

    let mut sim = settled("resourceclaim-controller", []);
    for object in pod_and_template(6, 1 << 20) {
        sim.put(object);
    }
    sim.step();
    assert_eq!(sim.all("resourceclaims").len(), 4);
    sim.step();
    assert_eq!(sim.all("resourceclaims").len(), 6);
}

#[test]
fn mirrored_slices_are_limited_in_number_and_repeated_bytes() {
    for (subsets, padding, slices) in [(1001, 0, 1000), (20, 1 << 20, 15)] {
        let subset = |at| json!({"addresses": [{"ip": "10.0.0.1"}], "ports": [{"port": at}]});
        let mut endpoints = object("v1", "Endpoints", Value::Null);
        endpoints["subsets"] = (1..=subsets).map(subset).collect();
        endpoints["metadata"]["annotations"] = json!({"a": "x".repeat(padding)});
        let service = object("v1", "Service", json!({}));
        let mut sim = settled("endpointslice-mirroring-controller", [service]);
        sim.put(endpoints);
        sim.step();
        assert_eq!(sim.all("endpointslices").len(), slices);
        assert!(sim.log.contains("EndpointsTruncated"));
    }
}

#[test]
fn service_endpoints_are_limited_by_ports_times_pods() {
    // No Pod has the named port, which keeps the test fast.
    let mut ports = vec![json!({"port": 1, "protocol": "TCP", "targetPort": "absent"}); 1 << 13];
    ports[0]["targetPort"] = 80.into();
    let spec = json!({"selector": {"app": "a"}, "ipFamilies": ["IPv4"], "ports": ports,
        "publishNotReadyAddresses": true});
    let pod = |n| {
        json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": format!("p{n}"), "namespace": "a", "labels": {"app": "a"}},
            "status": {"phase": "Running", "podIPs": [{"ip": format!("10.244.0.{n}")}]}})
    };
    let objects = || (0..33).map(pod).chain([object("v1", "Service", spec.clone())]);

    let sim = settled("endpointslice-controller", objects());
    assert_eq!(sim.all("endpointslices")[0]["endpoints"].as_array().unwrap().len(), 32);
    assert!(sim.log.contains("EndpointsTruncated"));

    let sim = settled("endpoints-controller", objects());
    assert_eq!(sim.all("endpoints")[0]["subsets"][0]["addresses"].as_array().unwrap().len(), 32);
}

#[test]
fn stateful_set_with_too_many_claim_labels_gets_an_event() {
    let [mut set, ..] = workloads(1, 0);
    let labels: Value = (0..101).map(|at| (format!("l{at}"), "a")).collect();
    let claim = |at| json!({"metadata": {"name": format!("c{at}")}});
    set["spec"]["volumeClaimTemplates"] = (0..100).map(claim).collect();
    set["spec"]["template"]["metadata"]["labels"] = labels.clone();
    set["spec"]["selector"]["matchLabels"] = labels;
    let sim = settled("statefulset-controller", [set]);
    assert!(sim.log.contains("times selector labels must not exceed 10000"));
    assert!(sim.all("persistentvolumeclaims").is_empty());
}

#[test]
fn named_ports_count_towards_the_size_of_a_network_policy() {
    let port = |n| json!({"name": format!("p{n}"), "containerPort": n, "protocol": "TCP"});
    let ports: Value = (1..=2000).map(port).collect();
    let mut pod = object("v1", "Pod", json!({"containers": [{"name": "c", "ports": ports}]}));
    pod["status"] = json!({"phase": "Running", "podIPs": [{"ip": "10.244.0.1"}]});

    let absent = |n| json!([{"key": format!("k{n}"), "operator": "DoesNotExist"}]);
    let peers: Value =
        (0..70).map(|n| json!({"podSelector": {"matchExpressions": absent(n)}})).collect();
    let spec = json!({"podSelector": {}, "policyTypes": ["Egress"],
        "egress": [{"to": peers, "ports": [{"port": "p1", "protocol": "TCP"}]}]});

    let mut sim = settled("network-policy-controller", [pod]);
    sim.put(object("networking.k8s.io/v1", "NetworkPolicy", spec));
    sim.step();
    assert!(sim.log.contains("NetworkPolicyTooLarge"));
}
