//! The gateway's role: beside the control plane in its process, or on its own.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use knarr_api_core::ip::{Cidr, Family};
use knarr_gateway::Config;

use crate::address::{default_source, own_address};
use crate::connection::connect;
use crate::process::{Fatal, ShutdownSignal};

/// Whom RBAC knows it as.
pub(crate) const USER: &str = "system:serviceaccount:kube-system:gateway";

/// Where requests from outside come in.
#[derive(Clone, Debug, Args)]
pub(crate) struct GatewayFlags {
    /// The port for HTTP to Ingresses and Gateways, bound once there is one; 0 for none.
    #[arg(long, default_value_t = 80, value_name = "PORT")]
    pub(crate) gateway_http_port: u16,
    /// The port for HTTPS to them, bound once one has TLS; 0 for none.
    #[arg(long, default_value_t = 443, value_name = "PORT")]
    pub(crate) gateway_https_port: u16,
    /// The addresses that their status tells clients [default: that of the default route]. Of
    /// several of one IP family all but the first are for Gateways that have one to themselves.
    #[arg(long, value_name = "IP", value_delimiter = ',')]
    pub(crate) gateway_address: Vec<IpAddr>,
    /// Load balancers in front of it that say by the PROXY protocol who the client is.
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub(crate) gateway_proxy_protocol: Vec<Cidr>,
}

/// A gateway on its own.
#[derive(Clone, Debug, Args)]
pub(crate) struct GatewayRoleFlags {
    /// Whom to talk to, and as whom.
    #[arg(long, value_name = "FILE")]
    pub(crate) kubeconfig: PathBuf,
    #[command(flatten)]
    pub(crate) gateway: GatewayFlags,
}

impl GatewayFlags {
    /// What the gateway is told; `own` are addresses of this machine that are known already.
    pub(crate) fn config(&self, own: &[IpAddr]) -> Config {
        let addresses = match (&self.gateway_address[..], own) {
            ([], []) => vec![own_address(Ipv4Addr::UNSPECIFIED.into())],
            ([], own) => own.to_vec(),
            (given, _) => given.to_vec(),
        };
        let first = |ip: &IpAddr| addresses.iter().find(|one| one.is_ipv4() == ip.is_ipv4());
        let (shared, own) = addresses.iter().partition(|ip| first(ip) == Some(ip));
        Config {
            http_port: self.gateway_http_port,
            https_port: self.gateway_https_port,
            addresses: shared,
            own_addresses: own,
            ..Config::default()
        }
    }
}

/// For each Pod CIDR, the first of the machine's `own` addresses in its family, or else that of the
/// default route: the address that a node on this machine has.
pub(crate) fn sources(pods: &[Cidr], own: &[IpAddr]) -> Arc<[(Cidr, IpAddr)]> {
    let source = |range: &Cidr| {
        let mut all = own.iter().copied().chain(default_source(range.family()));
        Some((*range, all.find(|ip| Family::of(*ip) == range.family() && !ip.is_loopback())?))
    };
    pods.iter().filter_map(source).collect()
}

/// Runs a gateway alone.
pub(crate) async fn run(flags: GatewayRoleFlags, drain: ShutdownSignal) -> Result<(), Fatal> {
    let client = connect(&flags.kubeconfig)?.named("knarr-gateway");
    let balancers = flags.gateway.gateway_proxy_protocol.clone();
    knarr_gateway::run(flags.gateway.config(&[]), balancers, client, drain).await;
    Ok(())
}
