//! The systemd unit under a real systemd, which runs as PID 1 of its own PID and cgroup namespaces
//! and starts only what a test asks for.

use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, alone, eventually};
use rustix::process::Pid;

/// Runs the script `$0` as PID 1. `unshare` itself must stay out of systemd's cgroup: systemd
/// cannot move a process that it does not see, and cgroup v2 enables no controller below one.
const AS_PID_1: &str = r#"
mount -t tmpfs run /run
exec unshare --pid --fork --kill-child --mount --mount-proc sh -ec "$0" "$@"
"#;

/// Starts systemd. `$0` is the unit directory, `$1` the socket notified after boot, and `$2` the
/// name of a cgroup that no other test uses.
const BOOT: &str = r#"
for top in $(awk '$3 ~ /^cgroup/ { print $2 }' /proc/mounts); do
    mkdir -p $top/$2
    if [ -e $top/cpuset.cpus ]; then
        for file in cpuset.cpus cpuset.mems; do cat $top/$file > $top/$2/$file; done
    fi
    echo $$ > $top/$2/cgroup.procs
done
exec unshare --cgroup sh -ec '
    mounts=$(awk "\$3 ~ /^cgroup/ { print \$2, \$3, \$4 }" /proc/mounts | grep ^/sys/fs/cgroup)
    umount --recursive /sys/fs/cgroup
    # With cgroup v1, systemd makes this tmpfs read-only, in every namespace that has it.
    mount -t tmpfs -o mode=755 tmpfs /sys/fs/cgroup
    echo "$mounts" | while read at type options; do
        mkdir -p $at
        mount -t $type -o $options $type $at
    done
    exec env -i container=test NOTIFY_SOCKET="$1" SYSTEMD_UNIT_PATH="$0" \
        SYSTEMD_GENERATOR_PATH=/nowhere /lib/systemd/systemd --unit=multi-user.target' "$0" "$1"
"#;

pub(crate) struct Systemd(Running);

impl Systemd {
    /// Boots with the units of a folder, and waits until all that is enabled has started.
    pub(crate) fn boot(machine: &Machine, units: &Path) -> Self {
        let socket = machine.path("booted");
        let booted = UnixDatagram::bind(&socket).unwrap();
        booted.set_read_timeout(Some(PATIENCE)).unwrap();
        let mut command = Command::new("sh");
        command.args(["-ec", AS_PID_1, BOOT]).args([units, &socket]).arg(machine.claim_cgroup());
        let systemd = Self(Running::start("systemd", &mut command));
        let mut text = [0; 1024];
        while !text.starts_with(b"READY=1") {
            booted.recv(&mut text).unwrap();
        }
        systemd
    }

    /// The process that `unshare` or `nsenter` has forked.
    pub(crate) fn child_of(parent: &Running) -> Pid {
        let parent = parent.pid().as_raw_nonzero();
        let children = fs::read_to_string(format!("/proc/{parent}/task/{parent}/children"));
        Pid::from_raw(children.unwrap().trim().parse().unwrap()).unwrap()
    }

    /// A command in systemd's namespaces.
    pub(crate) fn enter(&self, program: impl AsRef<Path>) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--target={}", Self::child_of(&self.0).as_raw_nonzero()));
        command.args(["--pid", "--mount"]).arg(program.as_ref());
        command
    }

    pub(crate) fn ctl(&self, args: &str) -> String {
        Outcome::of(self.enter("systemctl").args(args.split(' '))).success()
    }

    fn property(&self, name: &str) -> String {
        self.ctl(&format!("show knarr --value --property {name}")).trim().to_owned()
    }
}

/// Enables a unit, with what `systemctl edit` would add to it and more variables.
pub(crate) fn enable(machine: &Machine, units: &Path, name: &str, variables: &str) {
    let dir = machine.path("").display().to_string();
    let drop_in = format!(
        "[Service]\nStandardOutput=append:{dir}log\nStandardError=inherit\nWatchdogSec=10\n\
         Environment=KNARR_DATA_DIR={dir}data KNARR_ROOT_DIR={dir}root KNARR_NODE_NAME=node-1 \
         KNARR_KUBECONFIG={dir}admin.kubeconfig KNARR_BIND_ADDRESS=127.0.0.1 \
         KNARR_EVICTION_HARD=memory.available<100Mi {variables}\n"
    );

    let drop_ins = units.join(format!("{name}.service.d"));
    let wants = units.join("multi-user.target.wants");
    for folder in [&drop_ins, &wants] {
        fs::create_dir_all(folder).unwrap();
    }
    fs::write(drop_ins.join("override.conf"), drop_in).unwrap();
    symlink(format!("../{name}.service"), wants.join(format!("{name}.service"))).unwrap();

    for target in
        ["basic", "multi-user", "shutdown", "sysinit"].map(|name| format!("{name}.target"))
    {
        fs::copy(Path::new("/lib/systemd/system").join(&target), units.join(target)).unwrap();
    }
}

