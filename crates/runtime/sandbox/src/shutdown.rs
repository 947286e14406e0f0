//! Stops containers gracefully without a runtime or a kubelet, for a machine that shuts down while
//! those are not running.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tracing::warn;

use crate::protocol::{self, Exit, Reply, Request};
use crate::state::{self, ContainerDir, SandboxDir, SpecOnly};

/// How long shims get to report the exits after SIGKILL, and to end.
const ENDS_WITHIN: Duration = Duration::from_secs(5);

/// The exit code of a process that SIGTERM has ended.
const TERMINATED: i32 = 143;

/// Sends all containers of the state directories their stop signal, kills those that outlast
/// `grace`, and ends their shims. Records and exit statuses stay for the next runtime.
///
/// A failure is logged, and does not keep the other containers from stopping.
pub fn stop_containers(state_dirs: &[PathBuf], grace: Duration) {
    let deadline = Instant::now() + grace + ENDS_WITHIN;
    let sandboxes: Vec<SandboxDir> = state_dirs.iter().flat_map(|dir| sandboxes(dir)).collect();

    let mut stops = Vec::new();
    let mut interrupted = Vec::new();
    for sandbox in &sandboxes {
        for id in logged(&sandbox.0, sandbox.container_ids()).unwrap_or_default() {
            let container = sandbox.container(&id);
            if !container.exit().exists() {
                interrupted.push(container);
            }
            stops.extend(logged(&sandbox.0, begin_stop(sandbox, id, grace)));
        }
    }
    wait_for_replies(&stops, deadline);

    let shut_down = |sandbox: &SandboxDir| logged(&sandbox.0, send(sandbox, &Request::Shutdown));
    let shutdowns: Vec<OwnedFd> = sandboxes.iter().filter_map(shut_down).collect();
    wait_for_replies(&shutdowns, Instant::now() + ENDS_WITHIN);

    for container in &interrupted {
        logged(&container.0, mark_interrupted(container));
    }
}

/// A container that exits with 0 on its stop signal has not finished its work. Its Job must not
/// count as complete.
fn mark_interrupted(container: &ContainerDir) -> io::Result<()> {
    let mut exit: Exit = state::read(&container.exit())?;
    if exit.code != 0 {
        return Ok(());
    }

    exit.code = TERMINATED;
    exit.reason = "Error".into();
    exit.message = "The container was stopped by a node shutdown.".into();
    state::write(&container.exit(), &exit)
}

fn sandboxes(state_dir: &Path) -> Vec<SandboxDir> {
    let ids = logged(state_dir, state::folder_names(&state_dir.join("sandboxes")));
    ids.iter().flatten().map(|id| SandboxDir::new(state_dir, id)).collect()
}

/// The shim replies on the returned socket when the container has ended.
fn begin_stop(sandbox: &SandboxDir, id: String, grace: Duration) -> io::Result<OwnedFd> {
    let SpecOnly { spec } = state::read(&sandbox.container(&id).record())?;
    let timeout_ms = u64::try_from(grace.as_millis()).unwrap_or(u64::MAX);
    send(sandbox, &Request::Stop { id, signal: spec.stop_signal, timeout_ms })
}

fn send(sandbox: &SandboxDir, request: &Request) -> io::Result<OwnedFd> {
    let socket = protocol::connect(&sandbox.0)?;
    protocol::send_request(&socket, request, &[])?;
    Ok(socket)
}

fn wait_for_replies(sockets: &[OwnedFd], deadline: Instant) {
    for socket in sockets {
        // A timeout of zero would mean none.
        let left = deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
        let reply =
            protocol::answer_within(socket, left).and_then(|()| protocol::receive::<Reply>(socket));
        if let Err(error) = reply {
            warn!(%error, "a pod shim did not confirm the stop of its containers");
        }
    }
}

/// Logs an error, unless it only shows that the shim has ended already.
fn logged<T>(dir: &Path, result: io::Result<T>) -> Option<T> {
    if let Some(error) = result.as_ref().err().filter(|error| !protocol::is_gone(error)) {
        warn!(dir = %dir.display(), %error, "failed to stop containers");
    }
    result.ok()
}
