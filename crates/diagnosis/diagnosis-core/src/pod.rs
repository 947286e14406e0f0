//! Explains why a Pod is not running, not Ready, or not working although it is Ready.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_views_core::{ConditionStatus, Event, PodPhase, RestartPolicy};

use crate::container::{self, Container};
use crate::object::non_empty;
use crate::{
    Code, Finding, NODES, Object, Reference, SERVICE_ACCOUNTS, Snapshot, conditions, copies,
    dependencies, events, facts, inspection, intent, logs, network_policy, passed_over_volumes,
    pod_cidr, quantities, rbac, references, rollouts, scheduling, volumes,
};

/// The reasons of Events about the steps before a container is created.
const SETUP_FAILURES: &[&str] = &[
    "FailedMount",
    "FailedAttachVolume",
    "FailedCreatePodSandBox",
    "FailedPrepareDynamicResources",
];

/// How the kubelet's message begins when it stops or holds the writers of an overgrown volume.
const OVERGROWN: &str = "The node's disk is low, and a volume exceeds its claim";

pub(crate) fn is_ready(pod: &Object<'_>) -> bool {
    pod.as_pod().is_ready()
}

/// Whether a Pod has neither ended nor been deleted.
pub(crate) fn is_active(pod: &Object<'_>) -> bool {
    !pod.is_deleting() && !pod.as_pod().has_ended()
}

/// The problem of a Pod. Its objects are the Pod, and its controller if it has one.
pub(crate) fn explain(pod: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let mut finding = problem(pod, cluster)?;
    // The finding of an unready Pod stays, as the cause of its owner's missing replica.
    if is_ready(pod) {
        finding = intent::without_intended(pod, finding, cluster)?;
    }

    let (kind, name) = (pod.controller().kind(), pod.controller().name());
    let owner =
        (!name.is_empty()).then(|| Reference::new(&kind.to_lowercase(), pod.namespace(), name));
    finding.objects.extend(owner);
    Some(finding)
}

fn problem(pod: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let spec = pod.as_pod().spec();
    let mut finding = match pod.as_pod().status().phase() {
        PodPhase::Succeeded => return None,
        PodPhase::Failed => failed(pod, cluster),
        _ if spec.node_name().is_empty() => scheduling::explain(pod, cluster),
        _ if is_ready(pod) => return impaired(pod, cluster),
        _ => match unreachable_node(pod, cluster) {
            Some(node) => pod
                .finding(Code::PodNotReady, "is not Ready")
                .because([node])
                .because(copies::of_stranded_pod(pod, cluster)),
            None => {
                let finding = pod.finding(Code::PodNotReady, "is not Ready");
                rollouts::unready(pod, finding.because(on_node(pod, cluster)), cluster)
            }
        },
    };

    for cause in &mut finding.causes {
        let remedy = volumes::host_path_remedy(pod, cause, cluster);
        cause.remedies.extend(remedy);
    }

    let quantity_typos = quantities::of_pod(spec);
    if !quantity_typos.is_empty() {
        // A mistyped quantity is the real cause, so the remedies for the symptom would mislead.
        finding.remedies.clear();
        finding.causes.splice(..0, quantity_typos);
    }

    // A StatefulSet replaces a failed Pod by itself.
    Some(if is_active(pod) { rollouts::outdated(pod, finding, cluster) } else { finding })
}

/// At most `count` Pods of each controller. Replicas share their problems.
pub(crate) fn sample<'a>(pods: &[Object<'a>], count: usize) -> Vec<Object<'a>> {
    let mut seen = BTreeMap::<&str, usize>::new();
    let is_wanted = |pod: &Object<'a>| {
        let number = seen
            .entry(pod.controller().uid().and_then(non_empty).unwrap_or(pod.name()))
            .or_default();
        *number += 1;
        *number <= count
    };
    pods.iter().copied().filter(is_wanted).collect()
}

/// Whether a Pod's status shows no problem.
pub(crate) fn looks_healthy(pod: &Object<'_>, cluster: &Snapshot) -> bool {
    is_ready(pod)
        && !pod.is_deleting()
        && disruptions(pod).is_empty()
        && !container::all(pod).any(|it| it.has_restarted(cluster))
}

fn disruptions(pod: &Object<'_>) -> Vec<Finding> {
    let kinds = ["PodResizePending", "DisruptionTarget"].into_iter();
    kinds.filter_map(|kind| conditions::with_status(pod, kind, ConditionStatus::True)).collect()
}

