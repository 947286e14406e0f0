//! `knarr kube-scheduler`: runs the scheduler as a separate process.

use std::sync::Arc;

use clap::Args;
use knarr_controller_manager::{Gauges, Lease};

use crate::base::fatal::Fatal;
use crate::base::process::ShutdownSignal;
use crate::components::connection::{connect, lease_holder, load};
use crate::components::health::{self, Subject};
use crate::components::scheduler::run_leading;
use crate::config::component::ComponentFlags;
use crate::config::monitoring::SCHEDULER_PORT;
use crate::config::scheduler::SchedulerFlags;

/// Flags of `knarr kube-scheduler`.
#[derive(Clone, Debug, Args)]
pub(crate) struct SchedulerRoleFlags {
    #[command(flatten)]
    pub(crate) component: ComponentFlags,
    #[command(flatten)]
    pub(crate) scheduler: SchedulerFlags,
}

/// Runs the scheduler against an API server.
pub(crate) async fn run(flags: SchedulerRoleFlags, shutdown: ShutdownSignal) -> Result<(), Fatal> {
    let client = connect(flags.component.kubeconfig.as_deref())?.named("kube-scheduler");
    let lease = Lease { name: "kube-scheduler", holder: lease_holder() };
    let gauges = Arc::<Gauges>::default();
    let subject = Subject {
        lease: lease.name,
        gauges: gauges.clone(),
        client: client.clone(),
        ca: load(flags.component.kubeconfig.as_deref())?.ca,
        allows_plain_http: true,
    };
    let health = health::bind(flags.component.health.address(SCHEDULER_PORT), subject).await?;
    let configuration = flags.scheduler.configuration();
    tokio::select! {
        () = run_leading(client, configuration, lease, shutdown, gauges) => {}
        () = health => {}
    }
    Ok(())
}
