//! Flags shared by the standalone controller manager and scheduler.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::Args;

use crate::config::feature_gates::FeatureGates;
use crate::config::monitoring::{InUse, ListenAddress};

/// Flags shared by the standalone controller manager and scheduler.
#[derive(Clone, Debug, Args)]
pub(crate) struct ComponentFlags {
    /// Path to the kubeconfig file [default: the Pod's ServiceAccount].
    #[arg(long, value_name = "FILE")]
    pub(crate) kubeconfig: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) health: HealthFlags,
    #[command(flatten)]
    pub(crate) feature_gates: FeatureGates,
}

/// The address of a component's health and metrics endpoints.
#[derive(Clone, Debug, Args)]
pub(crate) struct HealthFlags {
    /// Address to serve health checks and metrics on, over HTTPS and plain HTTP.
    #[arg(long, default_value = "127.0.0.1", value_name = "IP")]
    bind_address: IpAddr,
    /// Port for health checks and metrics; 0 disables them [default: 10257 for the controller
    /// manager, 10259 for the scheduler].
    #[arg(long, value_name = "PORT")]
    health_port: Option<u16>,
}

impl HealthFlags {
    /// The listen address, with `default_port` unless `--health-port` is set.
    pub(crate) fn address(&self, default_port: u16) -> ListenAddress {
        let address = SocketAddr::new(self.bind_address, self.health_port.unwrap_or(default_port));
        let is_default = self.health_port.is_none() && self.bind_address.is_loopback();
        let fail = InUse::Fail("--bind-address or --health-port");
        ListenAddress { address, if_in_use: if is_default { InUse::Wait } else { fail } }
    }
}
