//! Generates a Pod's status, with the reasons and messages of upstream's kubelet.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_cri_core::{ContainerState, ContainerStatus};
use knarr_json_core::{Value, json};
use knarr_typed_core::k8s_openapi::api::core::v1::{
    ContainerState as ApiContainerState, ContainerStatus as ApiContainerStatus,
};
use knarr_typed_core::{Container, timestamp};

use crate::container::mounts;
use crate::container::start_error::start_error;
use crate::node::eviction::{Cause, Eviction};
use crate::pod::{Rejection, is_sidecar};
use crate::sync::lost::{NOT_LOCATED, WAS_RUNNING, unknown_state};
use crate::sync::pod_view::{PodView, is_init};
use crate::sync::restart::may_restart_all;
use crate::sync::{DriverMounts, Observed, resize, resource_status};

pub(super) const OWN_CONDITIONS: [&str; 8] = [
    "PodReadyToStartContainers",
    "Initialized",
    "Ready",
    "ContainersReady",
    "PodScheduled",
    "AllContainersRestarting",
    "PodResizePending",
    "PodResizeInProgress",
];

/// The reason of a `DisruptionTarget` condition that the kubelet has set.
const TERMINATION: &str = "TerminationByKubelet";
/// The message of a Pod that exceeded its active deadline.
pub(crate) const EXPIRED: &str = "Pod was active on the node longer than the specified deadline";
/// The prefix of a rejected Pod's status message.
pub(crate) const REJECTED: &str = "Pod was rejected: ";
/// The total size of a Pod's termination messages, in bytes.
const MAX_MESSAGES: usize = 12 * 1024;

/// Why containers are not running, by name: (reason, message).
#[derive(Clone, Debug, Default)]
pub(crate) struct Waiting(BTreeMap<String, (String, String)>);

impl Waiting {
    pub(crate) fn set(&mut self, name: &str, reason: &str, message: String) {
        self.0.insert(name.to_owned(), (reason.to_owned(), message));
    }

    pub(crate) fn crash_loop(&mut self, name: &str, message: String) {
        self.set(name, "CrashLoopBackOff", message);
    }
}

