//! Queries systemd with a time limit, so that a hung systemd cannot hold up knarr's exit.

use std::time::Duration;

use knarr_os::exec::{Ended, ExecError};
use knarr_process::process;
use tokio::process::Command;

/// A daemon-reload on a slow machine delays the answer by seconds.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Runs `systemctl`, and blocks until it has ended. Must not be called from an async task.
pub(super) fn query(args: &[&str]) -> Result<Ended, ExecError> {
    let mut command = Command::new("systemctl");
    process::clear_own_variables(command.args(args).as_std_mut());

    // Some callers run after the process's runtime has ended.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime?.block_on(knarr_os::exec::run(command, &[], TIMEOUT))
}
