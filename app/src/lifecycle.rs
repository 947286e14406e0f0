//! What a person does to a running instance: look, stop, remove.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use knarr_api::{ObjectKey, Resource};
use knarr_apiserver::Server;
use knarr_client::PatchType;
use knarr_net::Network;
use knarr_netplan::RoutePlan;
use knarr_netplan::sets::TableKind;
use knarr_pki::PkiError;
use knarr_registry::User;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde_json::json;
use tracing::warn;

use crate::flags::PlaceFlags;
use crate::paths::NodePaths;
use crate::process::Fatal;
use crate::{kubeconfig, log_file, paths, runtime};

/// How to stop.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DownFlags {
    #[command(flatten)]
    pub(crate) place: PlaceFlags,
    /// Stop the containers too.
    #[arg(long)]
    pub(crate) drain: bool,
}

/// How to remove everything.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ResetFlags {
    #[command(flatten)]
    pub(crate) place: PlaceFlags,
    /// Do it without asking.
    #[arg(long, short = 'y')]
    pub(crate) yes: bool,
}

/// Nodes.
pub(crate) const NODES: Resource = Resource::new("v1", "nodes");
/// How long a process may take to end before it is killed.
const PATIENCE: Duration = Duration::from_secs(15);

/// Notes which process uses a directory.
pub(crate) fn write_pid(dir: &Path) -> Result<(), PkiError> {
    write_pid_of(dir, std::process::id())
}

/// Notes another process that is about to use a directory.
pub(crate) fn write_pid_of(dir: &Path, pid: u32) -> Result<(), PkiError> {
    knarr_pki::write_public(&dir.join("pid"), format!("{pid}\n").as_bytes())
}

/// The knarr process that uses a directory, if it lives.
pub(crate) fn running(dir: &Path) -> Option<Pid> {
    let text = fs::read_to_string(dir.join("pid")).ok()?;
    let pid = text.trim();
    // A pid may have been given to somebody else meanwhile; ours is called as we are.
    let is_ours = alive(pid)? == alive("self")? && pid != std::process::id().to_string();
    is_ours.then(|| Pid::from_raw(pid.parse().ok()?)).flatten()
}

/// Whether there is a process of this number.
pub(crate) fn is_alive(pid: &str) -> bool {
    alive(pid).is_some()
}

/// The name of a process that lives; one that is dead and not yet reaped does not.
fn alive(pid: &str) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (name, rest) = stat.split_once('(')?.1.rsplit_once(')')?;
    (!rest.trim_start().starts_with(['Z', 'X'])).then(|| name.to_owned())
}

/// Refuses to start what runs.
pub(crate) fn refuse_second(dir: &Path) -> Result<(), Fatal> {
    match running(dir) {
        None => Ok(()),
        Some(pid) => Err(Fatal(format!(
            "this cluster runs already (process {}, state in {}): stop it with `knarr down`, or \
             start another beside it with --name NAME; `sudo knarr kubeconfig` gives access to it",
            pid.as_raw_nonzero(),
            dir.display()
        ))),
    }
}

/// Ends the process that uses a directory, if there is one.
pub(crate) fn end_running(dir: &Path) -> io::Result<()> {
    running(dir).map_or(Ok(()), end)
}

/// The nodes of this machine, the first (which is in the control plane's process) first.
pub(crate) fn nodes(flags: &PlaceFlags) -> Vec<(String, NodePaths)> {
    let first = NodePaths::new(&flags.root_dir);
    let further = first.further().into_iter().map(|(name, paths)| (format!("node {name}"), paths));
    let further: Vec<_> = further.collect();
    [("node".to_owned(), first)].into_iter().chain(further).collect()
}

