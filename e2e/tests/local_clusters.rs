//! Clusters as kind's and k3d's users have them: names, remembered flags, ports and cluster files.

mod as_kind;

use std::fs;
use std::net::TcpListener;
use std::process::Command;

use knarr_e2e::{Machine, Neighbour, Outcome, PATIENCE, Running, alone, eventually};
use serde_json::{Value, json};

use crate::manifests::busybox;

fn sh(script: &str) -> Outcome {
    Outcome::of(Command::new("sh").args(["-ec", script]))
}

/// Runs a test with a private `/var/lib`, from which it must delete its clusters.
fn with_private_state(machine: &Machine, test: impl FnOnce()) {
    let dir = machine.path("var-lib").display().to_string();
    sh(&format!("mkdir -m 755 {dir}; mount --bind {dir} /var/lib")).success();
    test();
    assert_eq!(fs::read_dir("/var/lib").unwrap().count(), 0);
    sh("umount /var/lib").success();
    machine.assert_as_before();
}

/// Runs kubectl on the current context in the test's home directory.
fn kubectl(machine: &Machine, args: &str) -> String {
    machine.knarr(&format!("kubectl {args}")).success()
}

/// Serves "nginx on NAME" through an Ingress of the current context's cluster.
fn deploy(machine: &Machine, name: &str, ingress_flags: &str) {
    machine.knarr(&format!("images import {}", machine.archive("nginx").display())).success();
    kubectl(machine, "wait --for create serviceaccount/default");
    kubectl(machine, &format!("run {name} --image nginx:1 --image-pull-policy Never --port 80"));
    kubectl(machine, &format!("expose pod {name} --port 80"));
    kubectl(machine, &format!("create ingress {name} --default-backend {name}:80 {ingress_flags}"));
}

fn await_page(address: &str, name: &str) {
    let script = format!("curl -gfsS -m 5 --noproxy '*' 'http://{address}/'");
    let page = format!("nginx on {name}\n");
    eventually(PATIENCE, &format!("{address} reaches {name}"), || sh(&script).out == page);
}

fn status(machine: &Machine) -> Value {
    serde_json::from_str(&machine.knarr("status -o json").success()).unwrap()
}

#[test]
fn named_clusters_keep_their_flags_and_ports_apart() {
    alone(|machine| {
        with_private_state(machine, || {
            let create = "create cluster --name dev --node-name n --nodes 2 -p 8080:80 -p 8081:81";
            let mount = machine.knarr(&format!("{create} --mount /nope:/src")).failure();
            assert!(mount.contains("/nope of a mount does not exist"), "{mount}");

            let ready = machine.knarr(create).success();
            assert!(ready.contains("context: knarr-dev\n"), "{ready}");
            for text in [ready, machine.knarr("status --name dev").success()] {
                assert!(text.contains("localhost:8080 -> 80, localhost:8081 -> 81"), "{text}");
            }
            let twice = machine.knarr(create).failure();
            assert!(twice.contains("`knarr down --name dev`"), "{twice}");

            deploy(machine, "one", "");
            for address in ["127.0.0.1:8080", "[::1]:8080", "127.0.0.1:80"] {
                await_page(address, "one");
            }

            failure_to_forward_is_logged_once();
            unknown_and_foreign_clusters_are_refused(machine);
            failed_start_leaves_the_context(machine);
            second_cluster_has_its_own_gateway(machine);
            restart_uses_the_remembered_flags(machine);

            machine.record_cgroups();
            assert!(machine.knarr("reset --name dev").failure().contains("--yes"));
            for name in ["dev", "two"] {
                let deleted = machine.knarr(&format!("delete cluster --name {name}"));
                assert!(!deleted.err.contains("Only a backup"), "{deleted}");
                deleted.success();
            }
        });
    });
}

