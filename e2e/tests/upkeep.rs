//! Node housekeeping: disk limits, log rotation and images added externally. Also Pod fields that
//! are easy to accept and then ignore.

use std::fs;

use knarr_e2e::{Machine, PATIENCE, UP, alone, eventually};

/// Five Pods that cover all cases within one housekeeping pass of the node.
const PODS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: order}
spec:
  terminationGracePeriodSeconds: 20
  volumes: [{name: log, hostPath: {path: LOG, type: DirectoryOrCreate}}]
  initContainers:
  - name: side
    image: busybox:1
    restartPolicy: Always
    command: [sh, -c, "trap 'echo side signalled >> /log/l; exit 0' TERM; sleep 1000 & wait"]
    lifecycle: {preStop: {exec: {command: [sh, -c, echo side hook >> /log/l]}}}
    volumeMounts: &log [{name: log, mountPath: /log}]
  containers:
  - name: main
    image: busybox:1
    command:
    - sh
    - -c
    - trap 'until grep -qs hook /log/l; do sleep 0.1; done; sleep 1; echo main ended >> /log/l;
      exit 0' TERM; sleep 1000 & wait
    volumeMounts: *log
---
apiVersion: v1
kind: Pod
metadata: {name: words}
spec:
  restartPolicy: Never
  hostnameOverride: other.example
  volumes: [{name: env, emptyDir: {}}]
  initContainers:
  - name: write
    image: busybox:1
    command: [sh, -c, "echo \"WORD='two words' # why\" > /env/file"]
    volumeMounts: [{name: env, mountPath: /env}]
  containers:
  - name: main
    image: busybox:1
    command: [sh, -c, "echo $WORD on $(hostname)"]
    env: [{name: WORD, valueFrom: {fileKeyRef: {volumeName: env, path: file, key: WORD}}}]
---
apiVersion: v1
kind: Pod
metadata: {name: again}
spec:
  restartPolicy: Never
  volumes: [{name: kept, emptyDir: {}}]
  containers:
  - {name: main, image: 'busybox:1', command: [sleep, "1000"]}
  - name: watcher
    image: busybox:1
    command: [sh, -c, "test -e /kept/once && exec sleep 1000; touch /kept/once; exit 88"]
    volumeMounts: [{name: kept, mountPath: /kept}]
    restartPolicy: Never
    restartPolicyRules: [{action: RestartAllContainers, exitCodes: {operator: In, values: [88]}}]
---
apiVersion: v1
kind: Pod
metadata: {name: volume}
spec:
  volumes: [{name: v, emptyDir: {sizeLimit: 5Mi}}]
  containers:
  - name: main
    image: busybox:1
    command: [sh, -c, "dd if=/dev/zero of=/v/large bs=1M count=20; exec sleep 1000"]
    volumeMounts: [{name: v, mountPath: /v}]
---
apiVersion: v1
kind: Pod
metadata: {name: layer}
spec:
  containers:
  - name: main
    image: busybox:1
    command: [sh, -c, "dd if=/dev/zero of=/large bs=1M count=20; exec sleep 1000"]
    resources: {limits: {ephemeral-storage: 5Mi}}
---
apiVersion: v1
kind: Pod
metadata: {name: hosts}
spec:
  containers:
  - name: main
    image: busybox:1
    command: [sh, -c, "dd if=/dev/zero of=/etc/hosts bs=1M count=20; exec sleep 1000"]
    resources: {limits: {ephemeral-storage: 5Mi}}
---
apiVersion: v1
kind: Pod
metadata: {name: crasher}
spec:
  containers:
  - {name: main, image: 'busybox:1', command: [sh, -c, "exit 3"]}
---
apiVersion: v1
kind: Pod
metadata: {name: talker}
spec:
  containers:
  - {name: main, image: 'busybox:1', command: [sh, -c, "while true; do seq 1 9999; sleep 1; done"]}
"#;

#[test]
fn node_enforces_storage_limits_log_rotation_and_pod_options() {
    alone(|machine| {
        let flags = "--container-log-max-size=100Ki --max-container-restart-period=4s";
        let up = machine.start(&format!("{UP} {flags}"));
        up.line("Ready", |line| line.starts_with("Ready"));
        machine.import("busybox");
        machine.wait("node/node-1", "jsonpath={.status.images[0].names[0]}");
        let log = machine.path("log");
        machine.apply(&PODS.replace("LOG", &log.display().to_string()));

        machine.wait("pod/words", "jsonpath={.status.phase}=Succeeded");
        assert_eq!(machine.kubectl("logs words").trim(), "two words on other.example");

        let count =
            |at: usize| format!("jsonpath={{.status.containerStatuses[{at}].restartCount}}=1");
        machine.wait("pod/again", &count(0));
        machine.wait("pod/again", &count(1));
        machine.wait("pod/again", "condition=Ready");

        machine.wait("pod/order", "condition=Ready");
        machine.kubectl("delete pod order --timeout=60s");
        let order = fs::read_to_string(log.join("l")).unwrap();
        assert_eq!(order, "side hook\nmain ended\nside signalled\n");

        evicted(machine, "volume", "Usage of EmptyDir volume \"v\" exceeds the limit \"5Mi\". ");
        let whole = "Pod ephemeral local storage usage exceeds the total limit of containers 5Mi. ";
        evicted(machine, "layer", whole);
        evicted(machine, "hosts", whole);

        let waiting = ".status.containerStatuses[0].state.waiting.message";
        eventually(PATIENCE, "the restart back-off is at its maximum", || {
            machine.value("pod/crasher", waiting).starts_with("back-off 4s restarting")
        });

        // An image that another process imports appears in the Node's status at once.
        machine.import("nginx");
        machine.wait("node/node-1", "jsonpath={.status.images[1].names[0]}");

        let uid = machine.value("pod/talker", ".metadata.uid");
        let logs = machine.path(&format!("root/var/log/pods/default_talker_{uid}/main"));
        eventually(PATIENCE, "the log is rotated", || fs::read_dir(&logs).unwrap().count() >= 2);
        machine
            .follow("logs talker -f --tail=1")
            .line("a number", |line| line.parse::<u32>().is_ok());
        machine.kubectl("delete pods --all --grace-period=1 --timeout=60s");
    });
}

fn evicted(machine: &Machine, pod: &str, why: &str) {
    machine.wait(&format!("pod/{pod}"), "jsonpath={.status.phase}=Failed");
    let status = machine.json(&format!("get pod {pod}"))["status"].clone();
    assert_eq!((&status["reason"], &status["message"]), (&"Evicted".into(), &why.into()));
}
