//! Computes the next actions for a Pod (compare upstream's `computePodActions`).

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use jiff::{SignedDuration, Timestamp};
use knarr_oci_core::cri::{ContainerState, ContainerStatus, PodSandboxState, PodSandboxStatus};
use knarr_typed_core::k8s_openapi::api::core::v1::ContainerStatus as ApiContainerStatus;
use knarr_typed_core::{Container, Pod, PodSpec};

use crate::backoff::{Backoffs, Ending, retry_at};
use crate::draining;
use crate::ephemeral::ephemeral_containers;
use crate::eviction::{self, Cause, Eviction};
use crate::probes::{self, ProbeKind, Probes};
use crate::pulls::{self, Verdict, Wait};
use crate::resize::{self, Resize};
use crate::restart::{restarts, restarts_all};
use crate::status::{self, Waiting};
use crate::{
    Action, Decision, DriverMounts, Memory, Observed, PodEvent, Rejection, Replacement,
    container_hash,
};

const DEFAULT_GRACE_SECONDS: i64 = 30;
/// The reason reported when a Pod could not be stopped.
pub const END_FAILED: &str = "FailedKillPod";
/// The exit code of a process that was killed.
pub(crate) const KILLED: i32 = 137;
/// How long the status waits for a replaced container's successor. Upstream reports nothing between
/// the two, however long that takes, so a quick replacement must not make the Pod unready.
const REPLACEMENT: SignedDuration = SignedDuration::from_secs(1);

/// A Pod as the decision sees it.
pub(crate) struct PodView<'a> {
    pub(crate) pod: &'a Pod,
    pub(crate) spec: &'a PodSpec,
    pub(crate) ephemeral: &'a [Container],
    pub(crate) observed: &'a Observed,
    pub(crate) now: Timestamp,
    pub(crate) probes: &'a Probes,
    /// IDs of the runs that were killed because their spec changed.
    pub(crate) replaced: &'a BTreeMap<String, Replacement>,
}

/// Computes a Pod's next actions and status. `None` if the Pod has no spec.
pub fn decide(
    pod: &Pod,
    observed: &Observed,
    memory: &mut Memory,
    now: Timestamp,
) -> Option<Decision> {
    let spec = pod.spec.as_ref()?;
    let due = memory.probes.due(pod, observed, now);
    let Memory { backoffs, probes, leaving, replaced, resize_progress } = memory;
    replaced.retain(|id, _| observed.containers.iter().any(|run| run.id == *id));
    let ephemeral = &ephemeral_containers(spec);
    let view = PodView { pod, spec, ephemeral, observed, now, probes, replaced };
    let mut builder = DecisionBuilder {
        backoffs,
        decision: Decision::default(),
        waiting: Waiting::default(),
        replaced: Vec::new(),
    };
    builder.decision.actions = due.actions;
    builder.decision.wake = due.wake;
    if view.deleting() {
        let since = *leaving.get_or_insert(now);
        builder.terminate(&view, since);
    } else if view.over() || view.is_stopped_for_reboot() {
        builder.wind_up(&view);
    } else {
        builder.run(&view);
        builder.decision.events.extend(resize::events(&view, resize_progress));
    }
    let DecisionBuilder { mut decision, waiting, replaced: ended, .. } = builder;
    decision.status = status::status(&view, &waiting);
    if let Some(until) = view.replacing_until() {
        decision.holds_status = true;
        decision.wake = decision.wake.into_iter().chain([until]).min();
    }
    replaced.extend(ended);
    Some(decision)
}

impl<'a> PodView<'a> {
    /// A container's ID in the Pod status.
    pub(crate) fn container_id(&self, run: &ContainerStatus) -> String {
        format!("{}://{}", self.observed.runtime_name, run.id)
    }