pub(crate) fn time(at: Timestamp) -> String {
    at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

fn nanos(at: i64) -> String {
    time(Timestamp::from_nanosecond(i128::from(at)).unwrap_or_default())
}

/// Builds the Pod's status.
pub(crate) fn status(view: &PodView<'_>, waiting: &Waiting) -> Value {
    if let Some(Rejection { reason, message }) = view.rejection() {
        let mut status = json!({"phase": "Failed", "reason": reason,
            "message": format!("{REJECTED}{message}"), "startTime": start_time(view)});
        set_observed_generation(view, &mut status);
        return status;
    }
    if view.was_rejected() {
        return json!({"phase": "Failed"});
    }

    let mut inits: Vec<Value> =
        view.inits().iter().map(|c| container_status(view, waiting, c)).collect();
    let mut apps = app_statuses(view, waiting);

    let phase = phase(view);
    let conditions = conditions(view, phase, &apps, &inits);
    if matches!(phase, "Succeeded" | "Failed") && is_stopped(view) {
        terminate_remaining(&mut apps, &mut inits);
    }

    let mut status = json!({
        "phase": phase,
        "conditions": conditions,
        "containerStatuses": sorted_by_name(apps),
        "startTime": start_time(view),
    });
    if let Some(class) = view.pod.status.as_ref().and_then(|s| s.qos_class.clone()) {
        status["qosClass"] = class.into();
    }
    set_observed_generation(view, &mut status);

    if !inits.is_empty() {
        status["initContainerStatuses"] = inits.into();
    }
    if !view.ephemeral.is_empty() {
        let statuses = view.ephemeral.iter().map(|c| ephemeral(container_status(view, waiting, c)));
        status["ephemeralContainerStatuses"] = sorted_by_name(statuses.collect());
    }

    if phase == "Failed"
        && let Some(failure) = view.failure()
    {
        status["reason"] = failure.reason.into();
        status["message"] = failure.message.into();
    }
    resource_status::of_pod(view, phase, &mut status);
    addresses(view.observed, &mut status);
    status
}

/// The statuses of the regular containers, with the health of their devices.
fn app_statuses(view: &PodView<'_>, waiting: &Waiting) -> Vec<Value> {
    let mut apps = Vec::with_capacity(view.spec.containers.len());
    for app in &view.spec.containers {
        let mut status = container_status(view, waiting, app);
        if let Some(health) = view.observed.device_health.get(&app.name) {
            status["allocatedResourcesStatus"] = health.clone().into();
        }
        apps.push(status);
    }
    apps
}

fn start_time(view: &PodView<'_>) -> String {
    let reported = view.pod.status.as_ref().and_then(|status| status.start_time.as_ref());
    time(reported.map_or(view.now, timestamp))
}

/// Sorts container statuses by name. Only those of init containers keep the spec's order.
fn sorted_by_name(mut statuses: Vec<Value>) -> Value {
    statuses.sort_by(|one, other| one["name"].as_str().cmp(&other["name"].as_str()));
    statuses.into()
}

/// Reports the containers of a finished Pod as terminated, except those that were still waiting
/// for an init container (upstream's `TerminatePod`).
fn terminate_remaining(apps: &mut [Value], inits: &mut [Value]) {
    let has_run = |status: &Value| {
        status["state"]["waiting"].is_null() || status["lastState"]["terminated"].is_object()
    };
    let has_succeeded = |status: &Value| {
        ["state", "lastState"].iter().any(|state| status[state]["terminated"]["exitCode"] == 0)
    };

    let is_initialized = inits.last().is_none_or(has_succeeded) || apps.iter().any(has_run);
    let attempted = inits.iter().rposition(has_run).unwrap_or(0) + 1;
    inits.iter_mut().take(attempted).for_each(mark_terminated);
    if is_initialized {
        apps.iter_mut().for_each(mark_terminated);
    }
}

fn mark_terminated(status: &mut Value) {
    if status["state"]["terminated"].is_null() {
        status["state"] = unknown_state(NOT_LOCATED);
        status["ready"] = false.into();
        status["started"] = false.into();
    }
}

fn set_observed_generation(view: &PodView<'_>, status: &mut Value) {
    if let Some(generation) = view.pod.metadata.generation {
        status["observedGeneration"] = generation.into();
    }
}

fn addresses(observed: &Observed, status: &mut Value) {
    for (one, many, list) in
        [("hostIP", "hostIPs", &observed.node_addresses), ("podIP", "podIPs", &observed.addresses)]
    {
        if let Some(first) = list.first() {
            status[one] = first.as_str().into();
            // The API takes one address of each family, but a CNI plugin may assign more.
            let other = list.iter().find(|ip| ip.contains(':') != first.contains(':'));
            status[many] = [first].into_iter().chain(other).map(|ip| json!({"ip": ip})).collect();
        }
    }
}

/// Pending, Running, Succeeded or Failed.
fn phase(view: &PodView<'_>) -> &'static str {
    match phase_from_containers(view) {
        // Release devices first: they may be reallocated once the phase is terminal.
        "Succeeded" | "Failed" if view.final_phase().is_none() && holds_devices(view) => "Running",
        phase => phase,
    }
}

pub(crate) fn holds_devices(view: &PodView<'_>) -> bool {
    let has_claims = view.spec.resource_claims.as_ref().is_some_and(|claims| !claims.is_empty());
    let status = view.pod.status.as_ref();
    let has_extended = status.is_some_and(|it| it.extended_resource_claim_status.is_some());
    (has_claims || has_extended) && view.observed.driver_mounts != DriverMounts::None
}

fn phase_from_containers(view: &PodView<'_>) -> &'static str {
    if let Some(phase) = view.final_phase() {
        return phase;
    }
    if view.failure().is_some() && !something_runs(view) {
        return "Failed";
    }

    // The phase is not terminal while sidecars run. A terminating Pod restarts nothing.
    let has_ended = view.is_terminal() && (view.init_failed() || !something_runs(view));
    if has_ended || view.is_deleting() && is_stopped(view) {
        let failed = |c: &Container| view.exit_code(c) != Some(0);
        let has_failed = view.init_failed() || view.spec.containers.iter().any(failed);
        return if has_failed { "Failed" } else { "Succeeded" };
    }

    // A Pod stays Running while all its containers are restarted.
    let reported = view.pod.status.as_ref().and_then(|status| status.phase.as_deref());
    let was_reset = view.spec.containers.iter().all(|c| view.reset.contains_key(&c.name));
    if reported == Some("Running") || was_reset {
        return "Running";
    }

    // A terminating Pod starts no more containers, so one started container is enough.
    let any_started = view.spec.containers.iter().any(|it| has_ever_started(view, it));
    let all_started = view.spec.containers.iter().all(|it| has_ever_started(view, it));
    if any_started && (all_started || view.is_deleting()) { "Running" } else { "Pending" }
}

fn has_ever_started(view: &PodView<'_>, container: &Container) -> bool {
    let Some(run) = view.newest(&container.name) else { return false };
    let has_started = match run.state {
        ContainerState::Created => false,
        ContainerState::Running => view.lives(run),
        ContainerState::Exited | ContainerState::Unknown => true,
    };
    has_started || run.metadata.attempt > 0
}

fn something_runs(view: &PodView<'_>) -> bool {
    view.observed.containers.iter().any(|c| c.state == ContainerState::Running)
}

/// Whether no container is running or starting, so that none outlives the terminal phase.
fn is_stopped(view: &PodView<'_>) -> bool {
    !something_runs(view) && view.observed.starting.is_empty()
}

/// Truncates a termination message to the container's share of the total.
fn trimmed<'a>(view: &PodView<'_>, message: &'a str) -> &'a str {
    let containers = view.spec.containers.len() + view.inits().len() + view.ephemeral.len();
    &message[..message.floor_char_boundary(MAX_MESSAGES / containers.max(1))]
}

fn terminated(view: &PodView<'_>, run: &ContainerStatus) -> Value {
    let reason = match (run.reason.as_str(), run.exit_code) {
        ("", 0) => "Completed",
        ("", _) => "Error",
        (reason, _) => reason,
    };

    let mut ended = json!({"exitCode": run.exit_code, "reason": reason,
        "startedAt": nanos(run.started_at), "finishedAt": nanos(run.finished_at),
        "containerID": view.container_id(run)});
    if reason == "StartError" && !run.message.is_empty() {
        let message = start_error(view.pod, &run.metadata.name, &run.message);
        ended["message"] = trimmed(view, &message).into();
    } else if !run.message.is_empty() {
        ended["message"] = trimmed(view, &run.message).into();
    }
    json!({"terminated": ended})
}

fn state(view: &PodView<'_>, container: &Container, run: &ContainerStatus) -> Value {
    match run.state {
        ContainerState::Running if !view.lives(run) => {
            json!({"waiting": {"reason": default_wait(view, container)}})
        }
        ContainerState::Running => json!({"running": {"startedAt": nanos(run.started_at)}}),
        ContainerState::Exited => terminated(view, run),
        ContainerState::Created | ContainerState::Unknown => {
            json!({"waiting": {"reason": default_wait(view, container)}})
        }
    }
}

/// The default waiting reason of a container that never ran.
fn default_wait(view: &PodView<'_>, container: &Container) -> &'static str {
    let is_init = view.inits().iter().any(|init| init.name == container.name);
    if view.inits().is_empty() && !is_init {
        return "ContainerCreating";
    }
    "PodInitializing"
}

/// The final status of a container that is gone from the runtime and will not restart.
fn final_reported_status(view: &PodView<'_>, container: &Container) -> Option<Value> {
    let mut status = knarr_json_core::to_value(view.reported(&container.name)?).ok()?;
    let is_lost = view.lost_exit_code(&container.name).is_some();
    let is_final = is_lost && view.is_deleting() || view.final_exit_code(container).is_some();
    if !is_final && view.final_phase().is_none() {
        return None;
    }

    if status["state"]["running"].is_object() {
        status["state"] = unknown_state(NOT_LOCATED);
        (status["ready"], status["started"]) = (false.into(), false.into());
    }
    Some(status)
}

/// The last reported termination of a removed container; `id` is the current container's.
fn removed(reported: &ApiContainerStatus, id: &str) -> Value {
    let ended = |state: &Option<ApiContainerState>| state.as_ref()?.terminated.clone();
    let other = reported.container_id.as_deref() != Some(id);
    if id.is_empty() && reported.state.as_ref().is_some_and(|state| state.running.is_some()) {
        return unknown_state(WAS_RUNNING);
    }
    let last = if other { ended(&reported.state) } else { None };
    let last = last.or_else(|| ended(&reported.last_state));
    last.map_or(json!({}), |ended| json!({"terminated": ended}))
}

/// The instance for `lastState`: the latest exit that is not the current state. `runs` is sorted
/// newest first, and `reset` was removed by `RestartAllContainers`.
fn last_exit<'a>(
    runs: &[&'a ContainerStatus],
    reset: Option<&'a ContainerStatus>,
    is_terminated: bool,
) -> Option<&'a ContainerStatus> {
    let precedes = |run: &&ContainerStatus| {
        runs.first().is_none_or(|newest| newest.metadata.attempt == run.metadata.attempt + 1)
    };
    let candidates = runs.iter().copied().chain(reset.filter(precedes));
    candidates.filter(|run| run.state == ContainerState::Exited).nth(is_terminated.into())
}

/// An ephemeral container has no `started`, and is never ready.
fn ephemeral(mut status: Value) -> Value {
    status["ready"] = false.into();
    if let Some(fields) = status.as_object_mut() {
        fields.remove("started");
    }
    status
}

fn container_status(view: &PodView<'_>, waiting: &Waiting, container: &Container) -> Value {
    let runs = view.runs(&container.name);
    let wait_reason = waiting.0.get(&container.name);
    // An init container runs again in a new sandbox, so report its waiting reason, not its exit.
    let runs_again = wait_reason.is_some() && is_init(view.spec, container);
    if runs.is_empty()
        && !runs_again
        && let Some(reported) = final_reported_status(view, container)
    {
        return reported;
    }

    let newest = runs.first();
    let current_state = state_field(view, waiting, container, newest.copied());

    let reported = view.reported(&container.name);
    let reset = view.reset.get(&container.name);
    let id = newest.map_or(String::new(), |run| view.container_id(run));
    let is_terminated = current_state.get("terminated").is_some();
    let last_state = match last_exit(&runs, reset, is_terminated) {
        Some(run) => terminated(view, run),
        None => reported.map_or(json!({}), |status| removed(status, &id)),
    };

    let is_ready = newest.is_some_and(|run| is_reported_ready(view, container, run));
    let restart_count = match newest.copied().or(reset) {
        Some(run) => i32::try_from(run.metadata.attempt).unwrap_or(i32::MAX),
        None => reported.map_or(0, |status| status.restart_count),
    };

    let mut status = json!({
        "name": container.name,
        "image": image(container, newest.copied()),
        "imageID": newest.map_or("", |run| &run.image_ref),
        "containerID": id,
        "ready": is_ready,
        "started": newest.is_some_and(|run| view.started(container, run)),
        "restartCount": restart_count,
        "state": current_state,
        "lastState": last_state,
    });

    if let Some(run) = newest {
        resource_status::of_container(view, container, run, &mut status);
    }
    if let Some(user) = newest.and_then(|run| run.user.linux.as_ref()) {
        let groups = &user.supplemental_groups;
        status["user"] =
            json!({"linux": {"uid": user.uid, "gid": user.gid, "supplementalGroups": groups}});
    }
    mounts::add_status(container, view.observed.recursive_read_only, &mut status);
    status
}

/// The `state` field. A reason to wait takes precedence over the `newest` instance.
fn state_field(
    view: &PodView<'_>,
    waiting: &Waiting,
    container: &Container,
    newest: Option<&ContainerStatus>,
) -> Value {
    match (waiting.0.get(&container.name), newest) {
        (Some((reason, message)), _) if message.is_empty() => {
            json!({"waiting": {"reason": reason}})
        }
        (Some((reason, message)), _) => json!({"waiting": {"reason": reason, "message": message}}),
        (None, Some(run)) => state(view, container, run),
        (None, None) => view
            .inferred_state(container)
            .unwrap_or_else(|| json!({"waiting": {"reason": default_wait(view, container)}})),
    }
}

/// An init container other than a sidecar is ready once it has succeeded.
fn is_reported_ready(view: &PodView<'_>, container: &Container, run: &ContainerStatus) -> bool {
    let runs_to_completion =
        view.inits().iter().any(|c| c.name == container.name) && !is_sidecar(container);
    if runs_to_completion {
        run.state == ContainerState::Exited && run.exit_code == 0
    } else {
        view.ready(container, run)
    }
}

/// The image of the last container, or that of the spec if the runtime has no name for it.
fn image<'a>(container: &'a Container, run: Option<&'a ContainerStatus>) -> &'a str {
    let named = run.filter(|run| !run.image.image.is_empty() && run.image.image != run.image_id);
    named.map(|run| &*run.image.image).or(container.image.as_deref()).unwrap_or_default()
}

fn conditions(view: &PodView<'_>, phase: &str, apps: &[Value], inits: &[Value]) -> Value {
    let is_terminal = matches!(phase, "Succeeded" | "Failed");
    let has_sandbox = view.sandbox().is_some() && !view.observed.addresses.is_empty();
    let containers_ready = check_containers_ready(view, phase, apps, inits);
    let pod_ready = containers_ready.clone().and_then(|()| check_readiness_gates(view));

    let mut list = alloc::vec![
        condition(view, "PodReadyToStartContainers", has_sandbox && !is_terminal, None),
        initialized_condition(view, phase, apps, inits),
        condition(view, "Ready", pod_ready.is_ok(), pod_ready.err()),
        condition(view, "ContainersReady", containers_ready.is_ok(), containers_ready.err()),
        condition(view, "PodScheduled", true, None),
    ];

    if view.inits().iter().chain(&view.spec.containers).any(may_restart_all) {
        let is_restarting = view.restarting_all() && !is_terminal;
        let message = "container exited with restart policy rule";
        let cause = is_restarting.then(|| ("RestartAllContainersStarted", message.to_owned()));
        list.push(condition(view, "AllContainersRestarting", is_restarting, cause));
    }

    let disruption = disruption(view);
    if let Some(message) = disruption {
        let cause = Some((TERMINATION, message.to_owned()));
        list.push(condition(view, "DisruptionTarget", true, cause));
    }
    if !is_terminal {
        list.extend(resize::conditions(view));
    }

    let is_replaced = |it: &Value| disruption.is_some() && it["type"] == "DisruptionTarget";
    list.extend(foreign(view).filter(|it| !is_replaced(it)));
    list.into()
}

fn initialized_condition(
    view: &PodView<'_>,
    phase: &str,
    apps: &[Value],
    inits: &[Value],
) -> Value {
    if phase == "Succeeded" {
        return condition(view, "Initialized", true, Some(("PodCompleted", String::new())));
    }

    // A sidecar is done when it runs, another init container when it has succeeded.
    let incomplete = unready_names(inits.iter());
    let has_started =
        |app: &Value| app["restartCount"] != 0 || !app["state"]["waiting"].is_object();
    // A Pod stays Initialized even if its init containers run again.
    let mut reported = view.pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let was_initialized = reported.any(|it| it.type_ == "Initialized" && it.status == "True");
    if was_initialized || incomplete.is_empty() || apps.iter().any(has_started) {
        return condition(view, "Initialized", true, None);
    }

    let message = format!("containers with incomplete status: [{}]", incomplete.join(" "));
    condition(view, "Initialized", false, Some(("ContainersNotInitialized", message)))
}

/// Checks the sidecars and regular containers. The error is the condition's reason and message.
fn check_containers_ready(
    view: &PodView<'_>,
    phase: &str,
    apps: &[Value],
    inits: &[Value],
) -> Result<(), (&'static str, String)> {
    let sidecars = view.inits().iter().zip(inits).filter(|(init, _)| is_sidecar(init));
    let unready = unready_names(sidecars.map(|(_, status)| status).chain(apps));

    match phase {
        "Succeeded" => Err(("PodCompleted", String::new())),
        "Failed" => Err(("PodFailed", String::new())),
        _ if unready.is_empty() => Ok(()),
        _ => {
            let message = format!("containers with unready status: [{}]", unready.join(" "));
            Err(("ContainersNotReady", message))
        }
    }
}

fn unready_names<'a>(statuses: impl Iterator<Item = &'a Value>) -> Vec<&'a str> {
    let unready = statuses.filter(|status| status["ready"] != true);
    unready.filter_map(|status| status["name"].as_str()).collect()
}

/// The message of the `DisruptionTarget` condition, if the node disrupts the Pod.
fn disruption<'a>(view: &PodView<'a>) -> Option<&'a str> {
    let by_node = |eviction: &&Eviction| eviction.cause != Cause::StorageLimit;
    match view.eviction().filter(by_node) {
        Some(eviction) => Some(&eviction.message),
        None if view.observed.preempted => {
            Some("Pod was preempted by Kubelet to accommodate a critical pod.")
        }
        None => None,
    }
}

