//! `knarr upgrade`. The installed release is the real binary, and the new ones are scripts around
//! it, which report another version and may have a fault.

use std::fs;
use std::path::Path;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, alone, eventually};
use rustix::process::Signal;

use crate::service::{Systemd, enable};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const PREVIOUS: &str = "libexec/knarr/previous/knarr";
/// Installs the binary `$0` in `prefix`, with private directories for units and state.
const INSTALL: &str = r#"
mkdir units lib
mount --bind units /etc/systemd/system
mount --bind lib /var/lib
ln -sf "$0" releases/*/*/knarr
PREFIX=$PWD/prefix releases/*/*/install.sh
rm -r releases"#;

fn run_script(machine: &Machine, name: &str, args: &[&str]) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/upgrade_command");
    let mut command = Command::new(dir.join(name));
    Outcome::of(command.arg(machine.binary()).args(args).current_dir(machine.path(""))).success();
}

fn install(machine: &Machine) {
    run_script(machine, "release.sh", &[VERSION]);
    let mut command = Command::new("sh");
    command.args(["-ec", INSTALL]).arg(machine.binary()).current_dir(machine.path(""));
    Outcome::of(&mut command).success();
}

/// An installation whose services run under systemd.
struct Host<'a> {
    machine: &'a Machine,
    systemd: Systemd,
}

impl<'a> Host<'a> {
    /// `units` are the names of the services, each with more of its variables.
    fn boot(machine: &'a Machine, units: &[(&str, &str)]) -> Self {
        install(machine);
        for (name, variables) in units {
            enable(machine, &machine.path("units"), name, variables);
        }
        Self { machine, systemd: Systemd::boot(machine, &machine.path("units")) }
    }

    /// Runs `knarr upgrade` with the binary below the prefix.
    fn command(&self, binary: &str, args: &str) -> Command {
        self.knarr(binary, &format!("upgrade {args}"))
    }

    fn knarr(&self, binary: &str, line: &str) -> Command {
        let url = format!("file://{}", self.machine.path("releases").display());
        let mut command = self.systemd.enter(self.machine.path("prefix").join(binary));
        command.args(self.machine.command(line).get_args());
        command.env("HOME", self.machine.path("home")).env("INSTALL_KNARR_URL", url);
        command
    }

    /// Makes a release whose binary first runs `fault`, and upgrades to it.
    fn upgrade(&self, version: &str, fault: &str, flags: &str) -> Outcome {
        run_script(self.machine, "release.sh", &[version, fault]);
        Outcome::of(&mut self.command("bin/knarr", &format!("--to {version} @data @root {flags}")))
    }

    fn previous(&self, args: &str) -> Outcome {
        Outcome::of(&mut self.command(PREVIOUS, args))
    }

    #[track_caller]
    fn assert_installed(&self, version: &str) {
        let mut command = Command::new(self.machine.path("prefix/bin/knarr"));
        let json = Outcome::of(command.args(["version", "-o", "json"])).success();
        assert_has(&json, &format!("\"knarrVersion\": \"{version}\""));
        assert_has(&self.systemd.ctl("cat knarr"), &format!("# release {version}\n"));
    }
}

#[track_caller]
fn assert_has(output: &str, expected: &str) {
    assert!(output.contains(expected), "no {expected:?} in:\n{output}");
}

#[test]
fn only_a_verified_release_is_installed_and_can_be_rolled_back() {
    alone(|machine| {
        install(machine);
        run_script(machine, "without_systemd.sh", &[]);
    });
}

