//! Starts under conditions that must not take the API down: admission that refuses everything,
//! files that a power cut has emptied, and a node that cannot start.

use std::fs;
use std::net::TcpListener;

use knarr_e2e::{Machine, PATIENCE, UP, alone, eventually};
use rustix::process::Signal;
use serde_json::{Value, json};

/// A quota, webhooks that are down and a policy, which refuse every write; by storage key.
pub fn refusals() -> Vec<(String, Value)> {
    let rules = json!([{"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["*"],
        "resources": ["*/*"]}]);
    let webhooks = json!([{"name": "down.example.com", "admissionReviewVersions": ["v1"],
        "sideEffects": "None", "clientConfig": {"url": "https://127.0.0.1:9/"}, "rules": rules}]);
    let hard = json!({"secrets": "0", "configmaps": "0", "services": "0"});
    let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota", "spec": {"hard": hard},
        "metadata": {"name": "refuse", "namespace": "kube-system"}});
    let policy = json!({"matchConstraints": {"resourceRules": rules},
        "validations": [{"expression": "false"}]});
    let binding = json!({"policyName": "refuse", "validationActions": ["Deny"]});

    let admission = [
        (
            "ValidatingWebhookConfiguration",
            "validatingwebhookconfigurations",
            "webhooks",
            &webhooks,
        ),
        ("MutatingWebhookConfiguration", "mutatingwebhookconfigurations", "webhooks", &webhooks),
        ("ValidatingAdmissionPolicy", "validatingadmissionpolicies", "spec", &policy),
        ("ValidatingAdmissionPolicyBinding", "validatingadmissionpolicybindings", "spec", &binding),
    ];
    let admission = admission.map(|(kind, plural, field, value)| {
        let object = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": kind,
            "metadata": {"name": "refuse"}, field: value});
        (format!("/registry/{plural}/refuse"), object)
    });

    let quota = ("/registry/resourcequotas/kube-system/refuse".to_owned(), quota);
    [quota].into_iter().chain(admission).collect()
}

/// Removes the webhooks and the policy; the quota stays.
pub fn remove_refusals(machine: &Machine) {
    machine.kubectl(
        "delete validatingwebhookconfiguration,mutatingwebhookconfiguration,\
         validatingadmissionpolicybinding refuse",
    );
}

#[test]
fn server_and_node_restart_although_admission_refuses_everything() {
    alone(|machine| {
        let mut up = machine.up();
        machine.kubectl("delete service kubernetes");
        for (_, object) in refusals() {
            machine.apply(&object.to_string());
        }
        assert!(up.end(Signal::TERM).success());

        // The node needs new certificates, and the server a new token.
        fs::remove_file(machine.path("root/var/lib/knarr/node/serving.crt")).unwrap();
        fs::write(machine.path("data/token"), "").unwrap();
        let up = machine.start(UP);
        up.until_output("node registered", 1);
        machine.kubectl("get service kubernetes");

        let refusal = machine
            .try_kubectl("create configmap a --as system:apiserver --as-group system:masters")
            .failure();
        assert!(refusal.contains("down.example.com"), "{refusal}");

        let token = machine.path("data/token").display().to_string();
        let agent = machine.start(&format!(
            "agent --root-dir @other --node-name other --kubelet-port 11250 \
             --server https://127.0.0.1:6443 --token-file {token}"
        ));
        agent.until_output("down.example.com", 2);
        drop(agent);

        remove_refusals(machine);
        up.line("Ready", |line| line.starts_with("Ready"));
    });
}