/// Marks the node that has the control plane, as kubeadm does. A node may not do it by itself.
pub(crate) async fn mark_control_plane(server: &Arc<Server>, name: &str) -> Result<(), Fatal> {
    let user = User::new("system:apiserver", &["system:masters"]);
    let client = server.clone().client(user);
    let patch = json!({"metadata": {"labels": {"node-role.kubernetes.io/control-plane": ""}}});
    let key = ObjectKey::new("", name);
    client.patch(NODES, &key, "", PatchType::Merge, &patch).await?;
    Ok(())
}

/// Stops the processes of an instance; whether there were some.
fn stop(flags: &PlaceFlags) -> Result<bool, Fatal> {
    let states = nodes(flags).into_iter().map(|(_, paths)| paths.pid_dir());
    let servers = paths::servers(&flags.data_dir);
    let dirs = [flags.data_dir.clone()].into_iter().chain(states).chain(servers);
    // Further nodes and servers end with the first.
    let mut pids: Vec<Pid> = dirs.filter_map(|dir| running(&dir)).collect();
    pids.dedup();
    for pid in &pids {
        end(*pid).map_err(|error| Fatal(format!("process {}: {error}", pid.as_raw_nonzero())))?;
    }
    Ok(!pids.is_empty())
}

/// Asks a process to end, waits for it, and kills it when it does not.
pub(crate) fn end(pid: Pid) -> io::Result<()> {
    let process = match pidfd_open(pid, PidfdFlags::empty()) {
        Err(rustix::io::Errno::SRCH) => return Ok(()),
        other => other?,
    };
    for signal in [Signal::TERM, Signal::KILL] {
        match pidfd_send_signal(&process, signal) {
            Err(rustix::io::Errno::SRCH) => return Ok(()),
            other => other?,
        }
        let wait = Timespec { tv_sec: PATIENCE.as_secs().cast_signed(), tv_nsec: 0 };
        let mut fds = [PollFd::new(&process, PollFlags::IN)];
        if poll(&mut fds, Some(&wait))? > 0 {
            return Ok(());
        }
    }
    Err(io::Error::new(io::ErrorKind::TimedOut, "does not end"))
}

/// Stops knarr; with `--drain` its containers too.
pub(crate) async fn down(flags: DownFlags) -> Result<(), Fatal> {
    let stopped = stop(&flags.place)?;
    if flags.drain {
        for (_, node) in nodes(&flags.place) {
            stop_containers(&node).await?;
        }
        println!("Stopped, with all containers.");
    } else if stopped {
        println!("Stopped. Containers keep running; the next start takes them over.");
    } else {
        println!("Nothing was running.");
    }
    Ok(())
}

/// Where CNI's things are, but for its plugins.
pub(crate) fn cni_config(node: &NodePaths) -> knarr_cni::Config {
    knarr_cni::Config {
        conf_dir: node.cni.clone(),
        wait_for_config: false,
        bin_dirs: Vec::new(),
        state_dir: node.state.join("cni"),
        patience: knarr_cni::PATIENCE,
    }
}

/// Has plugins undo what they did, while the sandboxes are there.
async fn disconnect(node: &NodePaths) -> Result<(), Fatal> {
    let config = cni_config(node);
    if !config.state_dir.exists() {
        return Ok(());
    }
    let cni = knarr_cni::Cni::open(config)?;
    for sandbox in cni.sandboxes() {
        if let Err(error) = cni.disconnect(&sandbox).await {
            warn!(sandbox, %error, "a Pod's network was not taken down");
        }
    }
    Ok(())
}

async fn stop_containers(node: &NodePaths) -> Result<(), Fatal> {
    runtime::remove_pods(node).await?;
    disconnect(node).await?;
    let runtime = node.state.join("runtime");
    if runtime.exists() {
        knarr_sandbox::cleanup(&runtime)
            .map_err(|error| Fatal(format!("containers could not be removed: {error}")))?;
    }
    Ok(())
}