    /// When to stop waiting for the successor of a container that ended for a changed Pod spec.
    fn replacing_until(&self) -> Option<Timestamp> {
        let has_no_successor = |run: &&ContainerStatus| {
            let runs = self.runs(&run.metadata.name);
            let mut newer = runs.iter().take_while(|other| other.id != run.id);
            newer.all(|other| other.state == ContainerState::Created)
        };
        let ended = self.observed.containers.iter().filter(|run| {
            run.state == ContainerState::Exited && self.replaced.contains_key(&run.id)
        });
        let end = ended.filter(has_no_successor).map(|run| run.finished_at).min()?;
        let until = Timestamp::from_nanosecond(end.into()).ok()?.checked_add(REPLACEMENT).ok()?;
        (self.now < until && !self.deleting()).then_some(until)
    }

    pub(crate) fn lives_in(&self, run: &ContainerStatus, sandbox: &str) -> bool {
        self.observed.sandbox_of.get(&run.id).is_some_and(|own| own == sandbox)
    }

    pub(crate) fn deleting(&self) -> bool {
        self.pod.metadata.deletion_timestamp.is_some()
    }

    pub(crate) fn inits(&self) -> &'a [Container] {
        self.spec.init_containers.as_deref().unwrap_or_default()
    }

    pub(crate) fn restart_policy(&self) -> &'a str {
        self.spec.restart_policy.as_deref().unwrap_or("Always")
    }

    /// Containers of that name, newest first.
    pub(crate) fn runs(&self, name: &str) -> Vec<&'a ContainerStatus> {
        let all = self.observed.containers.iter();
        let mut runs: Vec<_> = all.filter(|c| c.metadata.name == name).collect();
        runs.sort_by_key(|run| core::cmp::Reverse(run.metadata.attempt));
        runs
    }

    pub(crate) fn newest(&self, name: &str) -> Option<&'a ContainerStatus> {
        self.runs(name).into_iter().next()
    }

    pub(crate) fn sandbox(&self) -> Option<&'a PodSandboxStatus> {
        self.observed.sandboxes.iter().find(|s| s.state == PodSandboxState::Ready)
    }

    fn runs_something(&self) -> bool {
        self.observed.containers.iter().any(|run| run.state == ContainerState::Running)
    }

    fn grace(&self) -> u64 {
        let evicted = self.observed.eviction.as_ref().map(|eviction| eviction.grace_seconds);
        grace(self.pod).min(evicted.unwrap_or(u64::MAX))
    }

    /// The grace period of a container that failed a probe: the probe may have its own.
    fn grace_after(&self, container: &Container, failed: ProbeKind) -> u64 {
        let probe = probes::of(container, failed);
        let own = probe.and_then(|probe| probe.termination_grace_period_seconds);
        own.map_or_else(|| self.grace(), |own| own.max(0).unsigned_abs())
    }

    /// Whether the Pod has finished or failed.
    pub(crate) fn over(&self) -> bool {
        self.final_phase().is_some() || self.failure().is_some() || self.all_ended()
    }

    /// When `activeDeadlineSeconds` expires.
    pub(crate) fn deadline(&self) -> Option<Timestamp> {
        let seconds = self.spec.active_deadline_seconds?;
        let began = self.pod.status.as_ref()?.start_time.as_ref()?.0;
        began.checked_add(SignedDuration::from_secs(seconds)).ok()
    }

    /// Whether the active deadline has passed.
    pub(crate) fn expired(&self) -> bool {
        self.deadline().is_some_and(|deadline| deadline <= self.now)
    }

    /// Whether its containers stop until the next boot, without failing the Pod.
    fn is_stopped_for_reboot(&self) -> bool {
        let has_begun = !self.observed.containers.is_empty();
        let always_restarts =
            |own: &Container| own.restart_policy.as_deref().is_none_or(|policy| policy == "Always");
        let all_restart =
            self.restart_policy() == "Always" && self.spec.containers.iter().all(always_restarts);
        self.observed.eviction.as_ref().is_some_and(|own| own.cause == Cause::Reboot)
            && (all_restart || !has_begun)
    }

    /// The eviction that fails it.
    pub(crate) fn eviction(&self) -> Option<&'a Eviction> {
        self.observed.eviction.as_ref().filter(|_| !self.is_stopped_for_reboot())
    }

    /// A Pod-level failure, independent of its containers' exits.
    pub(crate) fn failure(&self) -> Option<PodFailure<'a>> {
        let rejected = self.observed.rejection.as_ref();
        let rejected = rejected.map(|Rejection { reason, message }| PodFailure {
            reason,
            is_warning: true,
            message,
        });
        let evicted = self.eviction().map(|Eviction { message, cause, .. }| PodFailure {
            reason: cause.reason(),
            is_warning: true,
            message,
        });
        let preempted = self.observed.preempted.then_some(PodFailure {
            reason: "Preempting",
            is_warning: true,
            message: "Preempted in order to admit critical pod",
        });
        let expired = self.expired().then_some(PodFailure {
            reason: "DeadlineExceeded",
            is_warning: false,
            message: status::EXPIRED,
        });
        let reported = self.pod.status.as_ref().and_then(|status| status.reason.as_deref());
        let holds = |f: &PodFailure<'_>| self.final_phase().is_none() || reported == Some(f.reason);
        rejected.or(evicted).or(preempted).or(expired).filter(holds)
    }

    /// Whether a container's exit triggers `RestartAllContainers`.
    pub(crate) fn restarting_all(&self) -> bool {
        let mut all = self.inits().iter().chain(&self.spec.containers);
        all.any(|container| {
            self.newest(&container.name).is_some_and(|run| triggers(container, run))
        })
    }

    /// Whether a run ended after such a container, and so does not end the Pod. A sidecar that is
    /// stopped because the Pod is complete ends last, and restarts nothing.
    fn ended_for_restart_of_all(&self, run: &ContainerStatus) -> bool {
        let mut all = self.inits().iter().chain(&self.spec.containers);
        all.any(|container| {
            let trigger = self.newest(&container.name).filter(|own| triggers(container, own));
            trigger.is_some_and(|trigger| trigger.finished_at < run.finished_at)
        })
    }

    /// A container's last reported status.
    pub(crate) fn reported(&self, name: &str) -> Option<&'a ApiContainerStatus> {
        let status = self.pod.status.as_ref()?;
        let lists = [
            &status.init_container_statuses,
            &status.container_statuses,
            &status.ephemeral_container_statuses,
        ];
        lists.into_iter().flatten().flatten().find(|status| status.name == name)
    }

    /// The next attempt number. It also counts runs that were removed.
    fn next_attempt(&self, name: &str) -> u32 {
        if let Some(run) = self.newest(name) {
            return run.metadata.attempt + 1;
        }
        let ran = |status: &&ApiContainerStatus| {
            let ended = status.last_state.as_ref().is_some_and(|last| last.terminated.is_some());
            ended || status.container_id.as_ref().is_some_and(|id| !id.is_empty())
        };
        self.reported(name)
            .filter(ran)
            .map_or(0, |status| status.restart_count.max(0).unsigned_abs() + 1)
    }

    /// Why the node rejected the Pod.
    pub(crate) fn rejection(&self) -> Option<&'a Rejection> {
        let failure = self.failure()?;
        self.observed.rejection.as_ref().filter(|rejection| rejection.reason == failure.reason)
    }

    /// Whether it was rejected before it started. Earlier releases then set no start time.
    pub(crate) fn was_rejected(&self) -> bool {
        let Some(reported) = &self.pod.status else { return false };
        let is_rejection =
            reported.message.as_ref().is_some_and(|text| text.starts_with(status::REJECTED))
                && reported.container_statuses.as_ref().is_none_or(Vec::is_empty);
        self.final_phase() == Some("Failed") && (is_rejection || reported.start_time.is_none())
    }

    /// The reported phase, if it is terminal.
    pub(crate) fn final_phase(&self) -> Option<&'static str> {
        let told = self.pod.status.as_ref()?.phase.as_deref()?;
        ["Succeeded", "Failed"].into_iter().find(|phase| *phase == told)
    }

    /// Whether the evicting component records the Event itself.
    fn is_told_of_eviction(&self) -> bool {
        self.observed.eviction.as_ref().is_some_and(|own| own.cause != Cause::StorageLimit)
    }

    /// Whether the reported status says that the Pod was evicted.
    fn was_evicted(&self) -> bool {
        let reason = self.pod.status.as_ref().and_then(|status| status.reason.as_deref());
        self.final_phase() == Some("Failed") && reason == Some(eviction::REASON)
    }

    fn all_ended(&self) -> bool {
        let ended = |container: &Container| self.final_exit_code(container).is_some();
        self.init_failed() || self.spec.containers.iter().all(ended)
    }

    /// Whether an init container failed and is not restarted.
    pub(crate) fn init_failed(&self) -> bool {
        let inits = self.inits().iter().filter(|container| !is_sidecar(container));
        inits.filter_map(|container| self.final_exit_code(container)).any(|code| code != 0)
    }

    /// The restart policy of a container that has none of its own.
    pub(crate) fn policy_of(&self, container: &Container) -> &'a str {
        match (is_init(self.spec, container), self.restart_policy()) {
            (true, "Always") => "OnFailure",
            (_, policy) => policy,
        }
    }

    /// Whether an ended run is restarted.
    pub(crate) fn restarts(&self, container: &Container, run: &ContainerStatus) -> bool {
        if self.replaced.contains_key(&run.id) || self.ended_for_restart_of_all(run) {
            return true;
        }
        // A run killed for a failed probe counts as failed, even with exit code 0.
        let code = match self.probes.failed(container, run) {
            Some(_) if run.exit_code == 0 => KILLED,
            _ => run.exit_code,
        };
        restarts(container, self.policy_of(container), code)
    }

    /// Whether a run is running and its `postStart` hook is done.
    pub(crate) fn lives(&self, run: &ContainerStatus) -> bool {
        run.state == ContainerState::Running && !self.observed.starting.contains(&run.metadata.name)
    }

    /// Whether a run has passed its startup probe.
    pub(crate) fn started(&self, container: &Container, run: &ContainerStatus) -> bool {
        self.lives(run) && self.probes.started(container, run)
    }

    /// Whether a run is ready.
    pub(crate) fn ready(&self, container: &Container, run: &ContainerStatus) -> bool {
        self.started(container, run) && self.probes.ready(container, run)
    }
}

