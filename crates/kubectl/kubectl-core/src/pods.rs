//! The choice of a Pod, a container and a port for `logs`, `exec`, `attach` and `port-forward`.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::cmp::Reverse;

use knarr_api_core::LabelSelector;
use knarr_api_core::json::{items, text};
use knarr_api_core::names::GATEWAY_CONTROLLER;
use knarr_json_core::Value;

use crate::tree::{go_type, group_kind, name};
use crate::{Error, Result};

const DEFAULT_CONTAINER: &str = "kubectl.kubernetes.io/default-container";

/// The label selector of the Pods of a workload or a Service.
pub fn selector(object: &Value) -> Result<String> {
    let selector = &object["spec"]["selector"];
    let parsed = match group_kind(object) {
        ("", "Service") if object["spec"]["loadBalancerClass"] == GATEWAY_CONTROLLER => {
            let problem = "the gateway runs on the servers, not in Pods: connect to the address \
                           that `kubectl get ingress` shows, or to localhost on a server (see \
                           `knarr status`), if necessary through `ssh -L 8080:localhost:80 SERVER`";
            return Err(problem.into());
        }
        ("", "Service") if selector.as_object().is_none_or(|it| it.is_empty()) => {
            let problem = "Service is defined without a selector";
            return Err(format!("invalid service '{}': {problem}", name(object)).into());
        }
        ("", "Service" | "ReplicationController") => Some(LabelSelector::from_map(selector)),
        ("apps", "Deployment" | "DaemonSet" | "ReplicaSet" | "StatefulSet") | ("batch", "Job") => {
            LabelSelector::from_object(selector)
        }
        _ => return Err(format!("selector for {} not implemented", go_type(object)).into()),
    };
    Ok(parsed.ok_or("invalid label selector")?.to_string())
}

/// Puts the Pod that is most likely to answer first.
pub fn sort_by_activity(pods: &mut [Value]) {
    pods.sort_by_cached_key(|pod| {
        let phases = ["Running", "Unknown"];
        let phase_rank = phases.iter().position(|it| pod["status"]["phase"] == *it).unwrap_or(2);
        let ready_since =
            ready_condition(pod).map(|it| text(it, "/lastTransitionTime").to_string());
        let statuses = items(pod, "/status/containerStatuses");

        (
            text(pod, "/spec/nodeName").is_empty(),
            phase_rank,
            ready_since.is_none(),
            pod["metadata"]["deletionTimestamp"].is_string(),
            ready_since,
            Reverse(statuses.filter_map(|it| it["restartCount"].as_i64()).max()),
            text(pod, "/metadata/creationTimestamp").to_string(),
        )
    });
}

fn ready_condition(pod: &Value) -> Option<&Value> {
    items(pod, "/status/conditions").find(|it| it["type"] == "Ready" && it["status"] == "True")
}

/// Whether a Pod has the condition `Ready`.
pub fn is_ready(pod: &Value) -> bool {
    ready_condition(pod).is_some()
}

/// Whether a Pod's phase is final.
pub fn is_finished(pod: &Value) -> bool {
    matches!(text(pod, "/status/phase"), "Succeeded" | "Failed")
}

/// The init, regular and ephemeral containers.
pub fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    let lists = ["/spec/initContainers", "/spec/containers", "/spec/ephemeralContainers"];
    lists.into_iter().flat_map(move |list| items(pod, list))
}

/// The status of a container of any type.
pub fn container_status<'a>(pod: &'a Value, container: &str) -> Option<&'a Value> {
    let lists = ["initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses"];
    let statuses = lists.into_iter().filter_map(|list| pod["status"][list].as_array());
    statuses.flatten().find(|status| status["name"] == container)
}

fn container_names(pod: &Value) -> Vec<String> {
    let lists = [
        ("/spec/containers", ""),
        ("/spec/ephemeralContainers", " (ephem)"),
        ("/spec/initContainers", " (init)"),
    ];
    let names = lists.into_iter().flat_map(|(list, note)| {
        items(pod, list).map(move |container| format!("{}{note}", text(container, "/name")))
    });
    names.collect()
}

/// The container of this name or, if it is empty, the default one. `notes` receives a line if the
/// first of several is taken.
pub fn container<'a>(pod: &'a Value, wanted: &str, notes: &mut Vec<String>) -> Result<&'a Value> {
    let annotated = pod["metadata"]["annotations"][DEFAULT_CONTAINER].as_str();
    let wanted = if wanted.is_empty() { annotated.unwrap_or_default() } else { wanted };
    let pod_name = name(pod);
    let names = container_names(pod);

    if !wanted.is_empty() {
        return containers(pod).find(|it| it["name"] == wanted).ok_or_else(|| {
            format!(
                "container {wanted} is not valid for pod {pod_name} out of: {}",
                names.join(", ")
            )
            .into()
        });
    }

    let namespace = text(pod, "/metadata/namespace");
    let first = items(pod, "/spec/containers").next();
    let first =
        first.ok_or_else(|| format!("pod {namespace}/{pod_name} does not have any containers"))?;
    if names.len() > 1 {
        notes.push(format!("Defaulted container {:?} out of: {}", names[0], names.join(", ")));
    }
    Ok(first)
}

