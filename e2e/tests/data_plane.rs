//! Traffic while knarr restarts, and knarr while the data plane fails.

mod isolation;
pub(crate) mod load;
mod long;

use std::fs;
use std::io::Write as _;
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use knarr_e2e::{Machine, Neighbour, Outcome, PATIENCE, Running, UP, alone, eventually};
use rustix::process::{Pid, Signal, kill_process};

use self::load::{GATEWAY_AND_DNS, Load};
use crate::manifests::nginx;

const NODE: &str = "data plane of node";
const CONTROLLER: &str = "gateway controller";
const PROXY: &str = "gateway proxy";
const PUBLISH: &str = "--publish 8081:81";

fn run(line: &str) -> Outcome {
    Outcome::of(Command::new("sh").args(["-ec", line]))
}

/// Installs a new copy of the binary, which counts as another build.
fn install(machine: &Machine) {
    fs::copy(machine.binary(), machine.path("knarr.new")).unwrap();
    fs::rename(machine.path("knarr.new"), machine.path("knarr")).unwrap();
}

/// Runs `knarr up` of the installed binary until it is ready.
fn up(machine: &Machine, flags: &str) -> Running {
    let mut command = Command::new(machine.path("knarr"));
    command.args(machine.command(&format!("{UP} {flags}")).get_args());

    let up = Running::start("up", command.env("HOME", machine.path("home")));
    up.line("Ready", |line| line.starts_with("Ready"));
    up
}

/// Creates nginx with a Service on port 81 and an Ingress.
fn web(machine: &Machine) {
    machine.apply(&nginx(1));
    machine.kubectl("expose deployment web --type LoadBalancer --port 81 --target-port 80");
    machine.kubectl("create ingress web --rule web.example/*=web:81");
    machine.wait("deployment/web", "condition=Available");
}

/// Starts the echo servers on another machine.
fn echo(machine: &Machine) -> (Running, Neighbour) {
    let neighbour = Neighbour::build("echo", 2);
    run("ip address add 10.9.0.1/24 dev lan").success();
    (load::backend(machine, neighbour.inside("/usr/bin/python3"), "10.9.0.2"), neighbour)
}

/// A process of the data plane, as `knarr status` shows it.
pub(crate) fn process(machine: &Machine, name: &str) -> Option<i32> {
    let status = machine.knarr("status @data @root").out;
    let rest = status.split_once(&format!("{name}: running (process "))?.1;
    rest.split_once(')')?.0.parse().ok()
}

fn processes(machine: &Machine) -> [i32; 3] {
    [NODE, CONTROLLER, PROXY].map(|name| process(machine, name).expect(name))
}

fn signal(pid: i32, signal: Signal) {
    kill_process(Pid::from_raw(pid).unwrap(), signal).unwrap();
}

#[track_caller]
fn until_replaced(machine: &Machine, name: &str, old: i32) {
    eventually(PATIENCE, &format!("the {name} is replaced"), || {
        process(machine, name).is_some_and(|pid| pid != old)
    });
}

fn listeners() -> String {
    run("ss --no-header --listening --tcp --udp --numeric --processes").success()
}

fn resolve(name: &str) -> String {
    run(&format!("busybox nslookup -type=a {name}.default.svc.cluster.local 10.43.0.10")).out
}

#[track_caller]
fn assert_follows_the_api(machine: &Machine, name: &str) {
    machine.kubectl(&format!("create service clusterip {name} --tcp 80"));
    machine.kubectl(&format!("create ingress {name} --rule {name}.example/*=web:81"));

    let address = machine.value(&format!("service/{name}"), ".spec.clusterIP");
    eventually(PATIENCE, "the new name resolves", || resolve(name).contains(&address));
    let fetch = format!("curl --fail --noproxy '*' --header 'Host: {name}.example' 127.0.0.1");
    eventually(PATIENCE, "the new host is served", || run(&fetch).status.success());
}

/// A cluster under all kinds of load. The last part only has to stay.
fn cluster_under_load(machine: &Machine) -> (Running, Load, impl Sized) {
    machine.import("nginx");
    install(machine);
    let knarr = up(machine, PUBLISH);
    web(machine);

    let echo = echo(machine);
    (knarr, Load::start("127.0.0.1", &format!("{GATEWAY_AND_DNS} published"), PATIENCE), echo)
}

