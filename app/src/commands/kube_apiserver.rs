//! `knarr kube-apiserver`: runs the store and the API server without controller manager or
//! scheduler.

use clap::Args;
use knarr_components::certificates::LocalNodes;
use knarr_components::control_plane::{ControlPlane, report_ready};
use knarr_config::pki::ExistingPkiFlags;
use knarr_config::server::ServerFlags;
use knarr_process::fatal::Fatal;
use knarr_process::parse::parse_bool;
use knarr_process::process::ShutdownSignal;

/// The controllers of `--envtest-controllers`. The last two remove finalizers that admission adds,
/// which would block deletion.
const ENVTEST_CONTROLLERS: &[&str] = &[
    "garbage-collector-controller",
    "namespace-controller",
    "persistentvolume-protection-controller",
    "persistentvolumeclaim-protection-controller",
];

/// Flags of `knarr kube-apiserver`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ApiServerFlags {
    #[command(flatten)]
    pub(crate) server: ServerFlags,
    #[command(flatten)]
    existing: ExistingPkiFlags,
    /// Also run garbage collection and namespace deletion, without leader election.
    #[arg(long, value_name = "BOOL", value_parser = parse_bool, help_heading = "Testing")]
    #[arg(num_args = 0..=1, default_missing_value = "true")]
    envtest_controllers: Option<bool>,
}

/// Runs the store, the API server, and the controllers that are part of upstream's API server.
pub(crate) async fn run(mut flags: ApiServerFlags, shutdown: ShutdownSignal) -> Result<(), Fatal> {
    flags.server.keep_upstream_admission();
    let mut tasks = flags.server.host_tasks(None)?;
    // The machine's manifests are not for a cluster that knarr did not create.
    if flags.existing.is_set() && !flags.server.add_ons.names_manifests() {
        tasks.manifests = None;
    }
    // Like upstream's, it backs up nothing unless it is asked to.
    tasks.backups.take_if(|backups| backups.is_default);

    let config = flags.server.control_plane_with(flags.existing)?;
    let plane = ControlPlane::start(&config, &LocalNodes::default(), shutdown.clone()).await?;
    let Some(mut plane) = plane else { return Ok(()) };
    if let Some(file) = &flags.server.kubeconfig {
        plane.install_kubeconfig(Some(file));
    }

    plane.start_host_tasks(tasks, &shutdown);
    plane.start_api_controllers(
        flags.server.controllers.config(flags.server.features()),
        if flags.envtest_controllers == Some(true) { ENVTEST_CONTROLLERS } else { &[] },
        shutdown.clone(),
    );

    report_ready(&plane);
    plane.finish(shutdown).await;
    Ok(())
}
