//! Golden scripts: a Pod's observed state in, the sync decisions out.
//!
//! A script is a Pod in YAML, followed by steps that are separated by empty lines. Each line of a
//! step changes the observed state (`image x present`, `exit a.0 1 9s`), and `do` executes the last
//! decision. Each step ends with a sync, whose result follows in lines that begin with `=> `: the
//! actions, the Events, the wake-up time and the status changes. `KNARR_BLESS=1` rewrites the
//! results. Times are seconds after midnight.

use std::fmt::Write as _;

use jiff::{SignedDuration, Timestamp};
use knarr_cri_core::{
    ContainerConfig, ContainerState, ContainerStatus, LinuxContainerUser, PodSandboxMetadata,
    PodSandboxState, PodSandboxStatus,
};
use knarr_json_core::{Value, json};
use knarr_kubelet_core::allocation::{Allocation, PendingReason, PendingResize};
use knarr_kubelet_core::config::{self, Paths, RunContainerOptions};
use knarr_kubelet_core::eviction::{Cause, Eviction};
use knarr_kubelet_core::probes::{Outcome, ProbeKind};
use knarr_kubelet_core::sysctls::Allowlist;
use knarr_kubelet_core::volumes::image_volumes;
use knarr_kubelet_core::{
    Action, Decision, DriverMounts, Failure, FailureReason, ImageState, Observed, PodEvent,
    PodSyncState, Pull, PullOutcome, Rejection, containers, decide, target_id,
};
use knarr_sandbox_core::generate::merge_resources;
use knarr_test_runner::{golden, test_path};
use knarr_typed_core::Pod;

const MIDNIGHT: &str = "2026-01-01T00:00:00Z";

fn time(seconds: i64) -> Timestamp {
    MIDNIGHT.parse::<Timestamp>().unwrap() + SignedDuration::from_secs(seconds)
}

fn failure_reason(name: &str) -> FailureReason {
    use FailureReason::*;
    let used = [CreateContainerError, FailedCreatePodSandBox, FailedKillPod, ResizeError];
    used.into_iter().find(|reason| reason.as_str() == name).unwrap()
}

fn nanos(seconds: i64) -> i64 {
    i64::try_from(time(seconds).as_nanosecond()).unwrap()
}

fn seconds(word: &str) -> i64 {
    word.strip_suffix('s').unwrap_or(word).parse().unwrap()
}

/// Converts a status timestamp to seconds after midnight.
fn since(at: &Value) -> i64 {
    at.as_str().unwrap().parse::<Timestamp>().unwrap().as_second() - time(0).as_second()
}

fn cause(word: &str) -> Cause {
    match word {
        "limit" => Cause::StorageLimit,
        "reboot" => Cause::Reboot,
        _ => Cause::NodePressure,
    }
}

/// A node with one Pod.
struct Fixture {
    pod: Value,
    now: i64,
    observed: Observed,
    memory: PodSyncState,
    probe_events: Vec<PodEvent>,
    last: Decision,
    reported_lines: Vec<String>,
}

impl Fixture {
    fn new(pod: &str) -> Fixture {
        let pod: Value = serde_saphyr::from_str(pod).unwrap();
        let rejection = Allowlist::default()
            .reject(&knarr_json_core::from_value(pod.clone()).unwrap(), Default::default());
        let node_addresses = vec!["192.0.2.1".to_owned()];
        let observed = Observed { node_addresses, rejection, ..Observed::default() };

        Fixture {
            pod,
            now: 0,
            observed,
            memory: PodSyncState::default(),
            probe_events: Vec::new(),
            last: Decision::default(),
            reported_lines: Vec::new(),
        }
    }

    fn container(&mut self, id: &str) -> &mut ContainerStatus {
        self.observed.containers.iter_mut().find(|c| c.id == id).unwrap()
    }

    fn sandbox(&mut self, id: &str) -> &mut PodSandboxStatus {
        self.observed.sandboxes.iter_mut().find(|s| s.id == id).unwrap()
    }

