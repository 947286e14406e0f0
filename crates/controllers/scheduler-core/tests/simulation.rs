//! A seeded simulation of the scheduler with late watches, relists, rejected and unanswered
//! bindings, and Pod and node churn.
//!
//! Invariants: no node is overcommitted and no host port is used twice. At the end, no pending Pod
//! fits anywhere, even with preemption. The same seed gives the same result.

use std::fmt::Write;

use knarr_api_core::ObjectKey;
use knarr_json_core::Value;
use knarr_scheduler_core::{Action, BindingOutcome, Kind, PodRef};
use knarr_test_runner::seeds;

use crate::cluster;
use crate::cluster::random::Generator;
use crate::cluster::{Cluster, naive};

/// A binding without a response. It takes effect before the next one for that Pod, or never.
struct Lost {
    pod: PodRef,
    binding: Value,
}

struct Simulation {
    seed: u64,
    random: Generator,
    cluster: Cluster,
    /// The requests in flight, which complete in any order.
    requests: Vec<Action>,
    lost: Vec<Lost>,
    /// Temporarily deleted Nodes, whose Pods remain.
    away: Vec<Value>,
    /// Whether fault injection is off.
    calm: bool,
    created: u64,
    log: String,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut simulation = Self {
            seed,
            random: Generator::new(seed),
            cluster: Cluster::new(seed),
            requests: Vec::new(),
            lost: Vec::new(),
            away: Vec::new(),
            calm: false,
            created: 0,
            log: String::new(),
        };