#[test]
fn systemd_service_starts_at_boot_and_restarts_keep_pods_running() {
    alone(|machine| {
        let units = machine.path("units");
        enable(machine, &units, "knarr", "");
        let unit = include_str!("../../scripts/packaging/knarr.service")
            .replace("@BIN@", &machine.binary().parent().unwrap().display().to_string())
            .replace("@ROLE@", "up");
        fs::write(units.join("knarr.service"), unit).unwrap();
        let systemd = Systemd::boot(machine, &units);

        // Units ordered after the service find a Ready node.
        let is_ready = ".status.conditions[?(@.type==\"Ready\")].status";
        assert_eq!(machine.value("node/node-1", is_ready), "True");
        let mut tail = Command::new("tail");
        let log = Running::start("log", tail.args(["-n", "+1", "-F"]).arg(machine.path("log")));
        let ready = || log.line("Ready", |line| line.starts_with("Ready"));
        ready();

        machine.import("busybox");
        let spec = r#"--overrides {"spec":{"terminationGracePeriodSeconds":1}}"#;
        machine.kubectl(&format!(
            "run pod --image busybox:1 --image-pull-policy Never {spec} -- sleep 1000"
        ));
        machine.wait("pod/pod", "condition=Ready");
        let id = machine.value("pod/pod", ".status.containerStatuses[0].containerID");
        let process = machine.container_process(&id);

        let first = systemd.property("MainPID");
        systemd.ctl("restart knarr");
        ready();
        let second = systemd.property("MainPID");
        assert_ne!(second, first);
        assert_eq!(machine.kubectl("exec pod -- echo here"), "here\n");

        // A responsive process keeps feeding the watchdog.
        let last_ping = || systemd.property("WatchdogTimestampMonotonic");
        let before = last_ping();
        eventually(PATIENCE, "the watchdog is notified", || last_ping() != before);
        let state = ["Result", "NRestarts", "MainPID"].map(|name| systemd.property(name));
        assert_eq!(state, ["success", "0", &second]);

        // systemd restarts one that hangs.
        systemd.ctl("kill --kill-whom=main --signal=STOP knarr");
        ready();
        assert_eq!(systemd.property("NRestarts"), "1");
        assert_eq!(machine.kubectl("exec pod -- echo here"), "here\n");

        systemd.ctl("stop knarr");
        assert_eq!(systemd.property("Result"), "success");
        assert_eq!(machine.container_process(&id), process);

        // A process that only got a signal would be started again.
        systemd.ctl("start knarr");
        let mut down = systemd.enter("nsenter");
        down.arg("--cgroup=/proc/1/ns/cgroup").arg(machine.binary());
        down.args(machine.command("down --stop-containers @data @root").get_args());
        Outcome::of(&mut down).success();
        assert_eq!(systemd.property("ActiveState"), "inactive");
        assert_eq!(machine.shims(), 0);
    });
}

#[test]
fn agent_extends_its_start_timeout_while_its_server_does_not_answer() {
    alone(|machine| {
        let _silent = std::net::TcpListener::bind("127.0.0.1:6443").unwrap();
        let systemd = UnixDatagram::bind(machine.path("notify")).unwrap();
        systemd.set_read_timeout(Some(PATIENCE)).unwrap();

        let token = format!("K10{}::abcdef.0123456789abcdef", "0".repeat(64));
        let mut agent = machine
            .command(&format!("agent @root --server https://127.0.0.1:6443 --token {token}"));
        let _agent = Running::start("agent", agent.env("NOTIFY_SOCKET", machine.path("notify")));

        let mut message = [0; 1024];
        let length = systemd.recv(&mut message).unwrap();
        let message = String::from_utf8_lossy(&message[..length]);
        assert!(message.contains("EXTEND_TIMEOUT_USEC=180000000"), "{message}");
    });
}

#[test]
fn unit_is_ordered_after_the_clock_is_synchronized() {
    let unit = include_str!("../../scripts/packaging/knarr.service");
    let mut after = unit.lines().filter_map(|line| line.strip_prefix("After="));
    assert!(after.any(|units| units.split(' ').any(|unit| unit == "time-sync.target")));
}
