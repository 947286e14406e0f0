//! `knarr server`: runs a control plane without a node, or a witness.

use knarr_api_core::ip::Family;
use knarr_components::certificates::LocalNodes;
use knarr_components::control_plane::{ControlPlane, report_ready};
use knarr_components::data_plane::{self, DataPlane};
use knarr_components::witness;
use knarr_config::remembered::{ForgetFlags, Remembered};
use knarr_config::server::ServerFlags;
use knarr_process::address::RestartWhen;
use knarr_process::fatal::Fatal;
use knarr_process::process::{self, ShutdownSignal};

/// Flags of `knarr server`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ServerRoleFlags {
    #[command(flatten)]
    _forget: ForgetFlags,
    /// The flags to store once the server is ready.
    #[arg(skip)]
    pub(crate) remembered: Remembered,
    #[command(flatten)]
    pub(crate) server: ServerFlags,
}

/// Runs a control plane, or a witness, until shutdown.
pub(crate) async fn run(flags: ServerRoleFlags, shutdown: ShutdownSignal) -> Result<(), Fatal> {
    let ServerRoleFlags { server: mut flags, remembered, .. } = flags;
    if flags.backend.is_witness() {
        let membership = flags.backend.membership();
        let run = witness::run(&membership, &flags.data_dir, flags.advertise(), shutdown.clone());
        return process::unless_shutdown(shutdown, run).await.unwrap_or(Ok(()));
    }

    flags.choose_bind_address(&[])?;
    let mut config = flags.control_plane()?;
    config.has_data_plane = true;
    let tasks = flags.host_tasks(None)?;
    let plane = ControlPlane::start(&config, &LocalNodes::default(), shutdown.clone()).await?;
    let Some(mut plane) = plane else { return Ok(()) };
    if let Some(file) = &flags.kubeconfig {
        plane.install_kubeconfig(Some(file));
    }
    plane.start_controllers(flags.controllers(), &shutdown).await?;

    let gateway = DataPlane::of_gateway(&flags.data_dir, None, &shutdown);
    data_plane::export_metrics(&[&gateway]);
    let settings = flags.gateway.settings(&flags.gateway_host_addresses(&[]))?;
    plane.start_gateway(settings.with_virtual_ip(flags.virtual_ip), gateway, &shutdown)?;

    // Before the first backup. A server keeps running on a full disk.
    if let Err(why) = remembered.write(&flags.data_dir) {
        tracing::warn!("{why}");
    }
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
