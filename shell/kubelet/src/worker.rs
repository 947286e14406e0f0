//! The Pod worker: one Pod's sync loop, which observes, decides, acts and repeats.

mod report;
mod resources;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::ObjectKey;
use knarr_cri::CriError;
use knarr_kubelet_core::config::{self, RunContainerOptions, Seccomp};
use knarr_kubelet_core::env::{self, DownwardContext};
use knarr_kubelet_core::env_file::{self, EnvFiles};
use knarr_kubelet_core::handlers::Hook;
use knarr_kubelet_core::mounts::RecursiveReadOnly;
use knarr_kubelet_core::probes::{self, Outcome, ProbeKind};
use knarr_kubelet_core::volumes::{csi_volumes, image_volumes, relabelled};
use knarr_kubelet_core::{
    Action, Decision, END_FAILED, Failure, ImageState, Memory, Observed, PodEndpoints, PodEvent,
    apparmor, containers, decide, dns_config, huge_pages, resize, target_id, termination,
};
use knarr_mount::beneath;
use knarr_network_policy::{NewPod, SandboxEvent};
use knarr_oci_core::cri::{ContainerState, ContainerStatus, Image, ImageSpec, PodSandboxConfig};
use knarr_oci_core::reference::Reference;
use knarr_typed_core::{Container, Pod};
use serde_json::Value;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tracing::warn;

use crate::agent::{Node, blocking};
use crate::container_lifecycle::{self, ContainerLifecycle, End, Logs, Start, remove};
use crate::device_allocation::DeviceAllocation;
use crate::disk_usage::DiskUsage;
use crate::metrics::{PodTimer, count_container_start, count_sandbox_start};
use crate::pod_status::{self, PodStatus};
use crate::pod_workers::{AdmittedPod, delete_pod, has_ended};
use crate::pulls::{Pulls, may_use};
use crate::runtime_class::{recursive_read_only, runtime_handler};
use crate::secret_configmap_manager::PodVolumes;
use crate::{etc_files, files, networks, node_status, now, prober, service_links};

/// A failed step: the container's waiting reason and the message.
pub(crate) struct StepError {
    reason: &'static str,
    message: String,
}

/// The result of a task that a Pod's worker has spawned.
enum TaskResult {
    /// The result of a container's start.
    Started(String, Result<(), StepError>),
    /// The result of a container's stop.
    Ended(String, Result<(), StepError>),
    /// A probe's result, for (container name, kind, ID).
    Probed((String, ProbeKind, String), Outcome),
}

/// The length of a worker's queue of task results.
const MAX_NEWS: usize = 64;
/// The retry delay of a failed status update.
const TELL_AGAIN: SignedDuration = SignedDuration::from_secs(1);
/// The retry delay after the runtime failed to answer.
const RUNTIME_RETRY: Duration = Duration::from_secs(1);
/// How long a new Pod waits for its network policies before that is an error.
const POLICIES: Duration = Duration::from_secs(10);
/// The maximum size of an env file, in bytes.
const MAX_ENV_FILE: u64 = 1 << 20;
/// Attempts of a probe that could not be run.
const PROBE_TRIES: u32 = 3;
/// The reason for a failed resize.
const RESIZE_ERROR: &str = "ResizeError";

pub(crate) fn step(reason: &'static str) -> impl Fn(&dyn std::fmt::Display) -> StepError {
    move |error| StepError { reason, message: error.to_string() }
}

