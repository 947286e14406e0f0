//! Upgrades from earlier releases.
//!
//! `releases/COMMIT` has what the release's own binary wrote: `state.tar.gz` and `flags.txt`. The
//! tests here open those; the ones in [`long`] run the binaries, and write the fixtures.

mod long;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, alone, eventually};
use rustix::process::Signal;

use crate::node_resources::withheld_memory;

/// A command line that every release accepts. Fixtures grow older than any default retention.
const UP: &str = "up @data @root @kubeconfig --node-name node-1 --history-retention 876000h";

fn fixtures(release: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/releases").join(release)
}

fn ready(command: &mut Command) -> Running {
    let running = Running::start("knarr", command);
    running.line("Ready", |line| line.starts_with("Ready"));
    running
}

fn up(machine: &Machine) -> Running {
    ready(&mut machine.command(UP))
}

/// The objects of [`long`]'s manifest can be read and written, and their controllers run them.
fn assert_objects_work(machine: &Machine) {
    assert_eq!(machine.value("configmap/note", ".data.say"), "second");
    let first = machine.value("configmap/note", ".data.first");
    let path = format!("/at/{first}/api/v1/namespaces/default/configmaps/note");
    assert!(machine.kubectl(&format!("get --raw {path}")).contains(r#""data":{"say":"first"}"#));
    assert_eq!(machine.value("pod/done", ".status.phase"), "Succeeded");
    machine.wait("job/once", "condition=Complete");
    machine.kubectl("scale statefulset db --replicas 2");
    machine.wait("statefulset/db", "jsonpath={.status.observedGeneration}=2");
    // A default that is new since the release starts no rollout.
    machine.kubectl("label deployment web touched=yes");
    assert_eq!(machine.values("replicasets", ".items[*].metadata.name").len(), 1);
    assert_eq!(machine.values("controllerrevisions", ".items[*].metadata.name").len(), 1);
}

/// The cluster's default for keeping deleted volumes; empty if it is not set.
fn keep_deleted(machine: &Machine) -> String {
    let path = r".metadata.annotations.local-path\.knarr\.io/keep-deleted";
    machine.value("namespace/kube-system", path)
}

/// Starts on the state of a release, as after a reboot.
fn opens_the_state_of(machine: &Machine, release: &str) {
    let mut tar = Command::new("tar");
    tar.arg("-xzf").arg(fixtures(release).join("state.tar.gz")).arg("-C").arg(machine.path(""));
    Outcome::of(&mut tar).success();
    // The fixtures contain no keys. From format 4 on, a new CA needs consent.
    if machine.path("data/store/origin").exists() {
        fs::write(machine.path("data/new-ca"), "").unwrap();
    }

    // Only a cluster that 0.4.0 or later created keeps deleted volumes by default.
    let kept_before = if ["6aee39f7", "0e767edd"].contains(&release) { "true" } else { "" };

    machine.knarr("check upgrade @data @root").success();
    machine.import("busybox");
    // The node's name is the stored one.
    let up = ready(&mut machine.command(&UP.replace("--node-name node-1", "")));
    // The restart count continues from the attempt number in the container's record.
    machine.wait("pod/rich", "jsonpath={.status.containerStatuses[0].restartCount}=1");
    machine.wait("pod/batch", "jsonpath={.status.phase}=Failed");
    assert_objects_work(machine);
    assert_eq!(keep_deleted(machine), kept_before);
    assert!(machine.kubectl("get namespace kube-system -o yaml").contains("record-host-access"));
    // Only the eviction threshold is withheld: Pods that fit before still do.
    assert_eq!(withheld_memory(machine), 100 << 20);
    let log = up.output();
    assert!(
        !log.contains("cannot be read")
            && !log.contains("failed to decode")
            && !log.contains("failed to read"),
        "{log}"
    );
    assert!(!machine.path("root/var/lib/knarr/runtime/damaged").exists(), "{log}");
    machine.knarr("reset @data @root --yes").success();
}

#[test]
fn state_of_format_1_is_opened() {
    alone(|machine| opens_the_state_of(machine, "911ad80"));
}

#[test]
fn state_of_format_2_is_opened() {
    alone(|machine| opens_the_state_of(machine, "59c5c15"));
}

#[test]
fn state_of_format_3_is_opened() {
    alone(|machine| opens_the_state_of(machine, "7000bec6"));
}

#[test]
fn state_of_format_4_is_opened() {
    alone(|machine| opens_the_state_of(machine, "53f747aa"));
}

#[test]
fn state_of_format_5_is_opened() {
    alone(|machine| opens_the_state_of(machine, "6aee39f7"));
}

#[test]
fn state_of_release_0_5_is_opened() {
    alone(|machine| opens_the_state_of(machine, "0e767edd"));
}

#[test]
fn store_is_migrated_again_after_an_older_state_is_restored() {
    alone(|machine| {
        let _server = machine.server();
        let record = || {
            machine.value("namespace/kube-system", r".metadata.annotations.knarr\.io/migrations")
        };
        let level = |name: &str| {
            let label = r".metadata.labels.pod-security\.kubernetes\.io/enforce";
            machine.value(&format!("namespace/{name}"), label)
        };
        assert_eq!(record(), "record-host-access");

        for name in ["agents", "plain"] {
            machine.kubectl(&format!("create namespace {name}"));
            machine.wait(&format!("serviceaccount/default -n {name}"), "create");
        }
        machine.kubectl("run agent -n agents --image i --privileged");
        assert_eq!(level("agents"), "");

        // An earlier release's objects lack the record.
        machine.kubectl("annotate namespace kube-system knarr.io/migrations-");
        eventually(PATIENCE, "the migration is recorded", || record() == "record-host-access");
        assert_eq!([level("agents"), level("plain")], ["privileged", ""]);
    });
}

#[test]
fn check_upgrade_refuses_a_gateway_port_that_is_published_on_one_address() {
    alone(|machine| {
        let mut up = machine.start(&format!("{UP} --publish 80:80"));
        up.line("Ready", |line| line.starts_with("Ready"));
        assert!(up.end(Signal::TERM).success());
        fs::write(machine.path("data/format"), "5 0.5.0\n").unwrap();
        machine.knarr("check upgrade @data @root").success();

        let file = machine.path("data/flags.json");
        let flags = fs::read_to_string(&file).unwrap();
        fs::write(file, flags.replace("\"80:80", "\"127.0.0.1:80:80")).unwrap();
        let refused = machine.knarr("check upgrade @data @root").failure();
        assert!(refused.contains("--publish 127.0.0.1:80:80"), "{refused}");
    });
}

#[test]
fn check_upgrade_names_overgrown_claims_in_an_older_state() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        machine.apply(&crate::backups::POD.replace("1Gi", "1Mi"));
        machine.wait("pod/db", "condition=Ready");
        machine.kubectl("exec db -- dd if=/dev/zero of=/data/rows bs=1M count=4");

        // With another root directory, the volume is measured by its node.
        let check = |root: &str| machine.knarr(&format!("check upgrade @data {root}")).success();
        assert!(!check("@root").contains("claim default/data"));
        fs::write(machine.path("data/format"), "5 0.5.0\n").unwrap();
        for output in ["@root", "--root-dir @other"].map(check) {
            assert!(output.contains("claim default/data: it requests 1Mi and holds"), "{output}");
        }
    });
}

