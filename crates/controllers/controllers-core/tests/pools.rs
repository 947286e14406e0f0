//! No pool address is assigned twice, however many plans run concurrently, and none is revoked when
//! the controller starts.

use std::collections::BTreeSet;

use knarr_api_core::{ObjectKey, Resource};
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{Change, Config, Controller, Engine, WorkItem};
use proptest::prelude::*;

use crate::sim;
use crate::sim::Sim;

const SERVICES: Resource = Resource::new("v1", "services");
const POOLS: Resource = Resource::new("network.knarr.io/v1", "ippools");
const ADDRESSES: usize = 5;

fn controller() -> Vec<Controller> {
    let mut controllers = knarr_controllers_core::enabled_controllers(&Config {
        kinds: sim::kinds(),
        ..Config::default()
    });
    controllers.retain(|it| it.name == "service-lb-controller");
    controllers
}

fn definition() -> Value {
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "ippools.network.knarr.io"},
        "spec": {"group": "network.knarr.io", "scope": "Cluster",
            "names": {"plural": "ippools", "kind": "IPPool"},
            "versions": [{"name": "v1", "served": true, "storage": true}]},
        "status": {"conditions": [{"type": "Established", "status": "True"}]}})
}

fn pool() -> Value {
    json!({"apiVersion": "network.knarr.io/v1", "kind": "IPPool", "metadata": {"name": "lan"},
        "spec": {"addresses": [format!("192.0.2.1-192.0.2.{ADDRESSES}")]}})
}

fn service(name: &str, asks: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "namespace": "a"},
        "spec": {"type": "LoadBalancer", "loadBalancerIP": asks, "clusterIPs": ["10.43.0.9"],
            "ports": [{"protocol": "TCP", "port": 80}]}})
}

/// The addresses of all Services.
fn given(sim: &Sim) -> Vec<String> {
    let services = sim.all("services");
    let ips = services.iter().filter_map(|one| one.pointer("/status/loadBalancer/ingress/0/ip"));
    ips.map(|ip| ip.as_str().unwrap().to_owned()).collect()
}

/// Plans all ready keys without executing any plan.
fn jobs(sim: &mut Sim) -> Vec<WorkItem> {
    std::iter::from_fn(|| sim.engine.poll(sim.now, 0)).collect()
}

#[derive(Clone, Debug)]
enum Act {
    Create(usize),
    Ask(usize, usize),
    Delete(usize),
    /// Executes the ready plans, in reverse order if true.
    Work(bool),
}

fn act() -> impl Strategy<Value = Act> {
    prop_oneof![
        (0_usize..9).prop_map(Act::Create),
        (0_usize..9, 1..=ADDRESSES).prop_map(|(at, address)| Act::Ask(at, address)),
        (0_usize..9).prop_map(Act::Delete),
        any::<bool>().prop_map(Act::Work),
    ]
}

fn play(sim: &mut Sim, act: &Act) {
    let key = |n: &usize| ObjectKey::new("a", format!("s{n}"));
    match act {
        Act::Create(n) if sim.get(SERVICES, &key(n)).is_none() => {
            sim.put(service(&format!("s{n}"), ""));
        }
        Act::Ask(n, address) if sim.get(SERVICES, &key(n)).is_some() => {
            let mut tree = sim.get(SERVICES, &key(n)).unwrap().clone();
            tree["spec"]["loadBalancerIP"] = format!("192.0.2.{address}").into();
            sim.put(tree);
        }
        Act::Delete(n) if sim.get(SERVICES, &key(n)).is_some() => {
            sim.remove(SERVICES, &key(n));
        }
        Act::Work(last_first) => {
            let mut jobs = jobs(sim);
            if *last_first {
                jobs.reverse();
            }

            for job in jobs {
                let target_exists = |write: &knarr_reconcile_core::Write| match write {
                    knarr_reconcile_core::Write::Put { resource, object, .. } => {
                        sim.get(*resource, object).is_some()
                    }
                    _ => true,
                };
                if job.plan.stages.iter().flatten().all(target_exists) {
                    let done = sim.execute(job);
                    sim.engine.finish(&done.job, done.outcome, sim.now);
                } else {
                    let outcome = knarr_reconcile_core::Outcome::Failed(Vec::new(), None);
                    sim.engine.finish(&job, outcome, sim.now);
                }
            }
        }
        _ => {}
    }
}

proptest! {
    #[test]
    fn pool_address_is_never_assigned_twice(acts in proptest::collection::vec(act(), 1..60)) {
        let mut sim = Sim::new(controller());
        sim.put(definition());
        sim.put(pool());
        sim.settle();
        for act in &acts {
            play(&mut sim, act);
            let given = given(&sim);
            let different: BTreeSet<&String> = given.iter().collect();
            prop_assert_eq!(different.len(), given.len(), "{:?}", given);
        }
        sim.wait(2000);
        sim.settle();
        let services = sim.all("services");
        let free = |one: &&Value| one["spec"]["loadBalancerIP"] == "";
        let wanted = services.iter().filter(free).count().min(ADDRESSES);
        prop_assert!(given(&sim).len() >= wanted, "some go without one");
    }
}

#[test]
fn restarted_controller_waits_for_ip_pools_to_sync() {
    let mut sim = Sim::new(controller());
    sim.put(definition());
    sim.put(pool());
    sim.put(service("web", ""));
    sim.settle();
    assert_eq!(given(&sim).len(), 1);

    // A restarted controller whose watch of pools syncs last.
    let mut engine = Engine::new(controller(), Config::default());
    let bytes = |tree: &Value| serde_json::to_vec(tree).unwrap().into();
    for resource in engine.resources() {
        for ((_, _), (tree, revision)) in
            sim.objects.iter().filter(|((other, _), _)| *other == resource)
        {
            engine.handle(resource, &Change::Put(bytes(tree), *revision));
        }
        engine.handle(resource, &Change::Synced(sim.revision));
    }

    let plan = |engine: &mut Engine, now| engine.poll(now, 0).map(|job| job.plan);
    assert_eq!(plan(&mut engine, sim.now), None);

    let (pool, revision) = &sim.objects[&(POOLS, ObjectKey::new("", "lan"))];
    engine.handle(POOLS, &Change::Put(bytes(pool), *revision));
    engine.handle(POOLS, &Change::Synced(sim.revision));
    sim.wait(2);
    assert_eq!(plan(&mut engine, sim.now), None, "the address is kept");
}
