//! A Service's ports, addresses and endpoints cannot multiply into a huge table.

use knarr_json_core::{Value, json};
use knarr_kube_proxy_core::{Key, LocalEndpoints, Rules, Services};
use knarr_reconcile_core::Change;

fn list(count: usize, item: impl Fn(usize) -> Value) -> Vec<Value> {
    (1..=count).map(item).collect()
}

fn services(ports: usize, external_ips: usize, endpoints: usize) -> Services {
    let ports = list(ports, |n| json!({"name": format!("p{n}"), "port": n}));
    let address = |net, n: usize| json!(format!("10.{net}.{}.{}", n / 256, n % 256));
    let service = json!({"metadata": {"namespace": "a", "name": "s"},
        "spec": {"clusterIP": "10.96.0.1", "clusterIPs": ["10.96.0.1"], "ports": ports,
            "externalIPs": list(external_ips, |n| address(1, n)), "healthCheckNodePort": 31000}});
    let slice = json!({"addressType": "IPv4", "ports": ports,
        "metadata": {"namespace": "a", "name": "s-1",
            "labels": {"kubernetes.io/service-name": "s"}},
        "endpoints": list(endpoints, |n| json!({"addresses": [address(2, n)]}))});

    let mut services = Services::default();
    for (resource, object) in [(Services::SERVICES, service), (Services::SLICES, slice)] {
        services.apply(resource, &Change::Put(object.to_string().into(), 1)).unwrap();
    }
    services
}

#[test]
fn oversized_service_keeps_only_its_cluster_ip_until_it_shrinks() {
    let key = Key::new("a", "s");
    let mut rules = Rules::default();
    let mut elements = |services: &Services| {
        rules.plan(services, [&key]);
        rules.everything().add.len()
    };

    // The cluster IP, and for each port and address a verdict and the endpoints.
    let small = (services(20, 2, 3), 1 + 20 * 3 * (1 + 3));
    for large in [services(600, 0, 500), services(70, 70, 70), services(600, 500, 0)] {
        assert_eq!(elements(&small.0), small.1);
        assert_eq!(elements(&large), 1);
        assert!(LocalEndpoints::of(&large, &key, "n1").is_none());
    }
}

#[test]
fn load_balancer_with_an_address_and_an_endpoint_on_1000_nodes_is_served() {
    let mut services = services(2, 0, 1000);
    let ips = list(1000, |n| json!({"ip": format!("10.3.{}.{}", n / 256, n % 256)}));
    let service = json!({"metadata": {"namespace": "a", "name": "s"},
        "spec": {"type": "LoadBalancer", "clusterIP": "10.96.0.1", "clusterIPs": ["10.96.0.1"],
            "ports": list(2, |n| json!({"name": format!("p{n}"), "port": n}))},
        "status": {"loadBalancer": {"ingress": ips}}});
    services.apply(Services::SERVICES, &Change::Put(service.to_string().into(), 2)).unwrap();
    let key = Key::new("a", "s");
    assert_eq!(services.get(&key).unwrap().ingress_ips.len(), 1000);
    assert!(!services.is_too_large(&key));
}