#[test]
fn downgrade_is_refused_before_any_write() {
    alone(|machine| {
        for (dir, commands) in [
            ("data", &["server @data", "etcd @data", "check upgrade @data"][..]),
            ("root/var/lib/knarr", &["images ls @root", "check upgrade @root"]),
        ] {
            let dir = machine.path(dir);
            fs::create_dir_all(&dir).unwrap();
            fs::write(dir.join("format"), "99 9.0.0\n").unwrap();

            for command in commands {
                let refused = machine.knarr(command).failure();
                assert!(refused.contains("knarr 9.0.0 or newer"), "{command}: {refused}");
                assert_eq!(fs::read_dir(&dir).unwrap().count(), 1, "{command} wrote something");
            }
            fs::remove_dir_all(dir).unwrap();
        }
    });
}

#[test]
fn reset_stops_a_renamed_server_and_removes_only_knarr_files() {
    alone(|machine| {
        let foreign = machine.path("root/var/lib/kubelet/pods/of-k3s");
        fs::create_dir_all(&foreign).unwrap();
        fs::create_dir_all(machine.path("root/var/lib/kubelet/pki")).unwrap();
        let refused = machine.knarr("reset --data-dir @root/var/lib/kubelet @root --yes").failure();
        assert!(refused.contains("not a knarr data directory"), "{refused}");
        fs::create_dir_all(machine.path("other/var/lib/knarr/store")).unwrap();
        let refused = machine.knarr("reset @data --root-dir @other --yes").failure();
        assert!(refused.contains("holds another cluster"), "{refused}");

        let renamed = machine.path("k8s");
        std::os::unix::fs::symlink(machine.binary(), &renamed).unwrap();
        let line = machine.command("kube-apiserver @data --bind-address 127.0.0.1");
        let mut server = ready(Command::new(&renamed).args(line.get_args()));
        assert!(machine.knarr("status @data @root").out.contains("running (process"));
        let effect = machine.knarr("reset @data @root --dry-run").success();
        assert!(effect.contains("This removes the cluster"), "{effect}");
        let answer = |word: &str| {
            let line = machine.command("reset @data @root");
            let words = [line.get_program()].into_iter().chain(line.get_args());
            let words: Vec<_> = words.map(|word| word.to_string_lossy()).collect();
            let script = format!("echo {word} | script -qec '{}' /dev/null", words.join(" "));
            Outcome::of(Command::new("sh").args(["-c", &script]))
        };
        assert!(answer("n").out.contains("cancelled"));
        assert!(machine.path("data/store").exists());
        answer("y").success();
        assert!(server.wait().success(), "the server was not stopped first");
        assert!(!machine.path("data").exists() && foreign.exists());
        let effect = machine.knarr("reset @data @root --dry-run").success();
        assert!(effect.starts_with("There is no cluster"), "{effect}");
    });
}

