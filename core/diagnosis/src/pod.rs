//! Explains why a Pod is not running or not Ready.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{ObjectKey, Resource};
use serde_json::Value;

use crate::{CONFIG_MAPS, Finding, NODES, Object, SECRETS, Snapshot, items, scheduling, text};

pub(crate) fn explain(pod: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    match pod.text("/status/phase") {
        "Succeeded" => return None,
        "Failed" => return Some(failed(pod)),
        _ if pod.text("/spec/nodeName").is_empty() => {
            return Some(scheduling::explain(pod, cluster));
        }
        _ => {}
    }
    if pod.condition_is("Ready", "True").is_some() {
        return None;
    }
    let unheard = silent_node(pod, cluster);
    let causes: Vec<Finding> = match unheard {
        Some(silent) => [silent].into(),
        None => here(pod, cluster),
    };
    Some(pod.finding("is not Ready").because(causes))
}

/// Why a Pod has ended badly: by the node's decision, or by its containers.
fn failed(pod: &Object<'_>) -> Finding {
    let [reason, message] = ["/status/reason", "/status/message"].map(|at| pod.text(at));
    if !reason.is_empty() {
        return pod.finding("has failed").because([Finding::new(format!("{reason}: {message}"))]);
    }
    let ended = statuses(pod).filter(|status| {
        status.pointer("/state/terminated/exitCode").and_then(Value::as_i64).unwrap_or(0) != 0
    });
    let ends = ended.filter_map(|status| end(pod, status, "/state/terminated"));
    pod.finding("has failed").because(ends.collect::<Vec<_>>())
}

fn silent_node(pod: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let name = pod.text("/spec/nodeName");
    let key = ObjectKey::new("", name);
    if cluster.is_absent(NODES, &key) {
        return Some(Finding::new(format!("node/{name} does not exist")));
    }
    let node = Object::new("node", cluster.object(NODES, &key)?);
    node.condition_is("Ready", "Unknown")?;
    Some(
        Finding::new(format!("node/{name} is unreachable"))
            .remedy(format!("knarr why node/{name}")),
    )
}

/// What keeps a Pod on a node that works from being Ready.
fn here(pod: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let mut causes = missing_volumes(pod, cluster);
    causes.extend(statuses(pod).filter_map(|status| container(pod, status, cluster)));
    if causes.is_empty() {
        const BEFORE: &[&str] = &["FailedMount", "FailedAttachVolume", "FailedCreatePodSandBox"];
        causes.extend(cluster.event(pod, BEFORE).map(Finding::new));
    }
    let gates = pod.list("/spec/readinessGates").map(|gate| text(gate, "/conditionType"));
    let unmet = gates.filter(|gate| pod.condition_is(gate, "True").is_none());
    causes.extend(unmet.map(|gate| {
        Finding::new(format!(
            "its readiness gate {gate:?} is not met: the gate's controller has to set it"
        ))
    }));
    causes
}

fn statuses<'a>(pod: &Object<'a>) -> impl Iterator<Item = &'a Value> + use<'a> {
    pod.list("/status/initContainerStatuses").chain(pod.list("/status/containerStatuses"))
}

/// ConfigMaps and Secrets that volumes are made of, and that are not there.
fn missing_volumes(pod: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let sources: [(&str, Resource, &str, &str); 2] = [
        ("configmap", CONFIG_MAPS, "/configMap", "/name"),
        ("secret", SECRETS, "/secret", "/secretName"),
    ];
    let volumes = pod.list("/spec/volumes").flat_map(|volume| sources.map(|row| (volume, row)));
    let missing = volumes.filter_map(|(volume, (word, resource, source, name))| {
        let source = volume.pointer(source).filter(|source| source["optional"] != true)?;
        let name = text(source, name);
        let key = ObjectKey::new(pod.namespace(), name);
        cluster.is_absent(resource, &key).then(|| {
            let volume = text(volume, "/name");
            Finding::new(format!("volume {volume:?} refers to {word}/{name}, which does not exist"))
        })
    });
    missing.collect()
}

