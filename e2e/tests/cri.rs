//! CRI in both directions: a node that uses containerd, and a client of the embedded runtime.

use std::process::Command;

use knarr_e2e::{Containerd, Machine, Outcome, PATIENCE, Running, UP, alone, eventually};
use rustix::process::Signal;

use crate::nodes::sleeper;

fn up(machine: &Machine, containerd: &Containerd) -> Running {
    let endpoint = containerd.endpoint();
    let up = machine.start(&format!("{UP} --container-runtime-endpoint {endpoint}"));
    up.line("Ready", |line| line.starts_with("Ready"));
    up
}

/// Runs until a file appears or a signal arrives. Mounts a subPath.
const POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: p}
spec:
  terminationGracePeriodSeconds: 5
  volumes: [{name: data, emptyDir: {}}]
  containers:
  - name: main
    image: busybox:1
    imagePullPolicy: Never
    env: [{name: WORD, value: hello}]
    volumeMounts: [{name: data, mountPath: /part, subPath: a/b}, {name: data, mountPath: /whole}]
    command: [sh, -c, \"trap 'echo told; exit 0' TERM; echo $(WORD); echo x >> /part/runs;
      while ! test -e /part/end; do sleep 0.1; done; rm /part/end;
      echo -n bye > /dev/termination-log; exit 3\"]
    readinessProbe: {exec: {command: [test, -e, /part/ready]}, periodSeconds: 1}
    lifecycle: {postStart: {exec: {command: [touch, /part/hooked]}}}
    resources: {requests: {cpu: 100m}, limits: {cpu: 500m, memory: 64Mi}}
";

#[test]
fn pod_lifecycle_works_on_containerd() {
    alone(|machine| {
        let containerd = Containerd::start(machine);
        let mut up = self::up(machine, &containerd);
        let version = machine.value("node/node-1", ".status.nodeInfo.containerRuntimeVersion");
        assert!(version.starts_with("containerd://2."), "{version}");
        machine.apply(POD);
        machine.wait("pod/p", "jsonpath={.status.phase}=Running");
        assert_eq!(machine.value("pod/p", ".status.containerStatuses[0].ready"), "false");
        machine.kubectl("exec p -- touch /part/ready");
        machine.wait("pod/p", "condition=Ready");
        let ip = machine.value("pod/p", ".status.podIP");
        assert!(ip.starts_with("10.88.0."), "{ip}");
        let files = machine.kubectl("exec p -- ls /whole/a/b");
        assert_eq!(files, "hooked\nready\nruns\n");
        assert_eq!(machine.kubectl("logs p"), "hello\n");
        let failed = machine.try_kubectl("exec p -- sh -c 'exit_7'").failure();
        assert!(failed.contains("exit code 127"), "{failed}");

        // The container exits and restarts, and keeps the volume's content.
        machine.kubectl("exec p -- touch /part/end");
        machine.wait("pod/p", "jsonpath={.status.containerStatuses[0].restartCount}=1");
        machine.wait("pod/p", "condition=Ready");
        let last = ".status.containerStatuses[0].lastState.terminated";
        assert_eq!(machine.value("pod/p", &format!("{last}.exitCode")), "3");
        assert_eq!(machine.value("pod/p", &format!("{last}.message")), "bye");
        assert_eq!(machine.kubectl("exec p -- cat /part/runs"), "x\nx\n");
        assert_eq!(machine.kubectl("logs p --previous"), "hello\n");

        // A restarted agent adopts the Pod unchanged.
        assert!(up.end(Signal::TERM).success());
        let mut up = self::up(machine, &containerd);
        machine.wait("pod/p", "condition=Ready");
        assert_eq!(machine.value("pod/p", ".status.containerStatuses[0].restartCount"), "1");

        let log = machine.follow("logs -f p");
        log.line("the first line", |line| line == "hello");
        machine.kubectl("delete pod p --wait=false");
        log.line("that it was told to end", |line| line == "told");
        machine.wait("pod/p", "delete");
        assert_eq!(containerd.ctr("containers ls -q"), "");
        let pods = machine.path("root/var/lib/kubelet/pods");
        assert_eq!(std::fs::read_dir(pods).unwrap().count(), 0);

        // `reset` removes running Pods too.
        machine.apply(POD);
        machine.wait("pod/p", "jsonpath={.status.phase}=Running");
        assert!(up.end(Signal::TERM).success());
        machine.knarr("reset --yes @data @root").success();
        assert_eq!(containerd.ctr("containers ls -q"), "");
    });
}

#[test]
fn runtime_is_not_switched_while_its_pods_run() {
    alone(|machine| {
        let containerd = Containerd::start(machine);
        let external = format!("{UP} --container-runtime-endpoint {}", containerd.endpoint());
        let container = || machine.value("pod/p", ".status.containerStatuses[0].containerID");

        // The server keeps serving the API while its node cannot start.
        let assert_refused = |command: &str, previous: &str| {
            let mut refused = machine.start(command);
            let error = refused.line("the refusal", |line| line.contains("Pods still run in"));
            assert!(error.contains(previous) && error.contains("--stop-containers"), "{error}");
            refused.end(Signal::TERM);
        };

        let mut up = machine.up();
        machine.import("busybox");
        machine.apply(&sleeper("p", "node-1"));
        machine.wait("pod/p", "condition=Ready");
        up.end(Signal::TERM);

        assert_refused(&external, "the built-in runtime");
        assert_eq!(machine.shims(), 1);
        assert_eq!(containerd.ctr("containers ls -q"), "");

        machine.knarr("down --stop-containers @data @root").success();
        let mut up = self::up(machine, &containerd);
        eventually(PATIENCE, "containerd runs the Pod", || container().starts_with("containerd:"));
        up.end(Signal::TERM);

        let embedded = format!("{UP} --forget container-runtime-endpoint");
        assert_refused(&embedded, &containerd.endpoint());
        machine.knarr("down --stop-containers @data @root").success();
        let up = machine.start(&embedded);
        up.line("Ready", |line| line.starts_with("Ready"));
        eventually(PATIENCE, "the built-in runtime runs the Pod", || {
            let id = container();
            !id.is_empty() && !id.starts_with("containerd:")
        });
    });
}

/// A CRI client that uses only the field numbers of upstream's `api.proto`. Its arguments are the
/// socket and a Pod's UID.
const CLIENT: &str = r#"
import json, sys, grpc, websocket

def field(number, value):
    if isinstance(value, int):
        return varint(number << 3) + varint(value)
    value = value.encode() if isinstance(value, str) else value
    return varint(number << 3 | 2) + varint(len(value)) + value

def varint(value):
    out = b""
    while value > 127:
        out, value = out + bytes([value & 127 | 128]), value >> 7
    return out + bytes([value])

def read(data):
    fields, at = {}, 0
    def number():
        nonlocal at
        value = shift = 0
        while True:
            byte, at = data[at], at + 1
            value, shift = value | (byte & 127) << shift, shift + 7
            if byte < 128:
                return value
    while at < len(data):
        key = number()
        value = number()
        if key & 7 == 2:
            value, at = data[at:at + value], at + value
        fields.setdefault(key >> 3, []).append(value)
    return fields

channel = grpc.insecure_channel("unix://" + sys.argv[1])
def call(method, request=b"", service="RuntimeService"):
    path = f"/runtime.v1.{service}/{method}"
    return read(channel.unary_unary(path)(request, timeout=30))
def labels(entries):
    return {read(e)[1][0].decode(): read(e)[2][0].decode() for e in entries}

version = call("Version")
print("version", version[2][0].decode(), version[4][0].decode())
conditions = read(call("Status")[1][0])[1]
print("status", *[(read(c)[1][0].decode(), read(c)[2][0]) for c in conditions])

selector = field(1, "io.kubernetes.pod.uid") + field(2, sys.argv[2])
sandboxes = call("ListPodSandbox", field(1, field(3, selector)))[1]
sandbox = read(sandboxes[0])
metadata = read(sandbox[2][0])
print("sandbox", len(sandboxes), metadata[1][0].decode(), metadata[3][0].decode(), sandbox.get(3))

of_sandbox = field(3, sandbox[1][0][:12])
containers = [read(c) for c in call("ListContainers", field(1, of_sandbox))[1]]
for c in containers:
    print("container", read(c[3][0])[1][0].decode(), read(c[4][0])[1][0].decode(), c[6][0],
          labels(c[8])["io.kubernetes.container.name"], c[7][0] > 10**18)
exited = call("ListContainers", field(1, of_sandbox + field(2, field(1, 2))))
print("exited", len(exited))

id = containers[0][1][0][:10]
status = read(call("ContainerStatus", field(1, id))[1][0])
print("log", open(status[15][0]).read().split()[-1])
command = field(2, "sh") + field(2, "-c") + field(2, "echo out; exit 5")
done = call("ExecSync", field(1, id) + command)
print("exec_sync", done[1][0].decode().strip(), done[3][0])
stats = read(call("ContainerStats", field(1, id))[1][0])
cpu, memory = read(stats[2][0]), read(stats[3][0])
print("stats", cpu[1][0] > 10**18, read(cpu[2][0])[1][0] > 0, read(memory[2][0])[1][0] > 0)

url = call("Exec", field(1, id) + field(2, "cat") + field(4, 1) + field(5, 1))[1][0].decode()
stream = websocket.create_connection(url.replace("http", "ws"), subprotocols=["v5.channel.k8s.io"])
stream.send_binary(b"\x00streamed")
stream.send_binary(b"\xff\x00")
said = b""
while not said.endswith(b"streamed"):
    frame = stream.recv()
    said += frame[1:] if frame[0] == 1 else b""
print("exec", said.decode())

images = [read(i) for i in call("ListImages", service="ImageService")[1]]
print("images", *[tag.decode() for image in images for tag in image[2]])
short = field(1, field(1, images[0][1][0][7:20]))
found = read(call("ImageStatus", short, "ImageService")[1][0])
image_fs = read(call("ImageFsInfo", service="ImageService")[1][0])
listed = read(call("ListContainerStats", field(1, field(1, id)))[1][0])
print("usage", found[1] == images[0][1], read(image_fs[3][0])[1][0] > 0,
      {3, 4} <= read(listed[4][0]).keys())
verbose = call("ContainerStatus", field(1, id) + field(2, 1))
pod = call("PodSandboxStatus", field(1, sandbox[1][0]) + field(2, 1))
pids = [json.loads(labels(answer[2])["info"])["pid"] for answer in [verbose, pod]]
options = read(read(read(read(pod[1][0])[6][0])[1][0])[2][0])
print("info", min(pids) > 1, options[2][0], read(read(status[18][0])[1][0])[3][0][0])
events = channel.unary_stream("/runtime.v1.RuntimeService/GetContainerEvents")(b"", timeout=30)
print("missing", end=" ")
for method, request in [("ContainerStatus", field(1, "none")), ("ListMetricDescriptors", b""),
                        ("RunPodSandbox", field(2, "gvisor"))]:
    try:
        call(method, request)
    except grpc.RpcError as error:
        print(error.code().name, end=" ")
print()
for method in ["StopContainer", "RemoveContainer", "StopPodSandbox", "RemovePodSandbox"]:
    call(method, field(1, "none"))
print("invalid", end=" ")
users = lambda mode: field(1, field(8, field(2, field(1, field(5, field(1, mode))))))
group_only = field(1, sandbox[1][0]) + field(2, field(15, field(2, field(12, field(1, 7)))))
for method, request in [("RunPodSandbox", users(1)), ("RunPodSandbox", users(3)),
                        ("CreateContainer", group_only)]:
    try:
        call(method, request)
    except grpc.RpcError as error:
        print(error.code().name, end=" ")
print()
call("StopContainer", field(1, id))
event = read(next(events))
print("event", event[1][0] == containers[0][1][0], event[2][0])
"#;

#[test]
fn cri_client_sees_the_pods_of_the_embedded_runtime() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        machine.apply(POD);
        machine.wait("pod/p", "jsonpath={.status.phase}=Running");

        let socket = machine.path("root/var/lib/knarr/cri.sock");
        let mut client = Command::new("timeout");
        client.args(["60", "/usr/bin/python3", "-c", CLIENT]).arg(socket);
        let output = Outcome::of(client.arg(machine.value("pod/p", ".metadata.uid"))).success();
        let expected = "version knarr v1
status ('RuntimeReady', 1) ('NetworkReady', 1)
sandbox 1 p default None
container main docker.io/library/busybox:1 1 main True
exited 0
log hello
exec_sync out 5
stats True True True
exec streamed
images docker.io/library/busybox:1
usage True True True
info True 1 0
missing NOT_FOUND UNIMPLEMENTED UNKNOWN 
invalid INVALID_ARGUMENT INVALID_ARGUMENT INVALID_ARGUMENT 
event True 2
";
        assert_eq!(output, expected);
        machine.wait("pod/p", "jsonpath={.status.containerStatuses[0].restartCount}=1");
    });
}
