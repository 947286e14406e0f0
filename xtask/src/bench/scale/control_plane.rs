//! The control plane under test: one server on its own store, or three on three etcd members.
//! The three may be upstream's.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::thread;

use serde_json::Value;

use crate::bench::api::Connection;
use crate::bench::process::Process;
use crate::bench::{Outcome, Site, upstream};

/// The directory of all state, within the site's.
pub(super) const DIR: &str = "scale";
const FIRST_PORT: u16 = 6443;
const ETCD_MEMBERS: u16 = 3;
const CLUSTER_CIDR: &str = "--cluster-cidr=10.128.0.0/9";
const SERVICE_CIDR: &str = "--service-cluster-ip-range=10.96.0.0/12";
/// The unit of `/proc/PID/stat`.
const SECONDS_PER_TICK: f64 = 0.01;

/// Where the benchmark sends its own requests, as the admin.
#[derive(Clone)]
pub(super) struct Admin {
    pki: PathBuf,
    port: u16,
}

impl Admin {
    pub(super) fn connect(&self) -> Outcome<Connection> {
        Connection::open(&self.pki, self.port)
    }
}

struct Server {
    process: Process,
    /// Yields once the server is ready, and disconnects if it exits before that.
    ready: Receiver<()>,
}

pub(super) struct ControlPlane<'a> {
    pub(super) site: &'a Site,
    servers: Vec<Server>,
    is_upstream: bool,
    /// Upstream's controller manager and scheduler, which count as servers for CPU and memory.
    controllers: Vec<Process>,
    etcd: Vec<Process>,
    /// The CPU seconds of servers that were killed.
    killed_cpu: f64,
}

impl<'a> ControlPlane<'a> {
    /// Starts one server, and waits until it is ready.
    pub(super) fn embedded(site: &'a Site) -> Outcome<Self> {
        Self::new(site, Vec::new()).with_servers(1)
    }

    /// Starts three etcd members and a server for each, and waits until they are ready.
    pub(super) fn on_etcd(site: &'a Site) -> Outcome<Self> {
        Self::new(site, start_etcd_cluster(site)?).with_servers(ETCD_MEMBERS)
    }

    /// The same with upstream's API servers, and its controller manager and scheduler.
    pub(super) fn upstream(site: &'a Site) -> Outcome<Self> {
        // A knarr server generates the certificates and the kubeconfig, and is stopped again.
        let pki = Self::embedded(site)?.pki();
        upstream::write_public_key(&pki)?;

        let mut plane = Self::new(site, start_etcd_cluster(site)?);
        plane.is_upstream = true;
        let mut plane = plane.with_servers(ETCD_MEMBERS)?;

        let kubeconfig = plane.write_kubeconfig_for("controllers", &[plane.admin().port])?;
        let networks = [CLUSTER_CIDR, SERVICE_CIDR];
        plane.controllers = upstream::start_controllers(site, &pki, &kubeconfig, networks)?;
        Ok(plane)
    }

    fn new(site: &'a Site, etcd: Vec<Process>) -> Self {
        Self {
            site,
            servers: Vec::new(),
            is_upstream: false,
            controllers: Vec::new(),
            etcd,
            killed_cpu: 0.0,
        }
    }

    fn with_servers(mut self, count: u16) -> Outcome<Self> {
        for n in 0..count {
            if n > 0 {
                fs::create_dir_all(self.data(n))?;
                let copied = Command::new("cp").arg("-r").args([self.pki(), self.data(n)]).status();
                copied?.success().then_some(()).ok_or("failed to copy the servers' keys")?;
            }
            let server = self.start_server(n)?;
            server.ready.recv().map_err(|_| self.log(n))?;
            self.servers.push(server);
        }
        Ok(self)
    }

    fn server_command(&self, n: u16) -> Outcome<Command> {
        if self.is_upstream {
            return upstream::api_server(&self.pki(), n);
        }

        let mut command = Command::new(&self.site.knarr);
        command.args(["server", "--data-dir"]).arg(self.data(n));
        command.args([CLUSTER_CIDR, "--gateway-http-port=0", "--gateway-https-port=0"]);
        Ok(command)
    }

    fn start_server(&self, n: u16) -> Outcome<Server> {
        let port = FIRST_PORT + n;
        let mut command = self.server_command(n)?;
        command.arg(format!("--secure-port={port}"));
        command.args(["--bind-address=127.0.0.1", SERVICE_CIDR]);
        if !self.etcd.is_empty() {
            // Each of knarr's servers prefers another member.
            let members = (0..ETCD_MEMBERS).map(|member| etcd_url((n + member) % ETCD_MEMBERS));
            command.args(["--etcd-servers", &members.collect::<Vec<_>>().join(",")]);
        }

        let mut process = Process::run(self.site, &format!("server-{n}"), &mut command)?;
        let (send, ready) = channel();
        if self.is_upstream {
            let pki = self.pki();
            thread::spawn(move || {
                if upstream::wait_until_ready(&pki, port).is_ok() && send.send(()).is_ok() {
                    // A disconnect means a failure, so the sender lives on.
                    std::mem::forget(send);
                }
            });
            return Ok(Server { process, ready });
        }

        let lines = BufReader::new(process.stdout()?).lines().map_while(Result::ok);
        thread::spawn(move || {
            lines.filter(|line| line.starts_with("Ready")).try_for_each(|_| send.send(()))
        });
        Ok(Server { process, ready })
    }

