//! Tests the limits on the work that one NetworkPolicy causes.

use knarr_json_core::{Value, json};

use crate::sim::Sim;

#[test]
fn oversized_network_policy_is_truncated_and_reported() {
    let mut controllers = knarr_controllers_core::enabled_controllers(&Default::default());
    controllers.retain(|it| it.name == "network-policy-controller");
    let mut sim = Sim::new(controllers);

    for n in 0..200 {
        let address = format!("10.244.{}.{}", n / 200, n % 200);
        sim.put(json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": format!("p{n}"), "namespace": "a"},
            "status": {"phase": "Running", "podIPs": [{"ip": address}]}}));
    }

    let peer = |n| {
        json!({"podSelector":
        {"matchExpressions": [{"key": format!("k{n}"), "operator": "DoesNotExist"}]}})
    };
    let peers: Value = (0..1000).map(peer).collect();
    sim.put(json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": "all", "namespace": "a"},
        "spec": {"podSelector": {}, "policyTypes": ["Ingress"], "ingress": [{"from": peers}]}}));
    sim.settle();

    let slices = sim.all("endpointslices");
    let endpoints = slices.iter().map(|slice| slice["endpoints"].as_array().unwrap().len());
    let endpoints = endpoints.sum::<usize>();
    assert!((100_000..1 << 17).contains(&endpoints), "{endpoints}");
    assert!(sim.log.contains("NetworkPolicyTooLarge"));
}
