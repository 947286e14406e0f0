//! Finds and stops the processes and containers of a cluster on this machine.

use std::path::{Path, PathBuf};
use std::time::Duration;

use knarr_check::host::has_run;
use knarr_components::container_runtime;
use knarr_components::data_plane::lifetime::{DRAIN_SECONDS, Directories};
use knarr_components::node_shutdown::{self, Runtimes, StopRequest};
use knarr_config::container_runtime::cni_config;
use knarr_config::instance::InstanceFlags;
use knarr_kubelet_core::volume_plugins::LOCAL_VOLUMES;
use knarr_os::paths::NodePaths;
use knarr_process::fatal::Fatal;
use knarr_process::pid_file::{TERMINATE_TIMEOUT, is_hidden, running, terminate_within};
use rustix::process::Pid;
use tracing::warn;

/// The nodes on this machine, starting with the one in the control plane's process.
pub fn nodes(flags: &InstanceFlags) -> Vec<(String, NodePaths)> {
    let first = NodePaths::new(&flags.root_dir);
    let further =
        first.child_nodes().into_iter().map(|(name, paths)| (format!("node {name}"), paths));
    let further: Vec<_> = further.collect();
    [("node".to_owned(), first)].into_iter().chain(further).collect()
}

/// The directories of an instance that have a pid file.
pub fn pid_dirs(flags: &InstanceFlags) -> Vec<PathBuf> {
    let states = nodes(flags).into_iter().map(|(_, paths)| paths.pid_dir());
    let servers = knarr_os::paths::servers(&flags.data_dir);
    [flags.data_dir.clone()].into_iter().chain(states).chain(servers).collect()
}

/// Fails if this user cannot tell whether an instance runs. The machine's own node does not count:
/// a user may run a server beside root's cluster.
pub fn require_access(flags: &InstanceFlags) -> Result<(), Fatal> {
    let node = (flags.root_dir != Path::new("/")).then(|| NodePaths::new(&flags.root_dir).state);
    match [flags.data_dir.clone()].into_iter().chain(node).find(|dir| is_hidden(dir)) {
        Some(dir) => Err(Fatal(format!("cannot read {}: run this with sudo", dir.display()))),
        None => Ok(()),
    }
}

/// Stops the processes of an instance, and returns whether any were running.
pub fn stop(flags: &InstanceFlags) -> Result<bool, Fatal> {
    require_access(flags)?;
    stop_within(flags, TERMINATE_TIMEOUT)
}

/// As [`stop`], and stops the Pods as a shutdown of the machine does.
///
/// A running kubelet does that, while the API and the cluster's network still work.
pub async fn stop_with_pods(flags: &InstanceFlags) -> Result<bool, Fatal> {
    require_access(flags)?;
    // If a request fails, as on a full disk, the Pods stop after their kubelet.
    let requests = Vec::from_iter(nodes(flags).iter().map(|(_, node)| StopRequest::new(node)));
    let has_node = requests.iter().any(Result::is_ok);
    let grace = if has_node { node_shutdown::time_limit() } else { TERMINATE_TIMEOUT };
    let was_running = stop_within(flags, grace)?;
    drop(requests);

    node_shutdown::stop_containers(&NodePaths::new(&flags.root_dir), Runtimes::All).await?;
    Ok(was_running)
}

fn stop_within(flags: &InstanceFlags, grace: Duration) -> Result<bool, Fatal> {
    // Child nodes and servers exit with the first process.
    let mut pids: Vec<Pid> = pid_dirs(flags).iter().filter_map(|dir| running(dir)).collect();
    pids.dedup();
    for pid in &pids {
        terminate_within(*pid, grace).map_err(|error| {
            Fatal(format!("failed to stop process {}: {error}", pid.as_raw_nonzero()))
        })?;
    }

    // After a crash, the data plane runs alone.
    let node = Some(NodePaths::new(&flags.root_dir));
    let data_plane = Directories { data: Some(flags.data_dir.clone()), node };
    Ok(data_plane.stop(DRAIN_SECONDS)? || !pids.is_empty())
}

/// Runs CNI DEL for each sandbox, while its network namespace still exists.
async fn disconnect(node: &NodePaths) -> Result<(), Fatal> {
    let config = cni_config(node);
    if !config.state_dir.exists() {
        return Ok(());
    }
    let cni = knarr_cni::Cni::open(config)?;
    for sandbox in cni.sandboxes() {
        if let Err(error) = cni.disconnect(&sandbox).await {
            warn!(sandbox, %error, "failed to tear down a Pod's network");
        }
    }
    Ok(())
}

/// Kills what is left of a stopped node's Pods, and removes their sandboxes.
pub async fn remove_containers(node: &NodePaths) -> Result<(), Fatal> {
    container_runtime::remove_pods(node).await?;
    disconnect(node).await?;
    let runtime = node.state.join("runtime");
    if runtime.exists() {
        knarr_sandbox::cleanup(&runtime)
            .map_err(|error| Fatal(format!("failed to remove containers: {error}")))?;
    }
    knarr_data_plane::remove_snapshot(&node.state)?;
    unbind_local_volumes(node)
}

/// Unmounts a stopped node's local volumes. Otherwise removing the kubelet's directory would delete
/// their data.
fn unbind_local_volumes(node: &NodePaths) -> Result<(), Fatal> {
    // The directory may be another distribution's.
    if !has_run(node) {
        return Ok(());
    }
    for pod in node.pods.join("pods").read_dir().into_iter().flatten().flatten() {
        if pod.file_type()?.is_dir() {
            knarr_mount::unmount_below(&pod.path().join(LOCAL_VOLUMES))?;
        }
    }
    Ok(())
}