#[test]
fn api_is_served_until_the_node_can_start() {
    alone(|machine| {
        assert!(machine.up().end(Signal::TERM).success());
        let kubelet = ["cpu_manager_state", "memory_manager_state"];
        let kubelet = kubelet.map(|name| format!("root/var/lib/kubelet/{name}"));
        for file in kubelet.iter().map(String::as_str).chain(["data/last-start.json"]) {
            fs::write(machine.path(file), "").unwrap();
        }

        let holder = TcpListener::bind("0.0.0.0:10250").unwrap();
        let refusal = machine.knarr(&format!("{UP} --detach")).failure();
        assert!(refusal.contains("--kubelet-port") && refusal.contains("knarr down"), "{refusal}");
        machine.kubectl("create configmap still-there");

        drop(holder);
        let log = || fs::read_to_string(machine.path("root/var/log/knarr.log")).unwrap();
        eventually(PATIENCE, "the node starts", || log().contains("Ready: node"));

        machine.import("busybox");
        machine.kubectl("run a --image=busybox:1 --image-pull-policy=Never -- sleep 1000");
        machine.wait("pod/a", "condition=Ready");
        machine.record_cgroups();
        machine.knarr("reset @data @root --yes").success();
    });
}

#[test]
fn refused_node_registration_is_retried() {
    alone(|machine| {
        let _server = machine.server();
        let (_, mut webhook) = refusals().swap_remove(1);
        webhook["webhooks"][0]["rules"][0]["resources"] = json!(["nodes"]);
        machine.apply(&webhook.to_string());
        let join = "--server https://127.0.0.1:6443 --token-file @data/token";
        let agent = machine.start(&format!("agent @root --node-name other {join}"));
        agent.until_output("failed to register the node; will retry", 2);
        machine.kubectl("delete validatingwebhookconfiguration refuse");
        machine.wait("node/other", "condition=Ready");
    });
}

/// A StatefulSet of 2^31-1 Pods, a Pod whose variables double 40 times, and a Service of 600 ports
/// at 500 addresses.
fn oversized_objects() -> [Value; 4] {
    let object = |api_version: &str, kind: &str, spec: Value| {
        json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": "large"},
            "spec": spec})
    };
    let doubled = |n| json!({"name": format!("V{}", n + 1), "value": format!("$(V{n})$(V{n})")});
    let env: Value =
        [json!({"name": "V0", "value": "x"})].into_iter().chain((0..40).map(doubled)).collect();
    let pod = json!({"containers": [{"name": "c", "image": "busybox:1", "env": env}]});

    let labels = json!({"app": "large"});
    let set = json!({"replicas": i32::MAX, "podManagementPolicy": "Parallel",
        "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": pod}});

    let ports: Value = (1..=600).map(|n| json!({"name": format!("p{n}"), "port": n})).collect();
    let ips: Value = (0..500).map(|n| format!("198.18.{}.{}", n / 250, 1 + n % 250)).collect();

    [
        object("v1", "Pod", pod),
        object("v1", "ResourceQuota", json!({"hard": {"pods": "0"}})),
        object("apps/v1", "StatefulSet", set),
        object("v1", "Service", json!({"ports": ports, "externalIPs": ips})),
    ]
}

#[test]
fn oversized_objects_are_reported_and_can_be_deleted_after_a_restart() {
    alone(|machine| {
        let mut up = machine.up();
        machine.import("busybox");
        for object in oversized_objects() {
            machine.apply(&object.to_string());
        }
        for words in ["FailedCreate", "ServiceTooLarge", "variable V"] {
            eventually(PATIENCE, words, || machine.kubectl("get events").contains(words));
        }

        assert!(up.end(Signal::TERM).success());
        let _up = machine.up();
        machine.kubectl("delete statefulset,pod,service large --timeout=60s");
    });
}

#[test]
fn detached_process_keeps_only_the_inherited_descriptors_that_its_flags_name() {
    alone(|machine| {
        let script = r#"echo 'node-labels: [from=file]' >config
            "$0" "$@" --detach --config /dev/fd/8 7>lock 8<config
            readlink /proc/$(cat data/pid)/fd/[78]"#;
        let up = machine.command(UP);
        let mut shell = std::process::Command::new("sh");
        shell.args(["-ec", script]).arg(up.get_program()).args(up.get_args());
        shell.env("HOME", machine.path("home")).current_dir(machine.path(""));
        let output = knarr_e2e::Outcome::of(&mut shell).success();
        assert!(!output.contains(machine.path("lock").to_str().unwrap()), "{output}");
        assert_eq!(machine.value("node/node-1", ".metadata.labels.from"), "file");
    });
}
