//! Explains why a Service does not deliver traffic to working Pods.

use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::LabelSelector;
use knarr_kube_proxy_core::Services;
use knarr_network_api_core::network_policy::PEERS;
use knarr_network_api_core::reserved_ports::{self, ReservedPorts};
use knarr_network_api_core::source_ranges;
use serde_json::Value;

use crate::finding::some;
use crate::object::pairs;
use crate::references::{alternatives, dangling};
use crate::workloads::{self, DAEMON_SETS, DEPLOYMENTS, STATEFUL_SETS};
use crate::{
    Finding, Object, PODS, SERVICES, Snapshot, events, hosts, labels, network_policy, pod, ports,
    text,
};

const SERVICE_NAME: &str = "/metadata/labels/kubernetes.io~1service-name";
/// Services in `kube-system` that knarr's own processes answer, without endpoints.
const BUILT_IN: [&str; 3] = ["kube-dns", "gateway", "reserved-ports"];

pub(crate) fn service(service: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let blocked = || {
        let causes = network_policy::blocked_ports(service, cluster);
        service.finding("is blocked by network policies").because(causes).if_caused()
    };
    let delivery = delivery(service, &Value::Null, cluster).or_else(blocked);
    match exposure(service, cluster) {
        Some(exposure) => Some(exposure.because(delivery)),
        None => delivery,
    }
}

/// Why clients outside the cluster do not reach it.
fn exposure(service: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let is_balanced = service.text("/spec/type") == "LoadBalancer";
    let is_exposed = is_balanced
        || service.text("/spec/type") == "NodePort"
        || service.list("/spec/externalIPs").next().is_some();
    let listed = is_exposed.then(|| cluster.object(SERVICES, &reserved_ports::key()))?;
    let reserved = ReservedPorts::of_service(listed.unwrap_or(&Value::Null));
    let causes = reserved.service_problems(service.tree, |_| false);
    let causes = causes.chain(source_ranges::problem(service.tree)).map(Finding::new);
    let is_pending = is_balanced && service.list("/status/loadBalancer/ingress").next().is_none();
    let pending = is_pending.then(|| pending(service, cluster));
    service.finding("is not exposed as specified").because(causes).because(pending).if_caused()
}

fn pending(service: &Object<'_>, cluster: &Snapshot) -> Finding {
    let finding = Finding::new("its load balancer address is pending");
    if let Some(message) = events::newest(service, &["SyncLoadBalancerFailed"], cluster) {
        return finding.because([Finding::new(message)]);
    }
    match service.text("/spec/loadBalancerClass") {
        "" => finding.because(events::warnings(service, cluster)).remedy(
            "check that a node is Ready, and that knarr's load balancer or another one is running",
        ),
        class => finding
            .because([Finding::new(format!("no controller has handled loadBalancerClass {class}"))])
            .remedy("run that controller, or recreate the Service without loadBalancerClass"),
    }
}

/// The active Pods that a Service selects; `None` if it has no selector or they are unknown.
pub(crate) fn selected<'a>(service: &Object<'_>, cluster: &'a Snapshot) -> Option<Vec<Object<'a>>> {
    let wanted = LabelSelector::from_map(service.at("/spec/selector"));
    if wanted.is_empty() || service.text("/spec/type") == "ExternalName" {
        return None;
    }
    let mut pods = cluster.listed(PODS, service.namespace())?;
    pods.retain(|pod| pod::is_active(pod) && wanted.matches(pod.labels()));
    Some(pods)
}

/// Why connections to a Service do not reach working Pods. `only` is one of its ports, or null.
fn delivery(service: &Object<'_>, only: &Value, cluster: &Snapshot) -> Option<Finding> {
    if service.text("/spec/type") == "ExternalName" {
        return external_name(service, cluster);
    }
    if pairs(service.at("/spec/selector")).next().is_none() {
        return without_selector(service, cluster);
    }
    let pods = selected(service, cluster)?;
    let wanted = service.list("/spec/ports").filter(|port| only.is_null() || *port == only);
    let check =
        |port| wrong_target(port, &pods).or_else(|| hosts::loopback_target(port, pods.first()?));
    let wrong: Vec<Finding> = wanted.filter_map(check).collect();
    let (ready, unready): (Vec<_>, Vec<_>) = pods.iter().copied().partition(pod::is_ready);
    let summary = match (ready.len(), pods.len()) {
        (0, _) => "has no ready endpoints".into(),
        _ if !wrong.is_empty() => "has a port that does not match its Pods".into(),
        (ready, all) => format!("has {ready} of {all} Pods ready"),
    };
    let finding = service.finding(&summary).because(wrong);
    match pods.is_empty() {
        true => Some(finding.because([no_pods(service, cluster)])),
        false => finding.because(workloads::grouped(&unready, cluster)).if_caused(),
    }
}

