//! A node whose disk fails or is full.

use std::fs;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, UP, alone, eventually};
use rustix::process::Signal;

const AGENT: &str =
    "agent --server https://127.0.0.1:6443 --token-file @data/token --node-name node-1 @root";

fn sh(machine: &Machine, script: &str) {
    Outcome::of(Command::new("sh").args(["-ec", script]).current_dir(machine.path(""))).success();
}

/// Mounts a new ext4 file system. Unlike tmpfs, it needs space even for a directory. It commits
/// its journal only on request.
pub fn mount_disk(machine: &Machine, dir: &str) {
    let script = format!(
        "mkdir -p {dir}; disk=$(basename {dir}).ext4; truncate -s 128M $disk
         mkfs.ext4 -q -m 0 -b 4096 $disk; mount -o loop,commit=600 $disk {dir}"
    );
    sh(machine, &script);
}

/// Starts a cluster without the low eviction thresholds that tests otherwise get.
pub fn up_with_default_thresholds(machine: &Machine) -> Running {
    let up = Running::start("knarr", machine.command(UP).env_remove("KNARR_EVICTION_HARD"));
    up.line("Ready", |line| line.starts_with("Ready"));
    up
}

/// `FS_IOC_SHUTDOWN`: the file system drops unflushed changes, and fails every call with EIO.
pub fn shut_down(machine: &Machine, dir: &str) {
    let call = format!("fcntl.ioctl(os.open('{dir}', 0), 0x8004587d, struct.pack('I', 2))");
    sh(machine, &format!("python3 -c \"import fcntl, os, struct; {call}\""));
}

/// Appends to a file until no block of its disk is left.
pub fn fill(machine: &Machine, file: &str) {
    let script = format!(
        "for size in 1M 4k 4k; do
           dd if=/dev/zero bs=$size >>{file} 2>/dev/null || sync -f {file}
         done
         ! mkdir {file}.dir"
    );
    sh(machine, &script);
}

fn pod(name: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{
          terminationGracePeriodSeconds: 1, volumes: [{{name: data, emptyDir: {{}}}}],
          containers: [{{name: c, image: 'busybox:1', imagePullPolicy: Never,
            command: [sleep, '1000'], volumeMounts: [{{name: data, mountPath: /data}}]}}]}}}}"
    )
}

pub fn start_agent(machine: &Machine, flags: &str) -> Running {
    let agent = machine.start(&format!("{AGENT} {flags}"));
    agent.line("its registration", |line| line.contains("node registered"));
    agent
}

#[test]
fn node_with_a_failing_disk_takes_no_pods_until_it_is_repaired() {
    alone(|machine| {
        mount_disk(machine, "root/var/log");
        let _up = machine.up();
        machine.import("busybox");

        shut_down(machine, "root/var/log");
        machine.wait("node/node-1", "condition=Ready=False");
        machine.wait("node/node-1", "jsonpath={.spec.taints[0].key}=node.kubernetes.io/not-ready");
        let why = machine.knarr("why node/node-1 @kubeconfig").out;
        assert!(why.contains("var/log/pods: Input/output error"), "{why}");
        machine.apply(&pod("waiting"));
        machine.wait("pod/waiting", "condition=PodScheduled=False");

        sh(machine, "umount --lazy root/var/log");
        machine.wait("pod/waiting", "condition=Ready");
    });
}

#[test]
fn agent_and_server_start_on_full_disks_and_eviction_frees_space() {
    alone(|machine| {
        let flags = "--eviction-hard nodefs.available<32Mi --minimum-image-ttl-seconds 0";
        mount_disk(machine, "data");
        mount_disk(machine, "root");
        let mut server = machine.server();
        let mut agent = start_agent(machine, flags);
        machine.import("busybox");
        for name in ["modest", "greedy"] {
            machine.apply(&pod(name));
            machine.wait(&format!("pod/{name}"), "condition=Ready");
        }

        let uid = machine.value("pod/greedy", ".metadata.uid");
        let file =
            format!("root/var/lib/kubelet/pods/{uid}/volumes/kubernetes.io~empty-dir/data/f");
        agent.end(Signal::TERM);
        server.end(Signal::TERM);
        machine.import("nginx");
        // Without their marks they count as pulled. Imported images are never collected.
        fs::remove_dir_all(machine.path("root/var/lib/knarr/imported-images")).unwrap();
        fill(machine, &file);
        fill(machine, "data/filler");

        let _server = machine.server();
        let _agent = start_agent(machine, flags);
        machine.wait("pod/greedy", "jsonpath={.status.reason}=Evicted");
        eventually(PATIENCE, "the space is freed", || !fs::exists(machine.path(&file)).unwrap());
        assert_eq!(machine.value("pod/modest", ".status.phase"), "Running");
        let images = machine.knarr("images ls @root").success();
        assert!(images.contains("busybox") && !images.contains("nginx"), "{images}");
    });
}

#[test]
fn local_volume_survives_a_power_cut_just_after_its_first_use() {
    alone(|machine| {
        mount_disk(machine, "root/var/lib/knarr/volumes");
        let _up = machine.up();
        machine.import("busybox");
        machine.apply(
            "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data},
              spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}",
        );
        machine
            .apply(&pod("db").replace("emptyDir: {}", "persistentVolumeClaim: {claimName: data}"));
        machine.wait("pod/db", "condition=Ready");

        // The copy has only what has reached the disk.
        sh(machine, "cp volumes.ext4 copy.ext4; mkdir copy; mount -o loop copy.ext4 copy");
        let volume = machine.value("pvc/data", ".spec.volumeName");
        assert!(machine.path("copy").join(volume).is_dir());
    });
}
