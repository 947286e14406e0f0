//! Tests that the cost of a change does not depend on the number of other objects.

use knarr_api_core::{ObjectKey, Resource};
use knarr_json_core::{Value, json};
use knarr_reconcile_core::Config;

use crate::sim;
use crate::sim::Sim;

const NODES: Resource = Resource::new("v1", "nodes");
const PODS: Resource = Resource::new("v1", "pods");
/// The extra visits allowed in the large cluster, for node IPAM's search for a free range.
const SLACK: u64 = 64;

fn labels(name: &str) -> Value {
    json!({"app": name, "tier": "web"})
}

fn node(name: &str, ready: bool) -> Value {
    let status = if ready { "True" } else { "False" };
    json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name,
            "labels": {"topology.kubernetes.io/zone": "a"}},
        "status": {"conditions": [{"type": "Ready", "status": status,
            "lastHeartbeatTime": "2026-01-01T09:00:00Z"}]}})
}

fn namespace(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name},
        "spec": {"finalizers": ["kubernetes"]}})
}

fn deployment(name: &str) -> Value {
    json!({"apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": name, "namespace": "team"},
        "spec": {"replicas": 1, "selector": {"matchLabels": labels(name)},
            "template": {"metadata": {"labels": labels(name)},
                "spec": {"containers": [{"name": "c", "image": "1"}]}}}})
}

fn service(name: &str, address: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "namespace": "team"},
        "spec": {"selector": labels(name), "ipFamilies": ["IPv4"], "clusterIP": address,
            "clusterIPs": [address], "ports": [{"port": 80, "protocol": "TCP"}]}})
}

fn pod(name: &str, on: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "namespace": "team", "labels": labels(name)},
        "spec": {"nodeName": on, "containers": [{"name": "c"}]}, "status": {"phase": "Running"}})
}

fn range(name: &str, cidr: &str) -> Value {
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR",
        "metadata": {"name": name}, "spec": {"cidrs": [cidr]}})
}

/// Binds the pending Pods and marks them running.
fn bind(sim: &mut Sim, node: &str) {
    for mut pod in sim.all("pods").into_iter().filter(|pod| pod["spec"]["nodeName"].is_null()) {
        pod["spec"]["nodeName"] = node.into();
        pod["status"] = json!({"phase": "Running", "podIPs": [{"ip": "10.244.0.9"}],
            "conditions": [{"type": "Ready", "status": "True"}]});
        sim.put(pod);
    }
    sim.settle();
}

/// A cluster with this many nodes, namespaces and applications (a Service and a Pod each).
fn cluster(size: usize) -> Sim {
    let config = Config { kinds: sim::kinds(), ..Config::default() };
    let mut sim = Sim::new(knarr_controllers_core::enabled_controllers(&config));
    sim.put(namespace("team"));
    sim.put(range("kubernetes", "10.96.0.0/16"));

    for n in 0..size {
        let name = format!("web-{n}");
        let node_name = format!("node-{n}");
        sim.put(node(&node_name, n % 2 == 0));
        sim.put(namespace(&format!("team-{n}")));
        sim.put(deployment(&name));
        sim.put(service(&name, &format!("10.96.{}.{}", n / 250, n % 250 + 1)));
        sim.settle();
        bind(&mut sim, &node_name);
    }
    sim
}

/// Makes several changes, and returns the number of objects that the controllers visit for each.
fn costs(sim: &mut Sim) -> Vec<(&'static str, u64)> {
    let mut costs = Vec::new();
    let mut step = |what, change: &dyn Fn(&mut Sim)| {
        let before = sim.engine.cache().visited();
        change(sim);
        sim.settle();
        costs.push((what, sim.engine.cache().visited() - before));
    };

    step("a node comes", &|sim| {
        sim.put(node("new", true));
    });
    step("a node is not ready", &|sim| {
        sim.put(node("new", false));
    });
    step("a node goes", &|sim| {
        sim.remove(NODES, &ObjectKey::new("", "node-1"));
    });

    step("an orphan comes", &|sim| {
        sim.put(pod("stray", "node-2"));
    });
    step("an orphan goes", &|sim| {
        sim.remove(PODS, &ObjectKey::new("team", "stray"));
    });

    step("a Deployment comes", &|sim| {
        sim.put(deployment("new"));
    });
    step("its Pod runs", &|sim| bind(sim, "node-2"));
    step("a Service comes", &|sim| {
        sim.put(service("new", "10.96.9.9"));
    });

    step("a namespace comes", &|sim| {
        sim.put(namespace("new"));
    });
    step("a namespace goes", &|sim| {
        let resource = Resource::new("v1", "namespaces");
        sim.delete(resource, &ObjectKey::new("", "new"), &json!({}));
    });

    step("a range comes", &|sim| {
        sim.put(range("new", "10.97.0.0/16"));
    });
    step("a range goes", &|sim| {
        let resource = Resource::new("networking.k8s.io/v1", "servicecidrs");
        sim.delete(resource, &ObjectKey::new("", "new"), &json!({}));
    });
    costs
}

#[test]
fn reconcile_cost_does_not_grow_with_cluster_size() {
    let [small, large] = [10, 200].map(|size| costs(&mut cluster(size)));
    let grown = small.iter().zip(&large).filter(|((_, small), (_, large))| *large > small + SLACK);
    let grown: Vec<_> = grown.collect();
    assert!(grown.is_empty(), "{grown:#?}");
}

