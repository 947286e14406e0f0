//! Where components serve health checks and metrics.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use clap::Args;

pub const CONTROLLER_MANAGER_PORT: u16 = 10257;
pub const SCHEDULER_PORT: u16 = 10259;
pub const PROXY_HEALTH_PORT: u16 = 10256;
pub const PROXY_METRICS_PORT: u16 = 10249;
const FLAG: &str = "--component-bind-address";

/// The flag of `knarr up`, `server` and `agent` for the components that they contain.
#[derive(Clone, Copy, Debug, Args)]
pub struct MonitoringFlags {
    /// Address of the health and metrics ports of the controller manager, scheduler and kube-proxy
    /// [default: 127.0.0.1].
    ///
    /// Use 0.0.0.0 for a Prometheus in the cluster. As upstream, kube-proxy's ports (10249, 10256)
    /// have no authentication.
    #[arg(long, value_name = "IP")]
    component_bind_address: Option<IpAddr>,
}

impl MonitoringFlags {
    /// Passes the flag to a local node, unless it is an address that only the host has.
    pub fn add_to(self, command: &mut std::process::Command) {
        match self.component_bind_address {
            Some(ip) if ip.is_unspecified() || ip.is_loopback() => {
                command.arg(FLAG).arg(ip.to_string());
            }
            Some(ip) => tracing::warn!("{FLAG} {ip} applies only to the first node; use 0.0.0.0"),
            None => {}
        }
    }

    pub fn addresses(self) -> ComponentAddresses {
        let ip = self.component_bind_address.unwrap_or(Ipv4Addr::LOCALHOST.into());
        let if_in_use = self.component_bind_address.map_or(InUse::Skip, |_| InUse::Fail(FLAG));
        let at = |port| ListenAddress { address: SocketAddr::new(ip, port), if_in_use };
        ComponentAddresses {
            controller_manager: at(CONTROLLER_MANAGER_PORT),
            scheduler: at(SCHEDULER_PORT),
            proxy_health: at(PROXY_HEALTH_PORT),
            proxy_metrics: at(PROXY_METRICS_PORT),
        }
    }
}

/// The addresses of the components that share a process.
#[derive(Clone, Copy, Debug)]
pub struct ComponentAddresses {
    pub controller_manager: ListenAddress,
    pub scheduler: ListenAddress,
    pub proxy_health: ListenAddress,
    pub proxy_metrics: ListenAddress,
}

/// The address of a health or metrics endpoint. Port 0 disables the endpoint.
#[derive(Clone, Copy, Debug)]
pub struct ListenAddress {
    pub address: SocketAddr,
    pub if_in_use: InUse,
}

/// The policy for an address that is in use.
#[derive(Clone, Copy, Debug)]
pub enum InUse {
    /// Fail, and name the flag that chose the address.
    Fail(&'static str),
    /// Run without the endpoint, so that several clusters can share a machine.
    Skip,
    /// Run, and bind the address once it is free: the process may be the one being replaced.
    Wait,
}

/// How a component's metrics endpoint is protected.
#[derive(Default)]
pub struct MetricsAccess {
    /// The CA of client certificates, PEM; empty if there is none.
    pub ca: String,
    /// Self-signed by default.
    pub serving: Option<knarr_pki::Signed>,
    /// The kubeconfig for reviews, if it is not the component's own.
    pub reviewer: Option<std::path::PathBuf>,
    pub allows_plain_http: bool,
}
