//! `knarr kube-apiserver`: runs the store and the API server without controllers or scheduler.

use crate::base::fatal::Fatal;
use crate::base::process::ShutdownSignal;
use crate::components::certificates::LocalNodes;
use crate::components::control_plane::{ControlPlane, report_ready};
use crate::config::server::ServerFlags;

/// Runs store and API server alone.
pub(crate) async fn run(flags: ServerFlags, shutdown: ShutdownSignal) -> Result<(), Fatal> {
    let config = flags.control_plane()?;
    let mut plane = ControlPlane::start(&config, &LocalNodes::default(), shutdown).await?;
    if let Some(file) = &flags.kubeconfig {
        plane.install_kubeconfig(Some(file));
    }
    report_ready(&plane);
    plane.finish().await;
    Ok(())
}
