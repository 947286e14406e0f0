//! A single-attach volume is never attached to two nodes, however many plans run concurrently.

use knarr_api_core::Resource;
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{Config, Controller, WorkItem};
use proptest::prelude::*;

use crate::sim;
use crate::sim::{Sim, key_of};

const PODS: Resource = Resource::new("v1", "pods");
const NODES: usize = 3;

fn controller() -> Vec<Controller> {
    let mut controllers = knarr_controllers_core::enabled_controllers(&Config {
        kinds: sim::kinds(),
        ..Config::default()
    });
    controllers.retain(|it| it.name == "persistentvolume-attach-detach-controller");
    controllers
}

/// Nodes, and two PersistentVolumes for one and the same disk.
fn world() -> Sim {
    let mut sim = Sim::new(controller());
    for n in 0..NODES {
        let managed = json!({"volumes.kubernetes.io/controller-managed-attach-detach": "true"});
        sim.put(json!({"apiVersion": "v1", "kind": "Node",
            "metadata": {"name": format!("n{n}"), "annotations": managed},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]}}));
    }

    for name in ["one", "same"] {
        sim.put(json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name},
            "spec": {"accessModes": ["ReadWriteOnce"], "csi": {"driver": "d", "volumeHandle": "h"},
                "claimRef": {"namespace": "a", "name": name, "uid": name}},
            "status": {"phase": "Bound"}}));
        sim.put(json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"name": name, "namespace": "a", "uid": name},
            "spec": {"volumeName": name}, "status": {"phase": "Bound"}}));
    }
    sim
}

/// A Pod that uses the disk. Odd and even nodes reach it through different claims.
fn pod(node: usize) -> Value {
    let claim = ["one", "same"][node % 2];
    json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": format!("p{node}"), "namespace": "a"},
        "spec": {"nodeName": format!("n{node}"),
            "volumes": [{"name": "d", "persistentVolumeClaim": {"claimName": claim}}]}})
}

/// Plans all ready keys before executing any plan, to simulate concurrent workers.
fn work(sim: &mut Sim) {
    let jobs: Vec<WorkItem> = std::iter::from_fn(|| sim.engine.poll(sim.now, 0)).collect();
    for job in jobs {
        let done = sim.execute(job);
        sim.engine.finish(&done.job, done.outcome, sim.now);
    }
}

/// Simulates the driver's external-attacher.
fn attach(sim: &mut Sim) {
    for mut attachment in sim.all("volumeattachments") {
        attachment["status"] = json!({"attached": true});
        sim.put(attachment);
    }
}

#[derive(Clone, Debug)]
enum Act {
    /// Creates this node's Pod, or deletes it if it exists.
    Toggle(usize),
    Work,
    Attach,
}

fn act() -> impl Strategy<Value = Act> {
    prop_oneof![(0..NODES).prop_map(Act::Toggle), Just(Act::Work), Just(Act::Attach)]
}

fn play(sim: &mut Sim, act: &Act) {
    match act {
        Act::Toggle(node) => {
            let pod = pod(*node);
            match sim.get(PODS, &key_of(&pod)).is_some() {
                true => sim.remove(PODS, &key_of(&pod)),
                false => sim.put(pod),
            };
        }
        Act::Work => work(sim),
        Act::Attach => attach(sim),
    }
}

proptest! {
    #[test]
    fn single_node_volume_is_attached_to_at_most_one_node(
        acts in proptest::collection::vec(act(), 1..40),
    ) {
        let mut sim = world();
        for act in &acts {
            play(&mut sim, act);
            let attachments = sim.all("volumeattachments");
            prop_assert!(attachments.len() <= 1, "{:#?}", attachments);
        }
        for _ in 0..20 {
            work(&mut sim);
        }
        let users = sim.all("pods").len();
        prop_assert_eq!(sim.all("volumeattachments").len(), users.min(1), "somebody gets it");
    }
}
