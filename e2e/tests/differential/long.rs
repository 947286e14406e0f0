//! Runs the scenarios on upstream's components. `KNARR_BLESS=1` rewrites the records from them;
//! without it, the records must still be what upstream does. Only `scripts/test --all` runs these.

mod cgroup_v2;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use knarr_e2e::{LoopDevice, Machine, Running, alone_within};

use super::{
    ALL, NODE_CASES, TIME_LIMIT, configured_image, play, play_with, replay_node, script,
    start_proxy,
};
use crate::kubeadm::cluster::Implementation::Upstream;
use crate::kubeadm::cluster::{
    API_SERVER, CONTROLLER_MANAGER, Cluster, KUBELET, NODE, PROXY, SCHEDULER, upstream,
};

fn mode() -> &'static str {
    if std::env::var_os("KNARR_BLESS").is_some() { "record" } else { "replay" }
}

fn restart_with(cluster: &mut Cluster<'_>, component: &'static str, flags: &[&str]) {
    cluster.arguments.get_mut(component).unwrap().extend(flags.iter().map(|&flag| flag.into()));
    cluster.run(component, Upstream);
}

fn upstream_control_plane(machine: &Machine) -> Cluster<'_> {
    let mut cluster = Cluster::without_node(machine);
    let flags = ["--leader-elect=false", "--kube-api-qps=500", "--kube-api-burst=500"];
    restart_with(&mut cluster, CONTROLLER_MANAGER, &flags);
    cluster
}

fn upstream_node(machine: &Machine) -> Cluster<'_> {
    let mut cluster = Cluster::without_node(machine);
    cluster.containerd.import(&configured_image(machine));
    // On by default since v1.35.
    let gates = "--feature-gates=ImageVolume=true";
    restart_with(&mut cluster, API_SERVER, &[gates]);
    restart_with(&mut cluster, CONTROLLER_MANAGER, &["--leader-elect=false"]);
    restart_with(&mut cluster, KUBELET, &[gates, "--event-qps=1000", "--event-burst=1000"]);
    machine.wait(&format!("node/{NODE}"), "condition=Ready");
    cluster
}

#[test]
fn controller_records_are_upstreams_answers() {
    alone_within(TIME_LIMIT, |machine| {
        let _cluster = upstream_control_plane(machine);
        play_with(
            script("controllers.py").env("REPLAY_ON_UPSTREAM", "1"),
            machine,
            mode(),
            ALL,
            &[],
        );
    });
}

#[test]
fn managed_fields_records_are_upstreams_answers() {
    alone_within(TIME_LIMIT, |machine| {
        let mut cluster = Cluster::without_node(machine);
        cluster.stop(CONTROLLER_MANAGER);
        cluster.stop(SCHEDULER);
        let mut script = script("managed_fields.py");
        play_with(script.env("REPLAY_ON_UPSTREAM", "1"), machine, mode(), ALL, &[]);
    });
}

#[test]
fn outcome_records_are_upstreams_answers() {
    alone_within(TIME_LIMIT, |machine| {
        let _cluster = upstream_control_plane(machine);
        play(machine, "outcomes.py", mode(), ALL, &[]);
    });
}

#[test]
fn node_records_are_upstreams_answers() {
    alone_within(TIME_LIMIT, |machine| {
        let _cluster = upstream_node(machine);
        play(machine, "node.py", mode(), NODE_CASES, &[Path::new("/")]);
    });
}

#[test]
fn proxy_records_are_upstreams_answers() {
    alone_within(TIME_LIMIT, |machine| {
        let mut kube_proxy = Command::new(upstream(PROXY));
        // The size of the conntrack table belongs to the host.
        kube_proxy.args(["--proxy-mode=nftables", "--conntrack-max-per-core=0"]);
        let (proxy, _server) = start_proxy(machine, &mut kube_proxy);

        // Upstream registers its topology handler on a running informer, so it can miss the
        // Node's initial zone. It sees a later change.
        proxy.line("that it watches its Node", |line| line.contains("Starting node config"));
        for zone in ["there", "here"] {
            let label = format!("topology.kubernetes.io/zone={zone}");
            machine.kubectl(&format!("label --overwrite node node-1 {label}"));
        }
        play(machine, "proxy.py", mode(), ALL, &[]);
    });
}

/// Also compares what depends on the machine: mounts, devices, limits, cgroups, the node's files.
#[test]
fn node_matches_upstream_on_the_same_machine() {
    let cases = "plain|privileged|restricted|volumes-fsgroup|subpath|hostpath|claim|burstable|\
                 sysctls|host-network|logs|env";
    alone_within(TIME_LIMIT, |machine| {
        let records = machine.path("records");
        let cluster = upstream_node(machine);
        play(machine, "node.py", "record", cases, &[Path::new("/"), &records]);
        drop(cluster);
        fs::remove_file(machine.kubeconfig()).unwrap();
        replay_node(machine, cases, Some(&records));
    });
}

/// Starts the test driver with new volumes, and registers it with the kubelet below `root`.
fn csi_driver(machine: &Machine, root: &Path, device: &LoopDevice) -> Running {
    let directory = machine.path("driver");
    fs::remove_dir_all(&directory).ok();
    for volume in ["files", "read-only", "block"] {
        fs::create_dir_all(directory.join("volumes").join(volume)).unwrap();
    }
    fs::write(directory.join("volumes/block/device"), &device.0).unwrap();

    machine.apply(
        "{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: test.csi},
         spec: {attachRequired: false, podInfoOnMount: true, fsGroupPolicy: File,
                volumeLifecycleModes: [Persistent, Ephemeral]}}",
    );

    let mut command = Command::new(machine.program("csi-driver"));
    command.arg("test.csi").arg(directory).arg(root.join("var/lib/kubelet/plugins_registry"));
    let driver = Running::start("the CSI driver", &mut command);
    driver.line("that it is registered", |line| line == "registered true ");
    driver
}

#[test]
fn csi_and_block_volumes_match_upstream_on_the_same_machine() {
    let cases = "(csi|block)-.*";
    alone_within(TIME_LIMIT, |machine| {
        let records = machine.path("records");
        let cluster = upstream_node(machine);
        let device = LoopDevice::new(&machine.path("disk"));
        symlink(&device.0, machine.path("device")).unwrap();
        let driver = csi_driver(machine, Path::new("/"), &device);
        play(machine, "node.py", "record", cases, &[Path::new("/"), &records]);
        drop((driver, cluster));
        fs::remove_file(machine.kubeconfig()).unwrap();

        let _up = machine.up();
        let root = machine.path("root");
        machine.import("busybox");
        let _driver = csi_driver(machine, &root, &device);
        play(machine, "node.py", "replay", cases, &[&root, &records]);
    });
}
