//! Hollow nodes against a control plane without a real node.

use std::collections::BTreeSet;
use std::fs;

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
    server_with(machine, "")
}

fn server_with(machine: &Machine, flags: &str) -> Running {
    let server =
        machine.start(&format!("server @data @kubeconfig --bind-address 127.0.0.1 {flags}"));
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
fn restart_with_the_ca_key_adopts_nodes_and_pod_addresses() {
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

/// An admission policy that lets only a Pod's node set its phase to Running. It also denies
/// creating the ConfigMap `probe`, so the test can tell when the policy is in effect.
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
fn real_node_is_not_taken_over() {
    alone(|machine| {
        let _server = server(machine);
        machine.apply("apiVersion: v1\nkind: Node\nmetadata: {name: hollow-1}");
        let error = machine.knarr(HOLLOW).failure();
        assert!(error.contains("hollow-1: a Node of that name exists"), "{error}");
    });
}

const FULL: &str = "hollow --nodes 1 --report-interval 200ms @kubeconfig";

const AUDIT_POLICY: &str = "
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules: [{level: Metadata, users: ['system:node:hollow-0']}]
";

/// The Secret is missing at first.
const POD_AND_SERVICE: &str = "
apiVersion: v1
kind: ConfigMap
metadata: {name: fixed}
immutable: true
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  nodeName: hollow-0
  initContainers: [{name: init, image: 'example.com/web:1'}]
  containers:
  - name: web
    image: example.com/web:1
    envFrom: [{configMapRef: {name: fixed}}]
    readinessProbe: {tcpSocket: {port: 80}}
    volumeMounts: [{name: secret, mountPath: /secret}]
  volumes: [{name: secret, secret: {secretName: late}}]
";

/// The watches of an agent without Pods.
const AGENT_WATCHES: [&str; 11] = [
    "configmaps/coredns-custom",
    "bgppeers",
    "clusternetworkpolicies",
    "endpointslices",
    "ippools",
    "namespaces",
    "networkpolicies",
    "nodes",
    "nodes/hollow-0",
    "pods",
    "services",
];

/// The node's granted requests in an audit stage, as `VERB RESOURCE/NAME/SUBRESOURCE`.
fn requests(machine: &Machine, stage: &str) -> Vec<String> {
    let log = fs::read_to_string(machine.path("audit/audit.log")).unwrap_or_default();
    let events = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let is_wanted = |event: &Value| {
        event["stage"] == stage && event["responseStatus"]["code"].as_u64() < Some(300)
    };
    let describe = |event: Value| {
        let parts = ["resource", "name", "subresource"].map(|it| event["objectRef"][it].as_str());
        let path: Vec<&str> = parts.into_iter().flatten().collect();
        format!("{} {}", event["verb"].as_str().unwrap(), path.join("/"))
    };
    events.filter(is_wanted).map(describe).collect()
}

#[track_caller]
fn wait_for_watches(machine: &Machine, by_name: &[&str]) {
    let watches = AGENT_WATCHES.iter().chain(by_name);
    let mut expected: Vec<String> = watches.map(|watch| format!("watch {watch}")).collect();
    // The stream that carries them is no resource.
    expected.push("post ".to_owned());
    expected.sort();

    eventually(PATIENCE, &format!("the open watches are {expected:?}"), || {
        let mut open = requests(machine, "ResponseStarted");
        for ended in requests(machine, "ResponseComplete") {
            open.iter().position(|watch| *watch == ended).map(|index| open.remove(index));
        }
        open.sort();
        open == expected
    });
}

#[test]
fn full_hollow_node_sends_the_requests_of_a_real_agent() {
    alone(|machine| {
        fs::write(machine.path("policy.yaml"), AUDIT_POLICY).unwrap();
        let audit = "--audit-policy-file @policy.yaml --audit-log-path @audit/audit.log";
        let _server = server_with(machine, audit);
        let hollow = machine.start(FULL);
        wait_for_watches(machine, &[]);
        let reasons =
            || machine.values("events", ".items[?(@.involvedObject.name==\"web\")].reason");
        let has_event = |reason: &str| reasons().iter().any(|it| it == reason);

        machine.apply(POD_AND_SERVICE);
        eventually(PATIENCE, "the Secret is missed", || has_event("FailedMount"));
        machine.kubectl("create secret generic late");
        machine.wait("pod/web", "condition=Ready");
        let status = &machine.json("get pod web")["status"];
        assert_eq!(status["initContainerStatuses"][0]["state"]["terminated"]["exitCode"], 0);
        assert!(status["podIP"].is_string(), "{status}");
        hollow.line("a Pod start", |line| line.contains(r#""podStart":{"count":1,"#));
        // An immutable ConfigMap needs no watch once it has been read.
        wait_for_watches(machine, &["configmaps/kube-root-ca.crt", "secrets/late"]);
        report(&hollow, "services", machine.values("services -A", ".items[*].kind").len() as u64);
        machine.kubectl(
            "annotate endpointslices -l kubernetes.io/service-name=web knarr.io/sent-at=1",
        );
        hollow.line("a delivery", |line| line.contains(r#""endpointPropagation":{"count":1,"#));

        machine.kubectl("delete pod web --timeout=60s");
        wait_for_watches(machine, &[]);
        for reason in ["Pulling", "Pulled", "Created", "Started", "Killing"] {
            eventually(PATIENCE, reason, || has_event(reason));
        }
        let sent = requests(machine, "ResponseComplete");
        let count = |request: &str| sent.iter().filter(|it| *it == request).count();
        for once in
            ["create serviceaccounts/default/token", "watch configmaps/fixed", "delete pods/web"]
        {
            assert_eq!(count(once), 1, "{once}: {sent:?}");
        }
        assert!(count("patch pods/web/status") >= 4, "{sent:?}");

        let unknown = r#"{"status":{"conditions":[{"type":"Ready","status":"Unknown"}]}}"#;
        machine.kubectl(&format!("patch node hollow-0 --subresource=status -p {unknown}"));
        machine.wait("node/hollow-0", "condition=Ready");
    });
}

#[test]
fn full_hollow_node_resumes_watches_after_a_server_kill() {
    alone(|machine| {
        let mut first = server(machine);
        let hollow = machine.start(FULL);
        let watches = AGENT_WATCHES.len() as u64;
        while report(&hollow, "watches", watches)["watchesPending"] != 0 {}
        first.end(Signal::KILL);
        report(&hollow, "watchesInterrupted", watches);

        let mut second = server(machine);
        assert_eq!(report(&hollow, "watchResumes", watches)["watchRelists"], 0);
        machine.apply(DEPLOYMENT);
        report(&hollow, "podsRunning", 6);

        // The watch of kube-root-ca.crt keeps its object, which the server does not send again.
        second.end(Signal::KILL);
        let _third = server(machine);
        while report(&hollow, "volumeWatchRelists", 1)["watchesPending"] != 0 {}
        machine.kubectl("scale deployment web --replicas=7");
        report(&hollow, "podsRunning", 7);
    });
}