/// A Pod-level failure.
pub(crate) struct PodFailure<'a> {
    /// The reason in the Pod's status and the Event.
    pub(crate) reason: &'a str,
    pub(crate) is_warning: bool,
    pub(crate) message: &'a str,
}

/// Whether a run's exit triggers `RestartAllContainers`.
fn triggers(container: &Container, run: &ContainerStatus) -> bool {
    run.state == ContainerState::Exited && restarts_all(container, run.exit_code)
}

/// Whether it is an init container, and no sidecar.
pub(crate) fn is_init(spec: &PodSpec, container: &Container) -> bool {
    let mut inits = spec.init_containers.iter().flatten();
    !is_sidecar(container) && inits.any(|init| init.name == container.name)
}

/// A Pod's termination grace period, in seconds.
pub fn grace(pod: &Pod) -> u64 {
    let asked = pod.metadata.deletion_grace_period_seconds;
    let own = pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds);
    asked.or(own).unwrap_or(DEFAULT_GRACE_SECONDS).max(0).unsigned_abs()
}

/// Whether an init container is a sidecar (KEP-753).
pub(crate) fn is_sidecar(container: &Container) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}

/// `NAME pod=POD_NAMESPACE(UID)`; `before` precedes the Pod.
fn pod_of(view: &PodView<'_>, name: &str, before: &str) -> String {
    let metadata = &view.pod.metadata;
    let word = |word: &Option<String>| word.clone().unwrap_or_default();
    let (pod, namespace) = (word(&metadata.name), word(&metadata.namespace));
    format!("{name} {before}{pod}_{namespace}({})", word(&metadata.uid))
}

