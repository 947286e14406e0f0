//! Explains the state of one container: why it waits, exits or fails its probes.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use serde_json::Value;

use crate::finding::quoted;
use crate::logs::{self, Run};
use crate::object::containers;
use crate::{Finding, Object, Snapshot, events, image, items, ports, quantities, text};

/// How long a restart counts against a running container. The kubelet resets its back-off then.
pub const RESTART_MINUTES: i64 = 10;

const EXIT_CODES: [(i64, &str); 5] = [
    (126, "the command is not executable"),
    (127, "the command was not found"),
    (137, "it was killed with SIGKILL"),
    (139, "it crashed with SIGSEGV"),
    (143, "it was stopped with SIGTERM"),
];

/// Each row has a lower-case error substring, the `securityContext` field that must be set for the
/// remedy to apply (if any), and the remedy.
const REMEDIES: [(&str, &str, &str); 8] = [
    ("runasnonroot", "", "set securityContext.runAsUser to a non-zero ID, or use a non-root image"),
    ("exec format error", "", "use an image that was built for the node's architecture"),
    ("executable file not found", "", "correct command, or use an image that has the program"),
    (
        "read-only file system",
        "readOnlyRootFilesystem",
        "mount an emptyDir where it writes, or unset readOnlyRootFilesystem",
    ),
    (
        "read-only file system",
        "",
        "write elsewhere: ConfigMap, Secret and readOnly mounts cannot be written",
    ),
    (
        "permission denied",
        "runAsUser",
        "give the user of securityContext.runAsUser access (fsGroup, an emptyDir), or change it",
    ),
    ("operation not permitted", "capabilities", "check securityContext.capabilities"),
    ("address already in use", "", "use another port: the containers of a Pod share their ports"),
];

/// A container of a Pod with its status.
pub(crate) struct Container<'a> {
    pub(crate) pod: Object<'a>,
    pub(crate) spec: &'a Value,
    pub(crate) status: &'a Value,
    pub(crate) is_init: bool,
}

/// The containers of a Pod that have a status, init containers first.
pub(crate) fn all<'a>(pod: &Object<'a>) -> impl Iterator<Item = Container<'a>> + use<'a> {
    let pod = *pod;
    let lists = [("/status/initContainerStatuses", true), ("/status/containerStatuses", false)];
    lists.into_iter().flat_map(move |(list, is_init)| {
        pod.list(list).map(move |status| {
            let spec = containers(pod.at("/spec")).find(|spec| spec["name"] == status["name"]);
            Container { pod, spec: spec.unwrap_or(&Value::Null), status, is_init }
        })
    })
}

