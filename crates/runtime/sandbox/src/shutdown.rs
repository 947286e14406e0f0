//! Reaches the containers of a state directory without a runtime or a kubelet, to stop them while
//! those are not running. All calls block.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

use knarr_sandbox_core::generate::exec_process;
use knarr_sandbox_core::spec::{ContainerSpec, Stdio};
use serde::Deserialize;
use tracing::warn;

use crate::protocol::{self, Exit, Reply, Request};
use crate::state::{self, ContainerDir, SandboxDir};
use crate::{poststop, sys};

/// How long shims get to report an exit after SIGKILL, and to end.
const ENDS_WITHIN: Duration = Duration::from_secs(5);

/// The exit code of a process that SIGTERM has ended.
const TERMINATED: i32 = 143;

/// A container that has not exited, and whose shim listens.
#[derive(Debug)]
pub struct LiveContainer {
    sandbox: SandboxDir,
    id: String,
    record: Record,
}

/// The part of `container.json` that a stop needs.
#[derive(Debug, Deserialize)]
struct Record {
    spec: ContainerSpec,
    config: Annotated,
}

#[derive(Debug, Deserialize)]
struct Annotated {
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

impl LiveContainer {
    /// The containers of a state directory. One that cannot be read is logged and left out.
    pub fn list(state_dir: &Path) -> Vec<Self> {
        let mut containers = Vec::new();
        for sandbox in sandboxes(state_dir) {
            if logged(&sandbox.0, protocol::connect(&sandbox.0)).is_none() {
                continue;
            }

            for id in logged(&sandbox.0, sandbox.container_ids()).unwrap_or_default() {
                let dir = sandbox.container(&id);
                if !dir.exit().exists()
                    && let Some(record) = logged(&dir.0, state::read(&dir.record()))
                {
                    containers.push(Self { sandbox: sandbox.clone(), id, record });
                }
            }
        }
        containers
    }

    /// Its ID.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Its CRI annotations.
    pub fn annotations(&self) -> &BTreeMap<String, String> {
        &self.record.config.annotations
    }

    /// Runs a command without streams, kills it after `timeout`, and returns its exit code.
    ///
    /// # Errors
    /// The command cannot be run.
    pub fn exec(&self, command: &[String], timeout: Duration) -> io::Result<i32> {
        let process = Box::new(exec_process(&self.record.spec, command, Stdio::Pipes));
        let timeout_ms = Some(milliseconds(timeout));
        let request = Request::Exec { id: self.id.clone(), process, timeout_ms };
        let null = sys::open_null()?;
        let socket = send(&self.sandbox, &request, &[null.as_fd(); 3])?;

        let reply = match receive(&socket, timeout)? {
            Reply::Started { .. } => receive(&socket, timeout)?,
            reply => reply,
        };
        match reply {
            Reply::ExecExited { code, .. } => Ok(code),
            Reply::StartFailed { message } => Err(io::Error::other(message)),
            other => Err(io::Error::other(format!("the pod shim replied {other:?}"))),
        }
    }

    /// Sends the stop signal, and SIGKILL after `grace`. The exit status stays for the next
    /// runtime.
    ///
    /// # Errors
    /// The shim does not confirm the exit.
    pub fn stop(&self, grace: Duration) -> io::Result<()> {
        let signal = self.record.spec.stop_signal;
        let timeout_ms = milliseconds(grace);
        let request = Request::Stop { id: self.id.clone(), signal, timeout_ms };
        receive(&send(&self.sandbox, &request, &[])?, grace)?;

        let dir = self.sandbox.container(&self.id);
        logged(&dir.0, mark_interrupted(&dir));
        poststop::finish(&dir);
        Ok(())
    }
}

/// Ends the shims of a state directory whose containers have exited. A failure is logged.
pub fn end_shims(state_dir: &Path) {
    let sandboxes = sandboxes(state_dir);
    let request = |sandbox: &SandboxDir| logged(&sandbox.0, send(sandbox, &Request::Shutdown, &[]));
    let sockets: Vec<OwnedFd> = sandboxes.iter().filter_map(request).collect();

    for socket in sockets {
        logged(state_dir, receive(&socket, Duration::ZERO));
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

fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn send(sandbox: &SandboxDir, request: &Request, fds: &[BorrowedFd<'_>]) -> io::Result<OwnedFd> {
    let socket = protocol::connect(&sandbox.0)?;
    protocol::send_request(&socket, request, fds)?;
    Ok(socket)
}

/// The reply to a request that takes up to `duration`.
fn receive(socket: &OwnedFd, duration: Duration) -> io::Result<Reply> {
    protocol::answer_within(socket, duration.saturating_add(ENDS_WITHIN))?;
    let (reply, _) = protocol::receive(socket)?.ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok(reply)
}

/// Logs an error, unless it only shows that the shim has ended already.
fn logged<T>(dir: &Path, result: io::Result<T>) -> Option<T> {
    if let Some(error) = result.as_ref().err().filter(|error| !protocol::is_gone(error)) {
        warn!(dir = %dir.display(), %error, "failed to stop containers");
    }
    result.ok()
}