#[test]
fn pod_with_an_unreadable_record_keeps_running_and_is_reported() {
    alone(|machine| {
        let state = machine.path("root/var/lib/knarr");
        fs::create_dir_all(&state).unwrap();
        let mut first = up(machine);
        assert_eq!(fs::metadata(&state).unwrap().permissions().mode() & 0o777, 0o700);
        machine.import("busybox");
        machine.kubectl("run a --image busybox:1 --restart Never -- sleep 1000");
        machine.wait("pod/a", "condition=Ready");
        let id = machine.value("pod/a", ".status.containerStatuses[0].containerID");
        let process = machine.container_process(&id);
        first.end(Signal::TERM);
        let sandbox = fs::read_dir(state.join("runtime/sandboxes")).unwrap().next().unwrap();
        fs::write(sandbox.unwrap().path().join("sandbox.json"), "{").unwrap();

        let _second = up(machine);
        let events = machine.follow("get events -w --field-selector reason=FailedSync");
        events.line("the record", |line| line.contains("sandbox.json"));
        assert_eq!((machine.container_process(&id), machine.shims()), (process, 1));
        machine.knarr("reset @data @root --yes").success();
        machine.assert_as_before();
    });
}

#[test]
fn server_refuses_to_start_with_an_unreadable_configuration() {
    alone(|machine| {
        fs::write(machine.path("config.yaml"), "").unwrap();
        fs::create_dir(machine.path("config.yaml.d")).unwrap();
        let private = fs::Permissions::from_mode(0o700);
        fs::set_permissions(machine.path("config.yaml.d"), private).unwrap();
        fs::set_permissions(machine.path(""), fs::Permissions::from_mode(0o755)).unwrap();
        let mut server = machine.command_as_nobody("server @data --config @config.yaml");
        let refused = Outcome::of(&mut server).failure();
        assert!(refused.contains("config.yaml.d: Permission denied"), "{refused}");
    });
}

