//! Node-pressure eviction: Pods are evicted, and new ones are rejected until the pressure ends.

use std::fs;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, UP, alone, eventually};
use rustix::process::{Resource, Rlimit, Signal, prlimit};

use crate::disks::{mount_disk, up_with_default_thresholds};

/// A Pod with a volume on the node's disk.
fn pod(name: &str, spec: &str, script: &str) -> String {
    format!(
        "---
apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  {spec}
  terminationGracePeriodSeconds: 1
  volumes: [{{name: data, emptyDir: {{}}}}]
  containers:
  - name: c
    image: busybox:1
    imagePullPolicy: Never
    command: [sh, -c, '{script}; sleep 1000']
    volumeMounts: [{{name: data, mountPath: /data}}]
"
    )
}

/// Mounts a small tmpfs for Pod volumes.
fn mount_small_disk(machine: &Machine) {
    let folder = machine.path("root/var/lib/kubelet");
    fs::create_dir_all(&folder).unwrap();
    let mut mount = std::process::Command::new("mount");
    Outcome::of(mount.args(["-t", "tmpfs", "-o", "size=64m", "small"]).arg(folder)).success();
}

#[test]
fn disk_pressure_evicts_the_pod_that_uses_most() {
    alone(|machine| {
        mount_small_disk(machine);
        let flags = "--eviction-hard nodefs.available<32Mi \
                     --eviction-pressure-transition-period 20s";
        let up = machine.start(&format!("{UP} {flags}"));
        up.line("Ready", |line| line.starts_with("Ready"));
        machine.import("busybox");
        machine.apply(&pod("modest", "", "head -c 1m /dev/zero > /data/file"));
        machine.wait("pod/modest", "condition=Ready");
        machine.apply(&pod("greedy", "", "head -c 40m /dev/zero > /data/file"));
        machine.wait("node/node-1", "condition=DiskPressure=True");
        let taint = "jsonpath={.spec.taints[0].key}=node.kubernetes.io/disk-pressure";
        machine.wait("node/node-1", taint);
        // A Pod with `nodeName` bypasses the scheduler, so the kubelet rejects it.
        machine.apply(&pod("late", "nodeName: node-1", "true"));
        machine.wait("pod/late", "jsonpath={.status.phase}=Failed");
        let message = machine.value("pod/late", ".status.message");
        assert_eq!(message.trim(), "Pod was rejected: The node had condition: [DiskPressure].");

        machine.wait("pod/greedy", "jsonpath={.status.phase}=Failed");
        assert_eq!(machine.value("pod/greedy", ".status.reason"), "Evicted");
        let message = machine.value("pod/greedy", ".status.message");
        let expected = "The node was low on resource: ephemeral-storage. Threshold quantity: 32Mi";
        assert!(message.starts_with(expected), "{message}");
        let target = r#".status.conditions[?(@.type=="DisruptionTarget")].reason"#;
        assert_eq!(machine.value("pod/greedy", target), "TerminationByKubelet");
        let evictions = "get events --field-selector reason=Evicted";
        machine.follow(&format!("{evictions} --watch")).until_output("pod/greedy", 1);
        let events = machine.kubectl(evictions);
        assert!(!events.contains("pod/modest"), "{events}");

        // The eviction frees the space, and a pending Pod is scheduled.
        machine.apply(&pod("patient", "", "true"));
        machine.wait("pod/patient", "condition=Ready");
        machine.wait("node/node-1", "condition=DiskPressure=False");
        assert_eq!(machine.value("pod/modest", ".status.phase"), "Running");
    });
}

/// The spec of a Pod that mounts the claim `data`, with more fields.
fn writer(more: &str) -> String {
    format!(
        "{{{more} terminationGracePeriodSeconds: 1,
          volumes: [{{name: data, persistentVolumeClaim: {{claimName: data}}}}],
          containers: [{{name: c, image: 'busybox:1', imagePullPolicy: Never,
            command: [sleep, '1000'], volumeMounts: [{{name: data, mountPath: /data}}]}}]}}"
    )
}

