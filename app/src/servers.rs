//! The further servers of `knarr up --servers`: on the same machine, each a process of its own with
//! data of its own in a network namespace of its own, which joins the first by token like a server
//! of another machine. They go on when the first one dies, and are stopped when it is.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use knarr_store::RealDisk;
use knarr_store::group::{Owner, owner};
use rustix::process::{Pid, Signal, kill_process};
use tokio::sync::oneshot;

use crate::flags::UpFlags;
use crate::nodes::NodeNetwork;
use crate::process::{Fatal, ShutdownSignal};
use crate::server::{self, Beside};
use crate::{lifecycle, notify, paths};

/// In the network between nodes the addresses behind those of nodes are the servers'. The first
/// server has its node's, and in its place is the one of whoever leads.
const SEATS: u16 = 100;

/// What a server is called by `knarr sites` and others.
fn name(number: u16) -> String {
    format!("server-{number}")
}

/// The last address of the network that is taken.
pub(crate) fn last_seat(flags: &UpFlags) -> u16 {
    if flags.servers > 1 { SEATS + flags.servers } else { flags.nodes }
}

/// Refuses to start some servers of several: they would wait for the others.
pub(crate) fn check(flags: &UpFlags) -> Result<(), Fatal> {
    let known = 1 + paths::servers(&flags.server.data_dir).len();
    match known > usize::from(flags.servers) {
        true if known > 1 => Err(Fatal(format!(
            "this cluster has {known} servers, which need each other: start it with --servers \
             {known}, or remove it with `knarr reset`"
        ))),
        _ => Ok(()),
    }
}

/// The servers of this machine but the first.
#[derive(Default)]
pub(crate) struct Servers(Vec<Further>);

struct Further {
    number: u16,
    child: Child,
    ready: Option<oneshot::Receiver<()>>,
}

impl Servers {
    /// Makes the first server one of several, and starts those that it needs to go on.
    pub(crate) async fn open(flags: &mut UpFlags, network: &NodeNetwork) -> Result<Self, Fatal> {
        let mut this = Self::default();
        if flags.servers == 1 {
            return Ok(this);
        }
        let (data, backend) = (&flags.server.data_dir, &mut flags.server.backend);
        flags.server.virtual_ip = network.addresses(SEATS + 1).first().copied();
        backend.begin_group(&name(1));
        for number in 2..=flags.servers {
            let data = paths::server(data, &name(number));
            // Of a start whose first process was killed.
            lifecycle::end_running(&data)?;
            if data.exists() && matches!(owner_of(&data)?, Owner::Member(_)) {
                this.start(number, &data, network).await?;
            }
        }
        Ok(this)
    }

    /// Starts those that are still to join.
    pub(crate) async fn start_new(
        &mut self,
        flags: &UpFlags,
        network: &NodeNetwork,
    ) -> Result<(), Fatal> {
        for number in 2..=flags.servers {
            if !self.0.iter().any(|server| server.number == number) {
                let data = paths::server(&flags.server.data_dir, &name(number));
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
        fs::create_dir_all(data)?;
        let space = network.space(SEATS + number, data).await?;
        let mut child = space.spawn(command(number)?)?;
        let (send, ready) = oneshot::channel();
        let output = child.stdout.take().map(BufReader::new);
        std::thread::spawn(move || {
            let mut lines =
                output.into_iter().flat_map(|output| output.lines().map_while(Result::ok));
            if lines.any(|line| line.starts_with(server::READY)) {
                // Nobody waits any more when the start has failed.
                let _ = send.send(());
            }
            // A server that has more to say is not to find that nobody listens.
            lines.for_each(drop);
        });
        self.0.push(Further { number, child, ready: Some(ready) });
        Ok(())
    }

    /// Waits until all serve; what they are called, the first among them.
    pub(crate) async fn all_ready(&mut self) -> Result<Vec<String>, Fatal> {
        for server in &mut self.0 {
            if let Some(ready) = server.ready.take() {
                let ended = |_| Fatal(format!("{} has ended", name(server.number)));
                ready.await.map_err(ended)?;
            }
        }
        Ok((1..=self.0.len() + 1).filter(|_| !self.0.is_empty()).map(|n| name(n as u16)).collect())
    }

    /// Stops them, and waits for their end.
    pub(crate) fn end(mut self) -> Result<(), Fatal> {
        self.stop();
        for server in &mut self.0 {
            lifecycle::end(Pid::from_child(&server.child))?;
            server.child.wait()?;
        }
        Ok(())
    }

    fn stop(&self) {
        for Further { child, .. } in &self.0 {
            // One that is gone already is gone.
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
    Ok(owner(&RealDisk::open(paths::store(data))?)?)
}

/// The command line of this process again: a further server is told all that the first is.
fn command(number: u16) -> Result<Command, Fatal> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(std::env::args_os().skip(1)).arg(format!("--server-number={number}"));
    // An interrupt at the terminal is for the first process, which stops the others.
    command.stdin(Stdio::null()).stdout(Stdio::piped()).process_group(0);
    for name in notify::VARIABLES {
        command.env_remove(name);
    }
    Ok(command)
}

/// Runs a further server.
pub(crate) async fn run(flags: UpFlags, number: u16, drain: ShutdownSignal) -> Result<(), Fatal> {
    let (network, mut server) = (NodeNetwork::known(&flags)?, flags.server);
    let (first, own) = (network.addresses(1)[0], network.addresses(SEATS + number)[0]);
    let first = SocketAddr::new(server.advertise_address.unwrap_or(first), server.secure_port);
    let token = fs::read_to_string(paths::server_token(&server.data_dir)).unwrap_or_default();
    server.backend.join_group(&name(number), format!("https://{first}"), token);
    server.data_dir = paths::server(&server.data_dir, &name(number));
    server.bind_address = own;
    server.advertise_address = None;
    server.virtual_ip = network.addresses(SEATS + 1).first().copied();
    server.kubeconfig = None;
    server.etcd.etcd_listen_client_urls.clear();
    let beside = Beside { domain: flags.node.dns.cluster_domain, ..Beside::default() };
    server::run_beside_first(&server, &beside, drain).await
}