#[test]
fn service_is_upgraded_or_rolled_back_while_its_pod_keeps_running() {
    alone(|machine| {
        let host = Host::boot(machine, &[("knarr", "")]);
        machine.import("busybox");
        // `sleep` ignores SIGTERM, so `down --stop-containers` takes the whole grace period.
        let grace = r#"--overrides {"spec":{"terminationGracePeriodSeconds":1}}"#;
        let image = "--image busybox:1 --image-pull-policy Never";
        machine.kubectl(&format!("run pod {image} {grace} -- sleep 1000"));
        machine.wait("pod/pod", "condition=Ready");
        let id = machine.value("pod/pod", ".status.containerStatuses[0].containerID");
        let process = machine.container_process(&id);

        let crashed = host.upgrade("9.0.0", "[ $1 != up ] || exit 1", "").failure();
        assert_has(&crashed, "knarr.service exited 3 times");
        assert_has(&crashed, &format!("Rolled back to knarr {VERSION}. Ready: knarr.service."));
        host.assert_installed(VERSION);
        let elsewhere = Outcome::of(&mut host.command("bin/knarr", "--to 9.0.0")).failure();
        assert_has(&elsewhere, "pass its --data-dir");

        // The command is killed while the new version hangs in its start.
        let hang = machine.path("hang");
        let hangs = machine.path("hangs");
        fs::write(&hang, "").unwrap();
        let from = hang.display();
        let to = hangs.display();
        let fault = format!("[ $1 != up ] || ! mv {from} {to} || exec sleep 1000");
        run_script(machine, "release.sh", &["9.0.1", &fault]);
        let mut command = host.command("bin/knarr", "--to 9.0.1 @data @root");
        let mut interrupted = Running::start("upgrade", &mut command);
        eventually(PATIENCE, "the new version starts", || hangs.exists());
        rustix::process::kill_process(Systemd::child_of(&interrupted), Signal::KILL).unwrap();
        interrupted.wait();
        assert_has(&host.previous("--to 9.0.0").failure(), "was interrupted");
        assert_has(&host.previous("--to 9.0.1 --dry-run").success(), "back up to");
        assert_has(&host.previous("--to 9.0.1").success(), "Installed knarr 9.0.1. Ready");
        host.assert_installed("9.0.1");

        machine.kubectl("create configmap written-by-the-new-version");
        assert_has(&host.previous("--rollback").success(), "Ready: knarr.service");
        host.assert_installed(VERSION);
        machine.kubectl("get configmap written-by-the-new-version");
        assert_eq!(machine.kubectl("exec pod -- echo here"), "here\n");

        let converts = "[ $1 != up ] || { echo 99 9.0.2 >$KNARR_DATA_DIR/format; exit 1; }";
        let converted = host.upgrade("9.0.2", converts, "").failure();
        assert_has(&converted, &format!("cannot go back to {VERSION}, so 9.0.2 stays installed"));
        host.assert_installed("9.0.2");
        assert_has(&host.previous("--to 9.0.0").failure(), "was interrupted");
        let backup = converted.split_once("The backup is ").unwrap().1.trim();
        assert_eq!(machine.container_process(&id), process);

        go_back_with_the_backup(&host, backup);
        host.assert_installed(VERSION);
        machine.kubectl("get configmap written-by-the-new-version");
        let runs = || machine.try_kubectl("exec pod -- true").status.success();
        eventually(PATIENCE, "the Pod runs again", runs);
    });
}

/// The steps of "Going back with the backup" in docs/operate/rollback.md.
fn go_back_with_the_backup(host: &Host<'_>, backup: &str) {
    let run = |binary, line: &str| Outcome::of(&mut host.knarr(binary, line)).success();
    run(PREVIOUS, &format!("restore --check {backup}"));
    host.systemd.ctl("stop knarr");
    assert_has(&host.previous("--rollback --no-restart").failure(), "would leave it so");
    run("bin/knarr", "down --stop-containers @data @root");
    let data = host.machine.path("data");
    let aside = host.machine.path("converted");
    fs::rename(&data, &aside).unwrap();
    fs::create_dir(&data).unwrap();
    let backup = aside.join(Path::new(backup).strip_prefix(&data).unwrap());
    run(PREVIOUS, &format!("restore {} @data", backup.display()));
    assert_has(&host.previous("--rollback").success(), "Ready: knarr.service");
}

#[test]
fn group_member_and_agent_are_upgraded_only_with_quorum_and_a_ready_node() {
    alone(|machine| {
        let token = machine.path("data/token");
        let agent =
            format!("KNARR_SERVER=https://127.0.0.1:6443 KNARR_TOKEN_FILE={}", token.display());
        let server = "KNARR_SITE=a KNARR_ADVERTISE_ADDRESS=127.0.0.1";
        let host = Host::boot(machine, &[("knarr-server", server), ("knarr-agent", &agent)]);
        machine.wait("node/node-1", "create");
        machine.wait("node/node-1", "condition=Ready");
        let join = |n: u8| {
            let server = machine.start(&format!(
                "server --data-dir @data-{n} --site s{n} --bind-address 127.0.0.{n} \
                 --advertise-address 127.0.0.{n} --join https://127.0.0.1:6443 \
                 --token-file @data/server-token"
            ));
            server.line("Ready", |line| line.starts_with("Ready"));
            server
        };
        let sites = || machine.knarr("sites @data").success();
        let _second = join(2);
        let mut third = join(3);
        eventually(PATIENCE, "three members vote", || sites().matches(" voter ").count() == 3);

        third.end(Signal::TERM);
        eventually(PATIENCE, "the third member is down", || sites().contains("UNREACHABLE"));
        assert_has(&host.upgrade("9.0.0", "", "").failure(), "would lose the group's quorum");
        let _third = join(3);
        eventually(PATIENCE, "it is back", || sites().matches(" in sync ").count() == 2);

        // This agent is active for systemd, and the Node still has its predecessor's status.
        let idle = "[ $1 != agent ] || exec python3 -c 'import os, socket, time
out = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
while out.sendto(b\"READY=1\\nWATCHDOG=1\", os.environ[\"NOTIFY_SOCKET\"]): time.sleep(1)'";
        let failed = host.upgrade("9.0.1", idle, "--wait 60s").failure();
        assert_has(&failed, "node node-1 has not renewed its Lease");
        let ready = "Ready: knarr-server.service, knarr-agent.service.";
        assert_has(&failed, &format!("Rolled back to knarr {VERSION}. {ready}"));
        assert_has(&host.upgrade("9.0.2", "", "").success(), ready);
        host.assert_installed("9.0.2");
    });
}