fn failure_to_forward_is_logged_once() {
    for _ in 0..3 {
        sh("curl -fsS -m 5 http://127.0.0.1:8081/").failure();
    }
    let log = fs::read_to_string("/var/lib/knarr-dev/root/var/log/knarr.log").unwrap();
    let is_about = |line: &&str| line.contains("failed to forward") && line.contains("port=81");
    assert_eq!(log.lines().filter(is_about).count(), 1, "{log}");
}

fn unknown_and_foreign_clusters_are_refused(machine: &Machine) {
    for line in ["delete cluster --name dve --yes", "images import @a.tar --name dve"] {
        let refusal = machine.knarr(line).failure();
        assert!(refusal.contains("no cluster dve; known: dev"), "{line}: {refusal}");
    }

    machine.knarr("up --name typo --bogus").failure();
    assert!(machine.knarr("backup @backup").failure().contains("use --name dev"));

    for line in
        ["down --name dev", "images ls", "up --name dev", "down --data-dir /var/lib/knarr-dev"]
    {
        let mut command = machine.command_as_nobody(line);
        command.env("HOME", machine.path("nobody")).env_remove("XDG_DATA_HOME");
        let refusal = Outcome::of(command.env_remove("XDG_CONFIG_HOME")).failure();
        assert!(refusal.contains("with sudo"), "{line}: {refusal}");
    }
    assert_eq!(status(machine)["clusters"], json!(["dev"]));
}

fn failed_start_leaves_the_context(machine: &Machine) {
    let refusal = machine.knarr("create cluster --name two -p 8080:80").failure();
    assert!(refusal.contains("--publish 127.0.0.1:8080:80"), "{refusal}");
    assert_eq!(kubectl(machine, "config current-context"), "knarr-dev\n");
}

fn second_cluster_has_its_own_gateway(machine: &Machine) {
    let holder = TcpListener::bind("0.0.0.0:18080").unwrap();
    let ready = machine.knarr("create cluster --name two").success();
    assert!(ready.contains("http://localhost:18080"), "{ready}");
    deploy(machine, "two", "");

    eventually(PATIENCE, "the Ingress has a Warning Event", || {
        kubectl(machine, "get events").contains("failed to bind port 18080")
    });
    let address = || kubectl(machine, "get ingress two -o jsonpath={.status.loadBalancer.ingress}");
    assert_eq!(address(), "");

    drop(holder);
    await_page("127.0.0.1:18080", "two");
    await_page("127.0.0.1:80", "one");
    eventually(PATIENCE, "the Ingress has an address", || !address().is_empty());
    let listed = &status(machine)["clusterStates"][1];
    assert_eq!((&listed["state"], &listed["gateway"]["http"]), (&json!("Running"), &json!(18080)));
}

fn restart_uses_the_remembered_flags(machine: &Machine) {
    machine.knarr("stop --name dev").success();
    let again = machine.knarr("start --name dev -d");
    assert!(again.err.contains("--nodes=2 --publish=8080:80"), "{again}");
    assert!(again.success().contains("nodes n, n-2"));
    await_page("127.0.0.1:8080", "one");
}

const KIND_FILE: &str = r#"
kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
name: shop
networking: {serviceSubnet: 10.201.0.0/16}
containerdConfigPatches:
- |-
  [plugins."io.containerd.grpc.v1.cri".registry.mirrors."images.example"]
    endpoint = ["http://127.0.0.1:5099"]
nodes:
- role: control-plane
  kubeadmConfigPatches:
  - |
    kind: InitConfiguration
    nodeRegistration: {kubeletExtraArgs: {node-labels: "ingress-ready=true"}}
  extraPortMappings: [{containerPort: 80, hostPort: 80}]
- role: worker
  labels: {tier: back}
  extraPortMappings: [{containerPort: 9000, hostPort: 9001}]
  extraMounts: [{hostPath: ./src, containerPath: /mounted, readOnly: true}]
"#;