        for number in 0..2 + simulation.random.0.below(6) {
            let node = simulation.random.node(number);
            simulation.cluster.put(node);
        }
        simulation
    }

    fn any_pod(&mut self) -> Option<ObjectKey> {
        let pods: Vec<&ObjectKey> = self.cluster.list(Kind::Pod).map(|(key, _)| key).collect();
        (!pods.is_empty()).then(|| self.random.0.pick(&pods).clone())
    }

    fn any_node(&mut self) -> Value {
        let nodes: Vec<&Value> = self.cluster.list(Kind::Node).map(|(_, node)| node).collect();
        self.random.0.pick(&nodes).clone()
    }

    /// Removes the terminating Pods, as their kubelets would.
    fn finish_terminating(&mut self) {
        let pods = self.cluster.list(Kind::Pod);
        let ended = pods.filter(|(_, pod)| pod["metadata"]["deletionTimestamp"].is_string());
        let ended: Vec<ObjectKey> = ended.map(|(key, _)| key.clone()).collect();
        ended.iter().for_each(|key| self.cluster.remove(Kind::Pod, key));
    }

    /// Makes a random change to the cluster.
    fn disturb(&mut self) {
        match self.random.0.below(20) {
            0..=9 => {
                self.created += 1;
                let pod = self.random.pod(self.created);
                self.cluster.put(pod);
            }
            10..=14 => {
                if let Some(key) = self.any_pod() {
                    let (pod, _) = self.cluster.get(Kind::Pod, &key).unwrap().clone();
                    self.cluster.remove(Kind::Pod, &key);
                    // Sometimes recreate a Pod with the same name.
                    if self.random.0.one_in(3) {
                        let mut again = self.random.pod(0);
                        again["metadata"]["name"] = pod["metadata"]["name"].clone();
                        self.cluster.put(again);
                    }
                }
            }
            15 => self.cluster.relist(Kind::Pod),
            16 => self.cluster.relist(Kind::Node),
            17 => {
                let mut node = self.any_node();
                let cordoned = node["spec"]["unschedulable"] == true;
                node["spec"]["unschedulable"] = (!cordoned).into();
                self.cluster.put(node);
            }
            18 if self.cluster.list(Kind::Node).count() > 1 => {
                let node = self.any_node();
                self.cluster.remove(Kind::Node, &cluster::key_of(&node));
                self.away.push(node);
            }
            18 | 19 if !self.away.is_empty() => {
                let node = self.away.remove(0);
                self.cluster.put(node);
            }
            _ => {
                self.cluster.wait(1);
                self.finish_terminating();
            }
        }
    }

    fn step(&mut self) {
        match self.random.0.below(8) {
            0 if !self.calm => self.disturb(),
            0..=2 => drop(self.cluster.deliver(Kind::Pod)),
            3 => drop(self.cluster.deliver(Kind::Node)),
            4 | 5 if !self.requests.is_empty() => {
                let at = self.random.0.below(self.requests.len() as u64) as usize;
                let action = self.requests.swap_remove(at);
                self.answer(action);
            }
            _ => {
                if let Some(action) = self.cluster.scheduler.poll(self.cluster.now) {
                    writeln!(self.log, "{action:?}").unwrap();
                    self.requests.push(action);
                }
            }
        }
    }

    fn land(&mut self, pod: &PodRef) {
        let lost = std::mem::take(&mut self.lost);
        let (landing, others) = lost.into_iter().partition(|lost| lost.pod.uid == pod.uid);
        self.lost = others;
        for Lost { pod, binding } in landing {
            if self.random.0.one_in(2) {
                drop(self.cluster.bind(&pod, &binding));
            }
        }
    }

    fn answer(&mut self, action: Action) {
        let now = self.cluster.now;
        match action {
            Action::Extend(_) => unreachable!("there are no extenders"),
            Action::Bind(pod, binding) => {
                self.land(&pod);
                let trouble = if self.calm { 9 } else { self.random.0.below(10) };
                let outcome = match trouble {
                    0 => BindingOutcome::Refused("trouble".to_owned()),
                    1 => {
                        self.lost.push(Lost { pod: pod.clone(), binding });
                        BindingOutcome::Unknown
                    }
                    2 => {
                        drop(self.cluster.bind(&pod, &binding));
                        BindingOutcome::Unknown
                    }
                    _ => match self.cluster.bind(&pod, &binding) {
                        Ok(()) => BindingOutcome::Bound,
                        Err(why) => BindingOutcome::Refused(why),
                    },
                };

                self.check();
                self.cluster.scheduler.handle_binding(&pod, outcome, now);
            }
            Action::PreBind(..) => unreachable!("no Pod has claims"),
            Action::Read(pod) => {
                let found = self.cluster.get(Kind::Pod, &pod.key);
                let found = found.map(|(tree, at)| (serde_json::to_vec(tree).unwrap(), *at));
                let found = found.as_ref().map(|(bytes, at)| (&**bytes, *at));
                self.cluster.scheduler.handle_read(&pod, found, now);
            }
            Action::PatchStatus(pod, patch) => {
                if self.cluster.patch_status(&pod, &patch).is_err() {
                    self.cluster.scheduler.handle_status_lost(&pod);
                }
            }
            Action::Preempt(pod, patch) => {
                let refused = !self.calm && self.random.0.one_in(4);
                if refused || self.cluster.preempt(&pod, &patch).is_err() {
                    self.cluster.scheduler.handle_preemption_failed(&pod, now);
                } else {
                    self.cluster.scheduler.handle_preempted(&pod);
                }
            }
            Action::Record(_) => {}
        }
    }

    fn check(&self) {
        for (node, pods) in self.cluster.by_node() {
            let wrong = naive::overcommitted(node, &pods);
            assert_eq!(wrong, None, "seed {}: {node} {pods:?}\n{}", self.seed, self.log);
        }
    }

    /// Stops the faults and runs until idle.
    fn settle(&mut self) {
        self.calm = true;
        std::mem::take(&mut self.away).into_iter().for_each(|node| self.cluster.put(node));
        for kind in [Kind::Pod, Kind::Node] {
            // A relist completes any list in progress.
            self.cluster.relist(kind);
        }

        for _ in 0..60 {
            loop {
                self.cluster.deliver_all();
                let action = self.cluster.scheduler.poll(self.cluster.now);
                let Some(action) = action.or_else(|| self.requests.pop()) else { break };
                writeln!(self.log, "{action:?}").unwrap();
                self.answer(action);
            }

            self.finish_terminating();
            self.cluster.wait(1);
        }
    }

    fn run(seed: u64) -> String {
        let mut simulation = Self::new(seed);
        (0..600).for_each(|_| simulation.step());
        simulation.settle();

        let nodes = simulation.cluster.by_node();
        let pods = simulation.cluster.list(Kind::Pod).map(|(_, pod)| pod);
        for pod in pods.filter(|pod| pod["spec"]["nodeName"].is_null()) {
            let fits = |at: &usize| {
                naive::fits(pod, *at, &nodes)
                    || naive::is_independent(pod)
                        && naive::fits(pod, *at, &naive::without_less_important(pod, *at, &nodes))
            };
            let free = (0..nodes.len()).find(fits).map(|at| &nodes[at].0["metadata"]["name"]);
            assert_eq!(free, None, "seed {seed}: {pod}\n{}", simulation.log);
        }
        simulation.log
    }
}

#[test]
fn nodes_are_never_overcommitted_and_fitting_pods_are_bound() {
    seeds::for_each(100, |seed| _ = Simulation::run(seed));
}

#[test]
fn simulation_is_deterministic_per_seed() {
    assert!((0..5).all(|seed| Simulation::run(seed) == Simulation::run(seed)));
    assert_ne!(Simulation::run(1), Simulation::run(2));
}
