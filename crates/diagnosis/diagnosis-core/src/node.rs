//! Explains Nodes, their RuntimeClasses, and Leases.

use alloc::format;
use alloc::vec::Vec;
use core::net::IpAddr;

use jiff::SignedDuration;
use knarr_api_core::{LabelSelector, ObjectKey, Resource};
use knarr_views_core::ConditionStatus;

use crate::object::{non_empty, shown_time};
use crate::references::alternatives;
use crate::snapshot::Unknown;
use crate::{
    Answer, Code, FACTS, Finding, NODES, Object, Snapshot, announcers, conditions, disruption,
    events, labels, node_paths, quantities,
};

pub(crate) const RUNTIME_CLASSES: Resource = Resource::new("node.k8s.io/v1", "runtimeclasses");
const NODE_METRICS: Resource = Resource::new("metrics.k8s.io/v1beta1", "nodes");
const SATURATED_PERCENT: i64 = 90;
/// Words in the condition types of node-problem-detector. Other agents add informational types.
const FAULTS: [&str; 4] = ["Corrupt", "Deadlock", "Frequent", "Readonly"];
/// The reasons of Events about the faults of a host that no condition shows.
const HOST_FAULTS: [&str; 7] = [
    "BridgeNetfilterUnavailable",
    "ConntrackTableSmall",
    "HostFirewallBlocksPods",
    "HostNetworkRestoreFailed",
    "HostNetworkSetupFailed",
    "PathProbeFailed",
    "ShutdownDelayLimited",
];

/// The Node of a server, where the gateway runs; or else any Node.
pub(crate) fn server(cluster: &Snapshot) -> Result<Object<'_>, Unknown> {
    let queries = ["labelSelector=node-role.kubernetes.io%2Fcontrol-plane&limit=1", "limit=1"];
    for query in queries {
        if let Some(node) =
            cluster.try_read(&format!("{}?{query}", NODES.path("")))?["items"].get(0)
        {
            return Ok(Object::of(NODES, node));
        }
    }
    Err(Unknown::Because("the cluster has no nodes".into()))
}

pub(crate) fn addresses(node: &Object<'_>) -> Vec<IpAddr> {
    node.as_node().status().addresses().filter_map(|it| it.address().parse().ok()).collect()
}

/// Why a node takes no Pods, or is unreachable.
pub(crate) fn explain(node: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let remedy = "check that the machine is up, reaches the API server, and runs `knarr agent`";
    let readiness = match node.condition("Ready") {
        None => Some(
            Finding::new(Code::NodeUnreachable, "no kubelet has posted its status").remedy(remedy),
        ),
        Some(readiness) if readiness.status() == ConditionStatus::Unknown => {
            let since = shown_time(readiness.last_transition_time());
            let message = format!("its kubelet stopped posting status; unreachable since {since}");
            Some(Finding::new(Code::NodeUnreachable, message).remedy(remedy))
        }
        Some(_) => node
            .condition_is("Ready", ConditionStatus::False)
            .map(|it| Finding::new(Code::NodeNotReady, it)),
    };

    // Upstream's other conditions and those of node-problem-detector are problems when true.
    let problems = node.conditions().filter(|it| {
        let kind = it.type_();
        it.status() == ConditionStatus::True && !kind.ends_with("Ready") && kind != "EtcdIsVoter"
    });
    let pressure = problems.map(|it| {
        let kind = it.type_();
        let is_fault =
            conditions::is_negative(kind) || FAULTS.iter().any(|word| kind.contains(word));
        let finding = Finding::new(Code::NodePressure, format!("{kind}: {}", it.message()));
        match kind {
            "DiskPressure" => finding.remedy(
                "free space on the node, which evicts Pods only if that helps: see `knarr images \
                 prune`, and the sizes of its local volumes",
            ),
            _ => finding.suspicion_if(!is_fault),
        }
    });

    // The report of a node that is not Ready may be old.
    let failed_sessions =
        if readiness.is_none() { announcers::failed_sessions(node, cluster) } else { Vec::new() };
    let load = if readiness.is_none() { saturation(node.name(), cluster) } else { None };
    node.finding(Code::NodeUnavailable, "is not fully available for Pods")
        .because(readiness)
        .because(pressure)
        .because(node_paths::of_node(node, cluster))
        .because(failed_sessions)
        .because(cordon(node, cluster))
        .because(load)
        .if_caused()
}