/// For `logs`: removes a default container annotation that names no container, and returns a note.
pub fn forget_missing_default(pod: &mut Value) -> Option<String> {
    let wanted = pod["metadata"]["annotations"][DEFAULT_CONTAINER].as_str()?;
    if wanted.is_empty() || containers(pod).any(|it| it["name"] == wanted) {
        return None;
    }
    let note = format!("Default container name {wanted:?} not found in pod {}", name(pod));
    pod["metadata"]["annotations"][DEFAULT_CONTAINER] = Value::Null;
    Some(note)
}

/// One argument of `port-forward`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Forward {
    /// The port to listen on; 0 for any.
    pub local: u16,
    /// The Pod's port.
    pub remote: u16,
}

impl Forward {
    /// Parses `[LOCAL:]REMOTE`. `REMOTE` is a number or name among the ports of `owner`, which is
    /// the Pod, its workload or a Service.
    pub fn parse(spec: &str, owner: &Value, pod: &Value) -> Result<Self> {
        Error::when(spec.matches(':').count() > 1, &format!("invalid port format '{spec}'"))?;
        let (local, remote) = match spec.split_once(':') {
            Some((local, remote)) => (Some(local), remote),
            None => (None, spec),
        };
        Error::when(remote.is_empty(), "remote port cannot be empty")?;

        let (owner_port, target) = match group_kind(owner) {
            ("", "Service") => service_port(owner, pod, remote)?,
            _ => pod_port(pod, remote).map(|port| (port, port))?,
        };
        let local = match local {
            None => port_number("local", &owner_port.to_string())?,
            Some("") => 0,
            Some(local) => port_number("local", local)?,
        };

        Error::when(target == 0, "remote port must be > 0")?;
        Ok(Self { local, remote: port_number("remote", &target.to_string())? })
    }
}

fn port_number(side: &str, text: &str) -> Result<u16> {
    text.parse().map_err(|_| {
        let why = if text.parse::<u64>().is_ok() { "value out of range" } else { "invalid syntax" };
        format!("error parsing {side} port '{text}': strconv.ParseUint: parsing {text:?}: {why}")
            .into()
    })
}

/// The entry of a number or a name, unless it is only declared for UDP.
fn find_port<'a>(ports: &[&'a Value], field: &str, spec: &str) -> Result<Option<&'a Value>> {
    let number = spec.parse::<i64>().ok();
    let is_it = |it: &&Value| number.map_or(it["name"] == spec, |number| it[field] == number);
    let matches = || ports.iter().copied().filter(is_it);
    let tcp = matches().find(|it| it["protocol"] != "UDP");
    let problem = format!("UDP protocol is not supported for {spec}");
    Error::when(tcp.is_none() && matches().next().is_some(), &problem)?;
    Ok(tcp)
}

fn pod_port(pod: &Value, spec: &str) -> Result<i64> {
    let ports: Vec<_> = containers(pod).flat_map(|it| items(it, "/ports")).collect();
    let declared = find_port(&ports, "containerPort", spec)?;
    let number = declared.and_then(|it| it["containerPort"].as_i64()).or(spec.parse().ok());
    Ok(number.ok_or_else(|| format!("Pod '{}' does not have a named port '{spec}'", name(pod)))?)
}

/// The Service's port and the Pod's.
fn service_port(service: &Value, pod: &Value, spec: &str) -> Result<(i64, i64)> {
    let ports: Vec<_> = items(service, "/spec/ports").collect();
    let port = find_port(&ports, "port", spec)?.ok_or_else(|| match spec.parse::<i64>() {
        Ok(_) => format!("Service {} does not have a service port {spec}", name(service)),
        Err(_) => format!("Service '{}' does not have a named port '{spec}'", name(service)),
    })?;

    let exposed = port["port"].as_i64().unwrap_or_default();
    let target = match &port["targetPort"] {
        _ if service["spec"]["clusterIP"] == "None" => exposed,
        Value::String(named) => pod_port(pod, named)?,
        number => number.as_i64().filter(|it| *it != 0).unwrap_or(exposed),
    };
    Ok((exposed, target))
}
