//! Pods, and the Pod templates of workloads.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::json::{elements, text};
use knarr_api_core::resources::{self, ResourceList};
use knarr_json_core::Value;

use crate::containers::{self, Owner};
use crate::fields::{is_set, plain, sorted, string};
use crate::page::{NAME, NAMESPACE, Page, Table};
use crate::{Outcome, volumes};

const GROUP_NAME: &str = "  PodGroupName:\t{podGroupName}";
const CONDITIONS: Table =
    Table { head: &["Conditions:", "  Type\tStatus"], row: "  {type} \t{status} " };

pub(crate) fn pod(page: &mut Page<'_>, pod: &Value) -> Outcome {
    let spec = &pod["spec"];
    let status = &pod["status"];

    let node = if is_set(&spec["nodeName"]) {
        "Node:\t{spec.nodeName@Node}/{status.hostIP}"
    } else {
        "Node:\t<none>"
    };
    page.header(
        pod,
        &[
            NAME,
            NAMESPACE,
            "?Priority:\t{spec.priority}",
            "?Priority Class Name:\t{spec.priorityClassName@scheduling.k8s.io/PriorityClass}",
            "?Runtime Class Name:\t{spec.runtimeClassName@node.k8s.io/RuntimeClass}",
            "?Service Account:\t{spec.serviceAccountName@ServiceAccount}",
            node,
            "?Start Time:\t{status.startTime:date}",
        ],
    );

    write_status(page, pod);
    page.controlled_by(pod);
    page.lines(status, &["?NominatedNodeName:\t{nominatedNodeName@Node}"]);

    page.section(&spec["resources"], &["Resources:"]);
    containers::resources(page, "  ", &spec["resources"]);
    containers::write(page, pod, Owner::Pod);

    readiness_gates(page, pod);
    page.table(&status["conditions"], &CONDITIONS);
    volumes::of_pod(page, spec, Owner::Pod);

    page.line(format!("QoS Class:\t{}", qos_class(pod)));
    placement(page, spec, Owner::Pod);
    spread_constraints(page, spec, Owner::Pod);
    page.section(&spec["schedulingGroup"], &["SchedulingGroup:", GROUP_NAME]);
    Ok(())
}

pub(crate) fn template(page: &mut Page<'_>, template: &Value) {
    let metadata = &template["metadata"];
    let spec = &template["spec"];

    page.line("Pod Template:");
    page.labels("  Labels", &metadata["labels"]);
    if is_set(&metadata["annotations"]) {
        page.annotations("  Annotations", &metadata["annotations"]);
    }

    page.lines(spec, &["?  Service Account:\t{serviceAccountName@ServiceAccount}"]);
    containers::write(page, template, Owner::Template);
    volumes::of_pod(page, spec, Owner::Template);

    spread_constraints(page, spec, Owner::Template);
    page.lines(
        spec,
        &["?  Priority Class Name:\t{priorityClassName@scheduling.k8s.io/PriorityClass}"],
    );
    placement(page, spec, Owner::Template);
    page.section(&spec["schedulingGroup"], &["  SchedulingGroup:", GROUP_NAME]);
}

fn write_status(page: &mut Page<'_>, pod: &Value) {
    let has_ended = matches!(text(pod, "/status/phase"), "Failed" | "Succeeded");
    if is_set(&pod["metadata"]["deletionTimestamp"]) && !has_ended {
        page.lines(
            &pod["metadata"],
            &[
                "Status:\tTerminating (lasts {deletionTimestamp:age})",
                "Termination Grace Period:\t{deletionGracePeriodSeconds|0}s",
            ],
        );
    } else {
        page.lines(pod, &["Status:\t{status.phase}"]);
    }

    page.lines(
        pod,
        &[
            "?Reason:\t{status.reason}",
            "?Message:\t{status.message}",
            "?SeccompProfile:\t{spec.securityContext.seccompProfile.type}",
            "?LocalhostProfile:\t{spec.securityContext.seccompProfile.localhostProfile}",
            "IP:\t{status.podIP}",
        ],
    );

    let addresses = &pod["status"]["podIPs"];
    page.line(if is_set(addresses) { "IPs:" } else { "IPs:\t<none>" });
    page.each(addresses, &["  IP:\t{ip}"]);
}