/// Why a Service that selects Pods has no ready endpoints for a port, if that is so.
pub(crate) fn no_endpoints(service: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let pods = selected(service, cluster)?;
    if !pods.iter().any(pod::is_ready) {
        return delivery(service, &Value::Null, cluster);
    }
    let named = service.list("/spec/ports").filter(|port| port["targetPort"].is_string());
    let causes = named.filter_map(|port| wrong_target(port, &pods));
    service.finding("has no ready endpoints").because(causes).if_caused()
}

/// Why a Service's selector matches no Pod.
fn no_pods(service: &Object<'_>, cluster: &Snapshot) -> Finding {
    let (selector, namespace) = (service.at("/spec/selector"), service.namespace());
    let shown = labels::of_map(selector);
    let finding = Finding::new(format!("no Pod in the namespace has the labels {shown}"));
    let wanted = LabelSelector::from_map(selector);
    for resource in [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS] {
        let mut all = cluster.objects(resource, namespace);
        if let Some(owner) = all.find(|it| wanted.matches(it.at("/spec/template/metadata/labels")))
        {
            return finding.because(crate::explain(&format!("{resource}"), &owner, cluster));
        }
    }
    let pods: Vec<_> = cluster.objects(PODS, namespace).filter(pod::is_active).collect();
    let closest = labels::closest(&pairs(selector).collect::<Vec<_>>(), &pods);
    let query = knarr_api_core::encoded(&shown);
    let mut others = cluster.items(&format!("{}?labelSelector={query}&limit=10", PODS.path("")));
    let other = others.find(|pod| text(pod, "/metadata/namespace") != namespace).map(|tree| {
        let pod = Object::of(PODS, tree);
        let place = pod.namespace();
        pod.finding(&format!("has them, but a Service cannot select Pods in namespace {place}"))
    });
    finding
        .because(closest)
        .because(other)
        .remedy("make spec.selector match the labels of the Pods")
}

/// A Service port whose target is not among the ports of its Pods.
///
/// A process can listen on a port that its container does not declare. A port number is therefore
/// judged only for Pods that declare or probe some port.
fn wrong_target(port: &Value, pods: &[Object<'_>]) -> Option<Finding> {
    let (target, protocol) = (ports::target(port), ports::protocol(port));
    let lacks = |pod: &&Object<'_>| {
        let mut declared = ports::declared(pod.at("/spec")).peekable();
        let probed = if target.is_number() { ports::probed(pod) } else { Vec::new() };
        let is_known = target.is_string() || declared.peek().is_some() || !probed.is_empty();
        is_known
            && !declared.any(|own| ports::is(own, target) && ports::protocol(own) == protocol)
            && !(protocol == "TCP" && probed.contains(&target))
    };
    let lacking: Vec<&Object<'_>> = pods.iter().filter(lacks).collect();
    let first = lacking.first()?;
    let declared: Vec<&Value> = ports::declared(first.at("/spec")).collect();
    let has = match declared.is_empty() {
        true => format!(
            "is probed on port {}",
            some(ports::probed(first).into_iter().map(ports::shown))
        ),
        false => format!("declares {}", ports::list(&declared)),
    };
    let has = (!declared.is_empty() || target.is_number()).then(|| first.finding(&has));
    if lacking.len() < pods.len() {
        let names = some(lacking.iter().map(|pod| pod.id()));
        let why = format!("its selector also matches Pods without targetPort {target}: {names}");
        return Some(Finding::new(why).because(has).remedy("make spec.selector more specific"));
    }
    if let Some(own) = declared.iter().find(|own| ports::is(own, target)) {
        let (number, own) = (&port["port"], ports::protocol(own));
        let why = format!("port {number} has protocol {protocol}, but its Pods declare {own}");
        return Some(Finding::new(why).remedy(format!("set protocol: {own}")));
    }
    let finding = Finding::new(match target {
        Value::String(name) => format!("targetPort {name:?} matches no named port of its Pods"),
        _ => {
            format!("port {} has targetPort {target}, which its Pods do not declare", port["port"])
        }
    });
    let names: Vec<&str> = declared.iter().filter_map(|own| own["name"].as_str()).collect();
    let near = target.as_str().and_then(|name| alternatives(name, &names, "their port names are"));
    Some(finding.because(near.or(has)).remedy("set targetPort to the port that the Pods listen on"))
}

