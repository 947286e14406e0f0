//! Tears down the remains of one sandbox, or of a whole instance after any kind of crash.
//!
//! Processes are found by cgroup, never by a stored PID.

use std::io::{self, ErrorKind};
use std::path::Path;

use knarr_mount::unmount_below;

use crate::cgroup::Hierarchies;
use crate::state::{self, Groups, SandboxDir, SandboxGroups};
use crate::{netns, poststop, protocol};

/// Kills and removes all sandboxes of a state directory, and the directory.
///
/// For use when no runtime has the directory open.
///
/// # Errors
/// Something does not end or cannot be removed.
pub fn cleanup(state_dir: &Path) -> io::Result<()> {
    let hierarchies = Hierarchies::detect()?;
    for id in state::folder_names(&state_dir.join("sandboxes"))? {
        remove_sandbox(&hierarchies, &SandboxDir::new(state_dir, &id))?;
    }
    unmount_below(state_dir)?;
    state::remove_dir(state_dir)
}

/// Kills and removes a sandbox, even a partially created one.
pub(crate) fn remove_sandbox(hierarchies: &Hierarchies, dir: &SandboxDir) -> io::Result<()> {
    take_down(hierarchies, dir)?;
    for id in dir.container_ids()? {
        poststop::finish(&dir.container(&id));
    }
    unmount_below(&dir.0)?;
    state::remove_dir(&dir.0)
}

/// Unpins a sandbox's network namespace, kills its containers and then its shim, and removes
/// its cgroups.
///
/// The Pod's cgroup stays while another sandbox of the same Pod uses it.
pub(crate) fn take_down(hierarchies: &Hierarchies, dir: &SandboxDir) -> io::Result<()> {
    // A pin that cannot be removed must not keep the processes alive.
    let unpinned = netns::unpin(&dir.0.file_name().unwrap_or_default().to_string_lossy());
    remove_groups(hierarchies, dir).and(unpinned)
}

fn remove_groups(hierarchies: &Hierarchies, dir: &SandboxDir) -> io::Result<()> {
    let spec = match state::read(&dir.record()) {
        Ok(SandboxGroups { spec }) => spec,
        Err(error) if error.kind() == ErrorKind::NotFound || state::is_corrupt(&error) => {
            // Without a shim nothing was started, or a power cut has ended it.
            let Some(groups) = groups_of_shim(dir) else { return Ok(()) };
            groups
        }
        Err(error) => return Err(error),
    };

    let ids = dir.container_ids()?;
    let containers: Vec<String> =
        ids.iter().map(|id| format!("{}/{id}", spec.cgroup_parent)).collect();
    for group in &containers {
        hierarchies.kill(group)?;
    }

    // Until the shim is gone it may serve a start request, which creates and fills a container's
    // cgroup again.
    for group in [&spec.cgroup].into_iter().chain(&containers) {
        hierarchies.kill(group)?;
        hierarchies.remove(group)?;
    }
    hierarchies.remove_if_empty(&spec.cgroup_parent);
    Ok(())
}

/// The PID of a sandbox's shim, if it runs.
pub(crate) fn shim_pid(dir: &SandboxDir) -> Option<i32> {
    let shim = rustix::net::sockopt::socket_peercred(protocol::connect(&dir.0).ok()?).ok()?;
    Some(shim.pid.as_raw_nonzero().get())
}

/// The cgroups of a sandbox according to its running shim.
pub(crate) fn groups_of_shim(dir: &SandboxDir) -> Option<Groups> {
    let shim = shim_pid(dir)?;
    let suffix = format!("/{}", dir.0.file_name()?.to_str()?);
    let text = std::fs::read_to_string(format!("/proc/{shim}/cgroup")).ok()?;
    let mut paths = text.lines().filter_map(|line| line.splitn(3, ':').nth(2));
    let parent = paths.find_map(|path| path.strip_suffix(&suffix))?;
    Some(Groups { cgroup_parent: parent.into(), cgroup: format!("{parent}{suffix}") })
}
