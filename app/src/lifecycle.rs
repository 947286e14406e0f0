//! What a person does to a running instance: look, stop, remove.

mod pid_file;
mod reset;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use knarr_api_core::{ObjectKey, Resource};
use knarr_apiserver::Server;
use knarr_apiserver_core::User;
use knarr_client::PatchType;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde_json::json;
use tracing::warn;

use crate::flags::InstanceFlags;
use crate::paths::NodePaths;
use crate::process::Fatal;
use crate::{paths, runtime};

pub(crate) use pid_file::{is_alive, lock, refuse_second, running, write_pid, write_pid_of};
pub(crate) use reset::{ResetFlags, reset};

/// How to stop.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DownFlags {
    #[command(flatten)]
    pub(crate) place: InstanceFlags,
    /// Stop the containers too.
    #[arg(long)]
    pub(crate) drain: bool,
}

/// Nodes.
pub(crate) const NODES: Resource = Resource::new("v1", "nodes");
/// How long a process may take to end before it is killed.
const PATIENCE: Duration = Duration::from_secs(15);

/// Ends the process that uses a directory, if there is one.
pub(crate) fn end_running(dir: &Path) -> io::Result<()> {
    running(dir).map_or(Ok(()), end)
}

/// The nodes of this machine, the first (which is in the control plane's process) first.
pub(crate) fn nodes(flags: &InstanceFlags) -> Vec<(String, NodePaths)> {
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

/// The directories of an instance that have a pid file.
fn pid_dirs(flags: &InstanceFlags) -> Vec<PathBuf> {
    let states = nodes(flags).into_iter().map(|(_, paths)| paths.pid_dir());
    let servers = paths::servers(&flags.data_dir);
    [flags.data_dir.clone()].into_iter().chain(states).chain(servers).collect()
}

/// Stops the processes of an instance; whether there were some.
fn stop(flags: &InstanceFlags) -> Result<bool, Fatal> {
    // Further nodes and servers end with the first.
    let mut pids: Vec<Pid> = pid_dirs(flags).iter().filter_map(|dir| running(dir)).collect();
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
