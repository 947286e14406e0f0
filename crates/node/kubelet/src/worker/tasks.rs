//! Runs a Pod's container starts, stops and probes in tasks, so that its worker never waits.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use jiff::{SignedDuration, Timestamp};
use knarr_kubelet_core::StepError;
use knarr_kubelet_core::handlers::Hook;
use knarr_kubelet_core::probes::{self, Outcome, ProbeKind};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tracing::Instrument as _;

use crate::container_lifecycle::{ContainerLifecycle, Start, Stop};
use crate::{now, prober};

/// The length of the queue of task results.
const MAX_RESULTS: usize = 64;
/// Attempts of a probe that could not be run.
const PROBE_TRIES: u32 = 3;

/// A probe of one container instance.
pub(super) struct ProbeTarget {
    pub(super) name: String,
    pub(super) kind: ProbeKind,
    pub(super) id: String,
}

pub(super) enum TaskResult {
    /// By the container's name.
    Started(String, Result<(), StepError>),
    /// By the container's ID.
    Stopped(String, Result<(), StepError>),
    Probed(ProbeTarget, Outcome, Duration),
}

/// A Pod's tasks, cancelled on drop.
pub(super) struct ContainerTasks {
    tasks: JoinSet<()>,
    sender: mpsc::Sender<TaskResult>,
    results: mpsc::Receiver<TaskResult>,
    /// Names of the containers that are being started.
    pub(super) starting: BTreeSet<String>,
    /// Cancels those starts.
    halt: watch::Sender<bool>,
    /// IDs of the containers that are being stopped, and their deadlines.
    pub(super) stopping: BTreeMap<String, Timestamp>,
}

impl ContainerTasks {
    pub(super) fn new() -> Self {
        let (sender, results) = mpsc::channel(MAX_RESULTS);
        let (tasks, starting, halt, stopping) = Default::default();
        Self { tasks, sender, results, starting, halt, stopping }
    }

    /// The next result, if one is queued.
    pub(super) fn try_next(&mut self) -> Option<TaskResult> {
        while self.tasks.try_join_next().is_some() {}
        self.results.try_recv().ok().inspect(|result| self.mark_finished(result))
    }

    /// Waits for the next result. Cancel safe.
    pub(super) async fn next(&mut self) -> Option<TaskResult> {
        self.results.recv().await.inspect(|result| self.mark_finished(result))
    }

    fn mark_finished(&mut self, result: &TaskResult) {
        match result {
            TaskResult::Started(name, _) => drop(self.starting.remove(name)),
            TaskResult::Stopped(id, _) => drop(self.stopping.remove(id)),
            TaskResult::Probed(..) => {}
        }
    }

    pub(super) fn probe(&mut self, lifecycle: ContainerLifecycle, target: ProbeTarget) {
        let ContainerLifecycle { node, pod, addresses, .. } = lifecycle;
        let version = node.config.features.version();
        let check = probes::check(&pod, &target.name, target.kind, &addresses, version);
        let sender = self.sender.clone();

        let task = async move {
            let began = Instant::now();
            let outcome = match check {
                Ok((check, seconds)) => {
                    let timeout = Duration::from_secs(seconds);
                    let mut outcome = prober::probe(&node, &target.id, &check, timeout).await;
                    // Only a probe that could not run is retried, not one that failed.
                    for _ in 1..PROBE_TRIES {
                        if let Outcome::Error(_) = outcome {
                            outcome = prober::probe(&node, &target.id, &check, timeout).await;
                        }
                    }
                    outcome
                }
                Err(error) => Outcome::Error(error.message),
            };
            sender.send(TaskResult::Probed(target, outcome, began.elapsed())).await.ok();
        };

        self.tasks.spawn(task.in_current_span());
    }

    pub(super) fn stop(&mut self, lifecycle: ContainerLifecycle, mut stop: Stop) {
        let deadline =
            now().saturating_add(SignedDuration::try_from(stop.grace).unwrap_or_default());
        let earlier = self.stopping.insert(stop.id.clone(), deadline.unwrap_or(Timestamp::MAX));
        if self.starting.contains(&stop.name) {
            self.halt.send_replace(true);
        }
        // The hook runs once, even if a shorter grace period causes another stop.
        stop.hook = earlier.is_none().then_some(Hook::PreStop);

        let sender = self.sender.clone();
        let task = async move {
            let id = stop.id.clone();
            let stopped = lifecycle.stop(stop).await;
            sender.send(TaskResult::Stopped(id, stopped)).await.ok();
        };
        self.tasks.spawn(task.in_current_span());
    }

    /// Starts containers in order, in one task.
    pub(super) fn start(&mut self, lifecycle: ContainerLifecycle, starts: Vec<Start>) {
        if starts.is_empty() {
            return;
        }
        self.starting.extend(starts.iter().map(|start| start.name.clone()));
        self.halt.send_replace(false);

        let sender = self.sender.clone();
        let mut halt = self.halt.subscribe();
        let task = async move {
            for start in starts {
                let name = start.name.clone();
                let started = lifecycle.start(start, &mut halt).await;
                sender.send(TaskResult::Started(name, started)).await.ok();
            }
        };
        self.tasks.spawn(task.in_current_span());
    }
}
