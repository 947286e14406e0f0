//! The cluster's Kubernetes version: choosing it, going back, and changing it under traffic.

mod long;

use knarr_e2e::{Machine, Neighbour, Outcome, PATIENCE, Running, alone, eventually};
use rustix::process::Signal;
use serde_json::Value;

use crate::endpoints::three;

const SERVER: &str = "server @data @kubeconfig --bind-address 127.0.0.1";
const RULE: &str = "
apiVersion: resource.k8s.io/v1
kind: DeviceTaintRule
metadata: {name: broken}
spec:
  deviceSelector: {driver: gpu.example.com}
  taint: {key: example.com/broken, effect: NoSchedule}
";
/// A default role that only Kubernetes 1.37 has.
const ROLE: &str = "clusterrole/system:cluster-trust-bundle-discovery";

/// Starts the server, and checks the minor version that it serves.
#[track_caller]
fn serve(machine: &Machine, flags: &str, minor: u32) -> Running {
    let server = machine.start(&format!("{SERVER} {flags}"));
    server.line("Ready", |line| line.starts_with("Ready"));

    let info: Value = serde_json::from_str(&machine.kubectl("get --raw /version")).unwrap();
    let fields = ["minor", "emulationMinor", "minCompatibilityMinor"];
    let minors = fields.map(|name| info[name].as_str().unwrap().parse::<u32>().unwrap());
    assert_eq!(minors, [minor, minor, minor - 1]);
    assert!(info["gitVersion"].as_str().unwrap().starts_with(&format!("v1.{minor}.")), "{info}");
    server
}

#[track_caller]
fn wait_for_kubelet(machine: &Machine, version: &str) {
    eventually(PATIENCE, &format!("the node reports {version}"), || {
        machine.value("nodes", ".items[*].status.nodeInfo.kubeletVersion").starts_with(version)
    });
}

#[test]
fn version_stays_without_the_flag_and_goes_back_only_without_a_loss() {
    alone(|machine| {
        let mut server = serve(machine, "--emulated-version 1.37", 37);
        let _agent = machine.start(
            "agent @root --server https://127.0.0.1:6443 --token-file @data/token \
             --node-name node-1 --certificate-check-interval 1s",
        );
        wait_for_kubelet(machine, "v1.37.");

        eventually(PATIENCE, "the API server's trust bundle is published", || {
            let bundles =
                machine.kubectl("get --raw /apis/certificates.k8s.io/v1/clustertrustbundles");
            bundles.contains("kubernetes.io:kube-apiserver-serving:")
        });
        assert!(machine.kubectl("get --raw /metrics").contains(r#"git_version="v1.37."#));
        assert!(machine.knarr("status @data @root").success().contains("Kubernetes: v1.37."));
        machine.kubectl(&format!("get {ROLE}"));
        machine.apply(RULE);
        server.end(Signal::TERM);

        let refusal = machine.knarr(&format!("{SERVER} --emulated-version 1.36")).failure();
        assert!(refusal.contains("DeviceTaintRule broken"), "{refusal}");

        let mut server = serve(machine, "", 37);
        machine.kubectl("delete devicetaintrule broken");
        server.end(Signal::TERM);

        let _server = serve(machine, "--emulated-version kube=1.36", 36);
        assert!(machine.try_kubectl(&format!("get {ROLE}")).failure().contains("NotFound"));
        wait_for_kubelet(machine, "v1.36.");
    });
}

#[test]
fn three_servers_change_version_under_traffic_once_all_are_up() {
    alone(|machine| {
        let mut servers = three(machine, "");
        let client = Neighbour::build("client", 9);
        let kubectl = |server: usize, args: &str| {
            let mut command = client.inside(machine.kubectl_binary().to_str().unwrap());
            command.env("KUBECONFIG", machine.path("b/admin.kubeconfig"));
            command.arg(format!("--server=https://10.9.0.{}:6443", server + 1));
            Outcome::of(command.arg("--request-timeout=30s").args(args.split(' ')))
        };
        let is_at = |server: usize, version: &str| {
            kubectl(server, "get --raw /version").out.contains(version)
        };

        // One server's request is enough, but not while a member is down.
        servers[2].process.end(Signal::TERM);
        servers[0].process.end(Signal::TERM);
        servers[0].flags += " --emulated-version 1.37";
        servers[0].restart();
        servers[0].process.until_output("is down or runs an older release", 1);
        assert!(is_at(0, "v1.36.") && is_at(1, "v1.36."));

        // Each write tries every server once, so one of them must answer at any time.
        servers[2].restart();
        let mut written = Vec::new();
        for upgraded in 1..=3 {
            eventually(PATIENCE, "another server serves 1.37", || {
                let name = format!("write-{}", written.len());
                let is_written = (0..3).any(|offset| {
                    let server = (written.len() + offset) % 3;
                    let outcome = kubectl(server, &format!("create configmap {name}"));
                    outcome.status.success() || outcome.err.contains("already exists")
                });
                assert!(is_written, "no server has written {name}");

                written.push(name);
                (0..3).filter(|server| is_at(*server, "v1.37.")).count() >= upgraded
            });
        }

        for server in 0..3 {
            kubectl(server, &format!("get configmap {}", written.join(" "))).success();
        }
    });
}
