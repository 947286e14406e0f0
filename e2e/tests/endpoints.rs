//! API server failover: through a virtual IP that follows the leader, and through a DNS name with
//! all servers' addresses. `cargo xtask bench failover` checks how long it takes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use knarr_e2e::{Machine, Neighbour, Outcome, PATIENCE, Running, UP, alone, eventually};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// A server on a machine of its own.
pub(crate) struct Server<'a> {
    machine: &'a Machine,
    name: &'a str,
    pub(crate) place: Neighbour,
    program: PathBuf,
    pub(crate) flags: String,
    pub(crate) process: Running,
}

impl<'a> Server<'a> {
    pub(crate) fn start(machine: &'a Machine, name: &'a str, n: u8, flags: &str) -> Self {
        let place = Neighbour::build(name, n);
        let flags = format!("--advertise-address 10.9.0.{n} {flags}");
        let program = machine.binary().to_owned();
        let process = until_ready(spawn(machine, &place, &program, name, &flags));
        Self { machine, name, place, program, flags, process }
    }

    pub(crate) fn restart(&mut self) {
        let Self { machine, name, place, program, flags, .. } = self;
        self.process = until_ready(spawn(machine, place, program, name, flags));
    }

    /// Restarts with a copy of the binary, which counts as another build.
    pub(crate) fn upgrade(&mut self) {
        self.program = self.machine.path(&format!("knarr-{}", self.name));
        fs::copy(self.machine.binary(), &self.program).unwrap();
        self.process.end(Signal::USR2);
        self.restart();
    }

    /// As [`Self::restart`], without waiting for a quorum.
    pub(crate) fn start_again(&mut self) {
        self.process = spawn(self.machine, &self.place, &self.program, self.name, &self.flags);
    }

    /// Whether the address is assigned to this server's machine.
    pub(crate) fn has(&self, address: &str) -> bool {
        self.place.run("ip -o address show").contains(&format!(" {address}/"))
    }
}

fn spawn(machine: &Machine, place: &Neighbour, program: &Path, name: &str, flags: &str) -> Running {
    let mut command = place.inside(program.to_str().unwrap());
    let data = machine.path(name);
    command.args(["-v", "1", "server", "--site", name, "--data-dir", data.to_str().unwrap()]);
    Running::start(name, command.args(flags.split_whitespace()))
}

fn until_ready(process: Running) -> Running {
    process.line("that it serves", |line| line.starts_with("Ready"));
    process
}

/// Three servers at 10.9.0.1 and up.
pub(crate) fn three<'a>(machine: &'a Machine, flags: &str) -> [Server<'a>; 3] {
    let first = Server::start(machine, "a", 1, flags);
    let token = fs::read_to_string(machine.path("a/server-token")).unwrap();
    let joins = format!("{flags} --join https://10.9.0.1:6443 --token {}", token.trim());
    let [second, third] =
        [("b", 2), ("c", 3)].map(|(name, n)| Server::start(machine, name, n, &joins));
    let servers = [first, second, third];
    eventually(PATIENCE, "all vote", || {
        let sites = sites(machine, "a");
        let members = sites["members"].as_array().unwrap();
        members.iter().filter(|member| member["role"] == "voter").count() == 3
    });
    servers
}

/// The output of `knarr sites` for the member with this data directory.
fn sites(machine: &Machine, data: &str) -> Value {
    let dir = machine.path(data);
    let output = machine.knarr(&format!("sites --data-dir={} -o json", dir.display())).success();
    serde_json::from_str(&output).unwrap()
}

/// Repeats a request until it succeeds. An attempt without a response may have created the object.
#[track_caller]
fn retry(mut request: impl FnMut() -> Outcome) {
    let began = Instant::now();
    loop {
        let outcome = request();
        if outcome.status.success() || outcome.err.contains("already exists") {
            return;
        }
        assert!(began.elapsed() < PATIENCE, "{outcome}");
    }
}

const SHARED: &str = "10.9.0.100";

