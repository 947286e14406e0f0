//! Runs the scheduler under leader election.

use std::sync::Arc;

use knarr_client::Client;
use knarr_controller_manager::{Gauges, Lease, lead};
use knarr_process::process::ShutdownSignal;
use knarr_scheduler_core::Configuration;

pub const USER: &str = "system:kube-scheduler";
pub const LEASE: &str = "kube-scheduler";

/// Runs the scheduler while its lease is held.
pub async fn run_leading(
    client: Client,
    configuration: Configuration,
    lease: Option<Lease>,
    shutdown: ShutdownSignal,
    gauges: Arc<Gauges>,
) {
    let run = |stop| {
        let configuration = configuration.clone();
        knarr_controller_manager::run_scheduler(client.clone(), configuration, gauges.clone(), stop)
    };
    lead(client.clone(), lease, shutdown, run).await;
}
