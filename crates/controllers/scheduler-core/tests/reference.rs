//! The scheduler against a naive implementation of filter and score, on random clusters: sharing
//! results among Pods changes no decision.

use knarr_api_core::ObjectKey;
use knarr_scheduler_core::{Action, BindingOutcome, Kind};

use crate::cluster::random::Generator;
use crate::cluster::{Cluster, naive};

/// Runs the pending actions, and returns the node that the Pod was bound to.
fn settle(cluster: &mut Cluster, random: &mut Generator) -> Option<String> {
    let mut chosen = None;
    while let Some(action) = cluster.scheduler.poll(cluster.now) {
        if let Action::Bind(pod, binding) = action {
            cluster.bind(&pod, &binding).unwrap();
            cluster.scheduler.handle_binding(&pod, BindingOutcome::Bound, cluster.now);
            chosen = binding["target"]["name"].as_str().map(str::to_owned);
        }
        if random.0.one_in(2) {
            cluster.deliver(Kind::Pod);
        }
    }
    chosen
}

fn compare(seed: u64) {
    let mut random = Generator::new(seed);
    let mut cluster = Cluster::new(seed);
    for number in 0..1 + random.0.below(20) {
        let node = random.node(number);
        cluster.put(node);
    }
    cluster.deliver_all();

    for number in 0..60 {
        let mut pod = random.pod(number);
        pod["spec"]["preemptionPolicy"] = "Never".into();
        if random.0.one_in(5) {
            let mut node = cluster.list(Kind::Node).next().unwrap().1.clone();
            node["status"]["images"] = random.images();
            cluster.put(node);
        }

        let nodes = cluster.by_node();
        let feasible: Vec<usize> =
            (0..nodes.len()).filter(|at| naive::fits(&pod, *at, &nodes)).collect();
        let scores = naive::scores(&pod, &feasible, &nodes);
        let best = scores.iter().max();
        let names = feasible.iter().zip(&scores).filter(|(_, score)| Some(*score) == best);
        let names: Vec<String> = names
            .map(|(at, _)| nodes[*at].0["metadata"]["name"].as_str().unwrap().to_owned())
            .collect();

        cluster.put(pod.clone());
        cluster.deliver_all();
        match settle(&mut cluster, &mut random) {
            Some(chosen) => {
                assert!(names.contains(&chosen), "seed {seed}: {chosen} {names:?} {pod}")
            }
            None => assert!(names.is_empty(), "seed {seed}: none of {names:?} for {pod}"),
        }

        // Free some room, and keep waiting Pods from taking it before the next one.
        cluster.remove(Kind::Pod, &ObjectKey::new("x", format!("p{number}")));
        if !random.0.one_in(4) {
            let mut kept = pod;
            kept["metadata"]["name"] = format!("kept{number}").into();
            cluster.put(kept);
        }
        cluster.deliver_all();
        settle(&mut cluster, &mut random);

        let waiting = cluster.list(Kind::Pod).filter(|(_, pod)| pod["spec"]["nodeName"].is_null());
        let waiting: Vec<ObjectKey> = waiting.map(|(key, _)| key.clone()).collect();
        waiting.iter().for_each(|key| cluster.remove(Kind::Pod, key));
        cluster.deliver_all();
    }
}

#[test]
fn scheduling_decisions_match_the_naive_implementation() {
    (0..30).for_each(compare);
}