/// The worker of one Pod.
pub(crate) struct Worker {
    node: Arc<Node>,
    admitted: watch::Receiver<AdmittedPod>,
    /// The allocated generation at the last sync.
    allocated_generation: Option<i64>,
    news: Arc<Notify>,
    memory: Memory,
    /// Tasks that this worker has spawned; they end with it.
    tasks: JoinSet<()>,
    done: (mpsc::Sender<TaskResult>, mpsc::Receiver<TaskResult>),
    /// Names of the containers that are being started.
    starting: BTreeSet<String>,
    /// Cancels those starts.
    halt: watch::Sender<bool>,
    /// IDs of the containers that are being stopped, and their deadlines.
    stopping: BTreeMap<String, Timestamp>,
    /// The images that the Pod may use, by the names in its spec.
    images: BTreeMap<String, Image>,
    /// Termination messages of containers that ended, by id.
    termination_messages: BTreeMap<String, String>,
    failures: BTreeMap<String, Failure>,
    disk_usage: DiskUsage,
    pulls: Pulls,
    /// Whether the initial import of image archives is done.
    archives_are_read: watch::Receiver<bool>,
    volumes: PodVolumes,
    endpoints: watch::Receiver<PodEndpoints>,
    prepared: bool,
    /// Looked up once, if a mount depends on it. While it is unknown, the runtime is asked to try.
    recursive_read_only: Option<RecursiveReadOnly>,
    devices: DeviceAllocation,
    reported: Value,
    /// The last status update failed.
    report_pending: bool,
}

impl Worker {
    pub(crate) fn new(
        node: Arc<Node>,
        admitted: watch::Receiver<AdmittedPod>,
        news: Arc<Notify>,
    ) -> Self {
        Self {
            endpoints: node.endpoints.subscribe(),
            archives_are_read: node.archives.are_read.subscribe(),
            node,
            admitted,
            allocated_generation: None,
            news,
            memory: Memory::default(),
            tasks: JoinSet::new(),
            done: mpsc::channel(MAX_NEWS),
            starting: BTreeSet::new(),
            halt: watch::Sender::new(false),
            stopping: BTreeMap::new(),
            images: BTreeMap::new(),
            termination_messages: BTreeMap::new(),
            failures: BTreeMap::new(),
            disk_usage: DiskUsage::default(),
            pulls: Pulls::default(),
            volumes: PodVolumes::default(),
            prepared: false,
            recursive_read_only: None,
            devices: DeviceAllocation::default(),
            reported: Value::Null,
            report_pending: false,
        }
    }

    /// Syncs the Pod until it is removed.
    pub(crate) async fn run(mut self) {
        // Wait for the first admitted version.
        self.admitted.changed().await.ok();
        let (mut last_error, mut timer) = (None, PodTimer::default());
        loop {
            let (admitted, began) = (self.take_admitted(), Instant::now());
            let pod = admitted.pod.clone();
            self.devices.allocate(&self.node, &admitted).await;
            while let Ok(done) = self.done.1.try_recv() {
                self.handle(&pod, done);
            }
            while self.tasks.try_join_next().is_some() {}
            self.refresh(&pod).await;
            let observed = match self.observe(admitted).await {
                Ok(observed) => observed,
                Err(error) => {
                    let message = format!("error determining status: {error}");
                    if last_error.as_ref() != Some(&message) {
                        warn!(pod = %key(&pod), %error, "failed to get the Pod's runtime status");
                        node_status::event(&self.node, &pod, true, "FailedSync", &message);
                        last_error = Some(message);
                    }
                    tokio::time::sleep(RUNTIME_RETRY).await;
                    continue;
                }
            };
            last_error = None;
            let decision = decide(&pod, &observed, &mut self.memory, now());
            let Some(mut decision) = decision else { return };
            self.report(&pod, &observed, &mut decision).await;
            let is_idle = decision.actions.is_empty();
            if !is_idle && self.act(&pod, &observed, &decision).await {
                return;
            }
            timer.synced(began, &pod, &decision.status);
            if is_idle {
                self.wait(&pod, &decision).await;
            }
        }
    }

    /// The Pod's current version. A new allocation clears earlier resize failures.
    fn take_admitted(&mut self) -> AdmittedPod {
        let admitted = self.admitted.borrow_and_update().clone();
        if self.allocated_generation != admitted.allocated_generation {
            self.allocated_generation = admitted.allocated_generation;
            self.failures.retain(|_, failure| failure.reason != RESIZE_ERROR);
        }
        admitted
    }

