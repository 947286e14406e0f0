//! Ends the data plane with knarr, unless another knarr follows that can adopt it.

use std::io;
use std::path::{Path, PathBuf};

use knarr_data_plane::{ControlSocket, Owner, Role};
use knarr_data_plane_core::lifetime::{is_restarting, is_stopped, unit_of};
use knarr_os::paths::NodePaths;
use knarr_process::fatal::Fatal;
use knarr_process::process::{self, Ending, ShutdownSignal};
use knarr_process::{init, pid_file, sd_notify, selection};
use tracing::{info, warn};

use super::program::is_earlier_release;
use crate::systemctl;

/// The checks that start a process are made at every so many calls of [`orphan_reason`].
const SLOW_CHECK_EVERY: u64 = 10;
/// Longer than a stopping process waits for its requests.
pub const DRAIN_SECONDS: u32 = 12;
const STILL_SERVING: &str =
    "the data plane keeps serving traffic; the next start adopts it, and `knarr down` stops it";

/// The directories of a process that supervises a data plane.
pub struct Directories {
    /// Those of a server.
    pub data: Option<PathBuf>,
    pub node: Option<NodePaths>,
}

impl Directories {
    /// The control sockets, with those of child nodes.
    fn sockets(&self) -> Vec<ControlSocket> {
        let children = self.node.iter().flat_map(|node| node.child_nodes().into_values());
        let nodes = self.node.clone().into_iter().chain(children);

        // The virtual IP moves on while the gateway finishes its requests.
        let roles = [Role::VirtualIp, Role::Gateway];
        let server = self.data.iter().flat_map(|data| roles.map(|it| ControlSocket::new(data, it)));
        server.chain(nodes.map(|node| ControlSocket::new(&node.state, Role::Node))).collect()
    }

    fn is_running(&self) -> bool {
        self.sockets().iter().any(ControlSocket::is_running)
    }

    fn is_used_by_another_process(&self) -> bool {
        let mut dirs = self.data.clone().into_iter().chain(self.node.iter().map(|it| it.pid_dir()));
        dirs.any(|dir| pid_file::is_locked_by_another(&dir))
    }

    /// Stops all processes, and returns whether any was running. Requests in flight may outlast it
    /// if they take more than `drain_seconds`.
    pub fn stop(&self, drain_seconds: u32) -> Result<bool, Fatal> {
        let stop = |socket: &ControlSocket| match socket.stop(drain_seconds) {
            // A user's server may run beside root's node.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(false),
            result => result.map_err(|error| {
                Fatal(format!("failed to stop the data plane in {}: {error}", socket.dir.display()))
            }),
        };

        let results: Vec<_> = self.sockets().iter().map(stop).collect();
        results.into_iter().try_fold(false, |any, stopped| Ok(stopped? || any))
    }

    /// Runs a role, and then stops its data plane or leaves it running.
    pub fn run<F: Future<Output = Result<(), Fatal>>>(
        self,
        role: impl FnOnce(ShutdownSignal) -> F,
    ) -> Result<(), Fatal> {
        let was_running = self.is_running();

        process::run_service(role, |ending| {
            let has_successor = match ending {
                Ending::Restart => true,
                Ending::Terminated => own_unit().is_some_and(|unit| has_restart_job(&unit)),
                // As after a crash. Only a first start that fails leaves nothing behind.
                Ending::Failed => was_running || sd_notify::has_been_ready(),
                Ending::Stopped => false,
            };
            let is_adopted = has_successor && !is_earlier_release(&process::own_path()?);
            if self.is_used_by_another_process() {
                return Ok(());
            }
            if is_adopted {
                if self.is_running() && !process::is_restarting() {
                    info!("{}", selection::qualify(STILL_SERVING));
                }
                return Ok(());
            }

            // One slow client must not delay the next start. A container ends with this process.
            self.stop(if init::is_child() { DRAIN_SECONDS } else { 1 }).map(drop)
        })
    }
}

pub(super) fn owner(pid_dir: &Path) -> io::Result<Owner> {
    let pid_dir = std::path::absolute(pid_dir)?;
    Ok(Owner { program: process::own_path()?, unit: own_unit(), pid_dir })
}

/// Covers the ends that knarr has not seen, because it had crashed before.
pub(super) fn orphan_reason(owner: &Owner, earlier_calls: u64) -> Option<&'static str> {
    if pid_file::is_locked_by_earlier_release(&owner.pid_dir) {
        return Some("an earlier release of knarr has started");
    }
    if pid_file::is_locked_by_another(&owner.pid_dir)
        || !earlier_calls.is_multiple_of(SLOW_CHECK_EVERY)
    {
        return None;
    }

    if is_earlier_release(&owner.program) {
        return Some("an earlier release of knarr is installed");
    }
    let unit = owner.unit.as_ref()?;
    let properties = ask_systemd(&["show", "-p", "ActiveState,SubState,Job", unit]).ok()?;
    is_stopped(&properties).then_some("knarr's service is stopped")
}

pub(super) fn has_rival(owner: &Owner) -> bool {
    pid_file::is_locked_by_0_4(&owner.pid_dir)
}

fn own_unit() -> Option<String> {
    if !process::is_service() {
        return None;
    }

    unit_of(&std::fs::read_to_string("/proc/self/cgroup").ok()?).map(str::to_owned)
}

fn has_restart_job(unit: &str) -> bool {
    let jobs = ask_systemd(&["list-jobs", "--no-legend", "--full", unit]);
    if let Err(error) = &jobs {
        warn!(error, "failed to ask systemd whether this is a restart; stopping the data plane");
    }
    jobs.is_ok_and(|jobs| is_restarting(&jobs, unit))
}

fn ask_systemd(args: &[&str]) -> Result<String, String> {
    let ended = systemctl::query(args).map_err(|error| error.to_string())?;
    if !ended.status.success() {
        return Err(String::from_utf8_lossy(&ended.stderr).trim().to_owned());
    }
    Ok(String::from_utf8_lossy(&ended.stdout).into_owned())
}
