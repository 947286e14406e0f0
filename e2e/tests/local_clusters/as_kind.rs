//! knarr through a link named `kind`.

use std::fs;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, alone, eventually};
use serde_json::json;

use super::{await_page, kubectl, sh, with_private_state};

const FILE: &str = "
kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
name: overridden
nodes:
- role: control-plane
- role: worker
  extraPortMappings: [{containerPort: 80, hostPort: 9080}]
  extraMounts: [{hostPath: ./src, containerPath: /src}]
";
/// The test machine's address.
const HOST: &str = "198.51.100.10";

fn kind(machine: &Machine, line: &str) -> Outcome {
    let mut command = Command::new(machine.path("kind"));
    command.args(line.split(' ')).current_dir(machine.path(""));
    command.env("HOME", machine.path("home")).env_remove("KUBECONFIG");
    Outcome::of(command.env("KIND_CLUSTER_NAME", "v1.36").env("KNARR_DATA_DIR", "/var/lib/knarr"))
}

#[test]
fn cluster_is_fresh_private_and_disposable() {
    alone(|machine| {
        with_private_state(machine, || {
            std::os::unix::fs::symlink(machine.binary(), machine.path("kind")).unwrap();
            fs::write(machine.path("kind.yaml"), FILE).unwrap();
            other_clusters_are_left_alone(machine);
            copy_is_not_deleted(machine);
            failed_start_leaves_nothing(machine);

            let created = kind(machine, "create cluster --config kind.yaml --image node:v1.30.0");
            assert!(created.err.contains("knarr has no node images"), "{created}");
            assert_eq!(created.success(), "");
            assert!(kind(machine, "create cluster").failure().contains("already exist"));

            kind(machine, "delete cluster --name=").success();
            assert_eq!(kind(machine, "get clusters").success(), "v1.36\n");
            assert_eq!(kind(machine, "get nodes").success(), "v1.36-control-plane\nv1.36-worker\n");
            assert_eq!(kubectl(machine, "config current-context"), "kind-v1.36\n");
            assert!(kind(machine, "get kubeconfig").success().contains("https://127.0.0.1:"));
            assert!(kind(machine, "get kubeconfig --internal").success().contains("//10.44."));

            let classes = kubectl(machine, "get storageclasses");
            assert!(classes.contains("standard (default)"), "{classes}");
            assert!(!classes.contains("local-path (default)"), "{classes}");

            run_a_pod_on_each_node(machine);
            only_mapped_ports_are_published(machine);
            nodes_have_their_own_host_paths(machine);

            assert_eq!(kind(machine, "export logs logs").success(), "logs\n");
            let logs = fs::read_dir(machine.path("logs/v1.36-worker/containers")).unwrap();
            assert_eq!(logs.count(), 2);

            machine.record_cgroups();
            kind(machine, "delete cluster").success();
            assert!(!kubectl(machine, "config view").contains("kind-v1.36"));
            assert!(machine.path("src/worker").exists());
        });
    });
}

#[test]
fn clusters_are_created_and_deleted_in_parallel() {
    alone(|machine| {
        with_private_state(machine, || {
            std::os::unix::fs::symlink(machine.binary(), machine.path("kind")).unwrap();
            let dir = machine.path("").display().to_string();
            let both = |first: &str, second: &str| {
                let kind = "./kind --kubeconfig shared";
                sh(&format!("cd {dir}; {kind} {first} & {kind} {second}; wait $!")).success();
            };

            both("create cluster -n a", "create cluster -n b --image kindest/node:v1.37.0");
            let [first, second] = ["a", "b"].map(|name| {
                let address = "-o jsonpath={.items[0].status.addresses[0].address}";
                let cluster = format!("--kubeconfig @shared --context kind-{name}");
                kubectl(machine, &format!("get nodes {cluster} {address}"))
            });
            assert_ne!(first, second);

            for (name, version) in [("a", "v1.36."), ("b", "v1.37.")] {
                let cluster = format!("--kubeconfig @shared --context kind-{name}");
                let served = kubectl(machine, &format!("get --raw /version {cluster}"));
                assert!(served.contains(version), "{served}");
            }

            machine.record_cgroups();
            both("delete cluster -n a", "delete clusters --all");
        });
    });
}