    /// Refreshes the contents of the Pod's volumes.
    async fn refresh(&mut self, pod: &Pod) {
        if pod.metadata.deletion_timestamp.is_some() || has_ended(pod) {
            self.volumes.rest();
        } else if self.prepared && self.volumes.stale(pod) {
            let downward = self.downward_context(Vec::new());
            self.volumes.refresh(&self.node, pod, &downward).await;
            self.failures.retain(|_, failure| failure.reason != "CreateContainerConfigError");
        } else if self.volumes.stale(pod) {
            // The missing object may exist now.
            self.failures.retain(|_, failure| failure.reason != "FailedMount");
        }
    }

    async fn wait(&mut self, pod: &Pod, decision: &Decision) {
        let again = self.report_pending.then(|| now() + TELL_AGAIN);
        let renewal = self.volumes.wake(pod).filter(|_| self.prepared);
        let measured = self.disk_usage.wake().filter(|_| !has_ended(pod));
        let wake = decision.wake.into_iter().chain(again).chain(renewal).chain(measured).min();
        let asleep = async {
            match wake {
                Some(at) => {
                    let wait = Duration::try_from(at.duration_since(now())).unwrap_or_default();
                    tokio::time::sleep(wait).await;
                }
                None => std::future::pending().await,
            }
        };
        let leaving = pod.metadata.deletion_timestamp.is_some();
        tokio::select! {
            () = self.news.notified() => {}
            _ = self.endpoints.changed(), if leaving => {}
            () = self.volumes.changed() => {}
            Ok(()) = self.archives_are_read.changed() => {}
            () = asleep => {}
            Some(done) = self.done.1.recv() => self.handle(pod, done),
        }
    }

    /// Handles the result of a spawned task.
    fn handle(&mut self, pod: &Pod, done: TaskResult) {
        match done {
            TaskResult::Started(name, result) => {
                self.starting.remove(&name);
                count_container_start(pod, &name, result.as_ref().err().map(|error| error.reason));
                match result {
                    Ok(()) => drop(self.failures.remove(&name)),
                    Err(error) => self.fail(pod, name, error),
                }
            }
            TaskResult::Ended(id, result) => {
                self.stopping.remove(&id);
                match result {
                    Ok(()) => drop(self.failures.remove(&id)),
                    Err(error) => self.fail(pod, id, error),
                }
            }
            TaskResult::Probed((name, kind, id), outcome) => {
                self.node.usage.probes().count(pod, &name, kind, &outcome);
                let event = self.memory.probes.handle_outcome(pod, (&name, kind, &id), &outcome);
                event.iter().for_each(|event| node_status::pod_event(&self.node, pod, event));
            }
        }
    }

    async fn observe(&mut self, admitted: AdmittedPod) -> Result<Observed, CriError> {
        let pod = &*admitted.pod;
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let status = PodStatus::of(&*self.node.runtime, &uid).await?;
        if !has_ended(pod) {
            self.disk_usage.look(&self.node, pod, &status.containers).await;
        }
        if self.recursive_read_only.is_none() && RecursiveReadOnly::is_requested(pod) {
            self.recursive_read_only = recursive_read_only(&self.node, pod).await;
        }
        let node_addresses: Vec<String> = self.node.config.addresses().collect();
        let addresses = match config::host_network(pod) {
            true => node_addresses.clone(),
            false => status.addresses(),
        };
        let containers = self.with_termination_messages(status.containers).await;
        let images = self.images(pod).await;
        let shown = self.node.api_uid(pod).unwrap_or_default();
        let endpoint_state = self.endpoints.borrow_and_update().state(&shown);
        Ok(Observed {
            runtime_name: self.node.runtime_version.runtime_name.clone(),
            images,
            pulls: self.pulls.seen(),
            failures: self.failures.clone(),
            prepared: self.prepared,
            driver_mounts: self.volumes.driver_mounts(&self.node.paths(pod)),
            starting: self.starting.clone(),
            stopping: self.stopping.clone(),
            endpoint_state,
            eviction: self.disk_usage.eviction.clone().or(admitted.eviction),
            preempted: admitted.preempted,
            rejection: admitted
                .rejection
                .or_else(|| self.devices.refused.clone())
                .or_else(|| self.volumes.rejection())
                .or_else(|| self.node.config.sysctls.reject(pod))
                .or_else(|| apparmor::reject(pod, self.node.config.has_apparmor)),
            device_health: self.devices.health(&self.node, pod),
            allocated_generation: admitted.allocated_generation,
            pending_resize: admitted.pending_resize,
            recursive_read_only: self.recursive_read_only.unwrap_or_default(),
            sandboxes: status.sandboxes,
            containers,
            sandbox_of: status.sandbox_of,
            addresses,
            node_addresses,
        })
    }

