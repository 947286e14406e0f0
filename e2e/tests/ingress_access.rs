//! Ingress annotations that restrict access, and network policies behind the gateway.

use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, UP, alone, eventually};
use serde_json::json;

const NGINX: &str = "nginx.ingress.kubernetes.io";

/// Waits until a request for `host` from the address `client` gets a status.
#[track_caller]
pub(crate) fn until_status(host: &str, client: &str, expected: &str) {
    let mut curl = Command::new("curl");
    // A request on a backend connection that a new policy has cut hangs, and must be repeated.
    curl.args("--silent --output /dev/null --write-out %{http_code} --max-time 10".split(' '));
    curl.args(["--interface", client, "--header", &format!("Host: {host}")]);
    curl.args(["--header", "X-Forwarded-For: 127.0.0.2", "http://127.0.0.1/"]);
    let what = format!("status {expected} from {host} for {client}");
    eventually(PATIENCE, &what, || Outcome::of(&mut curl).out == expected);
}

/// A Pod on a node, with a Service and an Ingress. The host and all objects are called `name`.
pub(crate) fn serve(machine: &Machine, name: &str, node: &str) {
    let container = json!({"name": "nginx", "image": "nginx:1", "imagePullPolicy": "Never"});
    let pod = json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"nodeName": node, "containers": [container]}});
    machine.apply(&pod.to_string());
    machine.kubectl(&format!("expose pod {name} --port 80"));
    machine.kubectl(&format!("create ingress {name} --rule {name}/*={name}:80"));
}

pub(crate) fn policy(machine: &Machine, ingress: &str) {
    machine.apply(&format!(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: p}}\n\
         spec: {{podSelector: {{}}, policyTypes: [Ingress], ingress: {ingress}}}\n"
    ));
}

#[test]
fn annotations_and_network_policies_restrict_an_ingress() {
    alone(|machine| {
        let up = machine.start(&format!("{UP} --nodes 2"));
        up.line("Ready", |line| line.starts_with("Ready"));
        machine.import("nginx");
        let archive = machine.archive("nginx");
        let second = machine.path("root/var/lib/knarr/nodes");
        let archive = archive.display();
        let second = second.display();
        machine.knarr(&format!("images import {archive} --root-dir {second}/node-1-2")).success();
        serve(machine, "one", "node-1");
        serve(machine, "two", "node-1-2");
        let until_both = |status| {
            until_status("one", "127.0.0.1", status);
            until_status("two", "127.0.0.1", status);
        };
        until_both("200");

        policy(machine, "[]");
        until_both("502");
        let system = "{matchLabels: {kubernetes.io/metadata.name: kube-system}}";
        policy(machine, &format!("[{{from: [{{namespaceSelector: {system}}}]}}]"));
        until_both("200");

        machine.kubectl(&format!("annotate ingress one {NGINX}/whitelist-source-range=127.0.0.2"));
        until_status("one", "127.0.0.1", "403");
        until_status("one", "127.0.0.2", "200");

        let auth = format!("{NGINX}/server-snippet");
        let warnings = machine.try_kubectl(&format!("annotate ingress two {auth}=deny")).err;
        assert!(warnings.contains("not served") && warnings.contains(&auth), "{warnings}");
        until_status("two", "127.0.0.1", "503");
        let events = "get events --field-selector reason=NotServed";
        eventually(PATIENCE, "an Event", || machine.kubectl(events).contains(&auth));
        let why = machine.knarr("why ingress/two @kubeconfig").out;
        assert!(why.contains("is not served") && why.contains(&auth), "{why}");
        machine
            .kubectl(&format!("annotate ingress two network.knarr.io/ignore-annotations={auth}"));
        until_status("two", "127.0.0.1", "200");
    });
}