/// The faults that a node has recently reported about its host. They are suspicions, because an
/// Event outlasts its cause.
pub(crate) fn host_faults(resource: &str, node: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    if resource != NODES.plural {
        return Vec::new();
    }
    events::node_warnings(node, &HOST_FAULTS, cluster).into_iter().map(Finding::suspicion).collect()
}

/// A cordon, and the Pods that keep the node from being drained.
fn cordon(node: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    if !node.as_node().spec().unschedulable() {
        return Vec::new();
    }

    let message = "it is cordoned: new Pods are not scheduled to it";
    let mut findings = disruption::undrainable(node, cluster);
    if findings.is_empty() {
        let remedy = format!("kubectl uncordon {}", node.name());
        findings.push(Finding::new(Code::NodeCordoned, message).remedy(remedy));
    } else {
        findings.insert(0, Finding::new(Code::NodeCordoned, message).suspicion());
    }
    findings
}

/// The suspicion that a node is too busy to answer in time, if its metrics can be read.
pub(crate) fn saturation(name: &str, cluster: &Snapshot) -> Option<Finding> {
    if !cluster.has_nodes || name.is_empty() {
        return None;
    }

    let path = NODE_METRICS.object_path(&ObjectKey::new("", name), "");
    let Answer::Found(metrics) = cluster.peek(&format!("{FACTS}{path}"))? else { return None };
    let used = quantities::parse(&metrics["usage"]["cpu"])?.milli_value();
    let node = cluster.find(NODES, "", name)?;
    let capacity = quantities::parse(&node.as_node().status().capacity()["cpu"])?.milli_value();

    let percent = used.saturating_mul(100).checked_div(capacity)?.min(100);
    (percent >= SATURATED_PERCENT).then(|| {
        let message = format!("uses {percent} % of its CPU, which can delay probes and requests");
        let finding = node.finding(Code::NodeSaturated, &message).suspicion();
        finding.remedy("kubectl top pods -A --sort-by=cpu")
    })
}

pub(crate) fn runtime_class(class: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let selector = class.as_runtime_class().scheduling().node_selector();
    let wanted = LabelSelector::from_map(selector);
    let mut nodes = cluster.listed(NODES, "")?;
    nodes.retain(|node| wanted.matches(node.labels()));

    let handlers = nodes.iter().flat_map(|node| node.as_node().status().runtime_handlers());
    let mut handlers: Vec<&str> = handlers.map(|handler| handler.name()).collect();
    let is_reported = !handlers.is_empty();
    handlers.retain(|name| !name.is_empty());
    handlers.sort_unstable();
    handlers.dedup();

    let handler = class.as_runtime_class().handler();
    let cause = if nodes.is_empty() && !wanted.is_empty() {
        Finding::new(
            Code::SelectorMatchesNothing,
            format!("no node has the labels {}", labels::of_map(selector)),
        )
    } else if is_reported && !handlers.contains(&handler) {
        Finding::new(
            Code::RuntimeHandlerMissing,
            format!("no node has the runtime handler {handler:?}"),
        )
        .because(alternatives(handler, &handlers, "the nodes have"))
    } else {
        return None;
    };
    Some(class.finding(Code::Misconfigured, "cannot run Pods").because([cause]))
}

pub(crate) fn lease(lease: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let spec = lease.as_lease().spec();
    let holder = spec.holder_identity().and_then(non_empty)?;
    let renewed = spec.renew_time()?;
    let duration = SignedDuration::from_secs(spec.lease_duration_seconds()?);
    (cluster.now.duration_since(renewed) > duration).then(|| {
        let why = format!("its holder {holder} last renewed it at {renewed}");
        let cause = Finding::new(Code::LeaseNotRenewed, why)
            .remedy("check that the holder is running, and its clock");
        lease.finding(Code::NotReady, "has expired").because([cause])
    })
}
