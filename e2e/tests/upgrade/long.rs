//! Upgrades of running nodes and groups, from the binaries that `scripts/build-releases` makes.
//! With `KNARR_BLESS=1` they also write the fixtures in `releases/`.

use std::fmt::Write as _;
use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, Running, alone};
use knarr_test_runner::disk::FaultyDisk;
use rustix::process::Signal;

use super::{UP, assert_objects_work, fixtures, ready, up};

const MANIFEST: &str = include_str!("../manifests/upgrade.yaml");
/// The files that form the fixture: the store and the node's records.
const STATE: &str = "find data/store data/*.json root/var/lib/kubelet/pods/*/*.json \
    root/var/lib/kubelet/*_state root/var/lib/knarr/addresses root/var/lib/knarr/node/*.json \
    root/var/lib/knarr/node/for \
    root/var/lib/knarr/runtime/sandboxes/*/*.json \
    root/var/lib/knarr/runtime/sandboxes/*/containers/*/*.json -type f ! -name LOCK 2>/dev/null";

/// A command line for the binary of a release.
fn of(release: &str, machine: &Machine, args: &str) -> Command {
    let binary = machine.program("../releases").join(release);
    assert!(binary.exists(), "{}: run scripts/build-releases first", binary.display());
    let mut command = Command::new(binary);
    command.args(machine.command(args).get_args()).env("HOME", machine.path("home"));
    command
}

/// Appends a command's line of `flags.txt`, and those of its subcommands.
fn list_flags(binary: &Path, path: &str, out: &mut String) {
    let args = path.split(' ').skip(1).chain(["--help"]);
    let help = Outcome::of(Command::new(binary).arg0("knarr").args(args)).success();

    write!(out, "{path}:").unwrap();
    for line in help.lines().filter(|line| line.starts_with("  -") || line.starts_with("      --"))
    {
        let mut words = line.split_whitespace().skip_while(|word| !word.starts_with("--"));
        let Some(flag) = words.next() else { continue };
        let has_value = words.next().is_some_and(|word| word.starts_with('<'));
        let flag = flag.split(['[', '.']).next().unwrap();
        write!(out, " {flag}{}", if has_value { "=" } else { "" }).unwrap();
    }
    out.push('\n');

    // The commands, under one heading or several, are between the usage and the flags.
    let commands = help.lines().skip_while(|line| !line.starts_with("Usage: knarr"));
    let commands =
        commands.take_while(|line| *line != "Arguments:" && !line.trim_start().starts_with('-'));
    let names = commands.filter_map(|line| line.strip_prefix("  ")?.split("  ").next());
    for name in names.filter(|name| !["", "help"].contains(name) && !name.contains(' ')) {
        // Its flags are compared with upstream's.
        if name == "kubectl" {
            continue;
        }
        list_flags(binary, &format!("{path} {name}"), out);
    }
}

fn write_fixtures(machine: &Machine, release: &str) {
    let dir = fixtures(release);
    let mut flags = String::new();
    fs::create_dir_all(&dir).unwrap();
    list_flags(of(release, machine, "").get_program().as_ref(), "knarr", &mut flags);
    assert!(flags.contains("\nknarr up:"), "the commands were not found: {flags}");
    fs::write(dir.join("flags.txt"), flags).unwrap();
    let script = format!("{STATE} | tar -c -T - | gzip -9n > \"$0\"");
    let mut shell = Command::new("sh");
    shell.args(["-c", &script]).arg(dir.join("state.tar.gz")).current_dir(machine.path(""));
    Outcome::of(&mut shell).success();
}