fn other_clusters_are_left_alone(machine: &Machine) {
    let stores = "/var/lib/knarr/store /var/lib/knarr-kind-a/store";
    sh(&format!("mkdir -p {stores}")).success();

    assert_eq!(kind(machine, "get clusters").err, "No kind clusters found.\n");
    for line in ["delete cluster -n kind", "delete cluster -n a", "delete clusters --all"] {
        kind(machine, line).success();
    }
    assert!(kind(machine, "create cluster -n a").failure().contains("did not create"));

    assert_eq!(machine.knarr("get clusters").success(), "kind\nkind-a\n");
    assert!(machine.knarr("delete clusters kind").failure().contains("the default cluster"));
    machine.knarr("delete cluster -n absent --kubeconfig @none").success();
    sh(&format!("rmdir {stores} /var/lib/knarr /var/lib/knarr-kind-a")).success();
}

fn copy_is_not_deleted(machine: &Machine) {
    let copy = "/var/lib/knarr-dev.bak";
    fs::create_dir_all(format!("{copy}/store")).unwrap();
    fs::write(format!("{copy}/admin.kubeconfig"), "current-context: knarr-dev").unwrap();
    fs::write(format!("{copy}/flags.json"), r#"{"isDisposable": true}"#).unwrap();

    assert_eq!(machine.knarr("get clusters").success(), "");
    let deleted = machine.knarr("delete clusters --all");
    assert!(deleted.err.contains("it is a copy"), "{deleted}");
    deleted.success();
    fs::remove_dir_all(copy).expect("the copy remains");
}

fn failed_start_leaves_nothing(machine: &Machine) {
    fs::write(machine.path("bad.yaml"), format!("{FILE}featureGates: {{Bogus: true}}")).unwrap();
    assert_eq!(kind(machine, "create cluster -q --config bad.yaml").failure(), "");
    assert_eq!(fs::read_dir("/var/lib").unwrap().count(), 0);
}

fn run_a_pod_on_each_node(machine: &Machine) {
    for image in ["busybox", "nginx"] {
        let load = format!("load image-archive {}", machine.archive(image).display());
        assert!(kind(machine, &format!("{load} --nodes x")).failure().contains("unknown node"));
        kind(machine, &load).success();
    }
    kubectl(machine, "wait --for create serviceaccount/default");

    let paths = [("db", "/var/lib/db"), ("logs", "/var/log"), ("src", "/src")];
    let volumes = paths.map(|(name, path)| json!({"name": name, "hostPath": {"path": path}}));
    let mounts = paths.map(|(name, path)| json!({"name": name, "mountPath": path}));
    for role in ["control-plane", "worker"] {
        let pod = json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": role, "labels": {"app": role}},
            "spec": {"nodeName": format!("v1.36-{role}"), "volumes": volumes, "containers": [
                {"name": "shell", "image": "busybox:1", "command": ["sleep", "1000"],
                    "volumeMounts": mounts},
                {"name": "web", "image": "nginx:1",
                    "ports": [{"containerPort": 80, "hostPort": 80}]}]}});
        fs::write(machine.path("pod.json"), pod.to_string()).unwrap();
        kubectl(machine, "apply -f @pod.json");
    }
}

fn only_mapped_ports_are_published(machine: &Machine) {
    kubectl(machine, "create ingress a --rule a.test/*=a:80");
    kubectl(machine, "create service nodeport worker --tcp 80:80 --node-port 30080");
    await_page("10.44.0.1:30080", "worker");
    await_page("10.44.0.1:80", "control-plane");
    await_page("127.0.0.1:9080", "worker");

    for address in ["127.0.0.1", HOST] {
        for port in [80, 30080] {
            sh(&format!("curl -sS -m 5 --noproxy '*' {address}:{port}")).failure();
        }
    }
}

fn nodes_have_their_own_host_paths(machine: &Machine) {
    for role in ["control-plane", "worker"] {
        let exec = |line: &str| kubectl(machine, &format!("exec {role} -c shell -- {line}"));
        eventually(PATIENCE, "the container runs", || {
            machine.knarr(&format!("kubectl exec {role} -c shell -- true")).status.success()
        });

        exec(&format!("touch /var/lib/db/{role} /src/{role}"));
        assert_eq!(exec("ls /var/lib/db"), format!("{role}\n"));

        let logs = exec("find -L /var/log/containers -type f");
        assert_eq!(logs.matches(&format!("/{role}_default_")).count(), 2, "{logs}");
    }
}