    /// Adds the termination messages of containers that ended.
    async fn with_termination_messages(
        &mut self,
        mut runs: Vec<ContainerStatus>,
    ) -> Vec<ContainerStatus> {
        let ended = |run: &ContainerStatus| run.state == ContainerState::Exited;
        self.termination_messages.retain(|id, _| runs.iter().any(|run| run.id == *id));
        for run in runs.iter_mut().filter(|run| ended(run)) {
            if !self.termination_messages.contains_key(&run.id) {
                let asked = run.clone();
                let message =
                    blocking(move || container_lifecycle::termination_message(&asked)).await;
                self.termination_messages.insert(run.id.clone(), message);
            }
            run.message = termination::combined(&run.message, &self.termination_messages[&run.id]);
        }
        runs
    }

    async fn images(&mut self, pod: &Pod) -> BTreeMap<String, ImageState> {
        let mut states = BTreeMap::new();
        self.images.clear();
        let own = containers(pod).map(|c| c.image.clone().unwrap_or_default());
        for image in own.chain(image_volumes(pod).map(|(_, image)| image.to_owned())) {
            let state = match self.find_image(pod, &image).await {
                Ok(Some(found)) => {
                    self.images.insert(image.clone(), found);
                    ImageState::Present
                }
                // An image archive may still provide it.
                Ok(None) if !*self.archives_are_read.borrow_and_update() => continue,
                Ok(None) => ImageState::Absent,
                Err((reason, message)) => ImageState::Unusable(reason, message),
            };
            states.insert(image, state);
        }
        states
    }

    /// The stored image, if the Pod may use it. The error is a reason and a message.
    async fn find_image(
        &self,
        pod: &Pod,
        image: &str,
    ) -> Result<Option<Image>, (&'static str, String)> {
        Reference::parse(image).map_err(|why| {
            let text = format!("Failed to apply default image tag {image:?}: {why}");
            ("InvalidImageName", text)
        })?;
        let found = self.node.images.image_status(&ImageSpec::from(image)).await;
        let found = found.map_err(|error| {
            ("ImageInspectError", format!("Failed to inspect image {image:?}: {error}"))
        })?;
        let Some(found) = found else { return Ok(None) };
        Ok(may_use(&self.node, pod, image, &found.id).await.then_some(found))
    }

    /// Executes a decision until a step fails. Returns whether the Pod is finished.
    async fn act(&mut self, pod: &Arc<Pod>, observed: &Observed, decision: &Decision) -> bool {
        let mut starts = Vec::new();
        for action in &decision.actions {
            let result = match action {
                Action::Probe { name, kind, id } => {
                    self.probe(pod, observed, (name.clone(), *kind, id.clone()));
                    continue;
                }
                Action::Kill { id, name, grace, after } => {
                    let (id, name, after) = (id.clone(), name.clone(), after.clone());
                    let grace = Duration::from_secs(*grace);
                    self.kill(pod, observed, End { id, name, grace, after, hook: None });
                    continue;
                }
                Action::StartContainer { name, .. } => {
                    match self.begin(pod, observed, action).await {
                        Ok(start) => starts.extend(start),
                        // The other containers of the Pod are not held up by this one.
                        Err(error) => {
                            count_container_start(pod, name, Some(error.reason));
                            self.fail(pod, name.clone(), error);
                        }
                    }
                    continue;
                }
                Action::UpdateContainerResources { id, resources }
                | Action::UpdatePodSandboxResources { id, resources } => {
                    let name = resize::failure_name(id);
                    match self.update_resources(pod, observed, id, resources).await {
                        Ok(()) => drop(self.failures.remove(&name)),
                        Err(error) => self.fail(pod, name, error),
                    }
                    continue;
                }
                Action::Pull { image, name, attempt } => {
                    self.pulls.begin((&self.node, pod, &self.news), image, name, *attempt);
                    continue;
                }
                // The remaining steps wait until drivers have mounted the volumes, which wakes the
                // worker.
                Action::Prepare => match self.prepare(pod).await {
                    Ok(()) if !self.prepared => break,
                    done => done,
                },
                Action::Forget => match delete_pod(&self.node, pod).await {
                    Ok(()) => return true,
                    Err(error) => Err(step(END_FAILED)(&error)),
                },
                other => self.other(pod, other).await,
            };
            match result {
                Ok(()) => drop(self.failures.remove("")),
                Err(error) => {
                    self.fail(pod, String::new(), error);
                    break;
                }
            }
        }
        self.start(pod, observed, starts);
        false
    }

