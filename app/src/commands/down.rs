//! `knarr down`: stops a cluster's processes, and optionally its containers.

use knarr_config::instance::InstanceFlags;
use knarr_local_cluster::instance::{nodes, stop, stop_containers};
use knarr_os::paths::NodePaths;
use knarr_process::fatal::Fatal;
use knarr_process::selection::is_rootless;
use knarr_rootless::Machine;

/// Flags of `knarr down`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DownFlags {
    #[command(flatten)]
    pub(crate) place: InstanceFlags,
    /// Also stop and remove all containers.
    ///
    /// Pods are not evicted; use `kubectl drain` for that.
    #[arg(long, alias = "drain")]
    pub(crate) stop_containers: bool,
}

/// Stops knarr; with `--stop-containers` its containers too.
pub(crate) async fn run(flags: DownFlags) -> Result<(), Fatal> {
    let stopped = stop(&flags.place)?;
    let machine = Machine::new(&flags.place.root_dir);
    let nodes = nodes(&flags.place);
    let has_pods = || nodes.iter().any(|(_, node)| has_sandboxes(node));
    if machine.exists() && (flags.stop_containers || !has_pods()) {
        machine.stop()?;
    }

    let has_state = stopped || nodes.iter().any(|(_, node)| node.state.exists());
    if flags.stop_containers && has_state {
        // Rootless containers have ended with their machine.
        if !machine.exists() && !is_rootless() {
            for (_, node) in &nodes {
                stop_containers(node).await?;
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

fn has_sandboxes(node: &NodePaths) -> bool {
    node.state
        .join("runtime/sandboxes")
        .read_dir()
        .is_ok_and(|mut entries| entries.next().is_some())
}