#[test]
fn tenant_that_outgrows_its_claim_is_stopped_alone_and_can_free_the_space() {
    alone(|machine| {
        mount_disk(machine, "root/var/lib");
        // containerd's images are on the host's disk, whose free space must not matter.
        let _up = if machine.is_on_containerd() {
            let up = machine.start(&format!("{UP} --eviction-hard nodefs.available<15%"));
            up.line("Ready", |line| line.starts_with("Ready"));
            up
        } else {
            up_with_default_thresholds(machine)
        };
        machine.import("busybox");
        machine.apply(&pod("bystander", "", "head -c 4m /dev/zero > /data/file"));
        machine.wait("pod/bystander", "condition=Ready");

        machine.kubectl("create namespace b");
        machine.kubectl("create rolebinding b -n b --clusterrole edit --user b");
        let as_tenant = |args: &str| machine.kubectl(&format!("--as b -n b {args}"));
        let create = |manifest: &str| machine.kubectl_with("--as b -n b create -f -", manifest);
        create(&format!(
            "---
{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: data}},
  spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Mi}}}}}}}}
---
{{apiVersion: apps/v1, kind: Deployment, metadata: {{name: logs}}, spec: {{
  selector: {{matchLabels: {{app: logs}}}},
  template: {{metadata: {{labels: {{app: logs}}}}, spec: {}}}}}}}",
            writer("")
        ));
        as_tenant("rollout status deployment/logs --timeout 120s");

        // The default threshold is 15%.
        let disk = rustix::fs::statvfs(machine.path("root/var/lib")).unwrap();
        let excess = (disk.f_bavail - disk.f_blocks * 12 / 100) * disk.f_frsize;
        as_tenant(&format!("exec deployment/logs -- fallocate -l {excess} /data/file"));
        eventually(PATIENCE, "the writer's replacement is held", || {
            as_tenant("get events --field-selector reason=FailedMount")
                .contains("data requests 1Mi")
        });
        let why = machine.knarr("why deployment/logs -n b @kubeconfig").to_string();
        assert!(why.contains("exceeds its claim") && why.contains("delete files"), "{why}");

        machine.apply(&pod("later", "", "true"));
        machine.wait("pod/later pod/bystander", "condition=Ready");
        assert_eq!(machine.kubectl("get events --field-selector reason=Evicted -o name"), "");

        let toleration =
            "tolerations: [{key: node.kubernetes.io/disk-pressure, operator: Exists}],";
        let spec = writer(toleration);
        create(&format!(
            "---\n{{apiVersion: v1, kind: Pod, metadata: {{name: cleanup}}, spec: {spec}}}"
        ));
        as_tenant("wait pod/cleanup --for condition=Ready --timeout 120s");
        as_tenant("exec cleanup -- rm /data/file");
        as_tenant("wait deployment/logs --for condition=Available --timeout 180s");
    });
}

#[test]
fn lack_of_file_descriptors_neither_evicts_nor_restarts_a_pod() {
    alone(|machine| {
        let up = machine.up();
        machine.import("busybox");
        let probe = "    livenessProbe: {tcpSocket: {port: 80}, periodSeconds: 1}\n";
        machine.apply(&(pod("web", "", "httpd -p 80") + probe));
        machine.wait("pod/web", "condition=Ready");
        let container_id = || machine.value("pod/web", ".status.containerStatuses[0].containerID");
        let before = container_id();

        let maximum = rustix::process::getrlimit(Resource::Nofile).maximum;
        let exhausted = Rlimit { current: Some(0), maximum };
        let usual = prlimit(Some(up.pid()), Resource::Nofile, exhausted).unwrap();
        // Ten probes fall between two rounds of the eviction manager.
        up.until_output("failed to observe eviction signals", 2);
        prlimit(Some(up.pid()), Resource::Nofile, Rlimit { maximum, ..usual }).unwrap();

        machine.apply(&pod("later", "", "true"));
        machine.wait("pod/later", "condition=Ready");
        assert_eq!(machine.value("pod/web", ".status.phase"), "Running");
        assert_eq!(container_id(), before);
        assert_eq!(machine.kubectl("get events --field-selector reason=Killing -o name"), "");
    });
}