    fn fail(&mut self, pod: &Pod, name: String, error: StepError) {
        let StepError { reason, message } = error;
        let times = self.failures.get(&name).map_or(0, |failure| failure.times) + 1;
        // That message is the hook's output, which may hold secrets.
        let detail = if reason == "PostStartHookError" { "" } else { &message };
        warn!(pod = %key(pod), container = name, reason, detail, "error syncing pod");
        match reason {
            "RunContainerError" | "CreateContainerError" | "CreateContainerConfigError" => {
                let event = PodEvent::warning("Failed", format!("Error: {message}"));
                node_status::pod_event(&self.node, pod, &event.about(&name));
            }
            // Already recorded, without the output, which may be secret.
            "PostStartHookError" => {}
            // Recorded with the resize's Events.
            RESIZE_ERROR => {}
            other => node_status::event(&self.node, pod, true, other, &message),
        }
        let failure = Failure { reason: reason.to_owned(), message, at: now(), times };
        self.failures.insert(name, failure);
    }

    /// Runs a probe in a task of its own.
    fn probe(&mut self, pod: &Pod, observed: &Observed, which: (String, ProbeKind, String)) {
        let (node, done) = (self.node.clone(), self.done.0.clone());
        let check = probes::check(pod, &which.0, which.1, &observed.addresses);
        self.tasks.spawn(async move {
            let outcome = match check {
                Ok((check, seconds)) => {
                    let within = Duration::from_secs(seconds);
                    let mut outcome = prober::probe(&node, &which.2, &check, within).await;
                    for _ in 1..PROBE_TRIES {
                        if let Outcome::Error(_) = outcome {
                            outcome = prober::probe(&node, &which.2, &check, within).await;
                        }
                    }
                    outcome
                }
                Err(why) => Outcome::Error(why),
            };
            done.send(TaskResult::Probed(which, outcome)).await.ok();
        });
    }

    /// Ends a container in a task of its own.
    fn kill(&mut self, pod: &Arc<Pod>, observed: &Observed, mut end: End) {
        let by = now().saturating_add(SignedDuration::try_from(end.grace).unwrap_or_default());
        let under_way = self.stopping.insert(end.id.clone(), by.unwrap_or(Timestamp::MAX));
        if self.starting.contains(&end.name) {
            self.halt.send_replace(true);
        }
        // A hook runs once, however often the grace period becomes shorter.
        end.hook = under_way.is_none().then_some(Hook::PreStop);
        let (lifecycle, done) = (self.lifecycle(pod, observed), self.done.0.clone());
        self.tasks.spawn(async move {
            let id = end.id.clone();
            let ended = lifecycle.end(end).await;
            done.send(TaskResult::Ended(id, ended)).await.ok();
        });
    }

    /// Starts containers one after the other in a task of their own.
    fn start(&mut self, pod: &Arc<Pod>, observed: &Observed, starts: Vec<Start>) {
        if starts.is_empty() {
            return;
        }
        self.starting.extend(starts.iter().map(|start| start.name.clone()));
        self.halt.send_replace(false);
        let (lifecycle, done) = (self.lifecycle(pod, observed), self.done.0.clone());
        let mut halt = self.halt.subscribe();
        self.tasks.spawn(async move {
            for start in starts {
                let name = start.name.clone();
                let started = lifecycle.start(start, &mut halt).await;
                done.send(TaskResult::Started(name, started)).await.ok();
            }
        });
    }

