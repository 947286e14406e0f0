//! `knarr server`: runs a control plane without a node, or a witness.

use knarr_api_core::ip::Family;

use crate::base::address::{RestartWhen, own_address};
use crate::base::fatal::Fatal;
use crate::base::process::ShutdownSignal;
use crate::components::certificates::LocalNodes;
use crate::components::control_plane::{ControlPlane, report_ready};
use crate::components::witness;
use crate::config::server::ServerFlags;

/// Runs a control plane, or a witness, until shutdown.
pub(crate) async fn run(flags: ServerFlags, shutdown: ShutdownSignal) -> Result<(), Fatal> {
    if flags.backend.is_witness() {
        let address = flags.advertise_address.unwrap_or_else(|| own_address(flags.bind_address));
        return witness::run(&flags.backend, &flags.data_dir, address, shutdown).await;
    }
    let mut plane = ControlPlane::start(&flags, &LocalNodes::default(), shutdown.clone()).await?;
    if let Some(file) = &flags.kubeconfig {
        plane.install_kubeconfig(Some(file));
    }
    plane.start_controllers(&flags, &shutdown);
    plane.start_gateway(&flags.gateway, &[], &shutdown);
    tokio::spawn(match plane.detected_address {
        Some(address) if address.is_loopback() => {
            RestartWhen::Online(vec![Family::of(flags.bind_address)], flags.ranges()).run()
        }
        address => RestartWhen::Replaced(address.into_iter().collect()).run(),
    });
    report_ready(&plane);
    plane.finish().await;
    Ok(())
}