fn without_selector(service: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    if service.namespace() == "kube-system" && BUILT_IN.contains(&service.name()) {
        return None;
    }
    let mut slices = cluster.listed(Services::SLICES, service.namespace())?;
    slices.retain(|slice| slice.text(SERVICE_NAME) == service.name() && has_ready(slice));
    if slices.is_empty() && (service.namespace(), service.name()) == ("default", "kubernetes") {
        let finding = service.finding("has no endpoints: Pods cannot reach the API server");
        return Some(finding.remedy("do not give --bind-address a loopback address"));
    }
    if slices.is_empty() {
        let finding =
            service.finding("has no selector, and no EndpointSlice lists ready endpoints");
        return Some(finding.remedy(
            "set spec.selector, or add an EndpointSlice with the label kubernetes.io/service-name",
        ));
    }
    let names = slices.iter().flat_map(|slice| slice.list("/ports")).map(|it| text(it, "/name"));
    let names: Vec<&str> = names.collect();
    let unmatched =
        service.list("/spec/ports").filter(|port| !names.contains(&text(port, "/name")));
    let causes = unmatched.map(|port| {
        let (number, name) = (&port["port"], text(port, "/name"));
        Finding::new(format!(
            "port {number} is named {name:?}, but its EndpointSlices have {names:?}"
        ))
        .remedy("give the ports the same name")
    });
    service.finding("has a port without endpoints").because(causes).if_caused()
}

fn has_ready(slice: &Object<'_>) -> bool {
    slice.list("/endpoints").any(|endpoint| endpoint["conditions"]["ready"] != false)
}

fn external_name(service: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let host = service.text("/spec/externalName");
    let cause = match host.split('.').collect::<Vec<_>>()[..] {
        _ if host.parse::<core::net::IpAddr>().is_ok() => Some(
            Finding::new(format!(
                "externalName {host} is an IP address, but is used as a DNS name"
            ))
            .remedy("use a Service without a selector, and an EndpointSlice with the address"),
        ),
        [name, namespace, "svc", _, ..] => {
            dangling("externalName", SERVICES, namespace, name, cluster)
        }
        [_] | [_, _, "svc"] => Some(
            Finding::new(format!("externalName {host} is not a fully qualified name"))
                .remedy("for a Service, use NAME.NAMESPACE.svc.cluster.local"),
        ),
        _ => None,
    };
    service.finding("does not resolve").because(cause).if_caused()
}

/// Why a port of a Service, given by number or name, does not work as the backend of `user`.
pub(crate) fn backend(
    user: &str,
    namespace: &str,
    name: &str,
    port: &Value,
    cluster: &Snapshot,
) -> Option<Finding> {
    let Some(service) = cluster.find(SERVICES, namespace, name) else {
        return dangling(user, SERVICES, namespace, name, cluster);
    };
    let all: Vec<&Value> = service.list("/spec/ports").collect();
    let found = all.iter().find(|it| it["port"] == *port || it["name"] == *port);
    if found.is_some() || port.is_null() || service.text("/spec/type") == "ExternalName" {
        let port = found.copied().unwrap_or(&Value::Null);
        // One ready Pod serves the requests, whatever the others do.
        let is_served = |it: &Finding| it.text.ends_with(" Pods ready");
        return delivery(&service, port, cluster).filter(|it| !is_served(it));
    }
    let (shown, id, known) = (ports::shown(port), service.id(), ports::summary(&all));
    let finding = Finding::new(format!("{user} refers to port {shown}, which {id} lacks: {known}"));
    Some(finding.remedy(match all.iter().find(|it| it["targetPort"] == *port) {
        Some(meant) => format!("use the Service's port {}, not its targetPort", meant["port"]),
        None => "use one of the Service's ports".into(),
    }))
}

pub(crate) fn endpoints(endpoints: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let has_ready = endpoints.list("/subsets").any(|subset| subset["addresses"][0].is_object());
    of_service(endpoints, endpoints.name(), has_ready, cluster)
}

pub(crate) fn endpoint_slice(slice: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    if slice.text(SERVICE_NAME).is_empty() && slice.labels()[PEERS].is_null() {
        let finding = slice.finding("belongs to no Service");
        return Some(finding.remedy("set the label kubernetes.io/service-name"));
    }
    of_service(slice, slice.text(SERVICE_NAME), has_ready(slice), cluster)
}

/// Explains Endpoints or an EndpointSlice by its Service.
fn of_service(
    object: &Object<'_>,
    name: &str,
    has_ready: bool,
    cluster: &Snapshot,
) -> Option<Finding> {
    let cause = backend("it", object.namespace(), name, &Value::Null, cluster);
    match has_ready {
        true => object.finding("belongs to a Service with problems").because(cause).if_caused(),
        false => Some(object.finding("has no ready addresses").because(cause)),
    }
}