    fn lifecycle(&self, pod: &Arc<Pod>, observed: &Observed) -> ContainerLifecycle {
        let (node, news) = (self.node.clone(), self.news.clone());
        ContainerLifecycle { node, pod: pod.clone(), addresses: observed.addresses.clone(), news }
    }

    async fn other(&mut self, pod: &Pod, action: &Action) -> Result<(), StepError> {
        let failed = step(END_FAILED);
        match action {
            Action::RunSandbox { attempt } => {
                let made = self.run_sandbox(pod, *attempt).await;
                count_sandbox_start(made.is_ok());
                made
            }
            Action::RemoveContainer { id } => {
                remove(&self.node, id, Logs::Remove).await.map_err(|error| failed(&error))
            }
            Action::ResetContainer { id } => {
                remove(&self.node, id, Logs::Keep).await.map_err(|error| failed(&error))
            }
            Action::StopSandbox { id } => {
                let stopped = self.node.runtime.stop_pod_sandbox(id).await;
                stopped.map_err(|error| failed(&error))?;
                self.node.notify_stopped(pod.metadata.uid.as_deref().unwrap_or_default()).await;
                Ok(())
            }
            Action::RemoveSandbox { id } => {
                self.node.runtime.remove_pod_sandbox(id).await.map_err(|error| failed(&error))
            }
            Action::Unmount => {
                self.volumes.unmount(&self.node, pod).await.map_err(|error| failed(&error))
            }
            Action::CleanUp => {
                // Nothing may be mounted where files are removed.
                let unmounted = self.volumes.unmount(&self.node, pod).await;
                unmounted.map_err(|error| failed(&error))?;
                self.node.usage.forget(pod.metadata.uid.as_deref().unwrap_or_default());
                let paths = self.node.paths(pod);
                let removed = blocking(move || files::remove_pod(&paths)).await;
                removed.map_err(|error| failed(&error))
            }
            Action::Prepare
            | Action::StartContainer { .. }
            | Action::Kill { .. }
            | Action::UpdateContainerResources { .. }
            | Action::UpdatePodSandboxResources { .. }
            | Action::Probe { .. }
            | Action::Pull { .. }
            | Action::Forget => Ok(()),
        }
    }

    async fn prepare(&mut self, pod: &Pod) -> Result<(), StepError> {
        let downward = self.downward_context(Vec::new());
        let made = self.volumes.prepare(&self.node, pod, &downward).await;
        self.prepared = made.map_err(|mut errors| {
            // The last one is recorded with the failure of the step.
            let last = errors.pop().unwrap_or_default();
            errors
                .iter()
                .for_each(|why| node_status::event(&self.node, pod, true, "FailedMount", why));
            step("FailedMount")(&last)
        })?;
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let csi = csi_volumes(pod, self.volumes.sources());
        self.node.usage.note_volumes(&uid, self.volumes.paths(), &csi);
        Ok(())
    }

    fn downward_context(&self, addresses: Vec<String>) -> DownwardContext {
        let storage = self.node.allocatable.get("ephemeral-storage");
        DownwardContext {
            addresses,
            node_addresses: self.node.config.addresses().collect(),
            allocatable: self.node.downward_allocatable(),
            allocatable_storage: storage.map_or(0, |bytes| bytes.value()),
            ..DownwardContext::default()
        }
    }