    fn change(&mut self, line: &str) {
        let words: Vec<&str> = line.split_whitespace().collect();
        let rest = |from: usize| words.get(from..).unwrap_or_default().join(" ");

        match *words.as_slice() {
            ["at", now] => self.now = seconds(now),
            ["do"] => {
                let actions = std::mem::take(&mut self.last.actions);
                actions.into_iter().for_each(|action| self.execute(action));
            }
            ["do", "first"] => self.execute(self.last.actions[0].clone()),
            ["image" | "pulled" | "unpulled" | "spec", ..] => self.change_image(&words),
            ["failure", name, reason, times, ..] => {
                self.add_failure(name, reason, times, rest(4));
            }
            ["unfail", name] => drop(self.observed.failures.remove(&name.replace('|', " "))),
            ["exit", id, code, ..] => self.exit(id, code.parse().unwrap(), &rest(3)),
            ["created", id, sandbox] => self.make(id, sandbox, ContainerState::Created),
            ["running", id, sandbox] => self.make(id, sandbox, ContainerState::Running),
            ["gone", id] => self.observed.containers.retain(|c| c.id != id),
            ["runtime", "empty"] => self.lose_runtime_state(),
            ["sandbox", id, "ready"] => self.make_sandbox(id),
            ["sandbox", id, "lost"] => {
                self.sandbox(id).state = PodSandboxState::NotReady;
                self.observed.addresses.clear();
            }
            ["addresses", ..] => {
                self.observed.addresses = words[1..].iter().map(ToString::to_string).collect();
            }
            ["probe", kind, id, outcome, ..] => self.probe(kind, id, outcome, rest(4)),
            ["starting", name] => {
                self.observed.starting.insert(name.to_owned());
            }
            ["started", name] => {
                self.observed.starting.remove(name);
            }
            ["stopping", id, "by", end] => {
                self.observed.stopping.insert(id.to_owned(), time(seconds(end)));
            }
            ["said", id, ..] => self.container(id).message = rest(2),
            ["preempted"] => self.observed.preempted = true,
            ["evicted", cause, grace, ..] => {
                let cause = self::cause(cause);
                let grace_seconds = grace.parse().unwrap();
                let message = rest(3);
                self.observed.eviction = Some(Eviction { message, grace_seconds, cause });
            }
            ["prepared"] => self.observed.prepared = true,
            ["volumes"] => self.observed.has_volumes = true,
            ["drivers", "mount"] => self.observed.driver_mounts = DriverMounts::Pending,
            ["drivers", "mounted"] => self.observed.driver_mounts = DriverMounts::Present,
            ["agent", "restarts"] => self.restart_agent(),
            ["resize" | "generation" | "pending" | "debug", ..] => self.change_spec(&words),
            ["phase", phase] => self.pod["status"]["phase"] = json!(phase),
            ["condition", kind, status] => {
                let condition = json!({"type": kind, "status": status,
                    "lastTransitionTime": time(self.now).to_string()});
                self.pod["status"]["conditions"].as_array_mut().unwrap().push(condition);
            }
            ["delete", grace] => {
                let grace = seconds(grace);
                self.pod["metadata"]["deletionTimestamp"] =
                    json!(time(self.now + grace).to_string());
                self.pod["metadata"]["deletionGracePeriodSeconds"] = json!(grace);
            }
            _ => panic!("no such change: {line}"),
        }
    }

    fn add_failure(&mut self, name: &str, reason: &str, times: &str, message: String) {
        let reason = failure_reason(reason);
        let failure =
            Failure { reason, message, at: time(self.now), times: times.parse().unwrap() };

        // A bar stands for a space in a name.
        let name = name.trim_matches('"').replace('|', " ");
        self.observed.failures.insert(name, failure);
    }

    fn lose_runtime_state(&mut self) {
        (self.observed.containers, self.observed.sandboxes) = (Vec::new(), Vec::new());
        self.restart_agent();
    }

    fn restart_agent(&mut self) {
        self.observed.prepared = false;
        self.memory = PodSyncState::default();
        // A terminal Pod is not admitted again.
        if self.pod["status"]["phase"] == "Failed" {
            self.observed.rejection = None;
        }
    }

