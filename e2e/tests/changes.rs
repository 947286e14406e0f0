//! Changes to running Pods: ephemeral containers and in-place resize. Also image volumes.

use std::process::Command;

use knarr_e2e::{Machine, Outcome, alone};

const POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: app}
spec:
  terminationGracePeriodSeconds: 1
  volumes: [{name: tools, image: {reference: 'busybox:1', pullPolicy: Never}}]
  containers:
  - name: main
    image: busybox:1
    imagePullPolicy: Never
    command: [sh, -c, 'trap exit TERM; sleep 1000 & wait']
    volumeMounts: [{name: tools, mountPath: /tools, subPath: bin}]
    resources: {requests: {cpu: 100m, memory: 32Mi}, limits: {memory: 64Mi}}
  - name: anew
    image: busybox:1
    imagePullPolicy: Never
    command: [sh, -c, 'trap exit TERM; sleep 1000 & wait']
    resizePolicy: [{resourceName: memory, restartPolicy: RestartContainer}]
    resources: {requests: {memory: 32Mi}, limits: {memory: 64Mi}}
";

/// One container has a limit of its own, the other that of the Pod.
const WHOLE: &str = "
apiVersion: v1
kind: Pod
metadata: {name: app}
spec:
  terminationGracePeriodSeconds: 1
  resources: {requests: {cpu: 100m, memory: 32Mi}, limits: {cpu: 500m, memory: 64Mi}}
  containers:
  - name: main
    image: busybox:1
    imagePullPolicy: Never
    command: [sh, -c, 'trap exit TERM; sleep 1000 & wait']
    env: [{name: LIMIT, valueFrom: {resourceFieldRef: {resource: limits.memory, divisor: 1Mi}}}]
  - name: small
    image: busybox:1
    imagePullPolicy: Never
    command: [sh, -c, 'trap exit TERM; sleep 1000 & wait']
    resources: {limits: {memory: 16Mi}}
";

/// The output of a shell script in a container.
#[track_caller]
fn inside(machine: &Machine, container: &str, script: &str) -> String {
    let mut kubectl = machine.kubectl_command(&format!("exec app -c {container} --"));
    Outcome::of(kubectl.args(["sh", "-c", script])).success().trim().to_owned()
}

/// A container's cgroup memory limit.
fn memory_limit(machine: &Machine, container: &str) -> String {
    let files = "/sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes";
    inside(machine, container, &format!("cat {files} 2> /dev/null; true"))
}

fn resize(machine: &Machine, container: &str, memory: &str) {
    let limits = format!("{{\"limits\":{{\"memory\":\"{memory}\"}}}}");
    let containers = format!("[{{\"name\":\"{container}\",\"resources\":{limits}}}]");
    let patch = format!("{{\"spec\":{{\"containers\":{containers}}}}}");
    machine.kubectl(&format!("patch pod app --subresource=resize --patch={patch}"));
    let status = format!(".status.containerStatuses[?(@.name==\"{container}\")]");
    machine.wait("pod/app", &format!("jsonpath={{{status}.resources.limits.memory}}={memory}"));
}

#[test]
fn running_pod_supports_ephemeral_containers_and_in_place_resize() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        machine.apply(POD);
        machine.wait("pod/app", "condition=Ready");

        // containerd 2.1 ignores an image volume's subPath.
        let busybox = if machine.is_on_containerd() { "bin/busybox" } else { "busybox" };
        let script = format!("test -s /tools/{busybox} && echo there");
        assert_eq!(inside(machine, "main", &script), "there");
        assert_eq!(inside(machine, "main", "touch /tools/x 2> /dev/null || echo no"), "no");

        machine.kubectl(
            "debug app --image=busybox:1 --image-pull-policy=Never --target=main --container=look \
             -- cat /proc/1/cmdline",
        );
        let ended = "{.status.ephemeralContainerStatuses[0].state.terminated.exitCode}";
        machine.wait("pod/app", &format!("jsonpath={ended}=0"));
        let seen = machine.kubectl("logs app -c look");
        assert!(seen.contains("sleep 1000"), "{seen:?}");

        assert_eq!(memory_limit(machine, "main"), (64 << 20).to_string());
        resize(machine, "main", "96Mi");
        assert_eq!(memory_limit(machine, "main"), (96 << 20).to_string());
        resize(machine, "anew", "128Mi");
        machine.wait("pod/app", "condition=Ready");
        assert_eq!(memory_limit(machine, "anew"), (128 << 20).to_string());
        let restarts = |name: &str| {
            let status = format!(".status.containerStatuses[?(@.name==\"{name}\")]");
            machine.value("pod/app", &format!("{status}.restartCount"))
        };
        assert_eq!((restarts("main"), restarts("anew")), ("0".to_owned(), "1".to_owned()));

        let mut edit = machine.kubectl_command("edit pod app --subresource=resize");
        edit.env("KUBE_EDITOR", "sed -i s/96Mi/80Mi/");
        Outcome::of(&mut edit).success();
        let memory = "{.status.containerStatuses[?(@.name==\"main\")].resources.limits.memory}";
        machine.wait("pod/app", &format!("jsonpath={memory}=80Mi"));
        assert_eq!(memory_limit(machine, "main"), (80 << 20).to_string());

        // Another name for the same image still restarts the container.
        machine.kubectl("set image pod/app main=docker.io/library/busybox:1");
        let count = "{.status.containerStatuses[?(@.name==\"main\")].restartCount}";
        machine.wait("pod/app", &format!("jsonpath={count}=1"));
        machine.wait("pod/app", "condition=Ready");
        machine.kubectl("delete pod app --timeout=60s");
    });
}

/// The Pod cgroup's memory limit in MiB, which includes the shim's share.
fn pod_limit(machine: &Machine) -> u64 {
    let uid = machine.value("pod/app", ".metadata.uid");
    // `find` fails when other tests remove their cgroups during the search.
    let script = format!(
        "find /sys/fs/cgroup -type d -name pod{uid} -exec \\
         sh -c 'cat $1/memory.max $1/memory.limit_in_bytes 2> /dev/null' sh {{}} ';' || true"
    );
    let limit = Outcome::of(Command::new("sh").args(["-c", &script])).success();
    limit.trim().parse::<u64>().unwrap() >> 20
}

#[test]
fn pod_level_limits_are_enforced_and_resizable() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        machine.apply(WHOLE);
        machine.wait("pod/app", "condition=Ready");
        assert_eq!(machine.value("pod/app", ".status.qosClass"), "Burstable");
        assert_eq!(memory_limit(machine, "main"), (64 << 20).to_string());
        assert_eq!(memory_limit(machine, "small"), (16 << 20).to_string());
        assert_eq!(inside(machine, "main", "echo $LIMIT"), "64");
        assert_eq!(pod_limit(machine), 64);

        let patch = r#"{"spec":{"resources":{"limits":{"memory":"96Mi"}}}}"#;
        machine.kubectl(&format!("patch pod app --subresource=resize --patch={patch}"));
        machine.wait("pod/app", "jsonpath={.status.resources.limits.memory}=96Mi");
        assert_eq!(memory_limit(machine, "main"), (96 << 20).to_string());
        assert_eq!(pod_limit(machine), 96);

        // This comes last: on cgroup v2, the OOM killer ends the whole container.
        let mut exec = machine.kubectl_command("exec app -c main -- sh -c");
        let killed = Outcome::of(exec.arg("head -c 200000000 /dev/zero | tail > /dev/null"));
        assert_eq!(killed.status.code(), Some(137));
        machine.kubectl("delete pod app --timeout=60s");
    });
}