fn upgrade_a_node(machine: &Machine, release: &str) {
    let import = format!("images import {} @root", machine.archive("busybox").display());
    Outcome::of(&mut of(release, machine, &import)).success();
    let mut old = ready(&mut of(release, machine, UP));
    machine.wait("serviceaccount/default", "create");
    machine.apply(MANIFEST);
    let first = machine.value("configmap/note", ".metadata.resourceVersion");
    machine
        .kubectl(&format!(r#"patch cm note -p {{"data":{{"say":"second","first":"{first}"}}}}"#));
    machine.wait("pod/rich pod/batch", "condition=Ready");
    machine.wait("deployment/web", "condition=Available");
    machine.wait("pod/done", "jsonpath={.status.phase}=Succeeded");
    let runs = || {
        let fields = "['containerID','restartCount','imageID']";
        let pods = "pod/rich pod/batch pod/done";
        [format!(".items[*].status.containerStatuses[0]{fields}"), ".items[*].status.podIP".into()]
            .map(|path| machine.values(pods, &path))
    };
    let before = runs();
    old.end(Signal::TERM);
    if std::env::var_os("KNARR_BLESS").is_some() {
        write_fixtures(machine, release);
    }

    machine.knarr("check upgrade @data @root").success();
    let _new = up(machine);
    assert_objects_work(machine);
    machine.wait("statefulset/db", "jsonpath={.status.readyReplicas}=2");
    assert_eq!(runs(), before);
    assert_eq!(machine.kubectl("exec batch -- cat /o/runs"), "run\n");
    assert_eq!(machine.kubectl("logs done"), "finished\n");
    // The old shim starts containers of the new agent: after an exit, and for another image.
    let restarts = |n: u32| format!("jsonpath={{.status.containerStatuses[0].restartCount}}={n}");
    machine.kubectl("set image pod/rich c=docker.io/library/busybox:1");
    machine.wait("pod/rich", &restarts(1));
    machine.wait("pod/rich", "jsonpath={.status.containerStatuses[0].state.running}");
    machine.kubectl("exec rich -- touch /end");
    machine.wait("pod/rich", &restarts(2));
    machine.wait("pod/rich", "jsonpath={.status.containerStatuses[0].state.running}");
    machine.knarr("reset @data @root --yes").success();
}

#[test]
fn running_node_of_format_1_is_upgraded() {
    alone(|machine| upgrade_a_node(machine, "911ad80"));
}

#[test]
fn running_node_of_format_2_is_upgraded() {
    alone(|machine| upgrade_a_node(machine, "59c5c15"));
}

#[test]
fn running_node_of_format_3_is_upgraded() {
    alone(|machine| upgrade_a_node(machine, "7000bec6"));
}

#[test]
fn running_node_of_format_4_is_upgraded() {
    alone(|machine| upgrade_a_node(machine, "53f747aa"));
}

#[test]
fn running_node_of_format_5_is_upgraded() {
    alone(|machine| upgrade_a_node(machine, "6aee39f7"));
}

#[test]
fn running_node_of_release_0_5_is_upgraded() {
    alone(|machine| upgrade_a_node(machine, "0e767edd"));
}

/// The shim of 0.4.0 mounts `volatile` overlays, which the kernel refuses after a write error.
#[test]
fn shim_of_format_5_starts_containers_after_a_write_error() {
    alone(|machine| {
        let disk = FaultyDisk::new(&machine.path(""));
        let state = machine.path("root/var/lib/knarr/runtime");
        fs::create_dir_all(&state).unwrap();
        Outcome::of(Command::new("mount").arg("--bind").args([disk.path(), state])).success();

        let import = format!("images import {} @root", machine.archive("busybox").display());
        Outcome::of(&mut of("6aee39f7", machine, &import)).success();
        let mut old = ready(&mut of("6aee39f7", machine, UP));
        machine.wait("serviceaccount/default", "create");
        machine.kubectl("run pod --image busybox:1 --image-pull-policy Never -- sleep 1000");
        machine.wait("pod/pod", "condition=Ready");
        old.end(Signal::TERM);

        let new = up(machine);
        let id = machine.value("pod/pod", ".status.containerStatuses[0].containerID");
        disk.fail_one_write();
        machine.signal_container(&id, Signal::KILL);

        new.until_output("the file system has had a write error", 1);
        machine.wait("pod/pod", "jsonpath={.status.containerStatuses[0].restartCount}=2");
        machine.wait("pod/pod", "condition=Ready");
        assert_eq!(machine.kubectl("exec pod -- echo here"), "here\n");
    });
}

/// Starts at format 2, because format 1 had no groups.
#[test]
fn group_of_format_2_is_upgraded_member_by_member() {
    alone(|machine| {
        let peer = |n: usize| format!("https://127.0.0.1:{}", 2380 + 10 * n);
        let cluster = [0, 1, 2].map(|n| format!("m{n}={}", peer(n))).join(",");
        let line = |n: usize| {
            format!(
                "kube-apiserver --data-dir @m{n} --kubeconfig @m{n}.yaml --bind-address 127.0.0.1 \
                 --secure-port {} --listen-peer-urls {} \
                 --initial-advertise-peer-urls {} --initial-cluster {cluster}",
                6443 + n,
                peer(n),
                peer(n),
            )
        };

        let start = |n| Running::start("old", &mut of("59c5c15", machine, &line(n)));
        let first = start(0);
        first.line("that it needs the others", |line| line.contains("needs a copy"));
        let copy = "for n in 1 2; do mkdir m$n; cp -r m0/pki m$n; done";
        Outcome::of(Command::new("sh").args(["-c", copy]).current_dir(machine.path(""))).success();
        let mut members = [first, start(1), start(2)];
        members.iter().for_each(|member| member.until_output("Ready", 1));

        let kubectl = |n: usize, args: &str| {
            let mut command = machine.kubectl_command(args);
            Outcome::of(command.env("KUBECONFIG", machine.path(&format!("m{n}.yaml")))).success()
        };

        let mut written = 0;
        for (n, member) in members.iter_mut().enumerate() {
            member.end(Signal::TERM);
            kubectl((n + 1) % 3, &format!("create configmap without-{n}"));
            *member = ready(&mut machine.command(&line(n)));
            (0..3).for_each(|server| {
                drop(kubectl(server, &format!("create configmap with-{n}-at-{server}")))
            });
            written += 4;
            for server in 0..3 {
                let names = kubectl(server, "get configmaps -o name");
                assert_eq!(names.matches("/with").count(), written, "at m{server}: {names}");
            }
        }
    });
}