/// What keeps one container from being ready.
fn container(pod: &Object<'_>, status: &Value, cluster: &Snapshot) -> Option<Finding> {
    let name = text(status, "/name");
    let waiting = |at: &str| text(status, &format!("/state/waiting/{at}"));
    let reason = waiting("reason");
    match reason {
        "CrashLoopBackOff" => end(pod, status, "/lastState/terminated"),
        "ErrImagePull" | "ImagePullBackOff" | "InvalidImageName" | "ErrImageNeverPull" => {
            Some(image(pod, status))
        }
        "" => not_ready(pod, status, cluster),
        "PodInitializing" | "ContainerCreating" => None,
        _ => Some(Finding::new(format!("container {name}: {reason}: {}", waiting("message")))),
    }
}

fn image(pod: &Object<'_>, status: &Value) -> Finding {
    let [name, image, told, reason] =
        ["/name", "/image", "/state/waiting/message", "/state/waiting/reason"]
            .map(|at| text(status, at));
    let finding = Finding::new(format!("container {name}: image {image} is unavailable: {told}"));
    let node = pod.text("/spec/nodeName");
    let denied = ["unauthorized", "denied", "401", "403"].iter().any(|word| told.contains(word));
    finding.remedy(match reason {
        "ErrImageNeverPull" => {
            format!("import it on node/{node} (knarr images import FILE), or allow pulling it")
        }
        "InvalidImageName" => "correct the image name".into(),
        _ if denied => "add a Secret with the registry's credentials to imagePullSecrets".into(),
        _ => "check the image name and tag, and that the node can reach the registry".into(),
    })
}

/// How a container ended.
fn end(pod: &Object<'_>, status: &Value, state: &str) -> Option<Finding> {
    let ended = status.pointer(state)?;
    let name = text(status, "/name");
    let code = ended["exitCode"].as_i64().unwrap_or_default();
    let restarts = status["restartCount"].as_i64().unwrap_or_default();
    let again = if restarts > 0 { format!(" (restarted {restarts} times)") } else { String::new() };
    if text(ended, "/reason") == "OOMKilled" {
        let limit = limit(pod, name).map_or(String::new(), |limit| format!(" of {limit}"));
        let why =
            format!("container {name} was OOMKilled: it exceeded its memory limit{limit}{again}");
        return Some(Finding::new(why).remedy("raise resources.limits.memory, or use less"));
    }
    let message = text(ended, "/message").trim();
    let why = format!("container {name} exited with code {code}{again}");
    let logs = format!("kubectl logs {}{} -c {name}", pod.name(), pod.flag());
    let previous = if restarts > 0 { " --previous" } else { "" };
    let finding = Finding::new(why).remedy(format!("{logs}{previous}"));
    Some(if message.is_empty() { finding } else { finding.because([Finding::new(message)]) })
}

fn limit<'a>(pod: &Object<'a>, container: &str) -> Option<&'a str> {
    let mut containers = pod.list("/spec/containers").chain(pod.list("/spec/initContainers"));
    let container = containers.find(|row| text(row, "/name") == container)?;
    container.pointer("/resources/limits/memory")?.as_str()
}

/// A container that runs, and whose probes have not succeeded.
fn not_ready(pod: &Object<'_>, status: &Value, cluster: &Snapshot) -> Option<Finding> {
    let name = text(status, "/name");
    let runs = status.pointer("/state/running").is_some();
    if !runs || status["ready"] == true {
        return None;
    }
    let init = items(pod.tree, "/spec/initContainers").any(|row| text(row, "/name") == name);
    let which = match (status["started"] == true, init) {
        (true, _) => "readiness",
        (false, false) => "startup",
        (false, true) => {
            return Some(Finding::new(format!("init container {name} is still running")));
        }
    };
    let why = format!("container {name}: its {which} probe has not succeeded");
    let told = cluster.event(pod, &["Unhealthy"]);
    Some(Finding::new(why).because(told.map(Finding::new)))
}
