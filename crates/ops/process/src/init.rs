//! PID 1 of a container: runs knarr as a child, forwards signals to it, and reaps orphans.
//!
//! Reaping in knarr's own process would take the exit status of children that it waits for.

use std::io;
use std::process::{Command, ExitCode};

use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

/// The environment variable that marks the child and its descendants.
const VARIABLE: &str = "_KNARR_INIT";

/// Whether this process runs under [`run`], so that all containers end with it.
pub fn is_child() -> bool {
    std::env::var_os(VARIABLE).is_some()
}

/// Runs the same command line again, and returns its exit code. Call it before any thread exists.
pub fn run() -> io::Result<ExitCode> {
    let mut command = Command::new(std::env::current_exe()?);
    supervise(command.args(std::env::args_os().skip(1)).env(VARIABLE, "1"))
}

/// Runs a command, forwards signals to it, and returns its exit code.
pub fn supervise(command: &mut Command) -> io::Result<ExitCode> {
    let signals =
        SigSet::from_iter([Signal::SIGCHLD, Signal::SIGINT, Signal::SIGTERM, Signal::SIGUSR2]);
    signals.thread_block()?;
    let child = Pid::from_raw(command.spawn()?.id().cast_signed());

    loop {
        let signal = signals.wait()?;
        if signal != Signal::SIGCHLD {
            kill(child, signal)?;
        }

        // Reap every process that has exited.
        loop {
            match waitpid(None, Some(WaitPidFlag::WNOHANG))? {
                WaitStatus::StillAlive => break,
                WaitStatus::Exited(pid, code) if pid == child => return Ok((code as u8).into()),
                WaitStatus::Signaled(pid, fatal_signal, _) if pid == child => {
                    return Ok((128 + fatal_signal as u8).into());
                }
                _ => {}
            }
        }
    }
}

/// Unblocks the signals that [`supervise`] has blocked for itself: a child inherits the mask.
pub fn unblock_signals() {
    if is_child() || knarr_rootless::is_inside() {
        SigSet::empty().thread_set_mask().expect("the arguments are valid");
    }
}