/// The findings of some containers. The Pod's facts go to the first that fails, or else runs.
fn of_containers(containers: &[Container<'_>], cluster: &Snapshot) -> Vec<Finding> {
    let works = |it: &Container<'_>| it.status.ready() && !it.has_restarted(cluster);
    let started =
        containers.iter().filter(|it| it.has_run() && !(it.is_init && it.has_completed()));
    let first = started.min_by_key(|it| works(it)).map(Container::name);
    containers.iter().filter_map(|it| it.explain(first == Some(it.name()), cluster)).collect()
}

/// The problems of a Ready Pod.
fn impaired(pod: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let containers: Vec<Container<'_>> = container::all(pod).collect();
    let mut causes = of_containers(&containers, cluster);
    // A Ready Pod that has tried no lookup may need none. The policy's own answer still warns.
    let is_needed =
        |it: &Finding| !it.is_suspicion || facts::of_pod(pod, cluster).dropped.is_none();
    causes.extend(network_policy::blocked_dns(pod, cluster).filter(is_needed));
    causes.extend(disruptions(pod));
    causes.extend(pod_cidr::of_pod(pod, cluster));
    causes.extend(inspection::of_pod(pod, cluster));
    causes.extend(passed_over_volumes::of_pod(pod, cluster));

    let summary = if containers.iter().any(|it| it.has_restarted(cluster)) {
        "is Ready, but has restarted recently"
    } else if causes.iter().all(|it| it.is_suspicion) {
        "is Ready"
    } else {
        "is Ready, but has problems"
    };
    pod.finding(Code::PodImpaired, summary).because(causes).if_caused()
}

/// Why a Pod has failed: by the node's decision, or by its containers.
fn failed(pod: &Object<'_>, cluster: &Snapshot) -> Finding {
    let finding = pod.finding(Code::PodFailed, "has failed");
    let status = pod.as_pod().status();
    let reason = status.reason();
    let message = status.message();
    let cause = |code| Finding::new(code, format!("{reason}: {message}"));

    finding.because(match reason {
        "" => {
            let ended: Vec<_> = container::all(pod).filter(|it| !it.has_completed()).collect();
            [of_containers(&ended, cluster), environment_problems(pod, cluster)].concat()
        }
        "DeadlineExceeded" => {
            let seconds = pod.as_pod().spec().active_deadline_seconds().unwrap_or_default();
            let remedy = format!("raise activeDeadlineSeconds, which is {seconds}");
            [cause(Code::DeadlineExceeded).remedy(remedy)].into()
        }
        "Evicted" if message.contains(OVERGROWN) => [overgrown_volume(message)].into(),
        "Evicted" if logs::mentions(message, &["exceeds the", "exceeded its"]) => {
            let remedy = "raise that sizeLimit or ephemeral-storage limit, or write less: \
                          logs and the container's own files count too";
            [cause(Code::Evicted).remedy(remedy)].into()
        }
        "Evicted" => [cause(Code::Evicted)].into(),
        _ => [cause(Code::PodTerminated)].into(),
    })
}

/// The kubelet's message has the remedy after a semicolon.
fn overgrown_volume(message: &str) -> Finding {
    let message = &message[message.find(OVERGROWN).unwrap_or(0)..];
    match message.split_once("; ") {
        Some((cause, remedy)) => Finding::new(Code::VolumeOvergrown, cause).remedy(remedy),
        None => Finding::new(Code::VolumeOvergrown, message),
    }
}

fn unreachable_node(pod: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let name = pod.as_pod().spec().node_name();
    if let Some(missing) = references::missing(NODES, "", name, cluster) {
        return Some(missing.remedy("correct or remove spec.nodeName"));
    }
    let node = Object::new("node", cluster.object(NODES, &ObjectKey::new("", name))?);
    node.condition_is("Ready", ConditionStatus::Unknown)?;
    Some(
        node.finding(Code::NodeUnreachable, "is unreachable")
            .remedy(format!("knarr why node/{name}")),
    )
}

/// The reasons that a Pod on a working node is not Ready.
fn on_node(pod: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let mut containers: Vec<Container<'_>> = container::all(pod).collect();
    let is_waiting = containers.is_empty() || containers.iter().any(Container::is_waiting);
    let spec = pod.as_pod().spec();
    let mut causes = match is_waiting {
        true => dependencies::of_containers(spec, pod.namespace(), cluster),
        false => Vec::new(),
    };

    // The kubelet's message about a missing object says less than the causes above.
    if !causes.is_empty() {
        containers.retain(|it| !it.is_misconfigured());
    }
    causes.extend(of_containers(&containers, cluster));
    causes.extend(outlived(pod, &containers));

    if containers.iter().any(Container::has_run) {
        causes.extend(environment_problems(pod, cluster));
    }
    if causes.iter().all(|it| it.is_suspicion) && is_waiting {
        causes.extend(volumes::of_pod(pod, cluster));
        causes.extend(starting(pod, cluster));
    }

    let gates = spec.readiness_gates().map(|gate| gate.condition_type());
    let unmet = gates.filter(|gate| pod.condition_is(gate, ConditionStatus::True).is_none());
    causes.extend(unmet.map(|gate| {
        Finding::new(
            Code::ReadinessGateUnmet,
            format!("its readiness gate {gate:?} is not met: the gate's controller has to set it"),
        )
    }));

    if causes.is_empty() {
        causes.extend(conditions::with_status(pod, "Ready", ConditionStatus::False));
    }
    causes
}

/// Problems with the network or its permissions that may be why a Pod's programs fail.
fn environment_problems(pod: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let mut causes = Vec::from_iter(network_policy::blocked_dns(pod, cluster));
    causes.extend(inspection::of_pod(pod, cluster));
    causes.extend(passed_over_volumes::of_pod(pod, cluster));

    let name = pod.as_pod().spec().service_account_name();
    if let Some(account) = cluster.find(SERVICE_ACCOUNTS, pod.namespace(), name) {
        // The Pod may never call the API. A logged denial has its own finding.
        let mut bindings = rbac::bindings_of(&account, cluster);
        bindings.iter_mut().for_each(intent::demote);
        causes.extend(
            account
                .finding(Code::Misconfigured, "may lack permissions")
                .because(bindings)
                .if_caused(),
        );
    }
    causes
}

/// The pending setup step of a Pod whose containers have not been created.
fn starting(pod: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let is_step = |event: &Event<'_>| {
        let reason = event.reason();
        SETUP_FAILURES.contains(&reason) || ["Pulling", "PullProgress", "Pulled"].contains(&reason)
    };
    let last = events::about(pod, cluster).into_iter().find(is_step);

    match last.map(|event| (event.reason(), event.message())) {
        Some(("Pulling" | "PullProgress", message)) => {
            let pull = Finding::new(Code::ImagePulling, "an image is still being pulled")
                .because([Finding::detail(message)]);
            [pull.remedy("wait, or check that the node can reach the registry")].into()
        }
        Some((_, message)) if message.contains("hostPath type check failed") => {
            let remedy = "correct the volume's path or type: Directory, File, Socket, or one that \
                creates it";
            [Finding::new(Code::PodSetupFailed, message).remedy(remedy)].into()
        }
        Some((_, message)) if message.contains(OVERGROWN) => [overgrown_volume(message)].into(),
        Some((reason, message)) if reason != "Pulled" => {
            [Finding::new(Code::PodSetupFailed, message)].into()
        }
        _ => {
            let node = pod.as_pod().spec().node_name();
            let creating = Finding::new(
                Code::ContainersNotStarted,
                format!("node/{node} has not started its containers yet"),
            );
            [creating.because(blocking_hook(pod)).because(events::warnings(pod, cluster))].into()
        }
    }
}