    fn container_spec(&mut self, name: &str) -> &mut Value {
        let spec = self.pod["spec"].as_object_mut().unwrap();
        let lists = spec.iter_mut().filter(|(list, _)| list.to_lowercase().ends_with("containers"));
        let mut containers = lists.flat_map(|(_, list)| list.as_array_mut().unwrap());
        containers.find(|container| container["name"] == name).unwrap()
    }

    /// Applies a spec change to the running Pod, and the node's admission result.
    fn change_spec(&mut self, words: &[&str]) {
        let pod = || knarr_json_core::from_value(self.pod.clone()).unwrap();
        match *words {
            ["resize", "pod", list, resource, amount] => {
                self.pod["spec"]["resources"][list][resource] = json!(amount);
            }
            ["resize", name, list, resource, amount] => {
                self.container_spec(name)["resources"][list][resource] = json!(amount);
            }
            ["generation", number] => {
                let number = number.parse().unwrap();
                self.pod["metadata"]["generation"] = json!(number);
                self.observed.allocated_generation = Some(number);
            }
            ["pending"] => self.observed.pending_resize = None,
            ["pending", ..] => {
                let message = words[1..].join(" ");
                let since = time(self.now);
                let wanted = Allocation::of(&pod());
                let reason = match message.contains("infeasible") {
                    true => PendingReason::Infeasible,
                    false => PendingReason::Deferred,
                };
                let pending = PendingResize { wanted, reason, message, since };
                self.observed.pending_resize = Some(pending);
            }
            ["debug", name, ..] => {
                let container =
                    json!({"name": name, "image": "x", "targetContainerName": words.get(2)});
                let list = &mut self.pod["spec"]["ephemeralContainers"];
                match list.as_array_mut() {
                    Some(list) => list.push(container),
                    None => *list = json!([container]),
                }
            }
            _ => panic!("no such change: {words:?}"),
        }
    }

    /// Reports a probe's outcome.
    fn probe(&mut self, kind: &str, id: &str, outcome: &str, text: String) {
        let kind = match kind {
            "startup" => ProbeKind::Startup,
            "liveness" => ProbeKind::Liveness,
            _ => ProbeKind::Readiness,
        };
        let outcome = match outcome {
            "well" => Outcome::Success,
            "warns" => Outcome::Warning(text),
            "fails" => Outcome::Failure(text),
            _ => Outcome::Error(text),
        };

        let pod = knarr_json_core::from_value(self.pod.clone()).unwrap();
        let name = id.rsplit_once('.').unwrap().0;
        self.probe_events.extend(self.memory.probes.handle_outcome(
            &pod,
            (name, kind, id),
            &outcome,
        ));
    }

    /// Changes the state of images and pulls.
    fn change_image(&mut self, words: &[&str]) {
        let rest = |from: usize| words.get(from..).unwrap_or_default().join(" ");
        match *words {
            ["image", name, "present"] => {
                self.observed.images.insert(name.to_owned(), ImageState::Present);
            }
            ["image", name, "absent"] => {
                self.observed.images.insert(name.to_owned(), ImageState::Absent);
            }
            ["image", name, "unusable", reason, ..] => {
                let state = ImageState::Unusable(reason.to_owned().leak(), rest(4));
                self.observed.images.insert(name.to_owned(), state);
            }
            ["pulled", image] => {
                self.observed.images.insert(image.to_owned(), ImageState::Present);
                let pull = self.observed.pulls.get_mut(image).unwrap();
                (pull.outcome, pull.failures) = (PullOutcome::Done, 0);
            }
            ["unpulled", image, ..] => {
                let at = time(self.now);
                let error = rest(2);
                let pull = self.observed.pulls.get_mut(image).unwrap();
                (pull.outcome, pull.error) = (PullOutcome::Failed(at), error);
                pull.failures += 1;
            }
            ["spec", "image", name, image] => self.container_spec(name)["image"] = json!(image),
            _ => panic!("no such change: {words:?}"),
        }
    }

    fn exit(&mut self, id: &str, code: i32, reason: &str) {
        let finished_at = nanos(self.now);
        let container = self.container(id);
        container.state = ContainerState::Exited;
        (container.exit_code, container.finished_at) = (code, finished_at);
        container.reason = reason.to_owned();
    }

