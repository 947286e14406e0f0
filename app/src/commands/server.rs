//! `knarr server`: runs a control plane without a node, or a witness.

use knarr_api_core::ip::Family;

use crate::base::address::RestartWhen;
use crate::base::fatal::Fatal;
use crate::base::process::{self, ShutdownSignal};
use crate::components::certificates::LocalNodes;
use crate::components::control_plane::{ControlPlane, report_ready};
use crate::components::data_plane::{self, DataPlane};
use crate::components::witness;
use crate::config::server::ServerFlags;

/// Runs a control plane, or a witness, until shutdown.
pub(crate) async fn run(flags: ServerFlags, shutdown: ShutdownSignal) -> Result<(), Fatal> {
    if flags.backend.is_witness() {
        let membership = flags.backend.membership();
        let run = witness::run(&membership, &flags.data_dir, flags.advertise(), shutdown.clone());
        return process::unless_shutdown(shutdown, run).await.unwrap_or(Ok(()));
    }
    let config = flags.control_plane()?;
    let tasks = flags.host_tasks(None)?;
    let plane = ControlPlane::start(&config, &LocalNodes::default(), shutdown.clone()).await?;
    let Some(mut plane) = plane else { return Ok(()) };
    if let Some(file) = &flags.kubeconfig {
        plane.install_kubeconfig(Some(file));
    }
    plane.start_controllers(flags.controllers(), &shutdown).await?;

    let gateway = DataPlane::of_gateway(&flags.data_dir, None, &shutdown);
    data_plane::export_metrics(&[&gateway]);
    let settings = flags.gateway.settings(&[])?.with_virtual_ip(flags.virtual_ip);
    plane.start_gateway(settings, gateway, &shutdown)?;

    plane.start_host_tasks(tasks, &shutdown);
    tokio::spawn(match plane.detected_address {
        Some(address) if address.is_loopback() => {
            RestartWhen::Online(vec![Family::of(flags.bind_address)], flags.ranges()).run()
        }
        address => RestartWhen::Replaced(address.into_iter().collect()).run(),
    });
    plane.wait_for_gateway().await;
    report_ready(&plane);
    plane.finish(shutdown).await;
    Ok(())
}
