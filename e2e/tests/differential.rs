//! Compares field management, the controllers, the scheduler, the node and kube-proxy with
//! upstream's. The scenarios and upstream's recorded answers are in `differential/`; `long.rs` runs
//! upstream itself.

mod long;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use knarr_e2e::{Machine, Outcome, Running, alone, alone_within};

const ALL: &str = ".*";
/// The node cases that need no CSI driver or loop device.
const NODE_CASES: &str = "(?!csi-|block-).*";
const TIME_LIMIT: Duration = Duration::from_secs(1400);

/// A script of `differential/`, run by Debian's Python, which has the `yaml` module.
fn script(name: &str) -> Command {
    let mut command = Command::new("/usr/bin/python3");
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/differential");
    command.arg("-B").arg(directory.join(name));
    command
}

/// Records or replays the scenarios whose names match `pattern`, or `SCENARIOS` if it is set.
fn play(machine: &Machine, name: &str, mode: &str, pattern: &str, paths: &[&Path]) {
    play_with(&mut script(name), machine, mode, pattern, paths);
}

fn play_with(script: &mut Command, machine: &Machine, mode: &str, pattern: &str, paths: &[&Path]) {
    let pattern = std::env::var("SCENARIOS").unwrap_or_else(|_| pattern.to_owned());
    script.arg(mode).arg(machine.kubeconfig()).arg(pattern).args(paths);
    assert!(script.status().unwrap().success(), "{script:?} failed");
}

fn configured_image(machine: &Machine) -> PathBuf {
    let archive = machine.path("configured.tar");
    Outcome::of(script("node_image.py").arg(machine.archive("busybox")).arg(&archive)).success();
    archive
}

fn replay_controllers(machine: &Machine, pattern: &str) {
    // Upstream has no gateway, whose ports a Pod could not have.
    let server =
        machine.start("server @data @kubeconfig --bind-address 127.0.0.1 --disable gateway");
    server.line("Ready", |line| line.starts_with("Ready"));
    machine.wait("namespace/default", "create");
    play(machine, "controllers.py", "replay", pattern, &[]);
}

/// Replays the records in `records`, or else the repository's.
fn replay_node(machine: &Machine, pattern: &str, records: Option<&Path>) {
    let _up = machine.up();
    machine.import("busybox");
    let image = configured_image(machine);
    machine.knarr(&format!("images import {} @root", image.display())).success();
    let root = machine.path("root");
    let paths: Vec<_> = [Some(&*root), records].into_iter().flatten().collect();
    play(machine, "node.py", "replay", pattern, &paths);
}

/// Starts `kube_proxy` for `proxy.py`, and a control plane without a kubelet.
fn start_proxy(machine: &Machine, kube_proxy: &mut Command) -> (Running, Running) {
    let server = machine.server();
    machine.apply(
        "{apiVersion: v1, kind: Node,
         status: {addresses: [{type: InternalIP, address: 198.51.100.10}]},
         metadata: {name: node-1, labels: {topology.kubernetes.io/zone: here}}}",
    );
    kube_proxy.args(["--hostname-override=node-1", "--cluster-cidr=10.42.0.0/16"]);
    (Running::start("kube-proxy", kube_proxy.arg("--kubeconfig").arg(machine.kubeconfig())), server)
}

#[test]
fn service_proxy_matches_upstream() {
    alone(|machine| {
        let _running = start_proxy(machine, &mut machine.command("kube-proxy @root"));
        play(machine, "proxy.py", "replay", ALL, &[]);
    });
}

#[test]
fn managed_fields_match_upstream() {
    alone(|machine| {
        let server = machine.start("kube-apiserver @data @kubeconfig --bind-address 127.0.0.1");
        server.line("Ready", |line| line.starts_with("Ready"));
        play(machine, "managed_fields.py", "replay", ALL, &[]);
    });
}

#[test]
fn main_controller_scenarios_match_upstream() {
    let main = "deployment_rollback|stateful_set_partition|daemon_set_surge|job_indexed|\
                endpoints_ports|garbage_collector|quota";
    alone(|machine| replay_controllers(machine, main));
}

#[test]
fn all_controller_scenarios_match_upstream() {
    alone_within(TIME_LIMIT, |machine| replay_controllers(machine, ALL));
}

#[test]
fn all_corner_cases_match_upstream() {
    alone_within(TIME_LIMIT, |machine| {
        let _server = machine.server();
        play(machine, "outcomes.py", "replay", ALL, &[]);
    });
}

#[test]
fn main_node_cases_match_upstream() {
    alone(|machine| {
        crate::kubeadm::host::isolate(machine);
        replay_node(machine, "plain|volumes-fsgroup|env|image-config|messages|no-key", None);
    });
}

#[test]
fn all_node_cases_match_upstream() {
    alone_within(TIME_LIMIT, |machine| {
        crate::kubeadm::host::isolate(machine);
        replay_node(machine, NODE_CASES, None);
    });
}