    fn make(&mut self, id: &str, sandbox: &str, state: ContainerState) {
        let (name, attempt) = id.rsplit_once('.').unwrap();
        let mut container = ContainerStatus { id: id.to_owned(), state, ..Default::default() };
        container.metadata.name = name.to_owned();
        container.metadata.attempt = attempt.parse().unwrap();
        self.observed.sandbox_of.insert(id.to_owned(), sandbox.to_owned());
        container.started_at = nanos(self.now);
        let config = self.config(name);
        (container.annotations, container.resources) = (config.annotations, config.linux.resources);
        self.observed.containers.push(container);
    }

    /// A container's CRI configuration.
    fn config(&self, name: &str) -> ContainerConfig {
        let pod: Pod = knarr_json_core::from_value(self.pod.clone()).unwrap();
        let container = containers(&pod).find(|container| container.name == name);
        container.map_or_else(ContainerConfig::default, |container| {
            let target_id = target_id(&pod, name, &self.observed).unwrap();
            let image_volumes =
                image_volumes(&pod).map(|(name, image)| (name.to_owned(), image.into())).collect();
            let options =
                RunContainerOptions { target_id, image_volumes, ..RunContainerOptions::default() };
            config::container(&pod, &container, 0, &options).unwrap()
        })
    }

    fn make_sandbox(&mut self, id: &str) {
        let attempt = id.strip_prefix('s').unwrap().parse().unwrap();
        let pod: Pod = knarr_json_core::from_value(self.pod.clone()).unwrap();
        let paths = Paths::default();
        let metadata = PodSandboxMetadata { attempt, ..PodSandboxMetadata::default() };

        self.observed.sandboxes.push(PodSandboxStatus {
            id: id.to_owned(),
            metadata,
            state: PodSandboxState::Ready,
            created_at: nanos(self.now),
            network: Default::default(),
            resources: config::sandbox(&pod, &paths, attempt).linux.resources,
            labels: Default::default(),
            annotations: Default::default(),
        });
        if self.observed.addresses.is_empty() {
            self.observed.addresses.push(format!("10.0.0.{attempt}"));
        }
    }

    /// Executes an action as a runtime would.
    fn execute(&mut self, action: Action) {
        match action {
            Action::Prepare => self.observed.prepared = true,
            Action::RunSandbox { attempt } => self.make_sandbox(&format!("s{attempt}")),
            Action::Pull { image, name, attempt } => {
                let old = self.observed.pulls.get(&image);
                let (failures, error) =
                    old.map_or((0, String::new()), |pull| (pull.failures, pull.error.clone()));
                let outcome = PullOutcome::Running;
                let pull = Pull { name, attempt, outcome, failures, error };
                self.observed.pulls.insert(image, pull);
            }
            Action::StartContainer { name, sandbox, attempt } => {
                self.make(&format!("{name}.{attempt}"), &sandbox, ContainerState::Running);
            }
            Action::Kill { id, .. } => self.exit(&id, 137, ""),
            Action::UpdatePodSandboxResources { id, resources } => {
                self.sandbox(&id).resources = Some(resources);
            }
            Action::UpdateContainerResources { id, resources } => {
                let container = self.container(&id);
                container.resources = merge_resources(&container.resources, &resources);
            }
            Action::RemoveContainer { id } | Action::ResetContainer { id } => {
                self.observed.containers.retain(|c| c.id != id)
            }
            Action::StopSandbox { id } => {
                self.sandbox(&id).state = PodSandboxState::NotReady;
                self.observed.addresses.clear();
            }
            Action::RemoveSandbox { id } => self.observed.sandboxes.retain(|s| s.id != id),
            Action::Unmount => self.observed.driver_mounts = DriverMounts::None,
            Action::RemoveVolumes => self.observed.has_volumes = false,
            Action::CleanUp => {
                (self.observed.prepared, self.observed.driver_mounts) = (false, DriverMounts::None);
            }
            Action::Probe { .. } | Action::Forget => {}
        }
    }