    /// Kills the first server with SIGKILL and starts it again, without waiting for it.
    pub(super) fn restart(&mut self) -> Outcome<()> {
        self.killed_cpu += cpu_seconds([&self.servers[0].process])?;
        drop(self.servers.remove(0));
        self.servers.insert(0, self.start_server(0)?);
        Ok(())
    }

    /// Shuts the servers down, and waits until they have exited.
    pub(super) fn shut_down(&mut self) -> Outcome<()> {
        for n in 0..self.servers.len() {
            self.servers[n].process.signal("TERM")?;
            if !self.servers[n].process.wait()?.success() {
                return Err(self.log(n as u16).into());
            }
        }
        Ok(())
    }

    /// True once, when the restarted server has become ready.
    pub(super) fn became_ready(&self) -> Outcome<bool> {
        match self.servers[0].ready.try_recv() {
            Err(TryRecvError::Disconnected) => Err(self.log(0).into()),
            received => Ok(received.is_ok()),
        }
    }

    fn log(&self, n: u16) -> String {
        let log = fs::read_to_string(self.site.dir.join(format!("server-{n}.log")));
        format!("the server exited: {}", log.unwrap_or_default().trim())
    }

    fn data(&self, n: u16) -> PathBuf {
        self.site.dir.join(DIR).join(format!("server-{n}"))
    }

    pub(super) fn pki(&self) -> PathBuf {
        self.data(0).join("pki")
    }

    pub(super) fn servers(&self) -> usize {
        self.servers.len()
    }

    /// The last server, which a restart leaves alone if there are several.
    pub(super) fn admin(&self) -> Admin {
        Admin { pki: self.pki(), port: FIRST_PORT + self.servers.len() as u16 - 1 }
    }

    /// Writes an admin kubeconfig that lists all servers.
    pub(super) fn write_kubeconfig(&self) -> Outcome<PathBuf> {
        let ports: Vec<u16> = (FIRST_PORT..).take(self.servers()).collect();
        self.write_kubeconfig_for("hollow", &ports)
    }

    fn write_kubeconfig_for(&self, name: &str, ports: &[u16]) -> Outcome<PathBuf> {
        let admin_config = fs::read(self.data(0).join("admin.kubeconfig"))?;
        let mut config: Value = serde_json::from_slice(&admin_config)?;
        let urls = ports.iter().map(|it| format!("https://127.0.0.1:{it}"));
        config["clusters"][0]["cluster"]["server"] = urls.collect::<Vec<_>>().join(",").into();

        let file = self.site.dir.join(DIR).join(format!("{name}.kubeconfig"));
        fs::write(&file, config.to_string())?;
        Ok(file)
    }

    /// The CPU seconds of all servers so far.
    pub(super) fn cpu(&self) -> Outcome<f64> {
        Ok(self.killed_cpu + cpu_seconds(self.processes())?)
    }

    fn processes(&self) -> impl Iterator<Item = &Process> {
        self.servers.iter().map(|server| &server.process).chain(&self.controllers)
    }

    /// The CPU seconds of all etcd members so far.
    pub(super) fn etcd_cpu(&self) -> Outcome<f64> {
        cpu_seconds(&self.etcd)
    }

    /// The sum of the servers' peak RSS, in MB.
    pub(super) fn peak_memory(&self) -> Outcome<f64> {
        let each = self.processes().map(Process::peak_memory);
        each.sum::<Outcome<f64>>().map_err(|_| "a server exited".into())
    }
}

pub(super) fn cpu_seconds<'a>(processes: impl IntoIterator<Item = &'a Process>) -> Outcome<f64> {
    Ok(processes.into_iter().map(Process::cpu).sum::<Outcome<f64>>()? * SECONDS_PER_TICK)
}

fn etcd_url(n: u16) -> String {
    format!("http://127.0.0.1:{}", 2379 + 10 * n)
}

/// Starts the etcd members, and waits until they are healthy.
fn start_etcd_cluster(site: &Site) -> Outcome<Vec<Process>> {
    let etcd = (0..ETCD_MEMBERS).map(|n| start_etcd(site, n)).collect::<Outcome<Vec<_>>>()?;

    // curl retries until the members listen and have a leader.
    let healthy = Command::new("curl")
        .args(["-sf", "--retry", "30", "--retry-all-errors", "--retry-delay", "1"])
        .args(["-o", "/dev/null", &format!("{}/health", etcd_url(0))])
        .status()?;
    healthy.success().then_some(()).ok_or("etcd did not become healthy")?;
    Ok(etcd)
}

fn start_etcd(site: &Site, n: u16) -> Outcome<Process> {
    let peer = |n: u16| format!("http://127.0.0.1:{}", 2380 + 10 * n);
    let peers: Vec<String> = (0..ETCD_MEMBERS).map(|n| format!("m{n}={}", peer(n))).collect();
    let program = std::env::var("KNARR_ETCD").unwrap_or_else(|_| "etcd".to_owned());

    let mut command = Command::new(&program);
    let name = format!("etcd-{n}");
    let url = etcd_url(n);
    command.arg("--data-dir").arg(site.dir.join(DIR).join(&name));
    command.args(["--name", &format!("m{n}"), "--initial-cluster", &peers.join(",")]);
    command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
    command.args(["--listen-peer-urls", &peer(n), "--initial-advertise-peer-urls", &peer(n)]);
    command.args(["--quota-backend-bytes", &(8_u64 << 30).to_string()]);

    let started = Process::run(site, &name, &mut command);
    started.map_err(|error| format!("failed to start {program}: {error}").into())
}
