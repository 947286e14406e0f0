//! Leader election flags of the standalone controller manager and scheduler.

use std::time::Duration;

use clap::Args;
use knarr_controller_manager::{Lease, LeaseTiming};
use knarr_process::fatal::Fatal;
use knarr_process::parse::{duration, parse_bool};

/// Leader election.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Leader election")]
pub struct LeaderElectionFlags {
    /// Run only while holding the leader lease [default: true].
    #[arg(long, value_name = "BOOL", value_parser = parse_bool)]
    #[arg(num_args = 0..=1, default_missing_value = "true")]
    pub(super) leader_elect: Option<bool>,
    /// Time after the last renewal before another candidate takes the lease [default: 15s].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(super) leader_elect_lease_duration: Option<Duration>,
    /// Time without a renewal before the leader stops [default: 10s].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(super) leader_elect_renew_deadline: Option<Duration>,
    /// Interval of attempts to acquire or renew the lease [default: 2s].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(super) leader_elect_retry_period: Option<Duration>,
    /// Name of the Lease [default: the component's].
    #[arg(long, value_name = "NAME")]
    pub(super) leader_elect_resource_name: Option<String>,
    /// Namespace of the Lease [default: kube-system].
    #[arg(long, value_name = "NAME")]
    pub(super) leader_elect_resource_namespace: Option<String>,
}

impl LeaderElectionFlags {
    /// The lease of a component; `None` if it runs without one.
    pub fn lease(&self, component: &str, holder: String) -> Result<Option<Lease>, Fatal> {
        let name = self.leader_elect_resource_name.as_deref().unwrap_or(component);
        let mut lease = Lease::new(name, holder);
        if let Some(namespace) = &self.leader_elect_resource_namespace {
            lease.key.namespace.clone_from(namespace);
        }

        let LeaseTiming { duration, renew_deadline, retry_period } = &mut lease.timing;
        *duration = self.leader_elect_lease_duration.unwrap_or(*duration);
        *renew_deadline = self.leader_elect_renew_deadline.unwrap_or(*renew_deadline);
        *retry_period = self.leader_elect_retry_period.unwrap_or(*retry_period);

        // A Lease holds whole seconds.
        if retry_period >= renew_deadline
            || *renew_deadline >= Duration::from_secs(duration.as_secs())
        {
            return Err(Fatal(format!(
                "the retry period ({retry_period:?}), renew deadline ({renew_deadline:?}) and \
                 lease duration ({duration:?}) of leader election must increase in that order"
            )));
        }
        Ok((self.leader_elect != Some(false)).then_some(lease))
    }
}
