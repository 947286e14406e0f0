//! Flags for sharing the host's network with other software.

use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{ArgAction, Args};
use knarr_api_core::ip::Cidr;
use knarr_host_network::FirewallMode;
use knarr_pod_routes_core::paths::PodRouting;
use knarr_process::parse::duration;

fn pod_routing() -> impl TypedValueParser<Value = PodRouting> {
    PossibleValuesParser::new(PodRouting::ALL.map(PodRouting::name))
        .map(|name| PodRouting::parse(&name).expect("it is a possible value"))
}

/// Host network flags.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Pod network")]
pub struct HostNetworkFlags {
    /// MTU of new Pods' interfaces [default: the uplink's MTU].
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(576..=65535))]
    pub(crate) pod_mtu: Option<u32>,
    /// Routing of Pod traffic to nodes on the same subnet [default: auto].
    ///
    /// `auto` uses direct routes, and the VXLAN tunnel where probes show that only it works.
    /// `prefer-vxlan` uses the tunnel wherever it works. `direct` and `vxlan` never fall back.
    /// Nodes with `auto` follow the servers' setting, and --wireguard overrides it.
    #[arg(long, value_name = "MODE", value_parser = pod_routing())]
    pub pod_routing: Option<PodRouting>,
    /// Allow Pod traffic in the host's firewall.
    ///
    /// Adds rules for Pod interfaces to iptables (Docker, ufw) and firewalld where they would block
    /// Pods.
    #[arg(long, value_name = "BOOL", default_value_t = true, action = ArgAction::Set)]
    manage_host_firewall: bool,
    /// Ranges outside the cluster that may connect to Pod addresses and cluster IPs.
    ///
    /// These clients also need a route to those addresses. A node that advertises its Pod CIDR by
    /// BGP admits all clients.
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub(crate) routed_clients: Vec<Cidr>,
    /// Interval of full resyncs with the kernel's network state.
    #[arg(long, hide = true, value_name = "DURATION", value_parser = duration)]
    #[arg(default_value = "30s")]
    pub(crate) network_resync_period: Duration,
}

impl HostNetworkFlags {
    pub fn firewall(&self) -> FirewallMode {
        if self.manage_host_firewall { FirewallMode::Manage } else { FirewallMode::Ignore }
    }
}