/// Checks the Pod's readiness gates.
fn check_readiness_gates(view: &PodView<'_>) -> Result<(), (&'static str, String)> {
    let reported = view.pod.status.as_ref().and_then(|status| status.conditions.as_ref());
    let mut unmet = Vec::new();
    for gate in view.spec.readiness_gates.iter().flatten() {
        let kind = gate.condition_type.as_str();
        match reported.into_iter().flatten().find(|condition| condition.type_ == kind) {
            None => unmet.push(format!(
                "corresponding condition of pod readiness gate {kind:?} does not exist."
            )),
            Some(condition) if condition.status != "True" => unmet.push(format!(
                "the status of pod readiness gate {kind:?} is not \"True\", but {}",
                condition.status
            )),
            Some(_) => {}
        }
    }

    if unmet.is_empty() { Ok(()) } else { Err(("ReadinessGatesNotReady", unmet.join(", "))) }
}

/// Whether the kubelet has set a Pod condition.
pub(super) fn is_own_condition(kind: &str, reason: Option<&str>) -> bool {
    OWN_CONDITIONS.contains(&kind) || reason == Some(TERMINATION)
}

/// Conditions that other components own, such as `DisruptionTarget`. They are kept unchanged.
fn foreign(view: &PodView<'_>) -> impl Iterator<Item = Value> {
    let reported = view.pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let foreign = reported.filter(|condition| !OWN_CONDITIONS.contains(&condition.type_.as_str()));
    foreign.filter_map(|condition| knarr_json_core::to_value(condition).ok())
}

/// A condition; its transition time is kept while its status is.
pub(crate) fn condition(
    view: &PodView<'_>,
    kind: &str,
    is_true: bool,
    cause: Option<(&str, String)>,
) -> Value {
    let status = if is_true { "True" } else { "False" };
    let old = view.pod.status.as_ref().and_then(|s| s.conditions.as_ref());
    let old = old.into_iter().flatten().find(|c| c.type_ == kind && c.status == status);
    let since = old.and_then(|c| c.last_transition_time.as_ref()).map_or(view.now, timestamp);

    let mut condition = json!({"type": kind, "status": status, "lastProbeTime": null,
        "lastTransitionTime": time(since)});
    if let Some((reason, message)) = cause {
        condition["reason"] = reason.into();
        if !message.is_empty() {
            condition["message"] = message.into();
        }
    }
    set_observed_generation(view, &mut condition);
    condition
}
