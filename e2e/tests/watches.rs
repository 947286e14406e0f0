//! The watches that a node's agent keeps open, counted in the audit log.

use std::collections::BTreeMap;
use std::fs;

use knarr_e2e::{Machine, PATIENCE, UP, alone, eventually};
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
    "endpointslices",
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
