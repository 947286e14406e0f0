//! A compromised node's credential must not give access to the rest of the cluster.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use knarr_e2e::{Machine, UP, alone};
use knarr_pki::{Identity, new_request};

use crate::attacker::Attacker;
use crate::manifests::busybox;

const OTHER: &str = "node-1-2";

/// A CSR for a kubelet serving certificate.
fn request(name: &str, node: &str, dns: &[&str], addresses: &[&str]) -> String {
    let identity = Identity {
        name: format!("system:node:{node}"),
        groups: vec!["system:nodes".into()],
        dns: dns.iter().map(|name| (*name).to_owned()).collect(),
        addresses: addresses.iter().map(|ip| ip.parse().unwrap()).collect(),
    };
    let (_, request) = new_request(&identity).unwrap();

    serde_json::json!({
        "apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest",
        "metadata": {"name": name},
        "spec": {"request": STANDARD.encode(request), "signerName": "kubernetes.io/kubelet-serving",
            "usages": ["digital signature", "server auth"]},
    })
    .to_string()
}

fn pod(annotations: &str, rest: &str) -> String {
    format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: stolen, namespace: kube-system, annotations: {{{annotations}}}}}
spec:
  nodeName: node-1
  containers: [{{name: c, image: busybox:1}}]
  {rest}
"
    )
}

/// A Pod on the other node, which this node must not access.
fn victim(machine: &Machine) {
    let pod =
        busybox("victim", "sleep 3600").replace("spec:", &format!("spec:\n  nodeName: {OTHER}"));
    machine.apply(&pod);
    machine.kubectl("create secret generic treasure --from-literal=a=b");
}

/// Pods that would give the node access to Secrets and service accounts, and existing Pods.
fn pods_and_secrets(node: &Attacker<'_>) {
    node.may_not_send(
        "create -f -",
        &pod("", "serviceAccountName: default"),
        "can only create mirror pods",
    );
    let mirror = "kubernetes.io/config.mirror: x";
    let message = "can only create pods with an owner reference set to itself";
    node.may_not_send("create -f -", &pod(mirror, ""), message);

    let related = "no relationship found between node 'node-1' and this object";
    node.may_not("get secret treasure", related);
    node.may_not("get secrets -A", "cannot list resource \"secrets\"");
    node.may_not("create token default -n kube-system", related);
    node.may_not("delete pod victim", "can only delete pods with spec.nodeName set to itself");
    node.may_not("get pod victim", related);
    node.may_not("exec victim -- true", "is forbidden");
    node.may_not("get pods -A", "can only list/watch pods with spec.nodeName field selector");

    let eviction = r#"{"apiVersion":"policy/v1","kind":"Eviction","metadata":{"name":"victim"}}"#;
    let path = "create --raw /api/v1/namespaces/default/pods/victim/eviction -f -";
    node.may_not_send(path, eviction, "can only evict pods with spec.nodeName set to itself");
}

/// Changes that would attract Pods to the node, or drive them off another.
fn nodes_and_leases(node: &Attacker<'_>) {
    let lease = format!("delete lease {OTHER} -n kube-node-lease");
    node.may_not(&lease, "can only access node lease with the same name as the requesting node");

    for label in ["node-role.kubernetes.io/infra=", "node-restriction.kubernetes.io/a=b"] {
        let key = label.split('=').next().unwrap();
        let message = format!("is not allowed to modify labels: {key}");
        node.may_not(&format!("label node node-1 {label}"), &message);
    }
    node.may("label node node-1 own=label");
    node.may_not("taint node node-1 a=b:NoSchedule", "is not allowed to modify taints");

    let status = format!("replace --raw /api/v1/nodes/{OTHER}/status -f -");
    let other =
        format!("{{\"kind\":\"Node\",\"metadata\":{{\"name\":\"{OTHER}\"}},\"status\":{{}}}}");
    let message = format!("node \"node-1\" is not allowed to modify node \"{OTHER}\"");
    node.may_not_send(&status, &other, &message);

    node.may_not("delete node node-1", "cannot delete resource \"nodes\"");
    node.may_not("get secrets --as=system:admin --as-group=system:masters", "is forbidden");
    let grant = "create clusterrolebinding coup --clusterrole=cluster-admin --group=system:nodes";
    node.may_not(grant, "cannot create resource \"clusterrolebindings\"");
}

/// CSRs with other hosts' names, above all the API server's.
fn certificates(machine: &Machine, node: &Attacker<'_>) {
    let other = request("other", OTHER, &[OTHER], &[]);
    node.may_not_send(
        "create -f -",
        &other,
        "can only create a node CSR with CN=system:node:node-1",
    );

    let api = machine.value("service/kubernetes", ".spec.clusterIP");
    for (name, dns, addresses) in [
        ("service", vec!["kubernetes.default.svc"], vec![]),
        ("both", vec!["node-1", "kubernetes.default.svc"], vec![]),
        ("address", vec!["node-1"], vec![api.as_str()]),
        ("loopback", vec![], vec!["127.0.0.1"]),
    ] {
        node.tries("create -f -", &request(name, "node-1", &dns, &addresses)).success();
    }

    node.tries("create -f -", &request("own", "node-1", &["node-1"], &[])).success();
    // CSRs are processed in order: once this one is signed, the others have been skipped.
    machine.wait("csr/own", "jsonpath={.status.certificate}");
    let answered = machine.values("csr", ".items[?(@.status.conditions)].metadata.name");
    for name in ["service", "both", "address", "loopback"] {
        assert!(!answered.iter().any(|answered| answered == name), "{name} was approved");
    }
}

#[test]
fn node_credentials_cannot_reach_the_resources_of_other_nodes() {
    alone(|machine| {
        let up = machine.start(&format!("{UP} --nodes 2"));
        up.line("Ready", |line| line.starts_with("Ready: nodes"));
        machine.import("busybox");
        victim(machine);

        let kubeconfig = machine.path("root/var/lib/knarr/node/kubeconfig");
        let node = Attacker::holding(machine, kubeconfig);
        pods_and_secrets(&node);
        nodes_and_leases(&node);
        certificates(machine, &node);

        // The node still works: its serving certificate is valid for its name.
        machine.apply(
            &busybox("own", "echo hello; sleep 3600").replace("spec:", "spec:\n  nodeName: node-1"),
        );
        machine.wait("pod/own", "condition=Ready");
        assert_eq!(machine.logs("own", 1), "hello\n");
        assert_eq!(machine.kubectl("exec own -- echo hi"), "hi\n");
    });
}