    async fn run_sandbox(&mut self, pod: &Pod, attempt: u32) -> Result<(), StepError> {
        let failed = |error: &dyn std::fmt::Display| {
            let message = format!("Failed to create pod sandbox: {error}");
            step("FailedCreatePodSandBox")(&message)
        };
        let runtime = &self.node.runtime;
        let mut wanted = self.sandbox_config(pod, attempt).map_err(|error| failed(&error))?;
        if config::forwards_host_ports(pod) {
            let reserved = crate::pod_workers::reserved_ports(&self.node).await;
            config::drop_reserved_ports(&mut wanted, &reserved.map_err(|error| failed(&error))?);
        }
        let networks = networks::of(&self.node, pod).await;
        wanted.networks = networks.map_err(|error| failed(&error))?;
        let handler = runtime_handler(&self.node, pod).await.map_err(|error| failed(&error))?;
        etc_files::report_dns_limits(&self.node, pod);
        let made = runtime.run_pod_sandbox(&wanted, &handler).await;
        let id = made.map_err(|error| failed(&error))?;
        let status = runtime.pod_sandbox_status(&id).await.map_err(|error| failed(&error))?;
        let addresses = pod_status::addresses(&status);
        self.isolate(pod, &addresses).await.map_err(|error| failed(&error))?;
        let names = etc_files::of(&self.node.config, pod, &addresses);
        let written = files::write_names(&self.node.paths(pod), &names);
        written.map_err(|error| failed(&error))
    }