/// Builds a decision.
struct DecisionBuilder<'b> {
    backoffs: &'b mut Backoffs,
    decision: Decision,
    waiting: Waiting,
    /// IDs of the runs that are killed now because their spec changed.
    replaced: Vec<(String, Replacement)>,
}

impl DecisionBuilder<'_> {
    fn act(&mut self, action: Action) {
        self.decision.actions.push(action);
    }

    fn wake_at(&mut self, at: Timestamp) {
        let wake = self.decision.wake.map_or(at, |old| old.min(at));
        self.decision.wake = Some(wake);
    }

    /// Terminates the Pod: containers first, then sidecars, then its other resources.
    fn terminate(&mut self, view: &PodView<'_>, since: Timestamp) {
        let state = view.observed.endpoint_state;
        let held = draining::hold(view.pod, state, view.grace(), since, view.now);
        if let Some(until) = held.filter(|_| view.runs_something()) {
            return self.wake_at(until);
        }
        if self.kill_running(view) || !view.observed.starting.is_empty() || self.end_held_back(view)
        {
            return;
        }
        for sandbox in view.observed.sandboxes.iter().filter(|s| s.state == PodSandboxState::Ready)
        {
            self.act(Action::StopSandbox { id: sandbox.id.clone() });
        }
        if status::holds_devices(view) && view.final_phase().is_none() {
            // The terminal phase is reported after this, and needs the containers' exit codes.
            return self.act(Action::Unmount);
        }
        for container in &view.observed.containers {
            self.act(Action::RemoveContainer { id: container.id.clone() });
        }
        for sandbox in &view.observed.sandboxes {
            self.act(Action::RemoveSandbox { id: sandbox.id.clone() });
        }
        self.act(Action::CleanUp);
        self.act(Action::Forget);
    }

    /// Kills the running containers, and returns whether there were any. All `preStop` hooks start
    /// at once; sidecars are signalled last, in reverse order.
    fn kill_running(&mut self, view: &PodView<'_>) -> bool {
        let place = |c: &ContainerStatus| {
            let is_it = |init: &Container| is_sidecar(init) && init.name == c.metadata.name;
            view.inits().iter().position(is_it).unwrap_or(usize::MAX)
        };
        let running = view.observed.containers.iter();
        let running: Vec<_> = running.filter(|c| c.state == ContainerState::Running).collect();
        for container in &running {
            let before = running.iter().filter(|other| place(other) > place(container));
            let after = before.map(|other| other.id.clone()).collect();
            let text = format!("Stopping container {}", container.metadata.name);
            self.kill(view, container, (view.grace(), after), text);
        }
        !running.is_empty()
    }

    /// Kills a container, unless a kill with an equal or earlier deadline is in progress.
    fn kill(
        &mut self,
        view: &PodView<'_>,
        run: &ContainerStatus,
        (grace, after): (u64, Vec<String>),
        text: String,
    ) {
        let seconds = SignedDuration::from_secs(i64::try_from(grace).unwrap_or(i64::MAX));
        let by = view.now.saturating_add(seconds).unwrap_or(Timestamp::MAX);
        let under_way = view.observed.stopping.get(&run.id);
        if under_way.is_some_and(|end| *end <= by)
            || under_way.is_none() && self.held_back(view, &run.id)
        {
            return;
        }
        if under_way.is_none() {
            self.event(PodEvent::normal("Killing", text).about(&run.metadata.name));
        }
        let name = run.metadata.name.clone();
        let after = if grace == 0 { Vec::new() } else { after };
        self.act(Action::Kill { id: run.id.clone(), name, grace, after });
    }

    /// Ends a run that failed its startup or liveness probe.
    fn kill_unwell(&mut self, view: &PodView<'_>, container: &Container, run: &ContainerStatus) {
        let Some(failed) = view.probes.failed(container, run).filter(|_| view.lives(run)) else {
            return;
        };
        let what = match failed {
            ProbeKind::Startup => "startup",
            ProbeKind::Liveness | ProbeKind::Readiness => "liveness",
        };
        let mut text = format!("Container {} failed {what} probe", container.name);
        if view.restarts(container, run) {
            text.push_str(", will be restarted");
        }
        self.kill(view, run, (view.grace_after(container, failed), Vec::new()), text);
    }

    /// Kills a run that is replaced at once.
    fn replace(
        &mut self,
        view: &PodView<'_>,
        run: &ContainerStatus,
        why: Replacement,
        text: String,
    ) {
        self.kill(view, run, (view.grace(), Vec::new()), text);
        self.replaced.push((run.id.clone(), why));
    }

    /// Kills a running container if it failed a probe or its spec changed, and applies a resize.
    fn tend(&mut self, view: &PodView<'_>, container: &Container, run: &ContainerStatus) {
        if container_hash::has_changed(container, run) && !is_init(view.spec, container) {
            let word = if is_sidecar(container) { "Init container" } else { "Container" };
            let text = format!("{word} {} definition changed, will be restarted", container.name);
            return self.replace(view, run, Replacement::Definition, text);
        }
        self.kill_unwell(view, container, run);
        self.resize(view, container, run);
    }

    /// Resizes a run to its container's resources.
    fn resize(&mut self, view: &PodView<'_>, container: &Container, run: &ContainerStatus) {
        match resize::needed(view.pod, container, run) {
            Some(Resize::Restart) => {
                let text = format!("Container {} resize requires restart", container.name);
                self.replace(view, run, Replacement::Resize, text);
            }
            Some(Resize::Update(resources))
                if !self.held_back(view, &resize::failure_name(&run.id)) =>
            {
                self.act(Action::UpdateContainerResources { id: run.id.clone(), resources });
            }
            _ => {}
        }
    }

    /// Stops a terminal Pod. Its logs stay until it is deleted.
    fn wind_up(&mut self, view: &PodView<'_>) {
        if let Some(PodFailure { reason, is_warning, message }) = view.failure()
            && view.final_phase().is_none()
            && !view.is_told_of_eviction()
            && self.backoffs.first_telling("", message)
        {
            self.event(PodEvent {
                warning: is_warning,
                ..PodEvent::normal(reason.to_owned(), message)
            });
        }
        if self.kill_running(view) || !view.observed.starting.is_empty() || self.end_held_back(view)
        {
            return;
        }
        for sandbox in view.observed.sandboxes.iter().filter(|s| s.state == PodSandboxState::Ready)
        {
            self.act(Action::StopSandbox { id: sandbox.id.clone() });
        }
        if view.was_evicted() && !view.observed.sandboxes.is_empty() {
            self.remove_content(view);
        } else if view.observed.driver_mounts != DriverMounts::None {
            // Other Pods may be waiting for the volumes.
            self.act(Action::Unmount);
        }
    }

    /// Removes an evicted Pod's containers, files and logs. The sandbox goes last, and marks this
    /// as unfinished until then.
    fn remove_content(&mut self, view: &PodView<'_>) {
        for container in &view.observed.containers {
            self.act(Action::RemoveContainer { id: container.id.clone() });
        }
        self.act(Action::CleanUp);
        for sandbox in &view.observed.sandboxes {
            self.act(Action::RemoveSandbox { id: sandbox.id.clone() });
        }
    }

    /// Whether a failed termination step is in back-off.
    fn end_held_back(&mut self, view: &PodView<'_>) -> bool {
        let failure = view.observed.failures.get("");
        failure.is_some_and(|failure| failure.reason == END_FAILED) && self.held_back(view, "")
    }

    fn run(&mut self, view: &PodView<'_>) {
        view.deadline().into_iter().for_each(|deadline| self.wake_at(deadline));
        let Some(sandbox) = view.sandbox() else { return self.make_sandbox(view) };
        if !view.observed.prepared {
            // After an agent restart, volumes are checked, not recreated.
            if view.observed.driver_mounts == DriverMounts::Pending || self.held_back(view, "") {
                return;
            }
            self.act(Action::Prepare);
        }
        if view.restarting_all() {
            return self.reset(view);
        }
        if let Some(resources) = resize::needed_by_pod(view, sandbox)
            && !self.held_back(view, &resize::failure_name(&sandbox.id))
        {
            self.act(Action::UpdatePodSandboxResources { id: sandbox.id.clone(), resources });
        }
        for container in view.ephemeral {
            let run = view.newest(&container.name);
            if run.is_none_or(|run| view.lives_in(run, &sandbox.id)) {
                self.sync_container(view, &sandbox.id, container);
            }
        }
        if !self.run_inits(view, &sandbox.id) {
            return;
        }
        for container in &view.spec.containers {
            self.sync_container(view, &sandbox.id, container);
        }
    }

    /// Removes all but ephemeral containers, to restart them. Those that triggered it go last.
    fn reset(&mut self, view: &PodView<'_>) {
        let lasts = |run: &&ContainerStatus| {
            run.state == ContainerState::Running
                && !view.ephemeral.iter().any(|own| own.name == run.metadata.name)
        };
        let running: Vec<_> = view.observed.containers.iter().filter(lasts).collect();
        for run in &running {
            self.kill(view, run, (0, Vec::new()), "killing".to_owned());
        }
        if !running.is_empty() || !view.observed.starting.is_empty() {
            return;
        }
        let all = view.inits().iter().chain(&view.spec.containers);
        let mut runs: Vec<_> = all
            .flat_map(|container| {
                let runs = view.runs(&container.name).into_iter();
                runs.map(move |run| (triggers(container, run), run.id.clone()))
            })
            .collect();
        runs.sort_by_key(|(is_reason, _)| *is_reason);
        runs.into_iter().for_each(|(_, id)| self.act(Action::ResetContainer { id }));
    }

    fn make_sandbox(&mut self, view: &PodView<'_>) {
        // A lost sandbox's containers are lost with it.
        let attempt = view.observed.sandboxes.iter().map(|s| s.metadata.attempt + 1).max();
        for sandbox in &view.observed.sandboxes {
            self.act(Action::StopSandbox { id: sandbox.id.clone() });
        }
        if view.observed.driver_mounts == DriverMounts::Pending || self.held_back(view, "") {
            return;
        }
        self.act(Action::Prepare);
        self.act(Action::RunSandbox { attempt: attempt.unwrap_or(0) });
    }

    /// Whether a failed step is in back-off.
    fn held_back(&mut self, view: &PodView<'_>, name: &str) -> bool {
        let Some(failure) = view.observed.failures.get(name) else { return false };
        let at = retry_at(failure.at, failure.times, view.now);
        if at <= view.now {
            return false;
        }
        self.wake_at(at);
        true
    }

    /// Runs init containers in order. Returns whether all are done.
    fn run_inits(&mut self, view: &PodView<'_>, sandbox: &str) -> bool {
        // A regular container that ran proves that they completed, even if they were removed.
        let begun = view
            .spec
            .containers
            .iter()
            .any(|c| view.newest(&c.name).is_some_and(|run| view.lives_in(run, sandbox)));
        for container in view.inits() {
            if is_sidecar(container) {
                self.sync_container(view, sandbox, container);
                let run = view.newest(&container.name);
                if !begun && !run.is_some_and(|run| view.started(container, run)) {
                    return false;
                }
                continue;
            }
            let run = view.newest(&container.name).filter(|run| view.lives_in(run, sandbox));
            let through =
                run.is_some_and(|run| run.state == ContainerState::Exited && run.exit_code == 0);
            if !begun && !through {
                self.sync_container(view, sandbox, container);
                return false;
            }
        }
        true
    }

    /// Starts or restarts a container according to its policy.
    fn sync_container(&mut self, view: &PodView<'_>, sandbox: &str, container: &Container) {
        let name = container.name.as_str();
        let runs = view.runs(name);
        let own = runs.first().filter(|run| view.lives_in(run, sandbox));
        let mut attempt = view.next_attempt(name);
        match own {
            Some(run) if run.state == ContainerState::Running => {
                return self.tend(view, container, run);
            }
            // Wait for a start in progress, including its hook.
            _ if !view.observed.starting.is_empty() => return,
            Some(run) if run.state == ContainerState::Created => {
                // Created but never started, because the agent stopped in between. Recreate it.
                attempt = run.metadata.attempt;
                self.act(Action::RemoveContainer { id: run.id.clone() });
            }
            Some(run) if view.replaced.contains_key(&run.id) => {}
            Some(run) => {
                if !view.restarts(container, run) {
                    return;
                }
                let ending = match view.probes.failed(container, run) {
                    Some(_) => Ending::Killed(runs.get(1).copied()),
                    None => Ending::Exited,
                };
                let (at, wait) = self.backoffs.next_start(name, run, ending, view.now);
                if at > view.now {
                    if self.backoffs.first_wait(name, run) {
                        let whose = pod_of(view, name, "in pod ");
                        let text = format!("Back-off restarting failed container {whose}");
                        self.event(PodEvent::warning("BackOff", text).about(name));
                    }
                    self.waiting.crash_loop(name, self.crash_text(view, name, wait));
                    self.wake_at(at);
                    return;
                }
            }
            // Only init containers run again in a new sandbox whatever their policy says.
            None if !is_init(view.spec, container) && view.final_exit_code(container).is_some() => {
                return;
            }
            None => {}
        }
        if !self.may_start(view, container, attempt) {
            return;
        }
        // Keep the last run for its logs, and remove older ones.
        for old in runs.iter().skip(1) {
            self.act(Action::RemoveContainer { id: old.id.clone() });
        }
        let (name, sandbox) = (name.to_owned(), sandbox.to_owned());
        self.act(Action::StartContainer { name, sandbox, attempt });
    }

    fn crash_text(&self, view: &PodView<'_>, name: &str, wait: i64) -> String {
        let wait = match (wait / 60, wait % 60) {
            (0, seconds) => format!("{seconds}s"),
            (minutes, seconds) => format!("{minutes}m{seconds}s"),
        };
        format!("back-off {wait} restarting failed container={}", pod_of(view, name, "pod="))
    }

    /// Whether the next run of a container may begin now.
    fn may_start(&mut self, view: &PodView<'_>, container: &Container, attempt: u32) -> bool {
        if self.held_back(view, &container.name) {
            let failure = &view.observed.failures[&container.name];
            self.waiting.set(&container.name, &failure.reason, failure.message.to_string());
            return false;
        }
        let mut ready = true;
        for image in pulls::images(view.spec, container, attempt) {
            let wait = match pulls::judge(view, &image) {
                Verdict::Ready => continue,
                Verdict::Unknown => None,
                Verdict::Pull(wait) => {
                    self.pull(image.reference, &container.name, attempt);
                    wait
                }
                Verdict::Wait(wait) => Some(wait),
            };
            wait.into_iter().for_each(|wait| self.wait(container, wait));
            ready = false;
        }
        ready
    }

    /// Pulls an image, once for all of the Pod's containers that need it.
    fn pull(&mut self, wanted: &str, name: &str, attempt: u32) {
        let begun = |a: &Action| matches!(a, Action::Pull { image, .. } if image == wanted);
        if !self.decision.actions.iter().any(begun) {
            let (image, name) = (wanted.to_owned(), name.to_owned());
            self.act(Action::Pull { image, name, attempt });
        }
    }

    fn wait(&mut self, container: &Container, wait: Wait) {
        wait.again.into_iter().for_each(|again| self.wake_at(again));
        if self.backoffs.first_telling(&container.name, &wait.telling) {
            wait.events.into_iter().for_each(|event| self.event(event.about(&container.name)));
        }
        self.waiting.set(&container.name, wait.reason, wait.message);
    }

    fn event(&mut self, event: PodEvent) {
        self.decision.events.push(event);
    }
}