/// The cost of assigning and of releasing a load balancer address, with `given` addresses in use.
fn costs_of_addresses(given: usize) -> [u64; 2] {
    let config = Config { kinds: sim::kinds(), ..Config::default() };
    let mut sim = Sim::new(knarr_controllers_core::enabled_controllers(&config));
    sim.put(json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "ippools.network.knarr.io"},
        "spec": {"group": "network.knarr.io", "scope": "Cluster",
            "names": {"plural": "ippools", "kind": "IPPool"},
            "versions": [{"name": "v1", "served": true, "storage": true}]},
        "status": {"conditions": [{"type": "Established", "status": "True"}]}}));
    sim.put(json!({"apiVersion": "network.knarr.io/v1", "kind": "IPPool",
        "metadata": {"name": "lan"}, "spec": {"addresses": ["192.0.0.0/16"]}}));

    let balancer = |name: &str| {
        let mut service = service(name, "10.96.9.9");
        service["spec"]["type"] = "LoadBalancer".into();
        service
    };
    for n in 0..given {
        sim.put(balancer(&format!("web-{n}")));
        sim.settle();
    }

    let services = Resource::new("v1", "services");
    let new = ObjectKey::new("team", "new");
    let before = sim.engine.cache().visited();
    sim.put(balancer("new"));
    sim.settle();
    assert!(sim.get(services, &new).unwrap()["status"]["loadBalancer"]["ingress"].is_array());

    let after = sim.engine.cache().visited();
    sim.remove(services, &new);
    sim.settle();
    [after - before, sim.engine.cache().visited() - after]
}

#[test]
fn address_allocation_cost_does_not_grow_with_allocations() {
    let [small, large] = [10, 300].map(costs_of_addresses);
    let grown = small.iter().zip(&large).any(|(small, large)| *large > small + SLACK);
    assert!(!grown, "{small:?} {large:?}");
}

/// The objects visited for one Pod and its quota charge, in a namespace with `pods` Pods.
fn cost_of_a_charge(pods: usize) -> u64 {
    let config = Config { kinds: sim::kinds(), ..Config::default() };
    let mut sim = Sim::new(knarr_controllers_core::enabled_controllers(&config));
    sim.put(namespace("team"));
    sim.put(node("node", true));
    for n in 0..pods {
        sim.put(pod(&format!("web-{n}"), "node"));
    }

    sim.put(json!({"apiVersion": "v1", "kind": "ResourceQuota",
        "metadata": {"name": "q", "namespace": "team"}, "spec": {"hard": {"pods": "1k"}}}));
    sim.settle();
    let mut quota = sim.all("resourcequotas").remove(0);
    assert_eq!(quota["status"]["used"]["pods"], pods.to_string());

    let before = sim.engine.cache().visited();
    quota["status"]["used"]["pods"] = (pods + 1).to_string().into();
    sim.put(pod("new", "node"));
    sim.put(quota);
    sim.settle();
    sim.engine.cache().visited() - before
}

#[test]
fn quota_charge_cost_does_not_grow_with_namespace_size() {
    assert_eq!(cost_of_a_charge(200), cost_of_a_charge(10));
}

/// The objects visited for one new Pod of a Service, among `size` nodes and other Pods. All Pods
/// have the first label of its selector, and it is a load balancer with the Local traffic policy.
fn cost_of_an_endpoint(size: usize) -> u64 {
    let config = Config { kinds: sim::kinds(), ..Config::default() };
    let mut sim = Sim::new(knarr_controllers_core::enabled_controllers(&config));
    let backend = |name: &str, on: &str| {
        let mut backend = pod(name, on);
        backend["metadata"]["labels"] = json!({"app": "shop", "component": name});
        backend["status"] = json!({"phase": "Running", "podIPs": [{"ip": "10.244.0.9"}],
            "conditions": [{"type": "Ready", "status": "True"}]});
        backend
    };

    sim.put(namespace("team"));
    for n in 0..size {
        let name = format!("node-{n}");
        sim.put(node(&name, true));
        sim.put(backend(&format!("web-{n}"), &name));
        sim.settle();
    }

    let mut balancer = service("new", "10.96.9.9");
    balancer["spec"]["selector"] = json!({"app": "shop", "component": "new"});
    balancer["spec"]["type"] = "LoadBalancer".into();
    balancer["spec"]["externalTrafficPolicy"] = "Local".into();
    sim.put(balancer);
    sim.settle();

    let before = sim.engine.cache().visited();
    sim.put(backend("new", "node-0"));
    sim.settle();
    assert_eq!(sim.all("endpointslices")[0]["endpoints"][0]["nodeName"], "node-0");
    sim.engine.cache().visited() - before
}

#[test]
fn endpoint_change_cost_does_not_grow_with_cluster_size() {
    let [small, large] = [10, 100].map(cost_of_an_endpoint);
    assert!(large <= small + SLACK, "{small} {large}");
}

/// The objects visited when one of `size` nodes gets a label that no DaemonSet selects.
fn cost_of_a_node_label(size: usize) -> u64 {
    let config = Config { kinds: sim::kinds(), ..Config::default() };
    let mut sim = Sim::new(knarr_controllers_core::enabled_controllers(&config));
    sim.put(namespace("team"));
    for n in 0..size {
        sim.put(node(&format!("node-{n}"), true));
        sim.settle();
    }

    let mut daemon_set = deployment("agent");
    daemon_set["kind"] = "DaemonSet".into();
    sim.put(daemon_set);
    sim.settle();
    assert_eq!(sim.all("pods").len(), size);

    let mut node = sim.all("nodes").remove(0);
    let before = sim.engine.cache().visited();
    node["metadata"]["labels"]["rack"] = "7".into();
    sim.put(node);
    sim.settle();
    sim.engine.cache().visited() - before
}

#[test]
fn node_label_change_cost_does_not_grow_with_daemon_pods() {
    let [small, large] = [10, 100].map(cost_of_a_node_label);
    assert!(large <= small + SLACK, "{small} {large}");
}