#[test]
fn no_request_fails_across_a_crash_a_restart_and_an_upgrade() {
    alone(|machine| {
        let (mut knarr, load, _echo) = cluster_under_load(machine);

        knarr.end(Signal::KILL);
        load.assert_no_failure("after a crash");
        let first = processes(machine);
        knarr = up(machine, PUBLISH);
        assert_follows_the_api(machine, "restarted");
        assert_eq!(processes(machine), first);

        install(machine);
        assert!(knarr.end(Signal::USR2).success());
        knarr.until_output("the data plane keeps serving traffic", 1);
        load.assert_no_failure("between two builds");
        knarr = up(machine, PUBLISH);
        until_replaced(machine, NODE, first[0]);
        until_replaced(machine, PROXY, first[2]);
        assert_follows_the_api(machine, "upgraded");
        load.assert_no_failure("after an upgrade");

        let mut in_flight = TcpStream::connect("127.0.0.1:8081").unwrap();
        in_flight.write_all(b"GET / HTTP/1.0\r\n").unwrap();
        load.assert_no_failure("before the stop");
        knarr.end(Signal::INT);
        in_flight.write_all(b"\r\n").unwrap();
        assert!(std::io::read_to_string(in_flight).unwrap().starts_with("HTTP/1.1 200"));
        assert_eq!(listeners(), "");
    });
}

#[test]
fn no_request_fails_across_a_ca_rotation() {
    alone(|machine| {
        let (_knarr, load, _echo) = cluster_under_load(machine);

        for step in ["prepare", "switch", "finish"] {
            let mut rotate = machine.command(&format!("certificate rotate-ca {step} @data"));
            Outcome::of(&mut rotate).success();
            load.assert_no_failure(step);
        }

        assert_follows_the_api(machine, "rotated");
        load.assert_no_failure("after the rotation");
    });
}

#[test]
fn changed_setting_closes_only_its_port_and_ends_a_websocket_after_the_drain() {
    alone(|machine| {
        let (mut knarr, load, _echo) = cluster_under_load(machine);
        let first = processes(machine);

        for flags in ["--publish 8082:81", "--publish 8083:81"] {
            knarr.end(Signal::USR2);
            knarr = up(machine, &format!("{PUBLISH} --trusted-proxies 192.0.2.0/24 {flags}"));
        }
        until_replaced(machine, PROXY, first[2]);
        eventually(PATIENCE, "the former port is closed", || !listeners().contains(":8082"));
        load.assert_no_failure("while the first gateway drains");

        eventually(PATIENCE * 2, "the drain ends", || !load.failures().is_empty());
        let failures = load.failures();
        assert!(failures.iter().all(|it| it.starts_with("failed websocket")), "{failures:?}");

        // The kernel does not let the successor bind this while the predecessor listens.
        knarr.end(Signal::USR2);
        let _knarr = up(machine, "--publish 0.0.0.0:8081:81");
        assert!(listeners().contains("0.0.0.0:8081"));
    });
}

#[test]
fn predecessors_keep_serving_while_their_successors_fail_to_start() {
    alone(|machine| {
        let (mut knarr, load, _echo) = cluster_under_load(machine);
        let first = processes(machine);
        knarr.end(Signal::USR2);

        // The node's successor cannot bind its new port, nor the gateway's its control socket.
        let other_program = TcpListener::bind("127.0.0.1:8082").unwrap();
        let obstacle = machine.path("data/data-plane-gateway.sock.new");
        fs::create_dir(&obstacle).unwrap();
        let knarr = machine.start(&format!("{UP} {PUBLISH} --publish 8082:81"));
        knarr.until_output("failed to start the node", 1);
        knarr.until_output("failed to create the data plane's socket", 3);

        assert_follows_the_api(machine, "meanwhile");
        load.assert_no_failure("while the successors fail");
        assert_eq!(processes(machine), first);

        drop(other_program);
        fs::remove_dir(obstacle).unwrap();
        knarr.line("Ready", |line| line.starts_with("Ready"));
        until_replaced(machine, NODE, first[0]);
        until_replaced(machine, PROXY, first[2]);
        load.assert_no_failure("after the handover");
    });
}

#[test]
fn agent_serves_its_pods_without_a_server() {
    alone(|machine| {
        let agent = || {
            let join = "--server https://127.0.0.1:6443 --token-file @data/token";
            machine.start(&format!("agent @root --node-name node-1 {join} {PUBLISH}"))
        };
        machine.import("nginx");
        let mut server = machine.server();
        let mut node = agent();
        web(machine);
        let _echo = echo(machine);
        let mut load = Load::start("127.0.0.1", &format!("{GATEWAY_AND_DNS} published"), PATIENCE);

        // Without the agent, the data plane follows the server itself.
        node.end(Signal::KILL);
        load.assert_no_failure("without the agent");
        assert_follows_the_api(machine, "direct");

        server.end(Signal::KILL);
        for _ in 0..2 {
            node.end(Signal::USR2);
            node = agent();
            node.until_output("served from the last known state", 1);
            load.assert_no_failure("after a restart without a server");
        }

        node.end(Signal::TERM);
        assert_eq!(process(machine, NODE), None);
        let node = agent();
        load.until_recovered("after a stop and a start without a server");
        assert!(resolve("direct").contains("Name:"));

        let _server = machine.server();
        node.until_output("node registered", 1);
        assert_follows_the_api(machine, "joined");
        load.assert_no_failure("after the server's return");
    });
}

