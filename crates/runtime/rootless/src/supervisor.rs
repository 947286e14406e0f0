//! The first process of the cluster's PID namespace, and the launcher that starts it.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;

use knarr_net::{Namespace, Uplink};
use knarr_rootless_core::network::{self, GATEWAY, Host as _, NODE, PREFIX};
use nix::sched::{CloneFlags, unshare};
use rustix::process::{Resource, Rlimit, WaitOptions, getrlimit, setrlimit, wait};
use tokio::signal::unix::{SignalKind, signal};

use crate::machine::Machine;
use crate::relay::{self, LiveHost};
use crate::root::{NETWORK, Root};
use crate::{cgroups, failed, own_program};

/// The launcher's role. Its working directory is the node's root directory.
pub(crate) const LAUNCH: &str = "launch";
/// The supervisor's role.
pub(crate) const SUPERVISE: &str = "supervisor";
/// The environment variable with the host's paths that must stay visible, one on each line.
pub(crate) const NEEDED_PATHS: &str = "_KNARR_NEEDED_PATHS";
/// Where the supervisor passes sockets of the host's network namespace.
pub(crate) const HOST_SOCKETS: &str = "/run/knarr/host.sock";

/// Creates the namespaces and starts the supervisor, which reports on the same standard output.
pub(crate) fn launch() -> io::Result<()> {
    let machine = Machine::new(&std::env::current_dir()?);
    rustix::process::setsid()?;
    let sock_diag = knarr_net::open_sock_diag()?;

    let subtree = cgroups::create(&machine.name()).unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to create a cgroup");
        None
    });
    machine.record_cgroups(&subtree.iter().flat_map(|it| it.roots()).collect())?;
    machine.record_ids(&machine.enter_users()?)?;

    let others = CloneFlags::CLONE_NEWCGROUP
        | CloneFlags::CLONE_NEWIPC
        | CloneFlags::CLONE_NEWPID
        | CloneFlags::CLONE_NEWUTS;
    unshare(others).map_err(failed("create namespaces"))?;
    subtree.iter().try_for_each(cgroups::leave_root)?;
    own_program(SUPERVISE)?.stdin(sock_diag).spawn().map(drop)
}

/// Runs the supervisor until SIGTERM.
pub(crate) fn run(ready: impl FnOnce()) -> io::Result<()> {
    let dir = std::env::current_dir()?;
    let machine = Machine::new(&dir);
    let _pid_file = machine.lock_pid_file()?;

    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;

    let host = LiveHost { root: File::open("/")? };
    let needed = std::env::var(NEEDED_PATHS).unwrap_or_default();
    let needed: Vec<_> = needed.lines().map(PathBuf::from).collect();
    let root = Root::build(&dir, &needed).map_err(failed("build the root file system"))?;

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let network = Namespace::open_or_make(&root.path(NETWORK))?;
        let uplink = Uplink::create(&network, (NODE, PREFIX), GATEWAY).map_err(io::Error::other)?;
        root.mount_sys(&network, &machine.cgroups()?)?;
        fs::write(root.path("/etc/resolv.conf"), network::resolv_conf(&host.resolv_conf()))?;

        root.enter().map_err(failed("change the root"))?;
        serve_host_sockets(io::stdin().as_fd().try_clone_to_owned()?)?;
        tokio::spawn(relay::run(uplink, host));
        reap_until_terminated(ready).await
    })
}

fn serve_host_sockets(sock_diag: OwnedFd) -> io::Result<()> {
    let listener = UnixListener::bind(HOST_SOCKETS)?;
    rustix::fs::chmod(HOST_SOCKETS, rustix::fs::Mode::RWXU)?;
    std::thread::spawn(move || knarr_net::serve_host_sockets(&listener, sock_diag.as_fd()));
    Ok(())
}

async fn reap_until_terminated(ready: impl FnOnce()) -> io::Result<()> {
    let mut exits = signal(SignalKind::child())?;
    let mut terminate = signal(SignalKind::terminate())?;
    ready();
    loop {
        tokio::select! {
            _ = exits.recv() => while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {},
            _ = terminate.recv() => return Ok(()),
        }
    }
}
