//! Explains why a Pod is unschedulable, using the scheduler's own plugins.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::{Features, KubernetesVersion};
use knarr_scheduler_core::{
    Configuration, DEFAULT_SCHEDULER, Kind, NodeObjections, Objection, Scheduler,
};
use knarr_views_core::{self as views, ConditionStatus};

use crate::finding::{abbreviated_list, quoted};
use crate::object::{containers, metadata, pairs};
use crate::references::near_miss;
use crate::{
    Answer, Code, Finding, NODES, Object, PODS, Snapshot, copies, devices, labels, pod, ports,
    quantities, rollouts, text, volumes,
};

/// The prefix of the taints that stand for the conditions of a node.
pub(crate) const CONDITION_TAINTS: &str = "node.kubernetes.io/";

/// Why a Pod has no node yet.
pub(crate) fn explain(pod: &Object<'_>, cluster: &Snapshot) -> Finding {
    let spec = pod.as_pod().spec();
    let gates: Vec<&str> = spec.scheduling_gates().map(|gate| gate.name()).collect();
    if !gates.is_empty() {
        let message = format!("is held back by scheduling gates: {}", gates.join(", "));
        return pod
            .finding(Code::SchedulingGated, &message)
            .remedy("wait for the controller that set each gate to remove it");
    }

    let finding = pod.finding(Code::PodNotScheduled, "is not scheduled");
    let scheduler = spec.scheduler_name();
    if !matches!(scheduler, "" | DEFAULT_SCHEDULER) && pod.condition("PodScheduled").is_none() {
        let message =
            format!("it is waiting for the scheduler {scheduler:?}, which has not processed it");
        let remedy = "run that scheduler, or remove schedulerName";
        return finding.because([Finding::new(Code::ControllerMissing, message)]).remedy(remedy);
    }

    let mut claims = volumes::of_pod(pod, cluster);
    claims.extend(devices::of_pod(pod, cluster));
    if !claims.is_empty() {
        return finding.because(claims);
    }

    rollouts::unschedulable(pod, by_nodes(pod, finding, cluster), cluster)
}

/// Whether a Pod, or another of its controller, would fit a node if an old one were gone.
pub(crate) fn fits_without(pod: &Object<'_>, old: &Object<'_>, cluster: &Snapshot) -> bool {
    let owner = pod.controller().uid().unwrap_or_default();
    let cached = cluster.rollouts.borrow().get(owner).copied();
    let fits = cached.or_else(|| {
        let nodes = scheduler_of(&[*old], cluster)?.objections(pod.tree.to_string().as_bytes());
        Some(nodes.is_ok_and(|nodes| nodes.iter().any(|it| it.objections.is_empty())))
    });

    cluster.rollouts.borrow_mut().extend(fits.map(|fits| (owner.into(), fits)));
    fits == Some(true)
}

/// Adds to a finding why a Pod fits no node.
pub(crate) fn by_nodes(pod: &Object<'_>, finding: Finding, cluster: &Snapshot) -> Finding {
    // Without access to all nodes and Pods, use the scheduler's message.
    let Some(mut model) = cluster.scheduler.take().or_else(|| scheduler_of(&[], cluster)) else {
        let message = pod
            .condition_is("PodScheduled", ConditionStatus::False)
            .unwrap_or("no scheduler has processed it");
        return finding.because([Finding::detail(message)]);
    };

    let objections = model.objections(pod.tree.to_string().as_bytes());
    cluster.scheduler.replace(Some(model));

    match objections {
        Err(error) => finding.because([Finding::detail(error)]),
        Ok(nodes) if nodes.is_empty() => {
            finding.because([Finding::new(Code::NoNodes, "there are no nodes")])
        }
        Ok(nodes) => grouped(pod, finding, &nodes, cluster),
    }
}