#[test]
fn virtual_ip_follows_the_leader() {
    alone(|machine| {
        let mut servers = three(machine, &format!("--virtual-ip {SHARED}"));
        let client = Neighbour::build("client", 9);
        let kubectl = |args: &str| {
            let mut command = client.inside(machine.kubectl_binary().to_str().unwrap());
            command.env("KUBECONFIG", machine.path("b/admin.kubeconfig"));
            Outcome::of(command.args(args.split(' ')))
        };
        let failover = |args: &str| retry(|| kubectl(&format!("--request-timeout=2s {args}")));
        let config = fs::read_to_string(machine.path("b/admin.kubeconfig")).unwrap();
        assert!(config.contains(&format!("https://{SHARED}:6443")), "{config}");
        kubectl("create configmap first").success();
        let holder = |servers: &[Server<'_>]| {
            let holders: Vec<_> = (0..3).filter(|n| servers[*n].has(SHARED)).collect();
            assert!(holders.len() < 2, "{holders:?} have the address");
            holders.first().copied()
        };

        // The holder is killed, and has no gateway that would keep the virtual IP.
        let lost = holder(&servers).unwrap();
        servers[lost].process.end(Signal::KILL);
        failover("create configmap without-one");
        eventually(PATIENCE, "it has no address any more", || !servers[lost].has(SHARED));
        assert!(holder(&servers).is_some());
        servers[lost].restart();
        eventually(PATIENCE, "one has the address", || holder(&servers).is_some());

        // The holder is partitioned, and releases the virtual IP itself.
        let lost = holder(&servers).unwrap();
        servers[lost].place.cut_off();
        failover("create configmap without-another");
        eventually(PATIENCE, "it has no address any more", || !servers[lost].has(SHARED));
        assert!(holder(&servers).is_some());
        servers[lost].place.reconnect();
        kubectl("get configmap first without-one without-another").success();
        eventually(PATIENCE, "all are there", || sites(machine, "a")["copies"] == 3);
        holder(&servers).unwrap();

        // A server that is stopped releases the virtual IP before it exits.
        let leads = holder(&servers).unwrap();
        servers[leads].process.end(Signal::TERM);
        assert!(!servers[leads].has(SHARED));
        failover("get configmap first");
    });
}

#[test]
fn server_with_a_full_disk_leaves_the_service_and_the_virtual_ip() {
    alone(|machine| {
        let disk = machine.path("a");
        let mount = |options: &str| {
            let mut command = Command::new("mount");
            Outcome::of(command.args(["-t", "tmpfs", "-o", options, "disk"]).arg(&disk)).success();
        };
        fs::create_dir(&disk).unwrap();
        mount("size=256m,mode=700");
        let mut servers = three(machine, &format!("--virtual-ip {SHARED}"));

        let client = Neighbour::build("client", 9);
        let kubectl = |args: &str| {
            let mut command = client.inside(machine.kubectl_binary().to_str().unwrap());
            command.env("KUBECONFIG", machine.path("b/admin.kubeconfig"));
            Outcome::of(command.arg("--server=https://10.9.0.2:6443").args(args.split(' ')))
        };
        let has_endpoints = |expected: &str| {
            let path = "jsonpath={.endpoints[*].addresses[0]}";
            kubectl(&format!("get endpointslice kubernetes -o {path}")).out == expected
        };
        let all_servers = "10.9.0.1 10.9.0.2 10.9.0.3";
        eventually(PATIENCE, "all are endpoints", || has_endpoints(all_servers));

        // The log is preallocated, so writes have to use that space up.
        fs::write(machine.path("large"), "x".repeat(900_000)).unwrap();
        fs::write(disk.join("filler"), vec![0; 256 << 20]).unwrap_err();
        let large = format!("--from-file={}", machine.path("large").display());
        let mut count = 0;
        while !servers[0].process.output().contains("no space left") {
            count += 1;
            assert!(count < 200, "the store still has space");
            kubectl(&format!("create configmap large-{count} {large}"));
        }
        eventually(PATIENCE, "it has left", || has_endpoints("10.9.0.2 10.9.0.3"));
        assert!(!servers[0].has(SHARED));

        fs::remove_file(disk.join("filler")).unwrap();
        eventually(PATIENCE, "it has returned", || has_endpoints(all_servers));

        // The last server stops without waiting for the others.
        servers[1..].iter_mut().for_each(|server| _ = server.process.end(Signal::KILL));
        servers[0].process.end(Signal::TERM);
        assert!(servers[0].process.output().contains("stopping without quorum"));
        Outcome::of(Command::new("umount").arg(&disk)).success();
    });
}

