//! Tests the invariants of a rolling update after every write, over many sizes and bounds.

use knarr_api_core::{ObjectKey, Resource};
use knarr_json_core::{Value, json};
use knarr_reconcile_core::Config;

use crate::sim;
use crate::sim::Sim;

const PODS: Resource = Resource::new("v1", "pods");

fn deployment(replicas: i64, surge: &Value, unavailable: &Value, image: &str) -> Value {
    json!({"apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": "web", "namespace": "a"},
        "spec": {"replicas": replicas, "progressDeadlineSeconds": 600,
            "selector": {"matchLabels": {"app": "web"}},
            "strategy": {"type": "RollingUpdate",
                "rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}},
            "template": {"metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "c", "image": image}]}}}})
}

fn cluster() -> Sim {
    let config = Config { kinds: sim::kinds(), ..Config::default() };
    let mut controllers = knarr_controllers_core::enabled_controllers(&config);
    controllers.retain(|it| ["deployment-controller", "replicaset-controller"].contains(&it.name));
    Sim::new(controllers)
}

/// The numbers of non-terminating Pods, and of those that are Running.
fn pods(sim: &Sim) -> (i64, i64) {
    let alive: Vec<Value> = sim.all("pods");
    let alive = alive.iter().filter(|pod| pod["metadata"].get("deletionTimestamp").is_none());
    let serving = alive.clone().filter(|pod| pod["status"]["phase"] == "Running").count();
    (alive.count() as i64, serving as i64)
}

/// Rolls out a new image while Pods become ready one at a time. Returns the minimum available count
/// and the maximum total count.
fn roll(sim: &mut Sim, next: Value) -> (i64, i64) {
    let mut fewest = i64::MAX;
    let mut most = 0;
    sim.put(next);

    for _ in 0..400 {
        while sim.step().is_some() {
            let (total, serving) = pods(sim);
            (fewest, most) = (fewest.min(serving), most.max(total));
        }

        let before = sim.revision;
        sim.nodes_work(1);
        if sim.revision == before {
            return (fewest, most);
        }
    }
    panic!("it never ends:\n{}", sim.log);
}

#[test]
fn rolling_update_respects_max_surge_and_max_unavailable() {
    let cases = [
        (1, json!("25%"), json!("25%"), 1, 0),
        (4, json!(1), json!(0), 1, 0),
        (4, json!(0), json!(1), 0, 1),
        (10, json!("25%"), json!("25%"), 3, 2),
        (10, json!(3), json!(2), 3, 2),
        (3, json!("0%"), json!("1%"), 0, 1),
        (5, json!("100%"), json!(0), 5, 0),
    ];

    for (replicas, surge, unavailable, may_surge, may_lack) in cases {
        let mut sim = cluster();
        sim.put(deployment(replicas, &surge, &unavailable, "1"));
        sim.settle();
        sim.nodes_work(usize::MAX);
        sim.settle();
        assert_eq!(pods(&sim), (replicas, replicas));

        let (fewest, most) = roll(&mut sim, deployment(replicas, &surge, &unavailable, "2"));
        assert!(fewest >= replicas - may_lack, "{replicas} {surge} {unavailable}: {fewest} served");
        assert!(
            most <= replicas + may_surge,
            "{replicas} {surge} {unavailable}: {most} were there"
        );

        assert_eq!(pods(&sim), (replicas, replicas));
        let images = sim.all("pods");
        assert!(images.iter().all(|pod| pod["spec"]["containers"][0]["image"] == "2"));

        let key = ObjectKey::new("a", "web");
        let live = sim.get(Resource::new("apps/v1", "deployments"), &key).unwrap();
        assert_eq!(live["status"]["updatedReplicas"], replicas);
        let conditions = live["status"]["conditions"].as_array().unwrap();
        assert!(conditions.iter().any(|c| c["reason"] == "NewReplicaSetAvailable"));
    }
}

/// A rollout converges on the latest template, even if that changes repeatedly in between.
#[test]
fn rollover_converges_on_the_latest_template() {
    let mut sim = cluster();
    for image in ["1", "2", "3", "2"] {
        sim.put(deployment(6, &json!(2), &json!(1), image));
        for _ in 0..5 {
            sim.step();
        }
        sim.nodes_work(2);
    }

    for _ in 0..60 {
        sim.settle();
        sim.nodes_work(1);
    }
    sim.settle();

    assert_eq!(pods(&sim), (6, 6));
    assert!(sim.all("pods").iter().all(|pod| pod["spec"]["containers"][0]["image"] == "2"));
}

/// Recreate never runs old and new Pods at the same time.
#[test]
fn recreate_waits_for_the_last_old_pod() {
    let mut sim = cluster();
    let with = |image: &str| {
        let mut tree = deployment(3, &json!(0), &json!(0), image);
        tree["spec"]["strategy"] = json!({"type": "Recreate"});
        tree
    };

    sim.put(with("1"));
    sim.settle();
    sim.nodes_work(9);

    sim.put(with("2"));
    sim.settle();
    let old = sim.all("pods");
    assert!(old.iter().all(|pod| pod["spec"]["containers"][0]["image"] == "1"));
    assert_eq!(pods(&sim), (0, 0));

    for pod in old {
        assert_eq!(sim.all("replicasets").len(), 1);
        sim.remove(PODS, &sim::key_of(&pod));
        sim.settle();
    }

    sim.nodes_work(9);
    sim.settle();
    assert_eq!(pods(&sim), (3, 3));
}

/// A Deployment whose ReplicaSets report only what the test writes, with image 1 fully available.
fn without_replica_set_controller(first: Value) -> Sim {
    let mut sim = Sim::new(vec![knarr_controllers_core::deployment::controller()]);
    let replicas = first["spec"]["replicas"].as_i64().unwrap();
    sim.put(first);
    sim.settle();
    report(&mut sim, "1", replicas);
    sim
}

fn set_of(sim: &Sim, image: &str) -> Option<Value> {
    let has_image =
        |set: &Value| set["spec"]["template"]["spec"]["containers"][0]["image"] == image;
    sim.all("replicasets").into_iter().find(has_image)
}

/// Writes a ReplicaSet's status for its current generation.
fn report(sim: &mut Sim, image: &str, available: i64) {
    let mut set = set_of(sim, image).unwrap();
    set["status"] = json!({"observedGeneration": set["metadata"]["generation"],
        "replicas": available, "availableReplicas": available});
    sim.put(set);
    sim.settle();
}

fn change(sim: &mut Sim, pointer: &str, value: impl Into<Value>) {
    let mut deployment = sim.all("deployments").remove(0);
    *deployment.pointer_mut(pointer).unwrap() = value.into();
    sim.put(deployment);
    sim.settle();
}

const IMAGE: &str = "/spec/template/spec/containers/0/image";

fn sizes(sim: &Sim) -> [i64; 2] {
    ["1", "2"].map(|image| set_of(sim, image).unwrap()["spec"]["replicas"].as_i64().unwrap())
}

#[test]
fn scale_down_during_a_stuck_rollout_keeps_the_healthy_pods() {
    let mut sim = without_replica_set_controller(deployment(12, &json!(1), &json!(0), "1"));
    change(&mut sim, IMAGE, "2");
    change(&mut sim, "/spec/replicas", 4);
    assert_eq!(sizes(&sim), [5, 0], "the status is from before the scale-down");
    // Upstream's ReplicaSet controller first reports the Pods that it is deleting.
    report(&mut sim, "1", 12);
    assert_eq!(sizes(&sim), [4, 1]);
    report(&mut sim, "1", 4);
    assert_eq!(sizes(&sim), [4, 1]);
}

#[test]
fn status_from_before_a_scale_down_and_up_is_not_trusted() {
    let mut sim = without_replica_set_controller(deployment(6, &json!(0), &json!(2), "1"));
    change(&mut sim, "/spec/replicas", 1);
    change(&mut sim, "/spec/replicas", 6);
    change(&mut sim, IMAGE, "2");
    assert_eq!(sizes(&sim), [6, 0], "five of the reported Pods may be gone");
    report(&mut sim, "1", 6);
    assert_eq!(sizes(&sim), [4, 2]);
}

#[test]
fn recreate_waits_until_the_old_set_has_observed_its_scale_down() {
    let mut first = deployment(3, &json!(0), &json!(0), "1");
    first["spec"]["strategy"] = json!({"type": "Recreate"});
    let mut sim = without_replica_set_controller(first);
    report(&mut sim, "1", 0);
    change(&mut sim, IMAGE, "2");
    assert!(set_of(&sim, "2").is_none(), "the old set may still be creating Pods");
    report(&mut sim, "1", 0);
    assert_eq!(sizes(&sim), [0, 3]);
}

#[test]
fn replica_set_in_back_off_does_not_delay_the_next_rollout() {
    let mut sim = cluster();
    let mut first = deployment(3, &json!(0), &json!(0), "1");
    first["spec"]["strategy"] = json!({"type": "Recreate"});
    sim.refuse = Some((PODS, "violates PodSecurity".into()));
    sim.put(first);
    sim.settle();
    sim.refuse = None;
    change(&mut sim, IMAGE, "2");
    assert_eq!(sizes(&sim), [0, 3]);
}