/// Stops everything and removes all that this instance made.
pub(crate) async fn reset(flags: ResetFlags) -> Result<(), Fatal> {
    let place = &flags.place;
    let node = NodePaths::new(&place.root_dir);
    if !flags.yes {
        return Err(Fatal(format!(
            "this removes the cluster in {} and all Pods and volumes of {}: add --yes to do it",
            place.data_dir.display(),
            node.state.display()
        )));
    }
    stop(place)?;
    kubeconfig::take_back(&place.data_dir);
    let groups = knarr_sandbox::Hierarchies::detect()?;
    // What further nodes have in the kernel besides lives in their namespaces and ends with them.
    for (_, node) in nodes(place) {
        stop_containers(&node).await?;
        groups.remove(&format!("/knarr-{}", node.instance))?;
        groups.remove(&format!("/knarr-{}-check", node.instance))?;
    }
    let network = Network::open()?;
    network.set_pod_routes(&node.instance, &RoutePlan::default()).await?;
    remove_links(&node, &network).await?;
    for kind in TableKind::ALL {
        knarr_net::Table::open(&node.instance, kind)?.remove()?;
    }
    if let Err(error) = knarr_host_network::remove(&node.instance).await {
        warn!(%error, "failed to undo all changes to the host's firewall and network manager");
    }
    for dir in [&place.data_dir, &node.state, &node.pods] {
        knarr_mount::unmount_below(dir)?;
    }
    let (pods, staged) = (node.pods.join("pods"), node.pods.join("plugins/kubernetes.io/csi"));
    let resources = node.pods.join("pod-resources");
    for dir in [&place.data_dir, &node.state, &pods, &staged, &resources, &node.logs] {
        remove_dir(dir)?;
    }
    for file in ["device-plugins/kubelet.sock", "cpu_manager_state", "memory_manager_state"] {
        knarr_pki::remove_file(&node.pods.join(file))?;
    }
    for file in log_file::files(&node.log).filter(|file| file.exists()) {
        fs::remove_file(&file)?;
    }
    // Drivers that still run have sockets there.
    for dir in ["plugins/kubernetes.io", "plugins_registry", "device-plugins"] {
        remove_empty_parents(&node.pods.join(dir), &place.root_dir);
    }
    remove_empty_parents(&node.pods, &place.root_dir);
    for dir in [&node.state, &node.logs] {
        if let Some(parent) = dir.parent() {
            remove_empty_parents(parent, &place.root_dir);
        }
    }
    println!("Removed.");
    Ok(())
}

async fn remove_links(node: &NodePaths, network: &Network) -> Result<(), Fatal> {
    for link in network.links(&format!("kn{}", node.instance)).await? {
        network.detach(&link).await?;
    }
    Ok(())
}

fn remove_dir(dir: &Path) -> Result<(), Fatal> {
    let failed = |error| Fatal(format!("cannot remove {}: {error}", dir.display()));
    knarr_mount::remove_dir_all(dir).map_err(failed)
}

/// Removes folders that hold nothing, from `dir` up to (not including) `root`; never those of the
/// machine itself.
fn remove_empty_parents(dir: &Path, root: &Path) {
    let Ok(root) = std::path::absolute(root) else { return };
    if root == Path::new("/") {
        return;
    }
    let mut dir = dir;
    while dir != root && dir.starts_with(&root) && (fs::remove_dir(dir).is_ok() || !dir.exists()) {
        let Some(parent) = dir.parent() else { return };
        dir = parent;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    #[test]
    fn a_process_that_nobody_reaped_is_dead() {
        let mut child =
            Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("cat");
        let pid = child.id().to_string();
        assert!(alive(&pid).is_some());
        drop(child.stdin.take());
        // Its output ends when it does.
        let mut out = child.stdout.take().expect("a pipe");
        io::copy(&mut out, &mut io::sink()).expect("read to its end");
        let process = pidfd_open(Pid::from_child(&child), PidfdFlags::empty()).expect("a handle");
        poll(&mut [PollFd::new(&process, PollFlags::IN)], None).expect("its end");
        assert_eq!(alive(&pid), None);
        child.wait().expect("reaped");
    }
}