/// Makes system calls fail in the agent, for a whole round of its loops.
fn assert_pod_survives_failing_reads(machine: &Machine, calls: &str, errno: &str) {
    let _server = machine.server();
    let join = "--server https://127.0.0.1:6443 --token-file @data/token";
    let agent = machine.start(&format!("agent {join} --node-name node-1 @root"));
    agent.until_output("node registered", 1);
    machine.import("busybox");

    let probe =
        "    livenessProbe: {exec: {command: ['true']}, periodSeconds: 1, timeoutSeconds: 60}";
    machine.apply(&(pod("db", "", "echo started >>/data/log") + probe));
    machine.wait("pod/db", "condition=Ready");

    let mut strace = Command::new("strace");
    strace.args(["-f", "-o", "/dev/null", "-e", &format!("inject={calls}:error={errno}")]);
    let mut strace = Running::start("strace", strace.arg(format!("-p{}", agent.pid())));
    agent.until_output("failed to observe eviction signals", 1);
    machine.kubectl("label pod db changed=true");
    machine.apply(&pod("meanwhile", "nodeName: node-1", "true"));
    agent.until_output("failed to observe eviction signals", 2);
    strace.end(Signal::TERM);

    machine.wait("pod/db pod/meanwhile", "condition=Ready");
    assert_eq!(machine.kubectl("exec db -- cat /data/log"), "started\n");
    assert_eq!(machine.kubectl("get events --field-selector reason=Killing -o name"), "");
}

#[test]
fn io_errors_neither_evict_nor_restart_a_pod() {
    let calls = "openat,openat2,statx,newfstatat,statfs,getdents64";
    alone(|machine| assert_pod_survives_failing_reads(machine, calls, "EIO"));
}

#[test]
fn denied_reads_neither_evict_nor_restart_a_pod() {
    alone(|machine| assert_pod_survives_failing_reads(machine, "openat,openat2", "EACCES"));
}

/// The memory limit of the cgroup of all Pods, in cgroup v1 or v2.
fn memory_of_pods(machine: &Machine, container: &str) -> i64 {
    let pid = machine.container_process(container).as_raw_nonzero();
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap();
    let path = |controller: &str| {
        let mut rows = groups.lines().map(|line| line.splitn(3, ':').collect::<Vec<_>>());
        let row = rows.find(|row| row[1].split(',').any(|name| name == controller));
        row.map(|row| row[2].split_once("/kubepods").unwrap().0.to_owned())
    };

    let file = match path("memory") {
        Some(top) => format!("/sys/fs/cgroup/memory{top}/kubepods/memory.limit_in_bytes"),
        None => format!("/sys/fs/cgroup{}/kubepods/memory.max", path("").unwrap()),
    };
    fs::read_to_string(file).unwrap().trim().parse().unwrap()
}

#[test]
fn node_reservations_and_pid_limits_are_enforced() {
    alone(|machine| {
        let flags = "--system-reserved memory=1Gi --kube-reserved memory=512Mi,cpu=500m \
                     --max-pods 9 --pod-max-pids 30";
        let up = machine.start(&format!("{UP} {flags}"));
        up.line("Ready", |line| line.starts_with("Ready"));
        machine.import("busybox");
        let kib = |list: &str| -> i64 {
            let text = machine.value("node/node-1", &format!(".status.{list}.memory"));
            text.strip_suffix("Ki").unwrap_or(&text).parse().unwrap()
        };
        let kept = kib("capacity") - kib("allocatable");
        assert_eq!(kept, (1024 + 512 + 100) * 1024, "the threshold of eviction counts, too");
        assert_eq!(machine.value("node/node-1", ".status.allocatable.pods"), "9");

        machine.apply(&pod("calm", "", "true"));
        machine.wait("pod/calm", "condition=Ready");
        let container = machine.value("pod/calm", ".status.containerStatuses[0].containerID");
        let limit = memory_of_pods(machine, &container);
        assert_eq!(limit, (kib("capacity") - 1536 * 1024) * 1024);

        let script = "for one in $(seq 60); do sleep 1000 & done";
        machine.apply(&pod("many", "restartPolicy: Never", script));
        machine.wait("pod/many", "jsonpath={.status.phase}=Failed");
        let log = machine.kubectl("logs many");
        assert!(log.contains("can't fork"), "{log}");
    });
}
