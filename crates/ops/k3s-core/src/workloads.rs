//! Finds the Pods that an imported cluster will run or create, and the ports that they lose.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::json::{items, text};
use knarr_json_core::{Value, json};
use knarr_network_api_core::reserved_ports::ReservedPorts;
use knarr_pod_api_core::placement::RequiredNodeAffinity;

/// Whether an object is a Pod that a kubelet will start again.
pub fn is_active_pod(object: &Value) -> bool {
    object["kind"] == "Pod"
        && !["Succeeded", "Failed"].contains(&text(object, "/status/phase"))
        && object["metadata"]["deletionTimestamp"].is_null()
}

/// The Pod that a workload's controller would create. `None` for other kinds, for a finished Job,
/// and for a ReplicaSet or Job that its Deployment or CronJob stands for.
pub fn template_pod(workload: &Value) -> Option<Value> {
    let mut owners = items(workload, "/metadata/ownerReferences");
    let is_owned = owners.any(|it| ["Deployment", "CronJob"].contains(&text(it, "/kind")));
    let is_finished = items(workload, "/status/conditions")
        .any(|it| ["Complete", "Failed"].contains(&text(it, "/type")) && it["status"] == "True");
    let spec = match (text(workload, "/apiVersion"), text(workload, "/kind")) {
        (_, "ReplicaSet" | "Job") if is_owned || is_finished => return None,
        ("batch/v1", "CronJob") => &workload["spec"]["jobTemplate"]["spec"],
        ("apps/v1" | "batch/v1", _) | ("v1", "ReplicationController") => &workload["spec"],
        _ => return None,
    };

    let template = spec.get("template")?;
    let name = text(workload, "/metadata/name");
    let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": template["spec"], "metadata": {
        "generateName": format!("{name}-"), "namespace": workload["metadata"]["namespace"],
        "labels": template["metadata"]["labels"],
        "annotations": template["metadata"]["annotations"]}});

    for claim in items(spec, "/volumeClaimTemplates").map(|it| text(it, "/metadata/name")) {
        let volume = json!({"name": claim,
            "persistentVolumeClaim": {"claimName": format!("{claim}-{name}-0")}});
        let others = items(&pod, "/spec/volumes").filter(|it| it["name"] != claim);
        pod["spec"]["volumes"] = others.cloned().chain([volume]).collect();
    }
    Some(pod)
}

/// Whether a Pod is bound to a Node, or its node selector and affinity allow that Node.
pub fn may_run_on(pod: &Value, node: &Value) -> bool {
    let spec = &pod["spec"];
    let name = text(node, "/metadata/name");
    let affinity =
        RequiredNodeAffinity::new(&spec["nodeSelector"], &spec["affinity"]["nodeAffinity"]);
    match text(spec, "/nodeName") {
        "" => affinity.matches(name, |key| node["metadata"]["labels"][key].as_str()),
        bound => bound == name,
    }
}

/// A message for each port of a Pod or a Service that k3s forwards and knarr reserves.
/// `has_load_balancer` says whether LoadBalancer Services get the nodes' addresses.
pub fn unforwarded_ports(
    object: &Value,
    reserved: &ReservedPorts,
    has_load_balancer: bool,
) -> Vec<String> {
    if is_active_pod(object) {
        return reserved.host_port_problems(&object["spec"]).collect();
    } else if object["kind"] != "Service" {
        return Vec::new();
    }

    let is_balanced = has_load_balancer
        && object["spec"]["type"] == "LoadBalancer"
        && object["spec"]["loadBalancerClass"].is_null();
    if !is_balanced {
        return reserved.service_problems(object, |_| false).collect();
    }

    let refusals = items(object, "/spec/ports").filter_map(|port| {
        let protocol = port["protocol"].as_str().unwrap_or("TCP");
        let number = port["port"].as_u64()?.try_into().ok()?;
        let reason = reserved.refusal(protocol, number)?;
        Some(format!("it gets no address of the nodes: {reason}; create an IPPool"))
    });
    refusals.chain(reserved.service_problems(object, |_| false)).collect()
}