fn readiness_gates(page: &mut Page<'_>, pod: &Value) {
    let gates = &pod["spec"]["readinessGates"];
    if is_set(gates) {
        page.line("Readiness Gates:\n  Type\tStatus");
    }
    for gate in elements(gates).map(|gate| &gate["conditionType"]) {
        let mut conditions = elements(&pod["status"]["conditions"]);
        let condition = conditions.find(|condition| condition["type"] == *gate);
        let status = condition.map_or("<none>", |condition| string(&condition["status"]));
        page.line(format!("  {} \t{status} ", string(gate)));
    }
}

fn placement(page: &mut Page<'_>, spec: &Value, owner: Owner) {
    let indent = owner.indent();
    page.labels(&format!("{indent}Node-Selectors"), &spec["nodeSelector"]);
    let tolerations = sorted(&spec["tolerations"], |toleration| string(&toleration["key"]));
    page.entries(&format!("{indent}Tolerations"), tolerations.into_iter().map(toleration));
}

/// `key=value:Effect`, without the parts that are empty.
pub(crate) fn taint(taint: &Value) -> String {
    let mut out = string(&taint["key"]).to_owned();
    for (sign, field) in [('=', "value"), (':', "effect")] {
        if is_set(&taint[field]) {
            out.push(sign);
            out += string(&taint[field]);
        }
    }
    out
}

fn toleration(toleration: &Value) -> String {
    let mut out = taint(toleration);
    if toleration["operator"] == "Exists" && !is_set(&toleration["value"]) {
        let operator = if out.is_empty() { "op=Exists" } else { " op=Exists" };
        out += operator;
    }
    match &toleration["tolerationSeconds"] {
        Value::Null => out,
        seconds => format!("{out} for {}s", plain(seconds)),
    }
}

fn spread_constraints(page: &mut Page<'_>, spec: &Value, owner: Owner) {
    let mut lines = Vec::new();
    for rule in sorted(&spec["topologySpreadConstraints"], |rule| string(&rule["topologyKey"])) {
        let mut line = page
            .fill(rule, "{topologyKey}:{whenUnsatisfiable} when max skew {maxSkew|0} is exceeded");
        if rule["labelSelector"].is_object() {
            line += &page.fill(rule, " for selector {labelSelector:selector}");
        }
        lines.push(line);
    }
    if !lines.is_empty() {
        page.entries(&format!("{}Topology Spread Constraints", owner.indent()), lines);
    }
}

/// The Pod's QoS class: from its status, or else computed from its spec.
fn qos_class(pod: &Value) -> &str {
    if is_set(&pod["status"]["qosClass"]) {
        return text(pod, "/status/qosClass");
    }

    let spec = &pod["spec"];
    let holders: Vec<&Value> = if spec["resources"].is_object() {
        Vec::from([spec])
    } else {
        elements(&spec["containers"]).chain(elements(&spec["initContainers"])).collect()
    };

    let mut requests = ResourceList::new();
    let mut limits = ResourceList::new();
    let mut is_limited = true;
    for holder in holders {
        let holder_limits = qos_resources(&holder["resources"]["limits"]);
        // Both CPU and memory need a limit.
        is_limited &= holder_limits.len() == 2;
        resources::add(&mut limits, &holder_limits);
        resources::add(&mut requests, &qos_resources(&holder["resources"]["requests"]));
    }

    if requests.is_empty() && limits.is_empty() {
        "BestEffort"
    } else if is_limited && requests == limits {
        "Guaranteed"
    } else {
        "Burstable"
    }
}

/// The amounts that count towards the QoS class: CPU and memory, if positive.
fn qos_resources(list: &Value) -> ResourceList {
    let mut list = resources::resource_list(list);
    list.retain(|name, amount| matches!(name.as_str(), "cpu" | "memory") && amount.signum() > 0);
    list
}
