//! Starts and stops containers with their lifecycle hooks, in tasks of their own, so that a slow
//! one delays neither the other containers nor the Pod's status.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use knarr_cri::CriError;
use knarr_cri_core::{ContainerConfig, ContainerStatus, PodSandboxConfig};
use knarr_kubelet_core::FailureReason::{
    CreateContainerError, FailedKillPod, PostStartHookError, RunContainerError,
};
use knarr_kubelet_core::SpecError;
use knarr_kubelet_core::handlers::{self, Check, Hook};
use knarr_kubelet_core::start_error::start_error;
use knarr_kubelet_core::stop_plan::StopPlan;
use knarr_kubelet_core::termination::{self, MAX_MESSAGE};
use knarr_kubelet_core::{OrFail, PodEvent, StepError};
use knarr_typed_core::Pod;
use tokio::sync::{Notify, watch};
use tracing::{debug, info};

use crate::agent::{Node, blocking};
use crate::log_tails::LogTails;
use crate::{key, log_links, log_rotation, node_status, prober};

/// The minimum time between the stop signal and SIGKILL.
const MIN_GRACE: Duration = Duration::from_secs(2);
/// How much of a log is searched for a termination message.
const LOG_TAIL: u64 = 64 * 1024;

/// A request to start a container.
pub(crate) struct Start {
    pub(crate) name: String,
    pub(crate) sandbox: String,
    pub(crate) sandbox_config: PodSandboxConfig,
    pub(crate) config: ContainerConfig,
    /// Its termination message file on the node.
    pub(crate) message: Option<String>,
}

/// A request to stop a container.
pub(crate) struct Stop {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) grace: Duration,
    /// IDs of the containers that must exit before it is signalled.
    pub(crate) after: Vec<String>,
    /// The hook to run first, if any.
    pub(crate) hook: Option<Hook>,
}

/// The Pod context for starting and stopping containers.
#[derive(Clone)]
pub(crate) struct ContainerLifecycle {
    pub(crate) node: Arc<Node>,
    pub(crate) pod: Arc<Pod>,
    pub(crate) addresses: Vec<String>,
    /// Wakes the Pod's worker.
    pub(crate) wakeup: Arc<Notify>,
}

impl ContainerLifecycle {
    /// Starts a container and runs its `postStart` hook, until `halt` is set.
    pub(crate) async fn start(
        &self,
        start: Start,
        halt: &mut watch::Receiver<bool>,
    ) -> Result<(), StepError> {
        if *halt.borrow() {
            return Ok(());
        }

        let name = start.name.clone();
        let id = self.create_and_start(start).await?;
        // Wake the worker, so that it can stop the container during the hook.
        self.wakeup.notify_one();

        tokio::select! {
            done = self.post_start(&name, &id) => done,
            _ = halt.wait_for(|halt| *halt) => Ok(()),
        }
    }

    fn event(&self, container: &str, event: PodEvent) {
        node_status::pod_event(&self.node, &self.pod, &event.about(container));
    }

    /// Creates and starts a container, and returns its ID.
    async fn create_and_start(&self, start: Start) -> Result<String, StepError> {
        let Self { node, pod, .. } = self;
        let Start { name, sandbox, sandbox_config, mut config, message } = start;
        let attempt = config.metadata.attempt;
        let pre_stop = self.hook(&name, Hook::PreStop).and_then(Result::ok);
        StopPlan::new(pod, &name, pre_stop).record(&mut config.annotations);

        let prepared = blocking(move || message.as_deref().map_or(Ok(()), message_file)).await;
        prepared.or_fail(CreateContainerError)?;
        let created = node.runtime.create_container(&sandbox, &config, &sandbox_config).await;
        let id = created.or_fail(CreateContainerError)?;
        self.event(&name, PodEvent::normal("Created", "Container created"));

        // A container that fails to start is kept, so that the restart policy applies to it.
        let started = node.runtime.start_container(&id).await;
        let started = started.map_err(|error| start_error(pod, &name, &error.to_string()));
        started.or_fail(RunContainerError)?;
        // Its CPUs may have been allocated to another container meanwhile.
        node.containers.cpus_changed.notify_one();

        info!(pod = %key(pod), container = name, attempt, "container started");
        self.event(&name, PodEvent::normal("Started", "Container started"));
        if let Some(event) = crate::limitations::of_start(node, &config.linux.resources) {
            self.event(&name, event);
        }

        let log = Path::new(&sandbox_config.log_directory).join(&config.log_path);
        log_links::create(node, &config.labels, &id, log).await;
        Ok(id)
    }