    fn answer(&mut self) -> String {
        let pod = knarr_json_core::from_value(self.pod.clone()).unwrap();
        let Some(decision) = decide(&pod, &self.observed, &mut self.memory, time(self.now)) else {
            return "nothing\n".to_owned();
        };

        let mut out = String::new();
        decision.actions.iter().for_each(|action| writeln!(out, "{action:?}").unwrap());
        for event in self.probe_events.drain(..).chain(decision.events.iter().cloned()) {
            let kind = if event.warning { "Warning" } else { "Normal" };
            writeln!(out, "{kind} {}: {}", event.reason, event.message).unwrap();
        }
        if let Some(wake) = decision.wake {
            writeln!(out, "wake {}s", wake.duration_since(time(0)).as_secs_f64()).unwrap();
        }
        if decision.holds_status {
            out.push_str("status held\n");
        }

        let lines = compact(&decision.status);
        for line in lines.iter().filter(|line| !self.reported_lines.contains(line)) {
            writeln!(out, "{line}").unwrap();
        }

        // Apply the status as a merge patch would.
        let mut status = decision.status.clone();
        for key in ["reason", "message"] {
            if status[key].is_null() {
                status[key] = self.pod["status"][key].clone();
            }
        }
        for amounts in status["resources"].as_object_mut().into_iter().flatten() {
            amounts.1.as_object_mut().into_iter().for_each(|list| list.retain(|_, v| !v.is_null()));
        }

        self.pod["status"] = status;
        (self.last, self.reported_lines) = (decision, lines);
        out
    }
}

/// Formats a status compactly.
fn compact(status: &Value) -> Vec<String> {
    let mut lines = vec![format!("phase {}", status["phase"].as_str().unwrap())];
    if let Some(reason) = status["reason"].as_str() {
        lines.push(format!("because {reason}: {}", status["message"].as_str().unwrap()));
    }
    if status["resources"].as_object().is_some_and(|it| !it.is_empty()) {
        lines.push(format!("resources {}", resources(status)));
    }

    for (word, list) in [("node", "hostIPs"), ("pod", "podIPs")] {
        let ips = status[list].as_array().into_iter().flatten();
        let ips: Vec<&str> = ips.map(|ip| ip["ip"].as_str().unwrap()).collect();
        lines.push(format!("{word} addresses [{}]", ips.join(" ")));
    }

    for list in ["initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses"] {
        lines.extend(status[list].as_array().into_iter().flatten().map(container));
    }
    lines.extend(status["conditions"].as_array().into_iter().flatten().map(condition));
    lines
}

fn container(status: &Value) -> String {
    let text = |key: &str| status[key].as_str().unwrap();
    let mut line = format!("{} {}", text("name"), state(&status["state"]));

    if status["ready"] == true {
        line.push_str(", ready");
    }
    if status["started"] == true {
        line.push_str(", started");
    }

    if status["restartCount"] != 0 {
        write!(line, ", restarts {}", status["restartCount"]).unwrap();
    }
    if status["resources"].as_object().is_some_and(|it| !it.is_empty()) {
        write!(line, ", resources {}", resources(status)).unwrap();
    }
    if status["lastState"]["terminated"].is_object() {
        write!(line, ", last {}", state(&status["lastState"])).unwrap();
    }
    line
}

/// The `resources` and `allocatedResources` of a container or Pod.
fn resources(status: &Value) -> String {
    let [has, promised] = ["resources", "allocatedResources"].map(|key| status[key].to_string());
    format!("{has} allocated {promised}").replace('"', "")
}

fn state(state: &Value) -> String {
    let (kind, inner) = state.as_object().unwrap().iter().next().unwrap();
    let text = |key: &str| inner[key].as_str().unwrap_or_default();

    match kind.as_str() {
        "running" => format!("running since {}s", since(&inner["startedAt"])),
        "waiting" => format!("waiting {} {}", text("reason"), text("message")).trim().to_owned(),
        _ if inner["finishedAt"].is_null() => {
            format!("ended {} {}", inner["exitCode"], text("reason"))
        }
        _ => {
            let from = since(&inner["startedAt"]);
            let to = since(&inner["finishedAt"]);
            let ended = format!("ended {} {} {from}s-{to}s", inner["exitCode"], text("reason"));
            format!("{ended} {}", text("message")).trim().to_owned()
        }
    }
}

