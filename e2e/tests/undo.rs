//! `knarr history` and `knarr undo`, with real controllers and volumes.

/// Needs `scripts/fetch-upstream`.
mod long;

use std::process::Command;

use knarr_e2e::{Etcd, Machine, Outcome, PATIENCE, alone, eventually};
use rustix::process::Signal;

use crate::disks::{mount_disk, start_agent};

const SHOP: &str = include_str!("undo/shop.yaml");
const THRESHOLD: &str = "--eviction-hard nodefs.available<32Mi";
const UNDO_SHOP: &str = "undo namespace/shop @kubeconfig";

/// The state of the volume's node from before the deletion until after the undo.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Node {
    On,
    Off,
}

fn apply(machine: &Machine, manifest: &str) {
    machine.kubectl_with("apply -n shop --server-side -f -", manifest);
}

fn wait_until_serving(machine: &Machine) {
    eventually(PATIENCE, "Redis answers", || {
        machine.try_kubectl("exec -n shop redis-0 -- redis-cli ping").out.contains("PONG")
    });
    eventually(PATIENCE, "the Ingress answers", || {
        let request = ["-s", "--noproxy", "*", "-m", "5", "-H", "Host: shop.example", "127.0.0.1"];
        Outcome::of(Command::new("curl").args(request)).out == "welcome"
    });
}

/// `install` installs or upgrades a manifest in the namespace.
fn delete_and_undo(machine: &Machine, install: fn(&Machine, &str), node: Node) {
    // A disk of its own, so that the host's free space does not matter.
    mount_disk(machine, "root/var/lib/knarr/volumes");
    let _server = machine.server();
    let mut agent = start_agent(machine, THRESHOLD);
    machine.import("busybox");
    machine.import("redis");

    machine.kubectl("create namespace shop");
    install(machine, SHOP);
    machine.kubectl("create job migrate -n shop --image busybox:1 -- true");
    machine.wait("job/migrate -n shop", "condition=Complete");
    wait_until_serving(machine);
    machine.kubectl("exec -n shop redis-0 -- redis-cli set orders 42");
    machine.kubectl("exec -n shop redis-0 -- redis-cli save");
    let address = machine.value("service/web -n shop", ".spec.clusterIP");

    if node == Node::Off {
        agent.end(Signal::TERM);
    }
    machine.kubectl("delete namespace shop --wait=false");
    machine.kubectl("create configmap later");

    let preview = machine.knarr(&format!("{UNDO_SHOP} --dry-run")).success();
    assert!(preview.contains("persistentvolumeclaim/data-redis-0"), "{preview}");
    if node == Node::Off {
        let stuck = machine.knarr(&format!("{UNDO_SHOP} --yes --timeout 1")).failure();
        assert!(stuck.contains("still terminating"), "{stuck}");
        machine.kubectl("delete pods --all -n shop --force");
    }
    machine.knarr(&format!("{UNDO_SHOP} --yes")).success();
    let _restarted = (node == Node::Off).then(|| start_agent(machine, THRESHOLD));

    wait_until_serving(machine);
    assert_eq!(machine.kubectl("exec -n shop redis-0 -- redis-cli get orders").trim(), "42");
    assert_eq!(machine.value("service/web -n shop", ".spec.clusterIP"), address);
    assert_eq!(machine.kubectl("get jobs -n shop -o name"), "");
    assert_eq!(machine.kubectl("get replicasets -n shop -o name").lines().count(), 1);
    machine.kubectl("get configmap later");

    install(machine, &SHOP.replace("version: first", "version: second"));
    machine.kubectl("rollout status deployment/web -n shop");
    assert_eq!(machine.value("configmap/pages -n shop", ".data.version"), "second");
}

#[test]
fn deleted_namespace_comes_back_with_its_data() {
    alone(|machine| delete_and_undo(machine, apply, Node::On));
}

#[test]
fn deleted_namespace_comes_back_while_its_node_is_off() {
    alone(|machine| delete_and_undo(machine, apply, Node::Off));
}

/// Returns the timeline after a bad edit by jane.
fn make_bad_edit(machine: &Machine) -> Outcome {
    machine.kubectl("create deployment web --image web:1");
    machine.kubectl("set image deploy/web web=web:2 --as jane --as-group system:masters");
    machine.knarr("history deploy/web @kubeconfig")
}

fn image(machine: &Machine) -> String {
    machine.value("deploy/web", ".spec.template.spec.containers[0].image")
}

#[test]
fn history_names_the_user_after_a_restart_and_prints_a_working_undo_command() {
    alone(|machine| {
        let mut server = machine.server();
        let timeline = make_bad_edit(machine).success();
        assert!(timeline.contains("kubernetes-admin as jane changed"), "{timeline}");
        assert!(timeline.contains(r#"image: "web:1" -> "web:2""#), "{timeline}");

        server.end(Signal::KILL);
        let _server = machine.server();
        // The ReplicaSets and Pods are controllers' writes.
        assert_eq!(machine.knarr("history -n default @kubeconfig").success(), timeline);
        let log = machine.knarr("store log deploy/web --show-users @data").success();
        assert!(log.contains("kubernetes-admin as jane"), "{log}");
        machine.knarr("kubectl events --at 0s @kubeconfig").success();

        let (_, command) = timeline.rsplit_once("undo: knarr ").unwrap();
        assert!(machine.knarr(command).failure().contains("--yes"));
        assert_eq!(image(machine), "web:2");
        machine.knarr(&format!("{command} --yes")).success();
        assert_eq!(image(machine), "web:1");
    });
}

#[test]
fn recent_edit_is_undone_on_an_external_etcd() {
    alone(|machine| {
        let etcd = Etcd::start(machine, 1, "http", "");
        let flags = "server @data @kubeconfig --bind-address 127.0.0.1 --etcd-servers";
        let server = machine.start(&format!("{flags} {}", etcd.servers()));
        server.line("Ready", |line| line.starts_with("Ready"));
        machine.wait("namespace/default", "create");

        let timeline = make_bad_edit(machine).to_string();
        assert!(timeline.contains("(unknown user) changed"), "{timeline}");
        let refusal = machine.knarr("undo deploy/web --at -1s --yes @kubeconfig").failure();
        assert!(refusal.contains("external etcd"), "{refusal}");

        machine.knarr("undo deploy/web --yes @kubeconfig").success();
        assert_eq!(image(machine), "web:1");
    });
}
