//! The child servers of `knarr up --servers`.
//!
//! Each is a process with its own data directory and network namespace, and joins the first server
//! with a token as a remote server would. They survive a crash of the first server, and are stopped
//! when it shuts down.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use knarr_components::certificates::LocalNodes;
use knarr_components::control_plane::{self, ControlPlane, report_ready};
use knarr_config::local::UpFlags;
use knarr_config::server::ServerFlags;
use knarr_process::fatal::Fatal;
use knarr_process::process::ShutdownSignal;
use knarr_process::{pid_file, sd_notify};
use knarr_store::RealDisk;
use knarr_store::group::{Owner, owner};
use rustix::process::{Pid, Signal, kill_process};
use tokio::sync::oneshot;

use crate::nodes::{NodeNetwork, SERVER_OFFSET};

/// Runs a child server's control plane. The gateway runs only in the first server.
pub(crate) async fn run_control_plane(
    flags: &ServerFlags,
    local_nodes: &LocalNodes,
    shutdown: ShutdownSignal,
) -> Result<(), Fatal> {
    let mut config = flags.control_plane()?;
    // It shares the host name with the first server. Its data directory has its own name.
    let dir_name = config.data_dir.file_name().unwrap_or_default().to_string_lossy();
    config.host_name = format!("{}-{dir_name}", config.host_name);

    let plane = ControlPlane::start(&config, local_nodes, shutdown.clone()).await?;
    let Some(mut plane) = plane else { return Ok(()) };
    plane.start_controllers(flags.controllers(), &shutdown).await?;
    report_ready(&plane);
    plane.finish(shutdown).await;
    Ok(())
}

/// A server's site and member name.
fn name(number: u16) -> String {
    format!("server-{number}")
}

/// Refuses to start fewer servers than the cluster has: they would wait for quorum.
pub fn check(flags: &UpFlags) -> Result<(), Fatal> {
    let known = 1 + knarr_os::paths::servers(&flags.server.data_dir).len();
    match known > usize::from(flags.servers) {
        true if known > 1 => Err(Fatal(format!(
            "this cluster has {known} servers and needs them for quorum: start it with --servers \
             {known}, or remove it with `knarr reset`"
        ))),
        _ => Ok(()),
    }
}

/// The child servers. Dropping this stops them.
#[derive(Default)]
pub struct Servers(Vec<ChildServer>);

struct ChildServer {
    number: u16,
    child: Child,
    ready: Option<oneshot::Receiver<()>>,
}

impl Servers {
    /// Configures the first server as a group member, and starts the existing members for quorum.
    pub async fn open(flags: &mut UpFlags, network: &NodeNetwork) -> Result<Self, Fatal> {
        let mut servers = Self::default();
        if flags.servers == 1 {
            return Ok(servers);
        }

        let data = &flags.server.data_dir;
        let backend = &mut flags.server.backend;
        flags.server.virtual_ip = network.addresses(SERVER_OFFSET + 1).first().copied();
        backend.begin_group(&name(1));

        for number in 2..=flags.servers {
            let data = knarr_os::paths::server(data, &name(number));
            // Left over from a start whose first process was killed.
            pid_file::terminate_running(&data)?;
            if data.exists() && matches!(owner_of(&data)?, Owner::Member(_)) {
                servers.start(number, &data, network).await?;
            }
        }
        Ok(servers)
    }

    /// Starts the servers that have yet to join.
    pub async fn start_new(&mut self, flags: &UpFlags, network: &NodeNetwork) -> Result<(), Fatal> {
        for number in 2..=flags.servers {
            if !self.0.iter().any(|server| server.number == number) {
                let data = knarr_os::paths::server(&flags.server.data_dir, &name(number));
                self.start(number, &data, network).await?;
            }
        }
        Ok(())
    }

    async fn start(
        &mut self,
        number: u16,
        data: &Path,
        network: &NodeNetwork,
    ) -> Result<(), Fatal> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(data)?;
        let namespace = network.open_namespace(SERVER_OFFSET + number, data).await?;
        let mut child = namespace.spawn(command(number)?)?;

        let (ready_sender, ready) = oneshot::channel();
        let output = child.stdout.take().map(BufReader::new);
        std::thread::spawn(move || {
            let mut lines =
                output.into_iter().flat_map(|output| output.lines().map_while(Result::ok));
            if lines.any(|line| line.starts_with(control_plane::READY)) {
                // The receiver is gone if startup has failed.
                let _ = ready_sender.send(());
            }
            // Keep reading, so that the child never writes to a closed pipe.
            lines.for_each(drop);
        });

        self.0.push(ChildServer { number, child, ready: Some(ready) });
        Ok(())
    }

    /// Waits until all servers are ready. Returns their names, including the first; none for a
    /// single server.
    pub async fn all_ready(&mut self) -> Result<Vec<String>, Fatal> {
        for server in &mut self.0 {
            if let Some(ready) = server.ready.take() {
                let ended =
                    |_| Fatal(format!("{} exited before it was ready", name(server.number)));
                ready.await.map_err(ended)?;
            }
        }
        Ok((1..=self.0.len() + 1).filter(|_| !self.0.is_empty()).map(|n| name(n as u16)).collect())
    }

    /// Stops the servers and waits for them to exit.
    pub fn end(mut self) -> Result<(), Fatal> {
        self.stop();
        for server in &mut self.0 {
            pid_file::terminate(Pid::from_child(&server.child))?;
            server.child.wait()?;
        }
        Ok(())
    }

    fn stop(&self) {
        for ChildServer { child, .. } in &self.0 {
            // It may have exited already.
            let _ = kill_process(Pid::from_child(child), Signal::TERM);
        }
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        self.stop();
    }
}

fn owner_of(data: &Path) -> Result<Owner, Fatal> {
    Ok(owner(&RealDisk::open(knarr_os::paths::store(data))?)?)
}

/// This process's command line again, so that a child server has the same flags.
fn command(number: u16) -> Result<Command, Fatal> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(std::env::args_os().skip(1)).arg(format!("--server-number={number}"));
    command.envs(knarr_process::selection::variables());
    // An interrupt at the terminal is for the first process, which stops the others.
    command.stdin(Stdio::null()).stdout(Stdio::piped()).process_group(0);
    for name in sd_notify::VARIABLES {
        command.env_remove(name);
    }
    Ok(command)
}

/// Runs a child server.
pub async fn run(flags: UpFlags, number: u16, shutdown: ShutdownSignal) -> Result<(), Fatal> {
    let network = NodeNetwork::known(&flags)?;
    let mut server = flags.server;
    let first_ip = network.addresses(1)[0];
    let address = network.addresses(SERVER_OFFSET + number)[0];

    let first_server =
        SocketAddr::new(server.advertise_address.unwrap_or(first_ip), server.secure_port);
    let token =
        fs::read_to_string(knarr_os::paths::server_token(&server.data_dir)).unwrap_or_default();
    server.backend.join_group(&name(number), format!("https://{first_server}"), token);

    server.data_dir = knarr_os::paths::server(&server.data_dir, &name(number));
    server.bind_address = address;
    server.advertise_address = None;
    server.virtual_ip = network.addresses(SERVER_OFFSET + 1).first().copied();
    server.kubeconfig = None;
    server.etcd.etcd_listen_client_urls.clear();

    let domain = flags.node.dns.cluster_domain;
    let registry_port = flags.registry.port();
    let local_nodes = LocalNodes { domain, registry_port, ..LocalNodes::default() };
    run_control_plane(&server, &local_nodes, shutdown).await
}