fn condition(condition: &Value) -> String {
    let text = |key: &str| condition[key].as_str().unwrap_or_default();
    let at = since(&condition["lastTransitionTime"]);
    let why = format!("{} {}", text("reason"), text("message"));
    format!("{}={} since {at}s {}", text("type"), text("status"), why.trim()).trim().to_owned()
}

fn played(script: &str) -> String {
    let mut out = String::new();
    let mut blocks = script.trim_end().split("\n\n");
    let pod = blocks.next().unwrap();
    writeln!(out, "{pod}").unwrap();

    let mut world = Fixture::new(pod);
    for block in blocks {
        out.push('\n');
        for line in block.lines().filter(|line| !line.starts_with("=> ")) {
            writeln!(out, "{line}").unwrap();
            if !line.starts_with('#') {
                world.change(line);
            }
        }
        world.answer().lines().for_each(|line| writeln!(out, "=> {line}").unwrap());
    }
    out
}

#[test]
fn pod_sync_decisions_match_golden_scripts() {
    golden::check_scripts(&test_path!("scripts"), played);
}

#[test]
fn termination_messages_are_truncated_to_the_per_pod_limit() {
    let spec = "containers: [{name: a, image: x}, {name: b, image: x}, {name: c, image: x}]";
    let mut world = Fixture::new(&format!("metadata: {{name: p}}\nspec: {{{spec}}}"));
    world.make_sandbox("s0");
    for name in ["a", "b", "c", "d"] {
        world.make(&format!("{name}.0"), "s0", ContainerState::Running);
        world.exit(&format!("{name}.0"), 1, "");
    }

    world.container("a.0").message = "ä".repeat(4096);
    world.container("b.0").message = "b".repeat(4095);

    world.answer();
    let message = |at: usize| {
        let ended = &world.last.status["containerStatuses"][at]["state"]["terminated"];
        ended["message"].as_str().unwrap().len()
    };
    assert_eq!([message(0), message(1)], [4096, 4095]);
}

#[test]
fn restart_of_all_containers_is_counted_while_the_watch_lags() {
    let rule = "{action: RestartAllContainers, exitCodes: {operator: In, values: [88]}}";
    let statuses = [false, true].map(|lags| {
        let mut world = Fixture::new(&format!(
            "spec: {{restartPolicy: Never, containers: [{{name: a, image: x}}, \
             {{name: b, image: x, restartPolicy: Never, restartPolicyRules: [{rule}]}}]}}"
        ));
        let start = ["image x present", "sandbox s0 ready", "prepared", "do"];
        let restarts =
            ["exit b.0 88", "exit b.1 88"].into_iter().flat_map(|it| [it, "do", "do", "do"]);

        let sync = |line| {
            world.change(line);
            world.answer();
            if lags {
                world.pod["status"] = json!({});
            }
            [&world.last.status["phase"], &world.last.status["containerStatuses"]].map(Value::clone)
        };

        let statuses: Vec<_> = start.into_iter().chain(restarts).map(sync).collect();
        if !lags {
            // A later removal by another program does not lower the count.
            world.change("gone b.2");
            world.answer();
            assert_eq!(world.last.status["containerStatuses"][1]["restartCount"], 2);
        }
        statuses
    });

    assert_eq!(statuses[1], statuses[0]);
    assert_eq!(statuses[1].last().unwrap()[1][1]["restartCount"], 2);
}

/// Upstream's API server applies its current defaults when a mirror Pod is created again.
#[test]
fn defaults_of_another_kubernetes_version_restart_no_container() {
    let mut world = Fixture::new(
        "metadata: {name: p, namespace: d, uid: u}\nstatus: {qosClass: Burstable}\n\
         spec: {resources: {requests: {memory: 64Mi}}, containers: [{name: a, image: x, \
         resizePolicy: [{resourceName: memory, restartPolicy: RestartContainer}], \
         resources: {requests: {memory: 64Mi}, limits: {memory: 64Mi}}}]}",
    );
    for line in ["image x present", "sandbox s0 ready", "prepared", "do"] {
        world.change(line);
        world.answer();
    }

    // Kubernetes 1.37 defaults Pod-level limits to the sum of the containers' limits.
    for limits in [json!({"memory": "64Mi"}), json!({})] {
        world.restart_agent();
        world.pod["spec"]["resources"]["limits"] = limits;
        for line in ["prepared", "do", "do"] {
            world.change(line);
            world.answer();
        }

        let runs = world.observed.containers.iter().map(|run| (run.id.as_str(), run.state));
        assert_eq!(Vec::from_iter(runs), [("a.0", ContainerState::Running)]);
    }
}

