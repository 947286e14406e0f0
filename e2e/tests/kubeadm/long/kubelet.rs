//! `knarr kubelet` on a new node of a kubeadm cluster.

use std::fs;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, alone, eventually};

use crate::kubeadm::cluster::Implementation::{Knarr, Upstream};
use crate::kubeadm::cluster::{API_SERVER, CONTROLLER_MANAGER, Cluster, KUBELET, NODE, SCHEDULER};
use crate::kubeadm::host;
use crate::manifests::busybox;

const KUBECONFIG: &str = "/etc/kubernetes/kubelet.conf";
const CLIENT_PAIR: &str = "/var/lib/kubelet/pki/kubelet-client-current.pem";
const BOOTSTRAP: &str = "
apiVersion: v1
kind: Config
clusters:
- name: c
  cluster: {server: 'https://198.51.100.10:6443', certificate-authority: pki/ca.crt}
users: [{name: u, user: {token: abcdef.0123456789abcdef}}]
contexts: [{name: x, context: {cluster: c, user: u}}]
current-context: x
";

fn add_flags(cluster: &mut Cluster<'_>, component: &str, flags: &str) {
    cluster.arguments.get_mut(component).unwrap().extend(flags.split(' ').map(String::from));
}

fn curl(args: &str) -> Outcome {
    Outcome::of(Command::new("curl").args(["-sS", "--noproxy", "*"]).args(args.split(' ')))
}

fn run_pod(machine: &Machine, name: &str) {
    machine.apply(&busybox(name, "echo started; exec sleep 1000"));
    machine.wait(&format!("pod/{name}"), "condition=Ready");
    assert_eq!(machine.kubectl(&format!("logs {name}")), "started\n");
}

#[test]
fn kubelet_bootstraps_and_rotates_certificates_in_upstream_files() {
    alone(|machine| {
        let mut cluster = Cluster::without_node(machine);
        // Certificates are backdated by five minutes, so these are due at once.
        add_flags(&mut cluster, CONTROLLER_MANAGER, "--cluster-signing-duration=70s");
        cluster.run(CONTROLLER_MANAGER, Upstream);
        fs::remove_file(KUBECONFIG).unwrap();
        host::write("/etc/kubernetes/bootstrap-kubelet.conf", BOOTSTRAP);
        add_flags(&mut cluster, KUBELET, "--rotate-server-certificates");
        cluster.run(KUBELET, Knarr);
        machine.wait(&format!("node/{NODE}"), "condition=Ready");
        fs::remove_file("/etc/kubernetes/bootstrap-kubelet.conf").unwrap();

        let first = fs::read_link(CLIENT_PAIR).unwrap();
        eventually(PATIENCE, "it rotates", || fs::read_link(CLIENT_PAIR).unwrap() != first);
        let serving = "csr --field-selector spec.signerName=kubernetes.io/kubelet-serving";
        let request = machine.value(serving, ".items[0].metadata.name");
        let verified = "--cacert /etc/kubernetes/pki/ca.crt https://198.51.100.10:10250/pods";
        curl(verified).failure();
        machine.kubectl(&format!("certificate approve {request}"));
        eventually(PATIENCE, "it serves the new one", || curl(verified).out == "Unauthorized");
        run_pod(machine, "knarr");

        cluster.run(KUBELET, Upstream);
        run_pod(machine, "upstream");
    });
}

#[test]
fn kubelet_runs_static_pods_without_an_api_server() {
    alone(|machine| {
        let mut cluster = Cluster::without_node(machine);
        cluster.stop(API_SERVER);
        let write = |text: &str| {
            let script = format!("echo {text} >/index.html; exec httpd -f -p 8080 -h /");
            let pod = busybox("static", &script).replace("spec:", "spec:\n  hostNetwork: true");
            host::write("/etc/kubernetes/manifests/static.yaml", &pod);
        };
        let serves = |text: &str| {
            eventually(PATIENCE, text, || curl("127.0.0.1:8080").out.trim() == text);
        };
        cluster.run(KUBELET, Knarr);
        for text in ["first", "second"] {
            write(text);
            serves(text);
        }
        assert_eq!(curl("127.0.0.1:10248/healthz").success(), "ok");
        let containers = cluster.containerd.ctr("tasks list --quiet");

        // Upstream's controller manager and scheduler exit when they lose their lease.
        for component in [API_SERVER, CONTROLLER_MANAGER, SCHEDULER] {
            cluster.run(component, Upstream);
        }
        let mirror = format!("pod/static-{NODE}");
        machine.wait(&mirror, "condition=Ready");
        let id = machine.value(&mirror, ".status.containerStatuses[0].containerID");
        assert!(containers.contains(id.trim_start_matches("containerd://")), "{id}");

        // Upstream's kubelet derives another UID from the file, and so replaces the Pod.
        let uid =
            || machine.try_kubectl(&format!("get {mirror} -o jsonpath={{.metadata.uid}}")).out;
        let old = uid();
        cluster.run(KUBELET, Upstream);
        eventually(PATIENCE, "it is replaced", || ![&*old, ""].contains(&&*uid()));
        machine.wait(&mirror, "condition=Ready");

        // knarr adopts upstream's Pod, and can hand it back.
        let running = || machine.value(&mirror, ".status.containerStatuses[0].containerID");
        let before = (uid(), running());
        for (implementation, pod) in [(Knarr, "adopted"), (Knarr, "kept"), (Upstream, "returned")] {
            cluster.run(KUBELET, implementation);
            run_pod(machine, pod);
            assert_eq!((uid(), running()), before, "{implementation:?}");
            Outcome::of(Command::new("touch").arg("/etc/kubernetes/manifests/static.yaml"))
                .success();
        }

        // A manifest that changed while no kubelet ran is not adopted.
        cluster.stop(KUBELET);
        write("third");
        cluster.run(KUBELET, Knarr);
        serves("third");
    });
}

#[test]
fn kubelet_leaves_node_setup_to_an_external_cloud_provider() {
    alone(|machine| {
        let mut cluster = Cluster::without_node(machine);
        let flags = "--cloud-provider=external --provider-id=test://1 --node-ip=198.51.100.10";
        add_flags(&mut cluster, KUBELET, flags);
        cluster.run(KUBELET, Knarr);
        let node = format!("node/{NODE}");
        machine.wait(&node, "condition=Ready");
        let live = machine.json(&format!("get {node}"));
        assert_eq!(live["spec"]["providerID"], "test://1");
        assert_eq!(
            live["spec"]["taints"][0]["key"],
            "node.cloudprovider.kubernetes.io/uninitialized"
        );
        let provided = &live["metadata"]["annotations"]["alpha.kubernetes.io/provided-node-ip"];
        assert_eq!(provided, "198.51.100.10");

        let patch = r#"{"status":{"addresses":[{"type":"ExternalIP","address":"192.0.2.1"}]}}"#;
        machine.kubectl(&format!("patch {node} --subresource=status --type=merge -p {patch}"));
        add_flags(&mut cluster, KUBELET, "--max-pods=7");
        cluster.run(KUBELET, Knarr);
        machine.wait(&node, "jsonpath={.status.capacity.pods}=7");
        assert_eq!(machine.values(&node, ".status.addresses[*].address"), ["192.0.2.1"]);
    });
}