#[test]
fn cluster_from_kinds_file_has_its_nodes_ports_mounts_and_classes() {
    alone(|machine| {
        with_private_state(machine, || {
            fs::create_dir(machine.path("src")).unwrap();
            fs::write(machine.path("src/file"), "from the host").unwrap();
            fs::write(machine.path("kind.yaml"), KIND_FILE).unwrap();

            let mut create = machine.command("create cluster --config=- --node-name n");
            let file = fs::File::open(machine.path("kind.yaml")).unwrap();
            Outcome::of(create.current_dir(machine.path("")).stdin(file)).success();
            machine.knarr("stop --name shop").success();
            machine.knarr("start --name shop -d").success();

            for (label, node) in [("ingress-ready", "node/n\n"), ("tier=back", "node/n-2\n")] {
                assert_eq!(kubectl(machine, &format!("get nodes -l {label} -o name")), node);
            }
            kubectl(machine, "get storageclass standard");
            assert!(kubectl(machine, "get service kubernetes").contains("10.201.0.1"));

            pull_goes_to_the_mirror(machine);
            deploy(machine, "web", "--class nginx");
            await_page("127.0.0.1:80", "web");
            worker_has_its_host_port_and_mount(machine);

            machine.record_cgroups();
            machine.knarr("delete cluster --config @kind.yaml").success();
        });
    });
}

fn pull_goes_to_the_mirror(machine: &Machine) {
    let mirror = TcpListener::bind("127.0.0.1:5099").unwrap();
    mirror.set_nonblocking(true).unwrap();
    kubectl(machine, "wait --for create serviceaccount/default");
    kubectl(machine, "run mirrored --image images.example/app:1");
    eventually(PATIENCE, "the mirror is asked", || mirror.accept().is_ok());
    kubectl(machine, "delete pod mirrored --now");
}

fn worker_has_its_host_port_and_mount(machine: &Machine) {
    machine.knarr(&format!("images import {}", machine.archive("busybox").display())).success();
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "back"}, "spec": {
        "nodeSelector": {"tier": "back"},
        "volumes": [{"name": "src", "hostPath": {"path": "/mounted", "type": "Directory"}}],
        "containers": [
            {"name": "shell", "image": "busybox:1", "imagePullPolicy": "Never",
                "command": ["sleep", "1000"],
                "volumeMounts": [{"name": "src", "mountPath": "/src"}]},
            {"name": "web", "image": "nginx:1", "imagePullPolicy": "Never",
                "ports": [{"containerPort": 80, "hostPort": 9000}]}]}});
    fs::write(machine.path("pod.json"), pod.to_string()).unwrap();
    kubectl(machine, "apply -f @pod.json");

    await_page("127.0.0.1:9001", "back");
    assert_eq!(kubectl(machine, "exec back -c shell -- cat /src/file"), "from the host");
    let refusal = machine.knarr("kubectl exec back -c shell -- touch /src/new").failure();
    assert!(refusal.contains("Read-only"), "{refusal}");
}

/// That machine has no route to the network between the nodes.
#[test]
fn pod_on_a_child_node_reaches_another_machine() {
    alone(|machine| {
        let other = Neighbour::build("other", 2);
        sh("ip link set other master uplink").success();
        other.run("ip address add 198.51.100.1/24 dev eth0");
        let greet = ["nc", "-ll", "-p", "7", "-e", "echo", "hello"];
        let _server = Running::start("nc", other.inside("busybox").args(greet));

        let up = machine.start("up @data @root @kubeconfig --node-name n --nodes 2");
        up.line("Ready", |line| line.starts_with("Ready"));
        machine.import("busybox");
        machine.apply(&(busybox("pod", "sleep 999") + "  nodeName: n-2\n"));
        machine.wait("pod/pod", "condition=Ready");
        eventually(PATIENCE, "the Pod reaches it", || {
            machine.try_kubectl("exec pod -- nc -w 2 198.51.100.1 7").out == "hello\n"
        });
    });
}