#[test]
fn rejected_pod_has_an_observed_generation() {
    let pod = json!({"metadata": {"generation": 3}, "spec": {"containers": [{"name": "a"}]}});
    let rejection = Rejection { reason: "OutOfcpu".into(), message: "no room".into() };
    let observed = Observed { rejection: Some(rejection), ..Observed::default() };
    let pod = knarr_json_core::from_value(pod).unwrap();
    let status = decide(&pod, &observed, &mut PodSyncState::default(), time(0)).unwrap().status;
    assert_eq!(status["reason"], "OutOfcpu");
    assert_eq!(status["observedGeneration"], 3);
}

#[test]
fn rejected_pod_has_a_start_time_and_stays_rejected_after_a_restart() {
    let mut world = Fixture::new("metadata: {name: p}\nspec: {containers: [{name: a, image: x}]}");
    world.observed.rejection = Some(Rejection { reason: "OutOfcpu".into(), message: "no".into() });
    world.answer();
    assert_eq!(world.last.status["startTime"], MIDNIGHT);

    let rejected = world.pod["status"].clone();
    world.restart_agent();
    // Earlier releases set no start time.
    for start_time in [json!(MIDNIGHT), Value::Null] {
        world.pod["status"] = rejected.clone();
        world.pod["status"]["startTime"] = start_time;
        world.answer();
        assert_eq!(world.last.status, json!({"phase": "Failed"}));
    }
}

#[test]
fn container_statuses_are_sorted_by_name_except_for_init_containers() {
    let mut world = Fixture::new(
        "spec: {initContainers: [{name: j}, {name: i}], containers: [{name: b}, {name: a}], \
         ephemeralContainers: [{name: f}, {name: e}]}",
    );
    world.answer();
    let lists = ["initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses"];
    let names = lists.map(|list| [0, 1].map(|at| world.last.status[list][at]["name"].clone()));
    assert_eq!(names, [["j", "i"], ["a", "b"], ["e", "f"]]);
}

#[test]
fn container_status_has_the_image_of_the_last_container() {
    let mut world = Fixture::new("spec: {containers: [{name: a, image: old}]}");
    world.make_sandbox("s0");
    world.make("a.0", "s0", ContainerState::Running);
    world.container("a.0").image = "old".into();
    world.change("spec image a new");
    world.exit("a.0", 137, "");
    world.answer();
    assert_eq!(world.last.status["containerStatuses"][0]["image"], "old");
}

#[test]
fn container_status_lists_its_volume_mounts() {
    let mut world = Fixture::new(
        "spec: {containers: [{name: a, volumeMounts: [{name: v, mountPath: /a}, \
         {name: v, mountPath: /b, readOnly: true}, \
         {name: v, mountPath: /c, readOnly: true, recursiveReadOnly: IfPossible}]}]}",
    );
    world.answer();
    let expected = json!([{"name": "v", "mountPath": "/a"},
        {"name": "v", "mountPath": "/b", "readOnly": true, "recursiveReadOnly": "Disabled"},
        {"name": "v", "mountPath": "/c", "readOnly": true, "recursiveReadOnly": "Enabled"}]);
    assert_eq!(world.last.status["containerStatuses"][0]["volumeMounts"], expected);
}

#[test]
fn container_status_has_the_user_that_the_runtime_reports() {
    let mut world = Fixture::new("spec: {containers: [{name: a, image: x}]}");
    world.make_sandbox("s0");
    world.make("a.0", "s0", ContainerState::Running);
    let user = LinuxContainerUser { uid: 1, gid: 2, supplemental_groups: vec![2, 3] };
    world.container("a.0").user.linux = Some(user);
    world.answer();
    let expected = json!({"linux": {"uid": 1, "gid": 2, "supplementalGroups": [2, 3]}});
    assert_eq!(world.last.status["containerStatuses"][0]["user"], expected);
}
