//! `knarr kube-scheduler`: runs the scheduler as a separate process.

use std::sync::Arc;

use clap::Args;
use knarr_components::connection::{connect, lease_holder, load};
use knarr_components::health::{self, Subject};
use knarr_components::scheduler::{LEASE, run_leading};
use knarr_components::server_version::component_features;
use knarr_config::component::ComponentFlags;
use knarr_config::monitoring::SCHEDULER_PORT;
use knarr_config::scheduler::SchedulerFlags;
use knarr_controller_manager::Gauges;
use knarr_process::fatal::Fatal;
use knarr_process::process::{ShutdownSignal, unless_shutdown};

/// Flags of `knarr kube-scheduler`.
#[derive(Clone, Debug, Args)]
pub(crate) struct SchedulerRoleFlags {
    #[command(flatten)]
    pub(crate) component: ComponentFlags,
    #[command(flatten)]
    pub(crate) scheduler: SchedulerFlags,
}

pub(crate) async fn run(flags: SchedulerRoleFlags, shutdown: ShutdownSignal) -> Result<(), Fatal> {
    let SchedulerRoleFlags { mut component, scheduler } = flags;
    scheduler.complete(&mut component)?;
    let kubeconfig = component.kubeconfig.as_deref();
    let client = connect(kubeconfig)?.named(LEASE);
    let lease = component.leader_election.lease(LEASE, lease_holder())?;

    let gauges = Arc::<Gauges>::default();
    let access = component.health.access(load(kubeconfig)?.ca)?;
    let subject = Subject { lease: LEASE, gauges: gauges.clone(), client: client.clone(), access };
    let health = health::bind(component.health.address(SCHEDULER_PORT), subject).await?;

    let mut configuration = scheduler.configuration();
    let schedule = async {
        let features = component_features(&client, component.feature_gates);
        if let Some(features) = unless_shutdown(shutdown.clone(), features).await {
            configuration.features = features?;
            run_leading(client.clone(), configuration, lease, shutdown, gauges).await;
        }
        Ok::<(), Fatal>(())
    };

    tokio::select! {
        result = schedule => result,
        () = health => Ok(()),
    }
}