impl<'a> Container<'a> {
    pub(crate) fn name(&self) -> &'a str {
        text(self.status, "/name")
    }

    /// `container web` or `init container setup`.
    pub(crate) fn title(&self) -> String {
        format!("{}container {}", if self.is_init { "init " } else { "" }, self.name())
    }

    fn state(&self, name: &str) -> Option<&'a Value> {
        self.status["state"].get(name)
    }

    fn restarts(&self) -> i64 {
        self.status["restartCount"].as_i64().unwrap_or_default()
    }

    pub(crate) fn is_running(&self) -> bool {
        self.state("running").is_some()
    }

    pub(crate) fn has_run(&self) -> bool {
        self.state("waiting").is_none() || self.status.pointer("/lastState/terminated").is_some()
    }

    /// Whether it waits for anything but its next restart.
    pub(crate) fn is_waiting(&self) -> bool {
        self.state("waiting").is_some_and(|state| state["reason"] != "CrashLoopBackOff")
    }

    /// Whether it waits for a ConfigMap, a Secret or one of their keys.
    pub(crate) fn is_misconfigured(&self) -> bool {
        let message = text(self.status, "/state/waiting/message");
        text(self.status, "/state/waiting/reason") == "CreateContainerConfigError"
            && (message.ends_with("not found") || message.starts_with("couldn't find key"))
    }

    pub(crate) fn has_completed(&self) -> bool {
        self.state("terminated").is_some_and(|state| state["exitCode"] == 0)
    }

    /// Whether it is restarted even after a successful exit.
    fn always_restarts(&self) -> bool {
        match text(self.spec, "/restartPolicy") {
            "" => !self.is_init && matches!(self.pod.text("/spec/restartPolicy"), "" | "Always"),
            policy => policy == "Always",
        }
    }

    /// The reason that it is not ready.
    pub(crate) fn explain(&self, cluster: &Snapshot) -> Option<Finding> {
        if let Some(state) = self.state("terminated") {
            let is_done = self.has_completed() && !self.always_restarts();
            return (!is_done).then(|| self.exit(state, Run::Current, cluster));
        }
        let [reason, message] =
            ["reason", "message"].map(|at| text(self.status, &format!("/state/waiting/{at}")));
        match reason {
            "" => self.recent_restart(cluster).or_else(|| self.unready(cluster)),
            "CrashLoopBackOff" => {
                let state = self.status.pointer("/lastState/terminated")?;
                Some(self.exit(state, Run::Current, cluster))
            }
            "ErrImagePull" | "ImagePullBackOff" | "InvalidImageName" | "ErrImageNeverPull" => {
                Some(image::explain(self, reason, message, cluster))
            }
            "PodInitializing" | "ContainerCreating" => None,
            _ => {
                let message = logs::redacted(&self.pod, message, cluster);
                let mut finding = Finding::new(format!("{}: {reason}: {message}", self.title()));
                finding.remedies.extend(self.remedy(&message));
                Some(finding)
            }
        }
    }

    /// The container's exit, if it failed.
    pub(crate) fn failure(&self, cluster: &Snapshot) -> Option<Finding> {
        let state = self.state("terminated").filter(|_| !self.has_completed())?;
        Some(self.exit(state, Run::Current, cluster))
    }

    /// The last exit of a running container, if that was minutes ago.
    pub(crate) fn recent_restart(&self, cluster: &Snapshot) -> Option<Finding> {
        let state = self.status.pointer("/lastState/terminated").filter(|_| self.is_running())?;
        let is_recent = cluster.is_recent(text(state, "/finishedAt"), RESTART_MINUTES);
        is_recent.then(|| self.exit(state, Run::Previous, cluster))
    }

    /// Explains why a container exited. `state` is its `terminated` state.
    fn exit(&self, state: &Value, run: Run, cluster: &Snapshot) -> Finding {
        let (title, restarts) = (self.title(), self.restarts());
        let again = if restarts > 0 { format!(" (restarted {restarts} times)") } else { "".into() };
        if state["reason"] == "OOMKilled" {
            return self.out_of_memory(&again);
        }
        if let Some(probe) = self.fatal_probe(cluster) {
            let why = format!("{title} was killed because its {probe} probe failed{again}");
            return self.probe(Finding::new(why), probe, cluster);
        }
        let code = state["exitCode"].as_i64().unwrap_or_default();
        let has_started = state["reason"] != "StartError";
        let mut finding = Finding::new(match has_started {
            true => format!("{title} exited with code {code}{again}"),
            false => format!("{title} could not be started{again}"),
        });
        let meaning = EXIT_CODES.iter().find(|(known, _)| *known == code);
        finding.causes.extend(meaning.map(|(_, meaning)| Finding::new(*meaning)));
        let shown = if has_started { logs::termination_message } else { logs::redacted };
        let message = shown(&self.pod, text(state, "/message").trim(), cluster);
        let log = (has_started && message.is_empty()).then(|| logs::tail(self, run, cluster));
        let log = log.flatten().unwrap_or_default();
        finding.remedies.extend(self.remedy(&format!("{message}\n{log}")));
        finding.causes.extend((!message.is_empty()).then(|| Finding::new(message)));
        finding.causes.extend(logs::finding(log));
        if events::newest(&self.pod, &["FailedPostStartHook"], cluster).is_some() {
            finding.causes.push(Finding::new("a postStart hook of the Pod has failed"));
        } else if code == 0 {
            let why = "its command has completed, and restartPolicy Always restarts it";
            let remedy = "run a command that stays in the foreground, or use a Job";
            finding.causes.push(Finding::new(why).remedy(remedy));
        }
        if has_started { finding.remedy(self.logs_command(run)) } else { finding }
    }

    fn logs_command(&self, run: Run) -> String {
        let (pod, name) = (quoted(self.pod.name()), quoted(self.name()));
        let is_waiting = self.state("waiting").is_some() && self.restarts() > 0;
        let previous = if run == Run::Previous || is_waiting { " --previous" } else { "" };
        format!("kubectl logs {pod}{} -c {name}{previous}", self.pod.flag())
    }

    fn out_of_memory(&self, again: &str) -> Finding {
        let why = match text(self.spec, "/resources/limits/memory") {
            "" => "its Pod or node ran out of memory".into(),
            limit => format!("it exceeded its memory limit of {limit}"),
        };
        let finding = Finding::new(format!("{} was OOMKilled: {why}{again}", self.title()));
        match quantities::of_pod(self.pod.at("/spec")).is_empty() {
            true => finding.remedy("raise resources.limits.memory, or use less"),
            false => finding,
        }
    }

    /// The remedy for an error of the runtime or in the log.
    fn remedy(&self, error: &str) -> Option<String> {
        let error = error.to_lowercase();
        let program = text(self.spec, "/command/0");
        if error.contains("exec: ") && program.contains(' ') {
            let remedy = "command is a list, and its first item is the program alone: give each \
                          argument as a separate item, or use [sh, -c, \"…\"]";
            return Some(remedy.into());
        }
        let contexts = [&self.spec["securityContext"], self.pod.at("/spec/securityContext")];
        let is_set =
            |field: &str| contexts.iter().any(|it| !it[field].is_null() && it[field] != false);
        let applies = |(part, field, _): &&(&str, &str, &str)| {
            error.contains(part) && (field.is_empty() || is_set(field))
        };
        REMEDIES.iter().find(applies).map(|(.., remedy)| (*remedy).into())
    }

    /// The failed probe for which the kubelet killed the container.
    fn fatal_probe(&self, cluster: &Snapshot) -> Option<&'static str> {
        let events = events::about(&self.pod, cluster);
        ["liveness", "startup"].into_iter().find(|probe| {
            let start = format!("Container {} failed {probe} probe", self.name());
            events.iter().any(|event| events::message(event).starts_with(&start))
        })
    }

    /// Explains a running container that is not ready.
    fn unready(&self, cluster: &Snapshot) -> Option<Finding> {
        if !self.is_running() || self.status["ready"] == true {
            return None;
        }
        let title = self.title();
        if self.is_init && !self.always_restarts() {
            let log = logs::tail(self, Run::Current, cluster).and_then(logs::finding);
            let finding = Finding::new(format!("{title} is still running")).because(log);
            return Some(finding.remedy(self.logs_command(Run::Current)));
        }
        let probe = if self.status["started"] == true { "readiness" } else { "startup" };
        let finding = Finding::new(format!("{title}: its {probe} probe has not succeeded"));
        Some(self.probe(finding, probe, cluster))
    }

    /// Adds a probe's last result, and what is suspicious about its definition.
    fn probe(&self, finding: Finding, kind: &str, cluster: &Snapshot) -> Finding {
        let field = format!("{kind}Probe");
        let probe = &self.spec[&field];
        let events = events::about(&self.pod, cluster).into_iter();
        let results = events.filter(|it| it["reason"] == "Unhealthy").map(events::message);
        let result = results.into_iter().find(|it| it.to_lowercase().starts_with(kind));
        let result = result.map(|it| Finding::new(logs::redacted(&self.pod, it.trim(), cluster)));
        let delay = probe["initialDelaySeconds"].as_i64().unwrap_or_default();
        let delayed = (result.is_none() && delay > 0)
            .then(|| Finding::new(format!("{field}.initialDelaySeconds is {delay}")));
        let finding = finding.because(result).because(delayed);
        let declared: Vec<&Value> = items(self.spec, "/ports").collect();
        let port = ports::of_probe(probe);
        let is_other = |port: &&Value| !declared.iter().any(|own| ports::is(own, port));
        if let Some(port) =
            port.filter(is_other).filter(|it| it.is_string() || !declared.is_empty())
        {
            let (port, own) = (ports::shown(port), ports::summary(&declared));
            let why =
                format!("{field} uses port {port}, which the container does not declare: {own}");
            return finding
                .because([Finding::new(why)])
                .remedy(format!("correct the port of {field}"));
        }
        let check = match (port.map(ports::shown), text(probe, "/httpGet/path")) {
            (Some(port), "") => format!("check that the container listens on port {port}"),
            (Some(port), path) => format!("check that the container serves {path} on port {port}"),
            (None, _) => "check that the probe's command succeeds in the container".into(),
        };
        let finding = finding.remedy(format!("{check}, or correct {field}"));
        match kind {
            "liveness" => finding.remedy("if it is slow to start, add a startupProbe"),
            "startup" => finding.remedy("if it is slow to start, raise failureThreshold"),
            _ => finding,
        }
    }
}
