//! Benchmarks all controllers together: memory per Pod compared with its JSON size, and CPU time
//! per Pod event.
//!
//! `ring PODS` prints both, for ReplicaSets of 100 Pods, each behind a Service. The API server only
//! stores what it is told.
#![allow(clippy::print_stdout, reason = "that is what it is for")]

use std::time::{Duration, Instant};

use bytes::Bytes;
use jiff::Timestamp;
use knarr_api_core::Resource;
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{Change, Config, Engine, KindInfo, Outcome, Write};

const PODS: Resource = Resource::new("v1", "pods");
const NODES: Resource = Resource::new("v1", "nodes");
const SERVICES: Resource = Resource::new("v1", "services");
const REPLICA_SETS: Resource = Resource::new("apps/v1", "replicasets");
const SET_SIZE: usize = 100;
const SETS_PER_NAMESPACE: usize = 10;

const KINDS: [(&str, &str, &str, bool); 10] = [
    ("v1", "Namespace", "namespaces", false),
    ("v1", "Node", "nodes", false),
    ("v1", "Pod", "pods", true),
    ("v1", "ConfigMap", "configmaps", true),
    ("v1", "ServiceAccount", "serviceaccounts", true),
    ("v1", "Service", "services", true),
    ("v1", "Endpoints", "endpoints", true),
    ("apps/v1", "ReplicaSet", "replicasets", true),
    ("apps/v1", "Deployment", "deployments", true),
    ("discovery.k8s.io/v1", "EndpointSlice", "endpointslices", true),
];

fn set_name(set: usize) -> (String, String) {
    (format!("team-{}", set / SETS_PER_NAMESPACE), format!("web-{set}"))
}

fn template(set: usize) -> Value {
    json!({"metadata": {"labels": {"app": format!("web-{set}"), "pod-template-hash": "5d4f8c7b9",
            "app.kubernetes.io/part-of": "shop"}},
        "spec": {"containers": [{"name": "web", "image": "nginx:1.29", "imagePullPolicy":
                "IfNotPresent", "ports": [{"containerPort": 80, "protocol": "TCP"}],
                "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}},
                "terminationMessagePath": "/dev/termination-log",
                "terminationMessagePolicy": "File"}],
            "dnsPolicy": "ClusterFirst", "restartPolicy": "Always",
            "schedulerName": "default-scheduler", "securityContext": {},
            "terminationGracePeriodSeconds": 30}})
}

fn replica_set(set: usize) -> Value {
    let (namespace, name) = set_name(set);
    json!({"kind": "ReplicaSet", "apiVersion": "apps/v1",
        "metadata": {"name": name, "namespace": namespace, "uid": format!("set-{set}"),
            "creationTimestamp": "2026-01-01T00:00:00Z", "generation": 1},
        "spec": {"replicas": SET_SIZE, "selector": {"matchLabels": {"app": name}},
            "template": template(set)}})
}

fn service(set: usize) -> Value {
    let (namespace, name) = set_name(set);
    json!({"kind": "Service", "apiVersion": "v1",
        "metadata": {"name": name, "namespace": namespace, "uid": format!("service-{set}"),
            "creationTimestamp": "2026-01-01T00:00:00Z"},
        "spec": {"selector": {"app": name}, "type": "ClusterIP", "clusterIP": "None",
            "clusterIPs": ["None"], "ipFamilies": ["IPv4"],
            "ports": [{"port": 80, "protocol": "TCP", "targetPort": 80}]}})
}

/// A running Pod with the given restart count.
fn pod(number: usize, restarts: usize) -> Value {
    let set = number / SET_SIZE;
    let (namespace, owner) = set_name(set);
    let mut pod = template(set);
    let name = format!("{owner}-{number}");
    let token = format!("kube-api-access-{number}");
    let address = format!("10.{}.{}.{}", number >> 16, (number >> 8) & 255, number & 255);
    pod["kind"] = "Pod".into();
    pod["apiVersion"] = "v1".into();
    let metadata = &mut pod["metadata"];
    metadata["name"] = name.into();
    metadata["generateName"] = format!("{owner}-").into();
    metadata["namespace"] = namespace.into();
    metadata["uid"] = format!("0b6e0a5e-7d3f-4c39-9d5e-{number:012}").into();
    metadata["creationTimestamp"] = "2026-01-01T00:00:00Z".into();
    metadata["ownerReferences"] = json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet",
        "name": owner, "uid": format!("set-{set}"), "controller": true,
        "blockOwnerDeletion": true}]);
    let spec = &mut pod["spec"];
    spec["nodeName"] = format!("node-{}", number % 200).into();
    spec["serviceAccountName"] = "default".into();
    spec["containers"][0]["volumeMounts"] = json!([{"name": token, "readOnly": true,
        "mountPath": "/var/run/secrets/kubernetes.io/serviceaccount"}]);
    spec["tolerations"] = json!([
        {"key": "node.kubernetes.io/not-ready", "operator": "Exists", "effect": "NoExecute",
            "tolerationSeconds": 300},
        {"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute",
            "tolerationSeconds": 300}]);
    spec["volumes"] = json!([{"name": token, "projected": {"defaultMode": 420, "sources": [
        {"serviceAccountToken": {"expirationSeconds": 3607, "path": "token"}},
        {"configMap": {"name": "kube-root-ca.crt",
            "items": [{"key": "ca.crt", "path": "ca.crt"}]}}]}}]);
    let condition = |kind: &str| {
        json!({"type": kind, "status": "True", "lastProbeTime": null,
            "lastTransitionTime": "2026-01-01T00:00:05Z"})
    };
    let conditions = ["Initialized", "Ready", "ContainersReady", "PodScheduled"].map(condition);
    pod["status"] = json!({"phase": "Running", "podIP": address, "podIPs": [{"ip": address}],
        "hostIP": "192.168.0.1", "qosClass": "Burstable", "startTime": "2026-01-01T00:00:01Z",
        "conditions": conditions,
        "containerStatuses": [{"name": "web", "ready": true, "restartCount": restarts,
            "image": "nginx:1.29", "started": true,
            "state": {"running": {"startedAt": "2026-01-01T00:00:04Z"}}}]});
    pod
}

