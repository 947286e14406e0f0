//! Graceful node shutdown: the host waits for its Pods, which stop in order.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, UP, alone, eventually};
use rustix::process::Signal;

const MANAGER: &str = "import dbus, sys
bus = dbus.bus.BusConnection(sys.argv[1])
manager = bus.get_object('org.freedesktop.login1', '/org/freedesktop/login1')
";
const SHUT_DOWN: &str = "manager.EmitSignal('org.freedesktop.login1.Manager',
    'PrepareForShutdown', 'b', [True], dbus_interface='org.freedesktop.DBus.Mock')";

/// Gives logind the limit of `unattended-upgrades`, and systemd a `KillUnit` that reloads it.
/// As logind.conf(5) says, the drop-in with the last name wins.
const SERVE_RELOADS: &str = r#"mock = {'dbus_interface': 'org.freedesktop.DBus.Mock'}
manager.AddProperty('org.freedesktop.login1.Manager', 'InhibitDelayMaxUSec',
    dbus.UInt64(30 * 10**6), **mock)
systemd = bus.get_object('org.freedesktop.systemd1', '/org/freedesktop/systemd1')
systemd.AddMethod('org.freedesktop.systemd1.Manager', 'KillUnit', 'ssi', '', '''
import pathlib
assert (args[0], args[2]) == ('systemd-logind.service', 1)
files = {'unattended-upgrades-logind-maxdelay.conf': 'InhibitDelayMaxSec=30'}
for file in pathlib.Path('/run/systemd/logind.conf.d').glob('*.conf'):
    files[file.name] = file.read_text()
limit = dbus.UInt64(int(files[max(files)].split('InhibitDelayMaxSec=')[1]) * 10**6)
logind = dbus.SystemBus().get_object('org.freedesktop.login1', '/org/freedesktop/login1')
logind.Set('org.freedesktop.login1.Manager', 'InhibitDelayMaxUSec', limit,
    dbus_interface='org.freedesktop.DBus.Properties')
''', **mock)"#;
const PRINT_LIMIT: &str = "print(manager.Get('org.freedesktop.login1.Manager',
    'InhibitDelayMaxUSec', dbus_interface='org.freedesktop.DBus.Properties') // 10**6)";

/// A system bus with a logind and a systemd on it.
struct Logind {
    address: String,
    _bus: Running,
    _services: [Running; 2],
}

impl Logind {
    fn start(machine: &Machine) -> Self {
        let address = format!("unix:path={}", machine.path("bus").display());
        let mut bus = Command::new("dbus-daemon");
        bus.args(["--session", "--nofork", "--print-address", "--address", &address]);
        let bus = Running::start("dbus-daemon", &mut bus);
        bus.line("its address", |line| line.starts_with("unix:"));

        let services = ["logind", "systemd"].map(|name| {
            let mut mock = Command::new("/usr/bin/python3");
            mock.args(["-m", "dbusmock", "--system", "--template", name]);
            Running::start(name, mock.env("DBUS_SYSTEM_BUS_ADDRESS", &address))
        });

        let logind = Self { address, _bus: bus, _services: services };
        logind.wait_for_inhibitors("[]");
        let has_systemd = "print(int(bus.name_has_owner('org.freedesktop.systemd1')))";
        eventually(PATIENCE, "systemd", || logind.run_python(has_systemd).out.trim() == "1");
        logind.run_python(SERVE_RELOADS).success();
        logind
    }

    /// Runs a line of Python.
    fn run_python(&self, line: &str) -> Outcome {
        let script = format!("{MANAGER}{line}");
        Outcome::of(Command::new("/usr/bin/python3").args(["-c", &script, &self.address]))
    }

    /// Waits until the shutdown inhibitor locks match `wanted`.
    fn wait_for_inhibitors(&self, wanted: &str) {
        let deadline = Instant::now() + PATIENCE;
        let list = "print([str(own[1]) for own in manager.ListInhibitors()])";
        let mut seen = self.run_python(list);
        while seen.out.trim() != wanted {
            assert!(Instant::now() < deadline, "{seen}");
            sleep(Duration::from_millis(50));
            seen = self.run_python(list);
        }
    }
}

/// A Pod that takes a second to end.
fn pod(name: &str, spec: &str) -> String {
    format!(
        "---
apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  {spec}
  containers:
  - name: c
    image: busybox:1
    imagePullPolicy: Never
    command: [sh, -c, 'trap \"sleep 1; exit 0\" TERM; sleep 1000 & wait']
"
    )
}

