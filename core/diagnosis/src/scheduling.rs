//! Explains why a Pod is unschedulable, using the scheduler's own plugins.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_scheduler_core::{
    Configuration, DEFAULT_SCHEDULER, Kind, NodeObjections, Objection, Scheduler,
};
use serde_json::Value;

use crate::volumes;
use crate::{Answer, Finding, Object, Snapshot, text};

/// Why a Pod has no node yet.
pub(crate) fn explain(pod: &Object<'_>, cluster: &Snapshot) -> Finding {
    let gates: Vec<&str> =
        pod.list("/spec/schedulingGates").map(|gate| text(gate, "/name")).collect();
    if !gates.is_empty() {
        let why = format!("is held back by scheduling gates: {}", gates.join(", "));
        return pod.finding(&why).remedy("wait for the controller that set each gate to remove it");
    }
    let finding = pod.finding("is not scheduled");
    let scheduler = pod.text("/spec/schedulerName");
    if !matches!(scheduler, "" | DEFAULT_SCHEDULER) && pod.condition("PodScheduled").is_none() {
        let why =
            format!("it is waiting for the scheduler {scheduler:?}, which has not processed it");
        return finding.because([Finding::new(why)]);
    }
    let claims = volumes::unbound_claims(pod, cluster);
    if !claims.is_empty() {
        return finding.because(claims);
    }
    // Who may not see the nodes has what the scheduler said.
    let Some(mut model) = scheduler_of(cluster) else {
        let told =
            pod.condition_is("PodScheduled", "False").unwrap_or("no scheduler has processed it");
        return finding.because([Finding::new(told)]);
    };
    match model.objections(pod.tree.to_string().as_bytes()) {
        Err(why) => finding.because([Finding::new(why)]),
        Ok(nodes) if nodes.is_empty() => finding.because([Finding::new("there are no nodes")]),
        Ok(nodes) => by_nodes(pod, finding, &nodes),
    }
}

/// A scheduler that knows the cluster; `None` when something of it may not be read, or is not yet.
fn scheduler_of(cluster: &Snapshot) -> Option<Scheduler> {
    let mut model = Scheduler::new(Configuration::default(), 0);
    let mut complete = true;
    for kind in Kind::ALL {
        let path = kind.resource().path("");
        complete &= matches!(cluster.read(&path), Some(Answer::Found(_)));
        cluster
            .items(&path)
            .for_each(|tree| model.handle_put(kind, tree.to_string().as_bytes(), 0));
    }
    complete.then_some(model)
}

fn by_nodes(pod: &Object<'_>, finding: Finding, nodes: &[NodeObjections]) -> Finding {
    if let Some(free) = nodes.iter().find(|node| node.objections.is_empty()) {
        let why = format!("it fits node/{} now and should be scheduled soon", free.node);
        return finding.because([Finding::new(why)]);
    }
    let mut groups: BTreeMap<&[Objection], Vec<&str>> = BTreeMap::new();
    for node in nodes {
        groups.entry(&node.objections).or_default().push(&node.node);
    }
    let mut groups: Vec<_> = groups.into_iter().collect();
    // The one where least is to be changed comes first.
    groups.sort_by_key(|(objections, nodes)| (objections.len(), core::cmp::Reverse(nodes.len())));
    let remedies: Vec<String> =
        groups[0].0.iter().map(|objection| remedy(pod, objection, groups[0].1[0])).collect();
    let causes = groups.iter().map(|(objections, nodes)| {
        let who = match nodes[..] {
            [one] => format!("node/{one}"),
            _ => format!("{} nodes", nodes.len()),
        };
        let why: Vec<String> = objections.iter().map(|it| sentence(pod, it)).collect();
        Finding::new(format!("{who}: {}", why.join("; ")))
    });
    remedies.into_iter().fold(finding.because(causes), Finding::remedy)
}

fn sentence(pod: &Object<'_>, objection: &Objection) -> String {
    match objection {
        Objection::Insufficient { resource, missing } if resource == "pods" => {
            format!("is at its Pod limit ({missing} too many)")
        }
        Objection::Insufficient { resource, missing } => format!("{missing} {resource} short"),
        Objection::UntoleratedTaint(taint) => format!("taint {taint} is not tolerated"),
        Objection::Rejection { plugin: "NodeUnschedulable", .. } => "cordoned".into(),
        Objection::Rejection { plugin: "NodeAffinity", reason } => match selector(pod) {
            Some(labels) => format!("labels do not match {labels}"),
            None => reason.trim_start_matches("node(s) ").to_string(),
        },
        Objection::Rejection { reason, .. } => {
            reason.strip_prefix("node(s) ").unwrap_or(reason).to_string()
        }
    }
}

/// The smallest change that takes an objection away.
fn remedy(pod: &Object<'_>, objection: &Objection, node: &str) -> String {
    match objection {
        Objection::Insufficient { resource, missing } => {
            format!("request {missing} {resource} less, or free that much on node/{node}")
        }
        Objection::UntoleratedTaint(taint) => {
            format!("tolerate the taint, or remove it: kubectl taint node {node} {taint}-")
        }
        Objection::Rejection { plugin: "NodeUnschedulable", .. } => {
            format!("kubectl uncordon {node}")
        }
        Objection::Rejection { plugin: "NodeAffinity", .. } => match selector(pod) {
            Some(labels) => format!("kubectl label node {node} {labels}"),
            None => format!("change the Pod's nodeAffinity, or the labels of node/{node}"),
        },
        Objection::Rejection { plugin, .. } => {
            format!("change the fields that {plugin} checks, in this Pod or those on node/{node}")
        }
    }
}

/// The labels that a Pod asks for, if that is all it asks for.
fn selector(pod: &Object<'_>) -> Option<String> {
    let selector = pod.tree.pointer("/spec/nodeSelector").and_then(Value::as_object)?;
    pod.tree.pointer("/spec/affinity/nodeAffinity").is_none().then_some(())?;
    let labels =
        selector.iter().map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or("")));
    Some(labels.collect::<Vec<_>>().join(" "))
}
