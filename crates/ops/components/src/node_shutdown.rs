//! Stops Pods before exiting, when the machine is shutting down or a command has asked for it.
//!
//! Containers outlive a stop or restart of knarr. At a shutdown nothing else would stop them before
//! the network is gone, and systemd would wait 90 seconds for those that ignore SIGTERM.

mod without_kubelet;

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use knarr_config::kubelet::NodeFlags;
use knarr_kubelet_core::node_shutdown::reboot_periods;
use knarr_os::paths::NodePaths;
use knarr_process::process::{self, ShutdownSignal};
use knarr_process::{init, sd_notify};
use tokio::sync::watch;
use tracing::warn;

pub use self::without_kubelet::{Runtimes, stop_containers};
use crate::systemctl;

const STATUS: &str = "stopping Pods";

/// Becomes true when Pods are to stop. Each node subscribes, and drops its receiver when done.
pub type StopPods = watch::Sender<bool>;

/// Makes a node stop its Pods if it shuts down while this value exists.
///
/// It is a file lock, so that it ends with a command that is killed.
pub struct StopRequest {
    _lock: File,
}

impl StopRequest {
    pub fn new(node: &NodePaths) -> io::Result<Self> {
        let file = File::create(Self::file(node))?;
        file.lock_shared()?;
        Ok(Self { _lock: file })
    }

    fn exists(node: &NodePaths) -> bool {
        let is_locked = |file: File| matches!(file.try_lock(), Err(TryLockError::WouldBlock));
        File::open(Self::file(node)).is_ok_and(is_locked)
    }

    fn file(node: &NodePaths) -> PathBuf {
        node.state.join("stop-pods.lock")
    }
}

/// The longest time that a node takes to stop its Pods.
pub fn time_limit() -> Duration {
    let grace_seconds = reboot_periods().iter().map(|period| period.seconds).sum();
    Duration::from_secs(grace_seconds) + Duration::from_mins(1)
}

/// Returns a signal that follows `shutdown`: at once or, if the Pods are to stop, after them.
pub fn after_pods(mut shutdown: ShutdownSignal, flags: &NodeFlags) -> (ShutdownSignal, StopPods) {
    let (delayed_sender, delayed) = watch::channel(false);
    let stop_pods = StopPods::new(false);
    let stop = stop_pods.clone();
    // The containers of an external runtime outlive the container that knarr runs in.
    let ends_with_init = init::is_child() && flags.has_embedded_runtime();
    let node = flags.paths();

    tokio::spawn(async move {
        shutdown.wait_for(|shutdown| *shutdown).await.ok();
        let is_wanted = move || ends_with_init || StopRequest::exists(&node) || is_shutdown();
        if !process::is_restarting()
            && tokio::task::spawn_blocking(is_wanted).await.unwrap_or(false)
        {
            stop.send_replace(true);
            let stopped = tokio::time::timeout(time_limit(), stop.closed());
            if sd_notify::waiting(STATUS, stopped).await.is_err() {
                warn!("timed out waiting for Pods to stop");
            }
        }
        delayed_sender.send_replace(true);
    });
    (delayed, stop_pods)
}

/// Stops the containers that still run when the process ends while the machine is shutting down.
///
/// The kubelet cannot stop them if the shutdown finds it starting, or draining for a restart.
pub fn stop_remaining_containers(paths: &NodePaths) {
    if !paths.state.join("runtime").exists() || !(init::is_child() || is_shutdown()) {
        return;
    }

    let stop = sd_notify::waiting(STATUS, stop_containers(paths, Runtimes::Embedded));
    if let Err(error) = process::run_command(stop) {
        warn!("{error}");
    }
}

/// Whether systemd is shutting the machine down.
fn is_shutdown() -> bool {
    if !Path::new("/run/systemd/system").exists() {
        return false;
    }
    // systemctl does not need D-Bus, which may have stopped already.
    match systemctl::query(&["is-system-running"]) {
        Ok(output) => output.stdout.trim_ascii() == b"stopping",
        Err(error) => {
            warn!(%error, "failed to run systemctl; Pods keep running");
            false
        }
    }
}