    /// Runs the `postStart` hook; if it fails, the container is killed.
    async fn post_start(&self, name: &str, id: &str) -> Result<(), StepError> {
        let Some(hook) = self.hook(name, Hook::PostStart) else {
            return Ok(());
        };
        let Err(error) = self.run_hook(hook, id).await else { return Ok(()) };

        self.event(name, PodEvent::warning("FailedPostStartHook", "PostStartHook failed"));
        self.event(name, PodEvent::normal("Killing", "FailedPostStartHook"));

        let grace = Duration::from_secs(knarr_kubelet_core::grace(&self.pod));
        let hook = Some(Hook::PreStop);
        self.stop(Stop {
            id: id.to_owned(),
            name: name.to_owned(),
            grace,
            after: Vec::new(),
            hook,
        })
        .await?;
        Err(PostStartHookError.because(error))
    }

    fn hook(&self, name: &str, kind: Hook) -> Option<Result<Check, SpecError>> {
        handlers::hook(&self.pod, name, kind, &self.addresses, self.node.config.features.version())
    }

    async fn run_hook(&self, hook: Result<Check, SpecError>, id: &str) -> Result<(), String> {
        prober::hook(&self.node, id, &hook.map_err(|error| error.message)?).await
    }

    /// Stops a container within the grace period: the `preStop` hook, then the signal once the
    /// containers in `after` have exited.
    pub(crate) async fn stop(&self, stop: Stop) -> Result<(), StepError> {
        let Stop { id, name, grace, after, hook } = stop;
        let began = Instant::now();

        if !grace.is_zero()
            && let Some(kind) = hook
            && let Some(hook) = self.hook(&name, kind)
        {
            // A hook that times out is cancelled, and is not a failure.
            let ran = tokio::time::timeout(grace, self.run_hook(hook, &id)).await;
            if let Ok(Err(_)) = ran {
                debug!(pod = %key(&self.pod), container = name, "the preStop hook failed");
                self.event(&name, PodEvent::warning("FailedPreStopHook", "PreStopHook failed"));
            }
        }

        let left = grace.saturating_sub(began.elapsed());
        tokio::time::timeout(left, self.wait_for_exits(&after)).await.ok();

        // The container gets a minimum time to exit, even if the waits have used up the period.
        let left = grace.saturating_sub(began.elapsed()).max(MIN_GRACE.min(grace));
        let stopped = self.node.runtime.stop_container(&id, left).await;
        stopped.or_fail(FailedKillPod)
    }

    /// Returns when none of these containers runs.
    async fn wait_for_exits(&self, ids: &[String]) {
        let mut exits = self.node.exits.subscribe();
        for id in ids {
            while self.node.may_run(id).await && exits.changed().await.is_ok() {}
        }
    }
}

/// Creates an empty file that any user in the container may write.
fn message_file(path: &str) -> io::Result<()> {
    let path = Path::new(path);
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    fs::File::create(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o666))
}

/// The termination message of a container that ended.
pub(crate) fn termination_message(run: &ContainerStatus) -> String {
    let Some(file) = termination::message_path(run) else { return String::new() };
    let message = match tail(file, MAX_MESSAGE as u64) {
        Ok(message) => message,
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        Err(error) => return format!("Error on reading termination log {file}: {error}"),
    };
    if !message.is_empty() || !termination::falls_back(run) {
        return message;
    }

    match tail(&run.log_path, LOG_TAIL) {
        Ok(log) => termination::message_from_log(&log),
        Err(error) => format!("Error on reading termination message from logs: {error}"),
    }
}

/// Whether to keep the logs of a removed container.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Logs {
    Keep,
    Remove,
}

pub(crate) async fn remove(node: &Node, id: &str, logs: Logs) -> Result<(), CriError> {
    let status = node.runtime.container_status(id).await;
    node.runtime.remove_container(id).await?;

    if let Ok(ContainerStatus { log_path, labels, .. }) = status
        && logs == Logs::Remove
    {
        log_links::remove(node, &labels, id).await;
        let tails = LogTails::of(&node.config);
        blocking(move || {
            tails.save(log_path.as_ref());
            if let Err(error) = log_rotation::remove(&log_path) {
                debug!(log_path, %error, "a log stays");
            }
        })
        .await;
    }
    Ok(())
}

/// The last `bytes` of a file.
fn tail(path: &str, bytes: u64) -> io::Result<String> {
    use std::io::{Read, Seek, SeekFrom};
    let mut file = fs::File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(bytes)))?;
    let mut read = Vec::new();
    file.take(bytes).read_to_end(&mut read)?;
    Ok(String::from_utf8_lossy(&read).into_owned())
}