#[test]
fn graceful_node_shutdown_terminates_critical_pods_last() {
    alone(|machine| {
        let logind = Logind::start(machine);
        let start = |period: &str| {
            let critical = "--shutdown-grace-period-critical-pods 20s";
            let line = format!("{UP} --shutdown-grace-period {period} {critical}");
            let mut command = machine.command(&line);
            let up = Running::start("up", command.env("DBUS_SYSTEM_BUS_ADDRESS", &logind.address));
            up.line("Ready", |line| line.starts_with("Ready"));
            up
        };
        let mut up = start("40s");
        machine.import("busybox");
        machine.apply(&pod("critical", "priorityClassName: system-node-critical"));
        machine.apply(&pod("usual", ""));
        machine.wait("pod/critical", "condition=Ready");
        machine.wait("pod/usual", "condition=Ready");
        logind.wait_for_inhibitors("['kubelet']");
        assert_eq!(logind.run_python(PRINT_LIMIT).success().trim(), "40");

        logind.run_python(SHUT_DOWN).success();
        logind.wait_for_inhibitors("[]");
        let [first, last] = ["usual", "critical"].map(|name| {
            let status = &machine.json(&format!("get pod {name}"))["status"];
            assert_eq!(
                (&status["phase"], &status["reason"]),
                (&"Failed".into(), &"Terminated".into())
            );
            let message = "Pod was terminated in response to imminent node shutdown.";
            assert_eq!(status["message"], message);
            let end = &status["containerStatuses"][0]["state"]["terminated"]["finishedAt"];
            end.as_str().unwrap().to_owned()
        });
        assert!(first < last, "{first} {last}");
        machine.wait("node/node-1", "condition=Ready=False");
        machine.apply(&pod("late", "nodeName: node-1"));
        machine.wait("pod/late", "jsonpath={.status.reason}=NodeShutdown");

        up.end(Signal::TERM);
        fs::write("/run/systemd/logind.conf.d/zzz.conf", "InhibitDelayMaxSec=10").unwrap();
        let _up = start("50s");
        eventually(PATIENCE, "`why` says that a later drop-in wins", || {
            let why = machine.knarr("why node/node-1 @kubeconfig").out;
            why.contains("ShutdownDelayLimited") && why.contains("another file overrides")
        });
    });
}

#[test]
fn shutdown_stops_containers_while_knarr_restarts() {
    alone(|machine| {
        let mut up = machine.up();
        machine.import("busybox");
        machine.apply(&pod("usual", "restartPolicy: Never"));
        machine.wait("pod/usual", "condition=Ready");
        up.end(Signal::TERM);
        assert_eq!(machine.shims(), 1);

        let systemctl = machine.path("systemctl");
        fs::write(&systemctl, "#!/bin/sh\necho stopping").unwrap();
        fs::set_permissions(&systemctl, fs::Permissions::from_mode(0o755)).unwrap();
        fs::create_dir_all("/run/systemd/system").unwrap();
        let path = format!("{}:{}", machine.path("").display(), std::env::var("PATH").unwrap());

        // A server that never answers keeps the kubelet from starting.
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let line = format!("agent --server https://{} @root", server.local_addr().unwrap());
        let mut agent = Running::start("agent", machine.command(&line).env("PATH", path));
        let _connection = server.accept().unwrap();
        agent.end(Signal::TERM);
        eventually(PATIENCE, "the shim ends", || machine.shims() == 0);

        fs::remove_dir_all("/run/systemd").unwrap();
        let _up = machine.up();
        machine.wait("pod/usual", "jsonpath={.status.phase}=Failed");
        // The container has exited with 0 on its stop signal.
        let exit_code = "{.status.containerStatuses[0].state.terminated.exitCode}";
        machine.wait("pod/usual", &format!("jsonpath={exit_code}=143"));
    });
}

/// A Pod that records the steps of its stop in a file of the host, and saves for some seconds.
fn database(machine: &Machine, saves_for: u32) -> String {
    let dir = machine.path("");
    format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: db}}
spec:
  terminationGracePeriodSeconds: 50
  volumes: [{{name: v, hostPath: {{path: {dir:?}}}}}]
  initContainers:
  - name: proxy
    restartPolicy: Always
    image: busybox:1
    imagePullPolicy: Never
    volumeMounts: [{{name: v, mountPath: /v}}]
    command: [sh, -c, 'trap \"echo sidecar >>/v/steps; exit\" TERM; sleep 1000 & wait']
  containers:
  - name: db
    image: busybox:1
    imagePullPolicy: Never
    volumeMounts: [{{name: v, mountPath: /v}}]
    lifecycle: {{preStop: {{exec: {{command: [sh, -c, 'echo hook >>/v/steps']}}}}}}
    command:
    - sh
    - -c
    - trap 'sleep {saves_for}; echo saved >>/v/steps; exit' TERM; echo up >/v/steps;
      sleep 1000 & wait
"
    )
}

/// Returns the steps that the Pod has recorded after these commands.
fn steps_after(machine: &Machine, saves_for: u32, commands: &[&str]) -> String {
    let steps = || fs::read_to_string(machine.path("steps")).unwrap_or_default();
    let _up = machine.up();
    machine.import("busybox");
    machine.apply(&database(machine, saves_for));
    machine.wait("pod/db", "condition=Ready");
    eventually(PATIENCE, "the Pod has its handler", || steps() == "up\n");

    for command in commands {
        Outcome::of(&mut machine.command(&format!("{command} @data @root"))).success();
    }
    assert_eq!(machine.shims(), 0);
    steps().replace('\n', " ")
}

#[test]
fn stopping_containers_honours_hooks_and_a_long_grace_period() {
    alone(|machine| {
        assert_eq!(steps_after(machine, 33, &["down --stop-containers"]), "up hook saved sidecar ");
    });
}

#[test]
fn stopping_containers_honours_hooks_without_a_running_kubelet() {
    alone(|machine| {
        let steps = steps_after(machine, 1, &["down", "down --stop-containers"]);
        assert_eq!(steps, "up hook saved sidecar ");
    });
}

#[test]
fn forced_stop_kills_containers() {
    alone(|machine| {
        assert_eq!(steps_after(machine, 1, &["down --stop-containers --force"]), "up ")
    });
}
