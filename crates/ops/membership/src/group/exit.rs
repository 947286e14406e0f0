//! Shuts down this process when its member must stop.

use rustix::process::{Signal, getpid, kill_process};

/// Sends SIGTERM to this process, so that everything in it shuts down in order.
pub fn terminate_self() {
    if let Err(error) = kill_process(getpid(), Signal::TERM) {
        tracing::error!(%error, "failed to send SIGTERM to this process; stop it manually");
    }
}