#[test]
fn every_kind_of_stop_leaves_no_listener() {
    alone(|machine| {
        let start = || {
            install(machine);
            let knarr = up(machine, PUBLISH);
            machine.try_kubectl("create ingress web --rule web.example/*=web:81");
            eventually(PATIENCE, "the gateway runs", || process(machine, PROXY).is_some());
            knarr
        };
        // Releases before 0.4 answer the data plane's subcommand with a usage error.
        let install_earlier_release = || {
            let new = machine.path("knarr.new");
            fs::write(&new, "#!/bin/sh\nexit 2\n").unwrap();
            fs::set_permissions(&new, fs::Permissions::from_mode(0o755)).unwrap();
            fs::rename(new, machine.path("knarr")).unwrap();
        };

        let mut knarr = start();
        let running = processes(machine);
        machine.knarr(UP).failure();
        machine.knarr("server @data").failure();
        assert_eq!(processes(machine), running, "a refused second start has stopped them");
        knarr.end(Signal::TERM);
        assert_eq!(listeners(), "");

        let mut knarr = start();
        install_earlier_release();
        knarr.end(Signal::USR2);
        assert_eq!(listeners(), "", "at a rollback");

        start().end(Signal::KILL);
        install_earlier_release();
        eventually(PATIENCE, "a rollback after a crash frees the ports", || listeners().is_empty());

        // Those releases lock the whole pid file.
        start().end(Signal::KILL);
        let pid_file = fs::File::options().write(true).open(machine.path("data/pid")).unwrap();
        rustix::fs::fcntl_lock(&pid_file, rustix::fs::FlockOperation::LockExclusive).unwrap();
        eventually(PATIENCE, "an earlier release gets the ports", || listeners().is_empty());
        drop(pid_file);

        for command in ["down", "reset --yes"] {
            start().end(Signal::KILL);
            assert!(listeners().contains(":80 "));
            machine.knarr(&format!("{command} @data @root")).success();
            assert_eq!(listeners(), "", "{command}");
        }
        machine.assert_as_before();
    });
}

#[test]
fn dry_run_of_a_forced_start_leaves_no_listener() {
    alone(|machine| {
        install(machine);
        up(machine, "").end(Signal::TERM);

        // The start waits for the silent member, and would meanwhile serve the node's last state.
        let _neighbour = Neighbour::build("lan-host", 2);
        run("ip address add 10.9.0.1/24 dev lan").success();
        let own = "https://127.0.0.1:2380";
        let group = format!(
            "--listen-peer-urls {own} --initial-advertise-peer-urls {own} \
             --initial-cluster own={own},silent=https://10.9.0.9:2380"
        );

        let mut dry_run = machine.start(&format!("{UP} {group} --force-new-cluster=dry-run"));
        dry_run.line("the dry run's end", |line| line.starts_with("Dry run"));
        assert!(dry_run.wait().success());
        assert_eq!(listeners(), "");
    });
}

#[test]
fn stale_endpoint_gets_no_traffic_once_another_pod_has_its_address() {
    alone(|machine| {
        machine.import("nginx");
        // With one directory, as the two units have.
        let data = "@root/var/lib/knarr";
        let server = machine.start(&format!("server @kubeconfig --data-dir {data}"));
        server.line("Ready", |line| line.starts_with("Ready"));
        let join = format!("--server https://127.0.0.1:6443 --token-file {data}/token");
        let agent = machine.start(&format!("agent @root --node-name node-1 {join}"));
        agent.until_output("node registered", 1);
        web(machine);
        let pod = &machine.value("pods", ".items[0].metadata.name");
        let address = &machine.value("pods", ".items[0].status.podIP");

        machine.kubectl("create service clusterip stale --tcp 80");
        machine.kubectl("create ingress stale --rule stale.example/*=stale:80");
        let cluster_ip = machine.value("service/stale", ".spec.clusterIP");

        for (target, is_served) in [(pod.as_str(), true), ("former-pod", false)] {
            machine.apply(&format!(
                "apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {{name: stale, labels: {{kubernetes.io/service-name: stale}}}}
addressType: IPv4
ports: [{{name: '80', port: 80}}]
endpoints:
- addresses: [{address}]
  nodeName: node-1
  targetRef: {{kind: Pod, namespace: default, name: {target}}}"
            ));
            for host in ["127.0.0.1", &cluster_ip] {
                let fetch = format!("curl --fail -m 5 --noproxy '*' -H Host:stale.example {host}");
                eventually(PATIENCE, &format!("{host} for {target}"), || {
                    run(&fetch).status.success() == is_served
                });
            }
        }
    });
}
