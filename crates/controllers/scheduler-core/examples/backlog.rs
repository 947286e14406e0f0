//! Benchmarks scheduler throughput on a backlog of Pods, on one thread and against a stub API
//! server. Objects arrive as JSON, as from a watch.
//!
//! `backlog NODES PODS` prints the rate, from the first Pod to the last one seen on its node.
#![allow(clippy::print_stdout, reason = "that is what it is for")]

use std::collections::VecDeque;
use std::time::{Instant, UNIX_EPOCH};

use jiff::Timestamp;
use knarr_json_core::{Value, json};
use knarr_scheduler_core::{Action, BindingOutcome, Configuration, Kind, Scheduler};

/// The number of concurrent bindings.
const IN_FLIGHT: usize = 64;
/// The number of Pod templates, used round-robin.
const TEMPLATES: usize = 10;

fn node(number: usize) -> Value {
    let name = format!("node-{number}");
    let capacity = json!({"cpu": "32", "memory": "256Gi", "pods": "110",
        "ephemeral-storage": "100Gi"});
    json!({"kind": "Node", "apiVersion": "v1", "metadata": {"name": name, "labels": {
            "kubernetes.io/hostname": name, "kubernetes.io/os": "linux",
            "topology.kubernetes.io/zone": format!("zone-{}", number % 3)}},
        "spec": {"podCIDR": "10.244.0.0/24"},
        "status": {"capacity": capacity, "allocatable": capacity}})
}

/// A Pod as a ReplicaSet would create it.
fn pod(number: usize) -> Value {
    let template = number % TEMPLATES;
    let name = format!("web-{template}-{number}");
    let token = format!("kube-api-access-{number}");

    json!({"kind": "Pod", "apiVersion": "v1",
        "metadata": {"name": name, "namespace": "default", "uid": format!("uid-{number}"),
            "creationTimestamp": "2026-01-01T00:00:00Z", "generation": 1,
            "labels": {"app": format!("web-{template}"), "pod-template-hash": "5d4f8c7b9"},
            "ownerReferences": [{"apiVersion": "apps/v1", "kind": "ReplicaSet", "controller": true,
                "name": format!("web-{template}"), "uid": "owner", "blockOwnerDeletion": true}]},
        "spec": {"containers": [{"name": "web", "image": "nginx:1.29", "imagePullPolicy":
                "IfNotPresent", "ports": [{"containerPort": 80, "protocol": "TCP"}],
                "resources": {"requests":
                    {"cpu": format!("{}m", 100 + template), "memory": "64Mi"}},
                "terminationMessagePath": "/dev/termination-log",
                "terminationMessagePolicy": "File", "volumeMounts": [{"name": token,
                    "mountPath": "/var/run/secrets/kubernetes.io/serviceaccount",
                    "readOnly": true}]}],
            "dnsPolicy": "ClusterFirst", "enableServiceLinks": true, "priority": 0,
            "restartPolicy": "Always", "schedulerName": "default-scheduler", "securityContext": {},
            "serviceAccount": "default", "serviceAccountName": "default",
            "terminationGracePeriodSeconds": 30, "tolerations": [
                {"key": "node.kubernetes.io/not-ready", "operator": "Exists",
                    "effect": "NoExecute", "tolerationSeconds": 300},
                {"key": "node.kubernetes.io/unreachable", "operator": "Exists",
                    "effect": "NoExecute", "tolerationSeconds": 300}],
            "volumes": [{"name": token, "projected": {"defaultMode": 420, "sources": [
                {"serviceAccountToken": {"expirationSeconds": 3607, "path": "token"}},
                {"configMap": {"name": "kube-root-ca.crt",
                    "items": [{"key": "ca.crt", "path": "ca.crt"}]}}]}}]},
        "status": {"phase": "Pending", "qosClass": "Burstable"}})
}

fn bytes(tree: &Value) -> Vec<u8> {
    serde_json::to_vec(tree).expect("a tree has a JSON form")
}

/// The Pod after binding.
fn bound(waiting: &[u8], node: &str) -> Vec<u8> {
    let text = std::str::from_utf8(waiting).expect("JSON is text");
    text.replacen("\"priority\":0", &format!("\"nodeName\":\"{node}\",\"priority\":0"), 1).into()
}

fn main() {
    let mut numbers = std::env::args().skip(1).map(|word| word.parse().expect("a number"));
    let nodes = numbers.next().unwrap_or(1000);
    let count = numbers.next().unwrap_or(20_000);
    let pods: Vec<Vec<u8>> = (0..count).map(|number| bytes(&pod(number))).collect();
    let nodes: Vec<Vec<u8>> = (0..nodes).map(|number| bytes(&node(number))).collect();
    let now = || {
        let since = UNIX_EPOCH.elapsed().expect("it is after 1970");
        Timestamp::from_nanosecond(since.as_nanos() as i128).expect("and before 9999")
    };

    let mut scheduler = Scheduler::new(Configuration::default(), 1);
    nodes.iter().for_each(|node| scheduler.handle_put(Kind::Node, node, 1));
    let others = Kind::ALL.into_iter().filter(|kind| *kind != Kind::Pod);
    others.for_each(|kind| scheduler.handle_synced(kind));

    let begin = Instant::now();
    pods.iter().for_each(|pod| scheduler.handle_put(Kind::Pod, pod, 1));
    scheduler.handle_synced(Kind::Pod);
    let read = begin.elapsed();

    let mut requests = VecDeque::new();
    let mut placed = 0;
    while placed < count {
        let next = if requests.len() < IN_FLIGHT { scheduler.poll(now()) } else { None };
        match next {
            Some(Action::Bind(pod, binding)) => requests.push_back((pod, bytes(&binding), binding)),
            Some(Action::Record(_)) => {}
            Some(action) => panic!("nothing fails: {action:?}"),
            None => {
                let (pod, _, binding) = requests.pop_front().expect("all Pods fit");
                scheduler.handle_binding(&pod, BindingOutcome::Bound, now());
                let number = pod.uid.trim_start_matches("uid-").parse::<usize>();
                let waiting = &pods[number.expect("uids are numbered")];
                let node = binding["target"]["name"].as_str().expect("it has a target");
                scheduler.handle_put(Kind::Pod, &bound(waiting, node), 2);
                placed += 1;
            }
        }
    }

    let total = begin.elapsed();
    println!("{:.0} Pods/s", count as f64 / total.as_secs_f64());
    println!("reading the backlog {read:?}, all {total:?}, {} bytes a Pod", pods[0].len());
}