#[test]
fn check_upgrade_lists_the_objects_that_it_affects() {
    alone(|machine| {
        let _server = ready(&mut machine.command("kube-apiserver @data @kubeconfig"));
        let basic = "--annotation nginx.ingress.kubernetes.io/auth-type=basic";
        machine.kubectl(&format!("create ingress closed --rule a.example/=web:80 {basic}"));
        machine.kubectl("create ingress open --rule b.example/=web:80");
        machine.kubectl("create service loadbalancer etcd --tcp 2380:2380");
        machine.kubectl("create service loadbalancer api --tcp 6443:443");

        machine.kubectl("create serviceaccount default");
        let ports = r#"{"spec":{"containers":[{"name":"c","image":"i","ports":
            [{"containerPort":1,"hostPort":179}]}]}}"#;
        let ports: String = ports.split_whitespace().collect();
        machine.kubectl(&format!("run bgp --image i --overrides {ports}"));

        let warnings = machine.knarr("check upgrade @data @root").success();
        let objects: Vec<_> = warnings.lines().filter_map(|line| line.split(": ").nth(1)).collect();
        let services = ["service default/api", "service default/etcd"];
        assert_eq!(
            objects,
            ["ingress default/closed", services[0], services[1], "pod default/bgp"]
        );
    });
}

#[test]
fn check_upgrade_prints_a_repair_for_lost_field_managers() {
    alone(|machine| {
        let _server = ready(&mut machine.command("kube-apiserver @data @kubeconfig"));
        let apply = |name: &str, container: &str| {
            let manifest = format!(
                "{{apiVersion: apps/v1, kind: Deployment, metadata: {{name: {name}}},
                  spec: {{selector: {{matchLabels: {{a: b}}}}, template: {{
                    metadata: {{labels: {{a: b}}}}, spec: {{containers: [{container}]}}}}}}}}"
            );
            fs::write(machine.path("manifest.yaml"), manifest).unwrap();
            let mut command = machine.kubectl_command("apply --server-side -f");
            Outcome::of(command.arg(machine.path("manifest.yaml")))
        };
        let current = "{name: c, image: 'web:1', args: [old]}";
        let next = "{name: c, image: 'web:2'}";

        for name in ["erased", "applied-since", "scaled"] {
            apply(name, current).success();
        }
        // What scaling did in release 0.4.0.
        for name in ["erased", "applied-since"] {
            let erase = r#"{"metadata":{"managedFields":[{}]}}"#;
            machine.kubectl(&format!("patch deployment {name} -p {erase}"));
            assert!(apply(name, next).failure().contains("before-first-apply"));
        }
        apply("applied-since", current).success();
        machine.kubectl("scale deployment scaled --replicas 0");

        let warnings = machine.knarr("check upgrade @data @root").success();
        let commands = Vec::from_iter(warnings.lines().filter_map(|line| line.split('`').nth(1)));
        assert_eq!(commands.len(), 2, "{warnings}");
        for command in commands {
            machine.kubectl(&command.strip_prefix("kubectl ").unwrap().replace('\'', ""));
        }

        for name in ["erased", "applied-since", "scaled"] {
            apply(name, current).success();
            apply(name, next).success();
            let container = ".spec.template.spec.containers[0]['image','args']";
            assert_eq!(machine.value(&format!("deployment/{name}"), container), "web:2");
        }
        assert!(!machine.knarr("check upgrade @data @root").success().contains("warning"));
    });
}
