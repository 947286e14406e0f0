//! `knarr down`: stops a cluster's processes, and optionally its containers.

pub(super) mod units;

use std::io::IsTerminal as _;
use std::path::Path;

use knarr_config::instance::InstanceFlags;
use knarr_local_cluster::instance::{nodes, remove_containers, stop, stop_with_pods};
use knarr_os::paths::NodePaths;
use knarr_process::fatal::Fatal;
use knarr_process::pid_file;
use knarr_process::selection::is_rootless;
use knarr_rootless::Machine;

use self::units::Pods;

/// Flags of `knarr down`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DownFlags {
    #[command(flatten)]
    pub(crate) place: InstanceFlags,
    /// Also stop and remove all containers.
    ///
    /// Pods stop as at a shutdown of the machine, with their hooks and grace periods. They are not
    /// evicted; use `kubectl drain` for that.
    #[arg(long, alias = "drain")]
    pub(crate) stop_containers: bool,
    /// With --stop-containers, kill them at once. Data that they have not saved is lost.
    #[arg(long, requires = "stop_containers")]
    force: bool,
}

/// Stops knarr; with `--stop-containers` its containers too.
pub(crate) async fn run(flags: DownFlags) -> Result<(), Fatal> {
    // A store that no server runs on may be left over, beside this cluster's node.
    let state = NodePaths::new(&flags.place.root_dir).state;
    if flags.stop_containers && pid_file::running(&state).is_some() {
        require_own_node(&flags.place)?;
    }

    let nodes = nodes(&flags.place);
    let has_pods = || nodes.iter().any(|(_, node)| has_sandboxes(node));
    let stopped = if flags.stop_containers && !flags.force {
        if has_pods() && std::io::stderr().is_terminal() {
            eprintln!("Stopping Pods within their grace periods …");
        }
        let had_units = units::stop(&flags.place, Pods::Stop).await?;
        let remedy = |error| Fatal(format!("{error}; --force kills the containers"));
        stop_with_pods(&flags.place).await.map_err(remedy)? || had_units
    } else {
        let had_units = units::stop(&flags.place, Pods::Stay).await?;
        stop(&flags.place)? || had_units
    };

    let machine = Machine::new(&flags.place.root_dir);
    if machine.exists() && (flags.stop_containers || !has_pods()) {
        machine.stop()?;
    }

    let has_state = stopped || nodes.iter().any(|(_, node)| node.state.exists());
    if flags.stop_containers && has_state {
        // Rootless containers have ended with their machine.
        if !machine.exists() && !is_rootless() {
            for (_, node) in &nodes {
                remove_containers(node).await?;
            }
        }
        println!("Stopped knarr and all containers.");
    } else if stopped {
        println!("Stopped. Containers keep running; the next start adopts them.");
    } else {
        println!("Nothing was running.");
    }
    Ok(())
}

/// With only `--data-dir`, the node is the default one, and may be another cluster's.
fn require_own_node(place: &InstanceFlags) -> Result<(), Fatal> {
    let state = NodePaths::new(&place.root_dir).state;
    let resolved = |dir: &Path| std::fs::canonicalize(dir).ok();
    if resolved(&place.data_dir) == resolved(&state) || !knarr_os::paths::store(&state).exists() {
        return Ok(());
    }

    Err(Fatal(format!(
        "{} holds another cluster, so nothing was stopped: name this cluster's --root-dir, or an \
         empty directory if it has no node",
        state.display()
    )))
}

fn has_sandboxes(node: &NodePaths) -> bool {
    node.state
        .join("runtime/sandboxes")
        .read_dir()
        .is_ok_and(|mut entries| entries.next().is_some())
}
