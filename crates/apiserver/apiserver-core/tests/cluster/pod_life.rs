//! The writes that start a Deployment's Pod, as its controller, the scheduler and the node send
//! them.

use knarr_apiserver_core::Method;
use knarr_json_core::{Value, json};

use super::{Cluster, ScriptRequest};

const PODS: &str = "/api/v1/namespaces/default/pods";
const EVENTS: &str = "/api/v1/namespaces/default/events";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const CONTROLLER: &str = "system:serviceaccount:kube-system:replicaset-controller";
const NODE: &str = "system:node:n1 system:nodes";
const NOW: &str = "2026-01-01T00:00:00Z";

/// A cluster with the node `n1` and its Lease.
pub fn cluster() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.create(&json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1"}}));
    cluster.create(&lease(0));
    cluster
}

/// The requests for the Pod with this number, in order and with their names.
pub fn writes(number: usize) -> [(&'static str, ScriptRequest); 6] {
    let name = format!("web-7c5ddbdf54-{number:05}");
    let sent = |user: &str, method, target: &str, body: Value| ScriptRequest {
        user: user.into(),
        user_agent: user.split([':', ' ']).nth(1).unwrap().into(),
        body: body.to_string(),
        ..ScriptRequest::new(method, target)
    };
    let patch = |status| ScriptRequest {
        content_type: "application/strategic-merge-patch+json".into(),
        ..sent(NODE, Method::Patch, &format!("{PODS}/{name}/status"), json!({"status": status}))
    };

    let binding = json!({"metadata": {"name": name}, "target": {"kind": "Node", "name": "n1"}});
    let bind = format!("{PODS}/{name}/binding");
    let renew = ScriptRequest {
        content_type: "application/merge-patch+json".into(),
        ..sent(NODE, Method::Patch, &format!("{LEASES}/n1"), lease(number + 1))
    };

    [
        ("create", sent(CONTROLLER, Method::Post, PODS, pod(&name))),
        ("bind", sent("system:kube-scheduler", Method::Post, &bind, binding)),
        ("status Pending", patch(status(false))),
        ("status Running", patch(status(true))),
        ("Event", sent(NODE, Method::Post, EVENTS, event(&name))),
        ("Lease", renew),
    ]
}

fn pod(name: &str) -> Value {
    let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web-7c5ddbdf54",
        "uid": "0c1f6b0e-3f55-4c1c-9d53-5f0f0a6f2b11", "controller": true});
    let container = json!({"name": "app", "image": "example.com/web:1.0",
        "ports": [{"containerPort": 8080}], "env": [{"name": "MODE", "value": "production"}],
        "resources": {"requests": {"cpu": "10m", "memory": "10Mi"}},
        "volumeMounts": [{"name": "config", "mountPath": "/var/config"},
            {"name": "secret", "mountPath": "/var/secret"}]});

    json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "generateName": "web-7c5ddbdf54-", "ownerReferences": [owner],
            "labels": {"app": "web", "pod-template-hash": "7c5ddbdf54"}},
        "spec": {"containers": [container],
            "volumes": [{"name": "config", "configMap": {"name": "web"}},
                {"name": "secret", "secret": {"secretName": "web"}}]}})
}

fn status(is_running: bool) -> Value {
    let ready = if is_running { "True" } else { "False" };
    let conditions = [
        ("PodReadyToStartContainers", ready),
        ("Initialized", "True"),
        ("Ready", ready),
        ("ContainersReady", ready),
    ];
    let conditions = conditions
        .map(|(kind, status)| json!({"type": kind, "status": status, "lastTransitionTime": NOW}));

    let state = match is_running {
        true => json!({"running": {"startedAt": NOW}}),
        false => json!({"waiting": {"reason": "ContainerCreating"}}),
    };
    json!({"phase": if is_running { "Running" } else { "Pending" }, "conditions": conditions,
        "hostIP": "10.0.0.3", "hostIPs": [{"ip": "10.0.0.3"}], "startTime": NOW,
        "podIP": "10.42.0.7", "podIPs": [{"ip": "10.42.0.7"}],
        "containerStatuses": [{"name": "app", "image": "example.com/web:1.0", "imageID": "",
            "ready": is_running, "started": is_running, "restartCount": 0, "state": state}]})
}

fn event(pod: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Event", "metadata": {"name": format!("{pod}.1")},
        "involvedObject": {"apiVersion": "v1", "kind": "Pod", "namespace": "default", "name": pod},
        "reason": "Started", "message": "Container started", "type": "Normal", "count": 1,
        "source": {"component": "kubelet", "host": "n1"},
        "firstTimestamp": NOW, "lastTimestamp": NOW})
}

fn lease(renewal: usize) -> Value {
    json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
        "metadata": {"name": "n1", "namespace": "kube-node-lease"},
        "spec": {"holderIdentity": "n1", "leaseDurationSeconds": 40,
            "renewTime": format!("2026-01-01T00:00:00.{renewal:06}Z")}})
}