/// A scheduler loaded with the cluster's state; `None` if a list is forbidden or not fetched yet.
fn scheduler_of(without: &[Object<'_>], cluster: &Snapshot) -> Option<Scheduler> {
    // Read Pods first: that list is the most likely to be forbidden, making the others useless.
    cluster.try_read(&PODS.path("")).ok()?;
    let features = features(cluster);
    let lists = Kind::ALL.map(|kind| cluster.read(&kind.resource().path("")));
    if !lists.iter().all(|list| matches!(list, Some(Answer::Found(_)))) {
        return None;
    }

    let features = features?;
    let mut configuration = Configuration::default();
    configuration.features = features;

    let mut model = Scheduler::new(configuration, 0);
    for kind in Kind::watched(features) {
        // A kind that is not in `Kind::ALL` is absent if its gate is disabled.
        let path = kind.resource().path("");
        cluster.try_read(&path).ok()?;

        for tree in cluster.items(&path) {
            if without.iter().all(|it| it.metadata().uid() != metadata(tree).uid()) {
                model.handle_put(kind, tree.to_string().as_bytes(), 0);
            }
        }
    }
    Some(model)
}

/// The default features of the newest version that is not newer than the API server.
fn features(cluster: &Snapshot) -> Option<Features> {
    let info = cluster.try_read("/version").ok()?;
    // Some providers append a `+`.
    let minor = text(info, "/minor").trim_end_matches('+').parse::<u32>().ok();

    let version = KubernetesVersion::ALL.into_iter().rfind(|it| Some(it.minor()) <= minor);
    Some(Features::of(version.unwrap_or_default()))
}

fn grouped(
    pod: &Object<'_>,
    finding: Finding,
    nodes: &[NodeObjections],
    cluster: &Snapshot,
) -> Finding {
    if let Some(free) = nodes.iter().find(|node| node.objections.is_empty()) {
        let message = format!("it fits node/{} now and should be scheduled soon", free.node);
        return finding.because([Finding::detail(message)]);
    }

    let groups = group_by_objections(nodes);
    let causes = groups.iter().enumerate().map(|(index, (objections, names))| {
        let is_closest = index == 0;
        let group_code = if is_closest { code(&objections[0]) } else { Code::Detail };
        Finding::new(group_code, describe_group(pod, objections, names))
    });

    // Hints and remedies are for one node of the first group.
    let (objections, closest_nodes) = &groups[0];
    let node = closest_nodes[0];
    let details = objections.iter().flat_map(|it| details(pod, it, node, cluster));
    let hints = details.map(|detail| Finding { code: Code::Hint, ..detail });

    let mut finding = finding.because(causes).because(hints);
    let is_kept_off_by_volumes =
        |it: &[Objection]| matches!(it, [Objection::Rejection { plugin: "VolumeBinding", .. }]);
    let target = groups.iter().find(|(objections, _)| is_kept_off_by_volumes(objections));
    let moving = target.and_then(|(_, nodes)| copies::move_remedy(pod, nodes[0], cluster));
    if moving.is_none() || !is_kept_off_by_volumes(objections) {
        for objection in objections.iter() {
            finding = finding.remedy(remedy(pod, objection, node));
        }
    }
    moving.into_iter().fold(finding, Finding::remedy)
}

/// The names of the nodes with each list of objections. The fewest objections come first: those
/// nodes need the smallest change.
fn group_by_objections(nodes: &[NodeObjections]) -> Vec<(&[Objection], Vec<&str>)> {
    let mut groups: BTreeMap<&[Objection], Vec<&str>> = BTreeMap::new();
    for node in nodes {
        groups.entry(&node.objections).or_default().push(&node.node);
    }

    let mut groups: Vec<_> = groups.into_iter().collect();
    groups.sort_by_key(|(objections, nodes)| (objections.len(), core::cmp::Reverse(nodes.len())));
    groups
}

fn describe_group(pod: &Object<'_>, objections: &[Objection], nodes: &[&str]) -> String {
    let subject = match nodes {
        [only] => format!("node/{only}"),
        _ => format!("{} nodes", nodes.len()),
    };
    let mut reasons: Vec<String> =
        objections.iter().map(|it| describe_objection(pod, it)).collect();
    reasons.dedup();
    format!("{subject}: {}", reasons.join("; "))
}

/// The fields and objects behind an objection of `node`.
fn details(
    pod: &Object<'_>,
    objection: &Objection,
    node: &str,
    cluster: &Snapshot,
) -> Vec<Finding> {
    let nodes: Vec<Object<'_>> = cluster.objects(NODES, "").collect();
    let spec = pod.as_pod().spec();
    let detail = match objection {
        Objection::Insufficient { resource, .. } => {
            capacity(resource, &nodes).or_else(|| largest_request(pod, resource, node, &nodes))
        }
        Objection::UntoleratedTaint(taint) => near_toleration(pod, taint),
        Objection::Rejection { plugin: "NodeAffinity", .. } => {
            let wanted: Vec<_> = pairs(spec.node_selector()).collect();
            let affinity = spec.affinity().node_affinity();
            let terms = affinity
                .required_during_scheduling_ignored_during_execution()
                .node_selector_terms()
                .map(labels::term_selector);
            let terms =
                terms.filter_map(|it| labels::unmatched("nodeAffinity", it, "node", &nodes));
            return labels::closest(&wanted, &nodes).into_iter().chain(terms).collect();
        }
        Objection::Rejection { plugin: "NodePorts", .. } => host_port(pod, node, cluster),
        Objection::Rejection { plugin: "InterPodAffinity", .. } => {
            return pod_affinity(pod, &nodes, cluster);
        }
        Objection::Rejection { plugin: "PodTopologySpread", .. } => {
            let constraints = spec.topology_spread_constraints();
            return constraints
                .filter_map(|it| unknown_topology(it.topology_key(), &nodes))
                .collect();
        }
        Objection::Rejection { .. } => None,
    };
    detail.into_iter().collect()
}

/// A resource that no node has at all.
fn capacity(resource: &str, nodes: &[Object<'_>]) -> Option<Finding> {
    let offers = nodes.iter().flat_map(|node| pairs(node.as_node().status().allocatable()));
    let names: Vec<&str> = offers.map(|(name, _)| name).collect();
    (!names.contains(&resource)).then(|| {
        let near = near_miss(resource, names.iter().copied());
        Finding::new(Code::Hint, format!("no node offers the resource {resource}"))
            .because(near.map(|near| Finding::new(Code::Hint, format!("did you mean {near}?"))))
            .remedy("remove the request, or install the device plugin that provides it")
    })
}

/// The container with the largest request for a resource, beside the size of a node.
fn largest_request(
    pod: &Object<'_>,
    resource: &str,
    node: &str,
    nodes: &[Object<'_>],
) -> Option<Finding> {
    let request = |container: views::Container<'_>| {
        quantities::parse(&container.resources().requests()[resource])
    };
    let largest = containers(pod.as_pod().spec()).max_by_key(|it| request(*it))?;
    let name = largest.name();
    let amount = request(largest)?;

    let node_status = nodes.iter().find(|it| it.name() == node)?.as_node().status();
    let allocatable = node_status.allocatable()[resource].as_str()?;
    let is_limit =
        largest.resources().limits()[resource] == largest.resources().requests()[resource];
    let note = if is_limit { ", as much as its limit, which is the default" } else { "" };

    Some(Finding::new(
        Code::Hint,
        format!(
            "container {name} requests {amount}{note}; node/{node} has {allocatable} for the \
             requests of all Pods, whatever they use"
        ),
    ))
}

/// A toleration that was probably meant for a taint, given as `KEY=VALUE:EFFECT`.
fn near_toleration(pod: &Object<'_>, taint: &str) -> Option<Finding> {
    let key = taint.split(['=', ':']).next().filter(|key| !key.starts_with(CONDITION_TAINTS))?;
    let is_near = |tolerated: &str| {
        tolerated == key || knarr_gostd_core::spelling::nearest(key, [tolerated]).is_some()
    };
    let toleration = pod.as_pod().spec().tolerations().find(|it| is_near(it.key()))?;

    let (key, value, effect) = (toleration.key(), toleration.value(), toleration.effect());
    Some(Finding::new(
        Code::Hint,
        format!("its toleration {key}={value}:{effect} does not match {taint}"),
    ))
}

/// The Pod on `node` that has one of this Pod's host ports.
fn host_port(pod: &Object<'_>, node: &str, cluster: &Snapshot) -> Option<Finding> {
    let of = |pod: &Object<'_>| -> Vec<i64> {
        ports::declared(pod.as_pod().spec())
            .map(|port| port.host_port())
            .filter(|port| *port != 0)
            .collect()
    };
    let others = cluster.objects(PODS, "").filter(|it| it.as_pod().spec().node_name() == node);
    others.filter(pod::is_active).find_map(|other| {
        let port = of(&other).into_iter().find(|port| of(pod).contains(port))?;
        let id = other.id();
        let namespace = other.namespace();
        Some(Finding::detail(format!("hostPort {port} is in use by {id} in namespace {namespace}")))
    })
}

fn pod_affinity(pod: &Object<'_>, nodes: &[Object<'_>], cluster: &Snapshot) -> Vec<Finding> {
    let mut others: Vec<Object<'_>> = cluster.objects(PODS, "").filter(pod::is_active).collect();
    others.retain(|it| {
        it.namespace() == pod.namespace() && !it.as_pod().spec().node_name().is_empty()
    });
    let affinity = pod.as_pod().spec().affinity();

    let mut findings = Vec::new();
    for term in affinity.pod_affinity().required_during_scheduling_ignored_during_execution() {
        let is_local = term.namespaces().is_empty() && !term.namespace_selector().is_set();
        if let Some(finding) = unknown_topology(term.topology_key(), nodes) {
            findings.push(finding);
        } else if is_local {
            findings.extend(labels::unmatched(
                "podAffinity",
                term.label_selector(),
                "Pod",
                &others,
            ));
        }
    }

    for term in affinity.pod_anti_affinity().required_during_scheduling_ignored_during_execution() {
        let names = abbreviated_list(
            labels::selected(term.label_selector(), &others).iter().map(Object::id),
        );
        if names.is_empty() {
            continue;
        }

        let key = term.topology_key();
        let message = format!("its required podAntiAffinity excludes the {key} of {names}");
        let remedy = "add nodes, run fewer replicas, or make the rule preferred";
        findings.push(Finding::detail(message).remedy(remedy));
    }
    findings
}