fn node(number: usize) -> Value {
    json!({"kind": "Node", "apiVersion": "v1",
        "metadata": {"name": format!("node-{number}"), "uid": format!("node-{number}")},
        "spec": {"podCIDR": format!("10.{number}.0.0/24")},
        "status": {"conditions": [{"type": "Ready", "status": "True",
            "lastHeartbeatTime": "2026-01-01T00:00:00Z"}]}})
}

fn bytes(tree: &Value) -> Bytes {
    serde_json::to_vec(tree).expect("a tree has a JSON form").into()
}

/// Memory of this process in bytes.
fn memory() -> usize {
    let text = std::fs::read_to_string("/proc/self/statm").expect("Linux");
    let pages = text.split(' ').nth(1).and_then(|word| word.parse::<usize>().ok());
    pages.expect("statm has numbers") * 4096
}

struct Cluster {
    engine: Engine,
    revision: u64,
    now: Timestamp,
    runs: usize,
    writes: usize,
}

impl Cluster {
    fn put(&mut self, resource: Resource, bytes: Bytes) {
        self.revision += 1;
        self.engine.handle(resource, &Change::Put(bytes, self.revision));
    }

    /// Executes plans until none is left. Objects are stored without validation.
    fn settle(&mut self) {
        while let Some(job) = self.engine.poll(self.now, self.revision) {
            self.runs += 1;
            for write in job.plan.stages.iter().flatten() {
                self.writes += 1;
                match write {
                    Write::Create { resource, object, .. } => {
                        let mut object = object.clone();
                        object["metadata"]["uid"] = format!("made-{}", self.revision).into();
                        self.put(*resource, bytes(&object));
                    }
                    Write::Put { resource, body, .. } => self.put(*resource, bytes(body)),
                    other => panic!("nothing else is to be done: {other:?}"),
                }
            }
            self.engine.finish(&job, Outcome::Done(Vec::new()), self.now);
        }
    }
}

fn main() {
    let count = std::env::args().nth(1).map_or(10_000, |word| word.parse().expect("a number"));
    let row = |&(api_version, kind, plural, namespaced): &(&'static str, &str, &'static str, _)| {
        KindInfo { kind: kind.into(), resource: Resource::new(api_version, plural), namespaced }
    };
    let config = Config { kinds: KINDS.iter().map(row).collect(), ..Config::default() };
    let engine = Engine::new(knarr_controllers_core::enabled_controllers(&config), config);
    let now = "2026-01-01T00:00:10Z".parse().expect("a time");
    let mut cluster = Cluster { engine, revision: 0, now, runs: 0, writes: 0 };
    for resource in cluster.engine.resources() {
        cluster.engine.handle(resource, &Change::Synced(0));
    }
    (0..200).for_each(|number| cluster.put(NODES, bytes(&node(number))));
    // Built before the measurement, because a real server's store already holds these bytes.
    let pods: Vec<Bytes> = (0..count).map(|number| bytes(&pod(number, 0))).collect();
    let changed: Vec<Bytes> = (0..count).map(|number| bytes(&pod(number, 1))).collect();
    for set in 0..count / SET_SIZE {
        cluster.put(REPLICA_SETS, bytes(&replica_set(set)));
        cluster.put(SERVICES, bytes(&service(set)));
    }
    let before = memory();
    let begin = Instant::now();
    pods.iter().for_each(|pod| cluster.put(PODS, pod.clone()));
    println!("{} bytes a Pod beside {} of JSON", (memory() - before) / count, pods[0].len());
    println!("{:?} to take up a Pod of the first list", begin.elapsed() / count as u32);
    let begin = Instant::now();
    cluster.settle();
    let Cluster { runs, writes, .. } = cluster;
    println!("{:?} until all is settled: {runs} runs, {writes} writes", begin.elapsed());
    let begin = Instant::now();
    for pod in &changed {
        cluster.put(PODS, pod.clone());
        cluster.settle();
    }
    let each: Duration = begin.elapsed() / count as u32;
    let runs = cluster.runs - runs;
    let writes = cluster.writes - writes;
    println!("{each:?} an event that changes nothing: {runs} runs, {writes} writes");
}
