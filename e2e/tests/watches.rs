//! The watches that a node's agent keeps open, counted in the audit log, and their resumption.

use std::collections::BTreeMap;
use std::fs;

use knarr_e2e::{Machine, PATIENCE, UP, alone, eventually};
use rustix::process::Signal;
use serde_json::Value;

const POLICY: &str = "
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
- {level: Metadata, users: ['system:node:node-1'], verbs: [watch]}
";

/// The watches that the agent keeps open on a node without Pods, sorted.
const EXPECTED: [&str; 12] = [
    "bgppeers",
    "clusternetworkpolicies",
    "configmaps fieldSelector=metadata.name%3Dcoredns-custom",
    "csidrivers",
    "endpointslices knarr.io/allow-coalescing=true",
    "ippools",
    "namespaces",
    "networkpolicies",
    "nodes fieldSelector=metadata.name%3Dnode-1",
    "nodes knarr.io/projection=network",
    "pods fieldSelector=spec.nodeName%3Dnode-1",
    "services",
];

/// The resource and selectors of each watch that has started and not ended, sorted.
fn open_watches(machine: &Machine) -> Vec<String> {
    let log = fs::read_to_string(machine.path("audit/audit.log")).unwrap_or_default();
    let mut open = BTreeMap::new();
    for event in log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()) {
        let text = |pointer| event.pointer(pointer).and_then(Value::as_str).unwrap();
        let query = text("/requestURI").split(['?', '&']);
        let selectors = query.filter(|term| term.contains("Selector=") || term.contains("knarr."));
        let selectors = selectors.filter(|term| term.contains('='));
        let words: Vec<&str> = [text("/objectRef/resource")].into_iter().chain(selectors).collect();

        match text("/stage") {
            "ResponseStarted" => open.insert(text("/auditID").to_owned(), words.join(" ")),
            _ => open.remove(text("/auditID")),
        };
    }

    let mut watches: Vec<String> = open.into_values().collect();
    watches.sort();
    watches
}

#[test]
fn agent_opens_each_watch_once() {
    alone(|machine| {
        fs::write(machine.path("policy.yaml"), POLICY).unwrap();
        let audit = "--audit-policy-file @policy.yaml --audit-log-path @audit/audit.log";
        let up = machine.start(&format!("{UP} {audit} --share-images"));
        up.line("Ready", |line| line.starts_with("Ready"));
        eventually(PATIENCE, "every component watches", || {
            let open = open_watches(machine);
            EXPECTED.iter().all(|expected| open.iter().any(|watch| watch == expected))
        });
        assert_eq!(open_watches(machine), EXPECTED);
    });
}

const STREAM_POLICY: &str = "
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
- {level: Metadata, nonResourceURLs: [/watch-stream]}
- {level: Metadata, userGroups: ['system:nodes'], verbs: [watch]}
";

const POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: p}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: busybox:1
    imagePullPolicy: Never
    command: [sleep, '3600']
    volumeMounts: [{name: map, mountPath: /map}]
  volumes: [{name: map, configMap: {name: map}}]
";

#[test]
fn agent_reopens_its_watches_in_one_request_after_a_server_kill() {
    alone(|machine| {
        fs::write(machine.path("policy.yaml"), STREAM_POLICY).unwrap();
        let serve = |log: &str| {
            let server = machine.start(&format!(
                "server @data @kubeconfig --bind-address 127.0.0.1 \
                 --audit-policy-file @policy.yaml --audit-log-path @{log}"
            ));
            server.line("Ready", |line| line.starts_with("Ready"));
            server
        };
        let mut first = serve("first.log");
        let token = fs::read_to_string(machine.path("data/token")).unwrap();
        machine.import("busybox");
        let join = format!("agent --server https://127.0.0.1:6443 --token {} @root", token.trim());
        let agent = machine.start(&join);
        agent.line("Joined", |line| line.starts_with("Joined"));
        machine.kubectl("create configmap map --from-literal=key=one");
        machine.apply(POD);
        machine.wait("pod/p", "condition=Ready");

        first.end(Signal::KILL);
        let _second = serve("second.log");
        let audited = |text: &str| {
            let log = fs::read_to_string(machine.path("second.log")).unwrap_or_default();
            log.lines().filter(|line| line.contains(text)).count()
        };
        eventually(PATIENCE, "the ConfigMap's watch names its version", || {
            audited("%3Dmap") == 1 && audited("knarr.io/known-version=") == 2
        });
        machine.kubectl(r#"patch configmap map -p {"data":{"key":"two"}}"#);
        eventually(PATIENCE, "the volume is updated", || {
            machine.try_kubectl("exec p -- cat /map/key").out == "two"
        });
        assert_eq!(audited("/watch-stream"), 1);
    });
}
