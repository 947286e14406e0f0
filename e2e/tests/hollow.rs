//! Hollow nodes against a control plane without a real node.

use std::collections::BTreeSet;

use knarr_e2e::{Machine, PATIENCE, Running, alone, eventually};
use rustix::process::Signal;
use serde_json::Value;

const HOLLOW: &str = "hollow --mode light --nodes 3 --report-interval 200ms @kubeconfig";

const DEPLOYMENT: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 6
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      tolerations: [{key: knarr.io/hollow, operator: Exists}]
      containers: [{name: web, image: 'example.com/web:1'}]
";

fn server(machine: &Machine) -> Running {
    let server = machine.start("server @data @kubeconfig --bind-address 127.0.0.1");
    server.line("Ready", |line| line.starts_with("Ready"));
    server
}

/// Waits for a report in which a field has a value.
#[track_caller]
fn report(hollow: &Running, field: &str, value: u64) -> Value {
    let parse = |line: &str| serde_json::from_str::<Value>(line).unwrap_or_default();
    parse(&hollow.line(field, |line| parse(line)[field] == value))
}

fn pod_ips(machine: &Machine) -> BTreeSet<String> {
    machine.values("pods -l app=web", ".items[*].status.podIP").into_iter().collect()
}

#[test]
fn hollow_nodes_run_and_delete_pods_and_renew_their_leases() {
    alone(|machine| {
        let _server = server(machine);
        let hollow = machine.start(HOLLOW);
        report(&hollow, "nodes", 3);
        machine.wait("nodes -l knarr.io/hollow", "condition=Ready");
        let renewals = || machine.values("leases -n kube-node-lease", ".items[*].spec.renewTime");
        let first = renewals();
        assert_eq!(first.len(), 3);

        machine.apply(DEPLOYMENT);
        machine.wait("deployment/web", "jsonpath={.status.availableReplicas}=6");
        assert_eq!(pod_ips(machine).len(), 6);
        assert_eq!(report(&hollow, "podsRunning", 6)["lastError"], Value::Null);

        // The taint keeps other Pods away.
        machine.kubectl("run real --image=example.com/real:1");
        machine.wait("pod/real", "jsonpath={.status.conditions[0].reason}=Unschedulable");

        machine.kubectl("delete deployment web --cascade=foreground --timeout=60s");
        assert_eq!(machine.kubectl("get pods -l app=web -o name"), "");
        eventually(PATIENCE, "every Lease is renewed", || {
            renewals().iter().zip(&first).all(|(now, before)| now != before)
        });
    });
}

#[test]
fn a_restart_with_the_ca_key_adopts_nodes_and_pod_addresses() {
    alone(|machine| {
        let _server = server(machine);
        let mut hollow = machine.start(HOLLOW);
        machine.apply(DEPLOYMENT);
        report(&hollow, "podsRunning", 6);
        let before = pod_ips(machine);
        assert!(hollow.end(Signal::TERM).success());

        machine.kubectl("scale deployment web --replicas=12");
        let hollow = machine.start(&format!(
            "{HOLLOW} --cluster-signing-cert-file @data/pki/ca.crt \
             --cluster-signing-key-file @data/pki/ca.key"
        ));
        report(&hollow, "podsRunning", 12);
        let after = pod_ips(machine);
        assert!(after.len() == 12 && after.is_superset(&before), "{before:?} {after:?}");
    });
}

#[test]
fn each_node_writes_under_its_own_identity() {
    alone(|machine| {
        let _server = server(machine);
        machine.apply(ONLY_NODE_IDENTITIES);
        eventually(PATIENCE, "the policy is in force", || {
            let create = "create configmap probe --dry-run=server";
            machine.try_kubectl(create).err.contains("not a node")
        });
        let hollow = machine.start(HOLLOW);
        machine.apply(DEPLOYMENT);
        report(&hollow, "podsRunning", 6);
    });
}

/// Only a Pod's own node may make it Running. The ConfigMap `probe` shows that the policy applies.
const ONLY_NODE_IDENTITIES: &str = r#"
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: nodes}
spec:
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [pods/status]}
    - apiGroups: [""]
      apiVersions: [v1]
      operations: [CREATE]
      resources: [configmaps]
      resourceNames: [probe]
  validations:
  - message: not a node
    expression: >-
      request.name != 'probe' && (object.status.phase != 'Running' ||
      request.userInfo.username == 'system:node:' + object.spec.nodeName &&
      'system:nodes' in request.userInfo.groups)
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: nodes}
spec: {policyName: nodes, validationActions: [Deny]}
"#;

#[test]
fn a_real_node_is_not_taken_over() {
    alone(|machine| {
        let _server = server(machine);
        machine.apply("apiVersion: v1\nkind: Node\nmetadata: {name: hollow-1}");
        let error = machine.knarr(HOLLOW).failure();
        assert!(error.contains("hollow-1: a Node of that name exists"), "{error}");
    });
}
