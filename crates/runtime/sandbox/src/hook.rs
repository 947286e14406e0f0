//! Runs OCI hooks as children of the calling thread.
//!
//! | Stage | Caller |
//! | --- | --- |
//! | `prestart`, `createRuntime`, `poststart` | The runtime: `runtime/hooks.rs` |
//! | `createContainer`, `startContainer` | The container's first process: `shim/hooks.rs` |
//! | `poststop` | The runtime, or a command that stops containers: `poststop.rs` |
//!
//! The shim itself runs none. It is in the Pod's namespaces and cgroup, so a hook could not open
//! the node's devices there, and its memory would count against the Pod's limit.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use knarr_sandbox_core::generate::DEFAULT_PATH;
use knarr_sandbox_core::hook::{Hook, Stage, State};
use knarr_sandbox_core::spec::ContainerSpec;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use crate::state::ContainerDir;
use crate::sys;

/// The most bytes kept of a failed hook's output.
const MAX_OUTPUT: u64 = 4096;

/// The state of a container whose first process is `pid`.
pub(crate) fn state_of(dir: &ContainerDir, spec: &ContainerSpec, pid: i32) -> State {
    let bundle = dir.0.to_string_lossy().into_owned();
    State { id: dir.id(), pid, bundle, annotations: spec.annotations.clone() }
}

/// A hook's state, working directory and default environment.
pub(crate) struct Invocation<'a> {
    pub(crate) state: &'a State,
    /// The working directory; `None` for the caller's.
    pub(crate) cwd: Option<&'a Path>,
    /// The environment of a hook that specifies none; `None` for only the usual `PATH`. runc passes
    /// on its own, but knarr's may hold credentials.
    pub(crate) default_env: Option<&'a [String]>,
}

impl<'a> Invocation<'a> {
    /// For hooks in the node's namespaces. They start in the bundle, as with runc.
    pub(crate) fn on_node(state: &'a State) -> Self {
        Self { state, cwd: Some(Path::new(&state.bundle)), default_env: None }
    }

    /// Runs the hooks of a stage in order, up to the first that fails.
    pub(crate) fn run_stage(&self, hooks: &[Hook], stage: Stage) -> Result<(), String> {
        hooks.iter().filter(|hook| hook.stage == stage).try_for_each(|hook| self.run(hook))
    }

    /// Runs one hook. The error is for the user.
    pub(crate) fn run(&self, hook: &Hook) -> Result<(), String> {
        self.execute(hook)
            .map_err(|error| format!("{} hook {}: {error}", hook.stage.name(), hook.path))
    }

    fn execute(&self, hook: &Hook) -> io::Result<()> {
        // Use files, so that a hook that does not read, or writes a lot, cannot block.
        let mut input = memory_file()?;
        input.write_all(self.state.at(hook.stage).to_string().as_bytes())?;
        input.rewind()?;
        let output = memory_file()?;

        let mut command = self.command(hook);
        command.stdin(input).stdout(output.try_clone()?).stderr(output.try_clone()?);
        let mut child = command.spawn()?;

        let has_ended = ends_within(&child, hook.time_limit());
        if !matches!(has_ended, Ok(true)) {
            // The hook may have left its group, which its children are in.
            let _ = sys::kill(-child.id().cast_signed(), libc::SIGKILL);
            child.kill()?;
            // A process in uninterruptible sleep outlives SIGKILL.
            if matches!(ends_within(&child, Duration::from_secs(5)), Ok(false)) {
                return Err(io::Error::other("timed out, and did not exit after SIGKILL"));
            }
        }
        let status = child.wait()?;

        let cause = match has_ended? {
            true if status.success() => return Ok(()),
            true => status.to_string(),
            false => format!("timed out after {}s", hook.time_limit().as_secs()),
        };
        Err(io::Error::other(match beginning_of(output)?.trim() {
            "" => cause,
            text => format!("{cause}: {text}"),
        }))
    }

    fn command(&self, hook: &Hook) -> Command {
        let mut command = Command::new(&hook.path);
        if let Some((name, args)) = hook.args.split_first() {
            command.arg0(name).args(args);
        }

        let env = if hook.env.is_empty() { self.default_env } else { Some(&hook.env[..]) };
        command.env_clear();
        match env {
            Some(env) => command.envs(env.iter().filter_map(|pair| pair.split_once('='))),
            None => command.env("PATH", DEFAULT_PATH),
        };

        if let Some(cwd) = self.cwd {
            command.current_dir(cwd);
        }
        command.process_group(0);
        // Nothing else would enforce its timeout, or keep it from overlapping with a later stage.
        sys::tie_to_this_thread(&mut command);
        command
    }
}

fn memory_file() -> io::Result<File> {
    let fd = rustix::fs::memfd_create("hook", rustix::fs::MemfdFlags::CLOEXEC)?;
    Ok(File::from(fd))
}

fn beginning_of(mut output: File) -> io::Result<String> {
    let mut bytes = Vec::new();
    output.rewind()?;
    output.take(MAX_OUTPUT).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn ends_within(child: &Child, limit: Duration) -> io::Result<bool> {
    let process = sys::pidfd_open(child.id().cast_signed())?;
    let began = Instant::now();

    loop {
        let left = limit.saturating_sub(began.elapsed());
        let timeout = Timespec {
            tv_sec: i64::try_from(left.as_secs()).unwrap_or(i64::MAX),
            tv_nsec: left.subsec_nanos().into(),
        };
        match poll(&mut [PollFd::new(&process, PollFlags::IN)], Some(&timeout)) {
            Err(Errno::INTR) => {}
            ready => return Ok(ready? > 0),
        }
    }
}