    /// Waits until the network policies of a new Pod are in force.
    async fn isolate(&self, pod: &Pod, addresses: &[String]) -> Result<(), &'static str> {
        let Some(events) = &self.node.config.sandbox_events else { return Ok(()) };
        if config::host_network(pod) {
            return Ok(());
        }
        let addresses = addresses.iter().filter_map(|address| address.parse().ok()).collect();
        let (ready, is_ready) = oneshot::channel();
        let new = NewPod { pod: Arc::new(pod.clone()), addresses, ready };
        let unknown = "network policies are not synced yet";
        events.send(SandboxEvent::Started(new)).await.map_err(|_| unknown)?;
        let in_force = tokio::time::timeout(POLICIES, is_ready).await;
        in_force.ok().and_then(Result::ok).ok_or(unknown)
    }

    fn sandbox_config(&self, pod: &Pod, attempt: u32) -> Result<PodSandboxConfig, String> {
        let mut wanted = config::sandbox(pod, &self.node.paths(pod), attempt);
        wanted.dns_config = Some(etc_files::sandbox_dns(&self.node.config, pod));
        wanted.linux.resources = wanted.linux.resources.map(|it| self.node.config.swap.of_pod(it));
        if let Some(limit) = self.node.config.pod_pids_limit {
            wanted.linux.resources.get_or_insert_default().pids_limit = limit.into();
        }
        config::check_runtime(pod, &self.node.runtime_version.runtime_name)?;
        if !config::host_network(pod) {
            wanted.hostname = dns_config::kernel_hostname(pod, &self.node.config.cluster_dns)?;
        }
        Ok(wanted)
    }

    /// Builds the request to start a container.
    async fn begin(
        &mut self,
        pod: &Pod,
        observed: &Observed,
        action: &Action,
    ) -> Result<Option<Start>, StepError> {
        let Action::StartContainer { name, sandbox, attempt } = action else { return Ok(None) };
        let Some(container) = containers(pod).find(|c| c.name == *name) else { return Ok(None) };
        let image = container.image.clone().unwrap_or_default();
        if !self.pulls.were_for(&image, name, *attempt) {
            let event = knarr_kubelet_core::pulls::present(&image).about(name);
            node_status::pod_event(&self.node, pod, &event);
        }
        let services = service_links::variables(&self.node, pod).await;
        let services = services.map_err(|why| step("CreateContainerConfigError")(&why))?;
        let env_files = self.env_files(&container).await;
        let target_id = target_id(pod, name, observed);
        let downward = DownwardContext {
            services,
            env_files,
            ..self.downward_context(observed.addresses.clone())
        };
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let devices = self.node.devices.of(uid, name).await;
        let message = termination::message_file(&self.node.paths(pod), &container, *attempt);
        let options = RunContainerOptions {
            files: message
                .iter()
                .map(|m| (m.container_path.clone(), m.host_path.clone()))
                .collect(),
            image: self.images.get(&image).cloned().unwrap_or_default(),
            image_volumes: self.image_volumes(pod),
            devices: devices.map_err(|why| step("CreateContainerConfigError")(&why))?,
            cpus: self.node.containers.cpus.manager().affinity(uid, name),
            memory_nodes: self.node.containers.memory.manager().numa_nodes(uid, name),
            target_id: target_id.map_err(|why| step("CreateContainerConfigError")(&why))?,
            recursive_read_only: observed.recursive_read_only,
            ..RunContainerOptions::default()
        };
        let runtime = &self.node.runtime_version.runtime_name;
        if let Some(warning) = knarr_kubelet_core::nvidia::warning(runtime, name, &options.devices)
        {
            node_status::pod_event(&self.node, pod, &warning);
        }
        let mut config = self.container_config(pod, &container, *attempt, &downward, options)?;
        let parts = files::prepare_sub_paths(&container, &config.mounts);
        parts.map_err(|error| step("CreateContainerConfigError")(&error))?;
        config.annotations.extend(message.iter().flat_map(|m| m.annotations.clone()));
        let own = observed.sandboxes.iter().find(|own| own.id == *sandbox);
        let sandbox_config = self.sandbox_config(pod, own.map_or(0, |own| own.metadata.attempt));
        Ok(Some(Start {
            name: name.clone(),
            sandbox: sandbox.clone(),
            sandbox_config: sandbox_config
                .map_err(|why| step("CreateContainerConfigError")(&why))?,
            config,
            message: message.map(|m| m.host_path),
        }))
    }

    /// The images that are volumes, by the volumes' names.
    fn image_volumes(&self, pod: &Pod) -> BTreeMap<String, ImageSpec> {
        let here = |(volume, image): (&str, &str)| {
            Some((volume.to_owned(), ImageSpec::from(self.images.get(image)?.id.as_str())))
        };
        image_volumes(pod).filter_map(here).collect()
    }

    /// Reads the env files that init containers wrote for this container.
    async fn env_files(&self, container: &Container) -> EnvFiles {
        let volumes = self.volumes.paths();
        let files: Vec<(String, String)> = env_file::files(container).collect();
        if files.is_empty() {
            return EnvFiles::new();
        }
        let read = move |(volume, path): (String, String)| {
            let text = match volumes.get(&volume) {
                Some(at) => beneath::read(Path::new(at), &path, MAX_ENV_FILE),
                None => Err(std::io::ErrorKind::NotFound.into()),
            };
            ((volume, path), text.map_err(|error| error.to_string()))
        };
        blocking(move || files.into_iter().map(read).collect()).await
    }

    fn container_config(
        &self,
        pod: &Pod,
        container: &Container,
        attempt: u32,
        downward: &DownwardContext,
        options: RunContainerOptions,
    ) -> Result<knarr_oci_core::cri::ContainerConfig, StepError> {
        let failed = step("CreateContainerConfigError");
        let own = &self.node.config;
        let envs = env::environment(pod, container, self.volumes.sources(), downward);
        etc_files::ensure(&self.node, pod, &downward.addresses).map_err(|error| failed(&error))?;
        let mut shared = files::shared(&self.node.paths(pod));
        shared.extend(options.files);
        let options = RunContainerOptions {
            envs: envs.map_err(|error| failed(&error))?,
            volumes: self.volumes.paths(),
            relabelled: relabelled(pod, self.volumes.sources()),
            files: shared,
            node_memory: self.node.capacity["memory"].value(),
            huge_pages: huge_pages::resources(self.node.capacity.keys()),
            cdi_devices: self.volumes.cdi_devices(container),
            masked_paths: crate::machine::THERMAL_THROTTLE_PATHS.clone(),
            unified: crate::cgroups::unified_settings(&self.node, pod, container),
            seccomp: Seccomp {
                profiles: own.pods_dir.join("seccomp").display().to_string(),
                default: own.seccomp_default.clone(),
            },
            ..options
        };
        config::container(pod, container, attempt, &options).map_err(|error| failed(&error))
    }
}

pub(crate) fn key(pod: &Pod) -> ObjectKey {
    let word = |text: &Option<String>| text.clone().unwrap_or_default();
    ObjectKey::new(word(&pod.metadata.namespace), word(&pod.metadata.name))
}