/// A container counts as being created until its `postStart` hook returns.
fn blocking_hook(pod: &Object<'_>) -> Option<Finding> {
    let mut waiting = container::all(pod).filter(Container::is_waiting);
    let title = waiting.find(|it| it.spec.lifecycle().post_start().is_set())?.title();
    let why = format!("{title} does not count as running until its postStart hook returns");
    let remedy = "make the hook end: it must not run forever, or wait for the Pod to be Ready";
    Some(Finding::new(Code::HookFailed, why).suspicion().remedy(remedy))
}

/// A container that blocks the Pod's completion by running on after another has finished.
fn outlived(pod: &Object<'_>, containers: &[Container<'_>]) -> Option<Finding> {
    let regular = || containers.iter().filter(|it| !it.is_init);
    let is_batch = matches!(
        pod.as_pod().spec().restart_policy(),
        RestartPolicy::Never | RestartPolicy::OnFailure
    );
    let done = regular().find(|it| is_batch && it.has_completed())?.name();
    let running = regular().find(|it| it.is_running())?.name();
    let why = format!("container {done} has completed, but container {running} is still running");
    Some(Finding::new(Code::SidecarBlocksCompletion, why).remedy(format!(
        "if {running} is a sidecar, move it to initContainers with restartPolicy: Always"
    )))
}
