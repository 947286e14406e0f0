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
    let output = machine.knarr(&format!("{UNDO_SHOP} --yes"));
    assert_eq!(output.status.success(), node == Node::On, "{output}");
    assert!(node == Node::On || output.out.contains("Restored, but not ready yet."), "{output}");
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

/// Both kubectls send a session. Without one, the pause between the commands would be too short.
#[test]
fn one_command_is_one_change_in_the_history_and_for_undo() {
    alone(|machine| {
        let _server = machine.server();
        let file = machine.path("shop.yaml");
        let role =
            "apiVersion: rbac.authorization.k8s.io/v1\nkind: ClusterRole\nmetadata: {name: shop}";
        std::fs::write(&file, format!("{SHOP}---\n{role}")).unwrap();
        let file = file.display();
        machine.kubectl(&format!("apply -f {file}"));

        let mistakes: [&dyn Fn() -> String; 2] =
            [&|| machine.kubectl(&format!("delete -f {file}")), &|| {
                machine.knarr(&format!("kubectl delete -f {file} @kubeconfig")).success()
            }];
        for (by_file, make_mistake) in [false, true].into_iter().zip(mistakes) {
            make_mistake();
            let timeline = machine.knarr("history -A --limit 2 @kubeconfig").success();
            assert!(timeline.contains(r#"deleted 6 objects with "kubectl delete""#), "{timeline}");
            let (_, printed) = timeline.split_once("undo: knarr ").unwrap();

            assert!(machine.knarr("undo --yes @kubeconfig").failure().contains("--change"));
            let preview = machine.knarr("undo --dry-run @kubeconfig").success();
            assert!(preview.contains("recreate  clusterrole"), "{preview}");

            let of_file = format!("undo -f {file} @kubeconfig");
            let command = if by_file { &of_file } else { printed.trim() };
            assert!(machine.knarr(&format!("{command} --yes")).success().contains("Undone."));
            machine.kubectl(&format!("get -f {file}"));
        }
    });
}

#[test]
fn pods_that_hold_a_wrong_setting_are_named_and_restarted_on_request() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        let (_, without_database) = SHOP.split_once("---\n").unwrap();
        let environment = "envFrom: [{configMapRef: {name: pages}}]\n        volumeMounts";
        machine.apply(&without_database.replace("volumeMounts", environment));
        let has_version = |version: &str| {
            let environment = machine.try_kubectl("exec deploy/web -- env").out;
            environment.contains(&format!("version={version}"))
        };

        for (flag, result, expected) in
            [("", "not in effect", "wrong"), (" --restart", "Undone.", "first")]
        {
            machine.kubectl(r#"patch configmap pages -p {"data":{"version":"wrong"}}"#);
            machine.kubectl("delete pods --all");
            eventually(PATIENCE, "a Pod has the wrong value", || has_version("wrong"));

            let output = machine.knarr(&format!("undo cm/pages --yes{flag} @kubeconfig"));
            assert!(output.out.contains(result), "{output}");
            assert_eq!(output.status.success(), result == "Undone.", "{output}");
            eventually(PATIENCE, expected, || has_version(expected));
        }
    });
}
