//! Stops the systemd services that run a cluster. A process that only got a signal would be started
//! again.

use std::fs;
use std::path::Path;

use knarr_components::node_shutdown::{self, StopRequest};
use knarr_config::instance::InstanceFlags;
use knarr_data_plane_core::lifetime::unit_of;
use knarr_local_cluster::instance::{nodes, pid_dirs};
use knarr_process::fatal::Fatal;
use knarr_process::pid_file;
use knarr_upgrade::systemd;

/// Whether stopping a node's service also stops its Pods.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pods {
    Stay,
    Stop,
}

/// Returns whether there were any services. They stay enabled.
pub(crate) async fn stop(place: &InstanceFlags, pods: Pods) -> Result<bool, Fatal> {
    let units = find(place).await?;
    if units.is_empty() {
        return Ok(false);
    }
    super::require_own_node(place)?;

    // If a request fails, as on a full disk, the Pods stop after their kubelet.
    let stopping = nodes(place).into_iter().filter(|_| pods == Pods::Stop);
    let _requests = Vec::from_iter(stopping.map(|(_, node)| StopRequest::new(&node)));

    // An agent stops its Pods while the server on its machine still runs.
    for unit in units.iter().rev() {
        systemd::stop_within(unit, node_shutdown::time_limit() * 2).await?;
        println!("Stopped the service {unit}; `systemctl start {unit}` starts it again.");
    }
    Ok(true)
}

/// The services whose main process is one of the cluster's, servers first. A service such as cron
/// has other processes too.
async fn find(place: &InstanceFlags) -> Result<Vec<String>, Fatal> {
    let mut units = Vec::new();
    if !Path::new("/run/systemd/system").is_dir() {
        return Ok(units);
    }

    for pid in pid_dirs(place).iter().filter_map(|dir| pid_file::running(dir)) {
        let pid = pid.as_raw_nonzero().get();
        let cgroups = match fs::read_to_string(format!("/proc/{pid}/cgroup")) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            read => read?,
        };

        let Some(name) = unit_of(&cgroups) else { continue };
        let unit = systemd::show(name).await?;
        // One that is stopping may be waiting for this command, as its `ExecStop`.
        if unit.pid == pid && unit.is_started() && !units.iter().any(|it| it == name) {
            units.push(name.to_owned());
        }
    }
    Ok(units)
}