#[test]
fn dns_name_with_all_server_addresses_survives_any_server_loss() {
    alone(|machine| {
        let mut servers = three(machine, "--tls-san api.example.org");
        let client = Neighbour::build("client", 9);
        // `/etc/hosts` is replaced in this test's mount namespace only.
        let hosts = machine.path("hosts");
        fs::write(&hosts, [1, 2, 3].map(|n| format!("10.9.0.{n} api.example.org\n")).concat())
            .unwrap();
        Outcome::of(Command::new("mount").args(["--bind", hosts.to_str().unwrap(), "/etc/hosts"]))
            .success();

        let kubectl = |args: &str| {
            let mut command = client.inside(machine.kubectl_binary().to_str().unwrap());
            command.env("KUBECONFIG", machine.path("a/admin.kubeconfig"));
            command.args(["--server", "https://api.example.org:6443"]);
            Outcome::of(command.args(args.split(' ')))
        };

        kubectl("create configmap first").success();
        for (killed, server) in servers.iter_mut().enumerate() {
            server.process.end(Signal::KILL);
            retry(|| kubectl(&format!("create configmap without-{killed}")));
            server.restart();
        }
    });
}

/// Starts a cluster with three servers on this machine.
fn up(machine: &Machine) -> Running {
    let up = machine.start(&format!("{UP} --servers 3"));
    let ready = "Ready: node node-1, servers server-1, server-2, server-3, https://10.44.";
    up.line("Ready", |line| line.starts_with(ready));
    up
}

/// The leader's data directory.
fn leader(machine: &Machine) -> String {
    match sites(machine, "data")["leader"].as_str().unwrap() {
        "server-1" => "data".to_owned(),
        name => format!("data/servers/{name}"),
    }
}

#[test]
fn three_local_servers_survive_the_loss_of_the_leader() {
    alone(|machine| {
        let mut running = up(machine);
        for round in 0..2 {
            let leader = leader(machine);
            let pid = fs::read_to_string(machine.path(&leader).join("pid")).unwrap();
            let pid = Pid::from_raw(pid.trim().parse().unwrap()).unwrap();

            let mut names = Vec::new();
            for n in 0..20 {
                if n == 10 {
                    kill_process(pid, Signal::KILL).unwrap();
                }
                let name = format!("kept-{round}-{n}");
                retry(|| machine.try_kubectl(&format!("create configmap {name}")));
                names.push(name);
            }

            machine.kubectl(&format!("get configmap {}", names.join(" ")));
            assert_eq!(sites(machine, "data")["members"].as_array().unwrap().len(), 3);
            let status = machine.knarr("status @data @root").success();
            assert!(status.contains("server-3: "), "{status}");

            if leader == "data" {
                running.wait();
            } else {
                assert!(running.end(Signal::INT).success());
            }
            running = up(machine);
            machine.kubectl(&format!("get configmap {}", names.join(" ")));
        }

        assert!(running.end(Signal::INT).success(), "a stop is no error");
        let status = machine.knarr("status @data @root").failure();
        assert!(status.contains("not running"), "{status}");
        let refused = machine.knarr("up @data @root --forget all").failure();
        assert!(refused.contains("start it with --servers 3"), "{refused}");
        machine.knarr("reset --yes @data @root").success();
        machine.assert_as_before();
    });
}
