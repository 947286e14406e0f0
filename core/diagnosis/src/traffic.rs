//! Explains why a Service has no working endpoints.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::reserved_ports::{self, ReservedPorts};
use knarr_api_core::{LabelSelector, source_ranges};
use knarr_kube_proxy_core::Services;
use serde_json::Value;

use crate::{Finding, Object, PODS, Snapshot, pod, text};

pub(crate) fn service(service: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    exposure(service, cluster).or_else(|| endpoints(service, cluster))
}

/// Why clients outside the cluster do not reach it.
fn exposure(service: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let listed = cluster.object(Services::SERVICES, &reserved_ports::key());
    let reserved = ReservedPorts::of_service(listed.unwrap_or(&Value::Null));
    let is_pending = service.text("/spec/type") == "LoadBalancer"
        && service.list("/status/loadBalancer/ingress").next().is_none();
    let pending = is_pending.then(|| cluster.event(service, &["SyncLoadBalancerFailed"])).flatten();
    let causes = reserved.service_problems(service.tree, |_| false);
    let causes = causes.chain(source_ranges::problem(service.tree)).chain(pending.map(Into::into));
    let finding = service.finding("is not exposed as specified").because(causes.map(Finding::new));
    Some(finding).filter(|finding| !finding.causes.is_empty())
}

fn endpoints(service: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let selector = service.tree.pointer("/spec/selector").filter(|set| !set.is_null())?;
    let wanted = LabelSelector::from_map(selector);
    let pods = cluster.list(PODS, service.namespace()).map(|tree| Object::new("pod", tree));
    let pods = pods.filter(|pod| wanted.matches(&pod.tree["metadata"]["labels"]));
    let pods: Vec<Object<'_>> = pods.collect();
    let finding = service.finding("has no ready endpoints");
    if pods.is_empty() {
        let labels: Vec<String> = selector
            .as_object()
            .into_iter()
            .flatten()
            .map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default()))
            .collect();
        let why = format!("no Pod in the namespace has the labels {}", labels.join(","));
        return Some(finding.because([Finding::new(why)]));
    }
    let unknown = service.list("/spec/ports").filter_map(|port| port["targetPort"].as_str());
    let unknown: Vec<&str> =
        unknown.filter(|name| !pods.iter().any(|pod| has_port(pod, name))).collect();
    if let Some(name) = unknown.first() {
        let why = format!("targetPort {name:?} matches no named port of its Pods");
        return Some(finding.because([Finding::new(why)]));
    }
    let ready = pods.iter().any(|pod| pod.condition_is("Ready", "True").is_some());
    (!ready).then(|| finding.because(pods.iter().filter_map(|pod| pod::explain(pod, cluster))))
}

fn has_port(pod: &Object<'_>, name: &str) -> bool {
    let containers = pod.list("/spec/containers").chain(pod.list("/spec/initContainers"));
    let mut ports = containers.flat_map(|container| crate::items(container, "/ports"));
    ports.any(|port: &Value| text(port, "/name") == name)
}