fn unknown_topology(key: &str, nodes: &[Object<'_>]) -> Option<Finding> {
    let is_unknown = nodes.iter().all(|node| node.labels()[key].is_null());
    is_unknown
        .then(|| Finding::detail(format!("no node has the label {key}, which is its topologyKey")))
}

fn code(objection: &Objection) -> Code {
    match objection {
        Objection::Insufficient { .. } => Code::InsufficientResources,
        Objection::UntoleratedTaint(_) => Code::UntoleratedTaint,
        Objection::Rejection { plugin: "NodeUnschedulable", .. } => Code::NodeCordoned,
        Objection::Rejection { plugin: "NodeAffinity", .. } => Code::NodeLabelsMismatch,
        Objection::Rejection { plugin: "NodePorts", .. } => Code::HostPortInUse,
        Objection::Rejection { .. } => Code::PlacementRule,
    }
}

fn describe_objection(pod: &Object<'_>, objection: &Objection) -> String {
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

/// The smallest change that resolves an objection.
fn remedy(pod: &Object<'_>, objection: &Objection, node: &str) -> String {
    match objection {
        Objection::Insufficient { resource, missing } => {
            format!("request {missing} {resource} less, or free that much on node/{node}")
        }
        Objection::UntoleratedTaint(taint) if taint.starts_with(CONDITION_TAINTS) => {
            format!("knarr why node/{node}")
        }
        Objection::UntoleratedTaint(taint) => {
            let taint = quoted(&format!("{taint}-"));
            format!("tolerate the taint, or remove it: kubectl taint node {node} {taint}")
        }
        Objection::Rejection { plugin: "NodeUnschedulable", .. } => {
            format!("kubectl uncordon {node}")
        }
        Objection::Rejection { plugin: "NodeAffinity", .. } => match selector(pod) {
            Some(labels) => format!("kubectl label node {node} {labels}"),
            None => format!("change the Pod's nodeAffinity, or the labels of node/{node}"),
        },
        Objection::Rejection { plugin: "NodePorts", .. } => {
            "use another hostPort, or a Service in its place".into()
        }
        Objection::Rejection { plugin, .. } => {
            format!("change the fields that {plugin} checks, in this Pod or those on node/{node}")
        }
    }
}

/// The Pod's `nodeSelector` as `KEY=VALUE` arguments; `None` if it also has node affinity.
fn selector(pod: &Object<'_>) -> Option<String> {
    let spec = pod.as_pod().spec();
    let selector = spec.node_selector();
    if selector.is_null() || spec.affinity().node_affinity().is_set() {
        return None;
    }
    let labels = pairs(selector).map(|(key, value)| quoted(&format!("{key}={value}")));
    Some(labels.collect::<Vec<_>>().join(" "))
}
