//! The namespaces in which an ordinary user runs a cluster.
//!
//! They make a small machine: a user namespace in which the user is root, a root file system with
//! its own `/var/lib` and `/run`, a network, and a PID namespace. Its first process is the
//! supervisor, which reaps orphans and is the only one in the host's network namespace. It relays
//! outbound traffic and creates the sockets of published ports.
//!
//! Invariant: every process of the cluster ends with the supervisor, and so do all mounts and
//! interfaces. knarr itself is not its child, and may restart while Pods keep running.
//!
//! When run as [`SUBCOMMAND`], the program must call [`main`] before it starts a thread.

mod cgroups;
mod machine;
mod relay;
mod root;
mod supervisor;
mod users;

use std::fmt::Display;
use std::io;
use std::process::{Command, ExitCode};

pub use machine::Machine;

/// The hidden subcommand under which the program starts itself.
pub const SUBCOMMAND: &str = "rootless";
/// The line with which a started process reports success. Any other line is an error message.
const READY: &str = "ok";

/// Whether this process runs inside a [`Machine`].
pub fn is_inside() -> bool {
    std::env::var_os(knarr_net::HOST_SOCKETS_VARIABLE).is_some()
}

/// Runs the role that follows [`SUBCOMMAND`] on the command line.
#[allow(clippy::print_stdout, reason = "the parent reads the outcome")]
pub fn main(role: &str) -> ExitCode {
    let ready = || println!("{READY}");
    let result = match role {
        users::HOLD => users::hold(ready),
        supervisor::LAUNCH => supervisor::launch(),
        supervisor::SUPERVISE => supervisor::run(ready),
        _ => Err(io::Error::other(format!("`{SUBCOMMAND} {role}` is not a command"))),
    };
    let Err(error) = result else { return ExitCode::SUCCESS };
    println!("{error}");
    ExitCode::FAILURE
}

/// This program in one of the roles of [`main`].
fn own_program(role: &str) -> io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args([SUBCOMMAND, role]);
    Ok(command)
}

/// Adds the failed operation to an error.
fn failed<E: Display>(what: impl Display) -> impl FnOnce(E) -> io::Error {
    move |error| io::Error::other(format!("failed to {what}: {error}"))
}

/// Runs a program of the host. Its error output is the error.
fn run_program(command: &mut Command) -> io::Result<()> {
    let name = command.get_program().display().to_string();
    let output = command.output().map_err(failed(format!("run {name}")))?;
    let why = String::from_utf8_lossy(&output.stderr);
    output.status.success().then_some(()).ok_or(why.trim()).map_err(failed(format!("run {name}")))
}
