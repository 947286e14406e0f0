//! Stops Pods before exiting when the machine is shutting down.
//!
//! Containers outlive a stop or restart of knarr. At a shutdown nothing else would stop them before
//! the network is gone, and systemd would wait 90 seconds for those that ignore SIGTERM.

use std::path::Path;
use std::time::Duration;

use knarr_os::paths::NodePaths;
use knarr_process::init;
use knarr_process::process::{self, ShutdownSignal};
use tokio::sync::watch;
use tracing::warn;

use crate::systemctl;

/// Becomes true when Pods are to stop. Each node subscribes, and drops its receiver when done.
pub type StopPods = watch::Sender<bool>;

/// Returns a signal that follows `shutdown`: at once, or, if the machine is shutting down, after
/// all Pods have stopped.
pub fn after_pods(
    mut shutdown: ShutdownSignal,
    has_embedded_runtime: bool,
) -> (ShutdownSignal, StopPods) {
    let (delayed_sender, delayed) = watch::channel(false);
    let stop_pods = StopPods::new(false);
    let stop = stop_pods.clone();
    // The containers of an external runtime outlive the container that knarr runs in.
    let ends_with_init = init::is_child() && has_embedded_runtime;

    tokio::spawn(async move {
        shutdown.wait_for(|shutdown| *shutdown).await.ok();
        let is_machine_stopping =
            async { tokio::task::spawn_blocking(is_shutdown).await.unwrap_or(false) };
        if !process::is_restarting() && (ends_with_init || is_machine_stopping.await) {
            stop.send_replace(true);
            if tokio::time::timeout(LIMIT, stop.closed()).await.is_err() {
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
    let children = paths.child_nodes();
    let nodes = [paths].into_iter().chain(children.values());
    let dirs = nodes.map(|node| node.state.join("runtime"));
    let dirs: Vec<_> = dirs.filter(|dir| dir.exists()).collect();

    if !dirs.is_empty() && (init::is_child() || is_shutdown()) {
        knarr_sandbox::stop_containers(&dirs, GRACE);
    }
}

/// The grace period of the containers that the kubelet did not stop.
const GRACE: Duration = Duration::from_secs(30);

/// How long to wait for Pods to stop: longer than a node takes, and shorter than systemd's
/// `TimeoutStopSec`.
const LIMIT: Duration = Duration::from_secs(70);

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
