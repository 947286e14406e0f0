//! Flags for load balancer addresses and external IPs.

use clap::Args;
use knarr_api_core::ip::Cidr;
use knarr_network_api_core::ip_pool::AddressRange;

/// Flags for load balancer addresses and external IPs.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Cluster network")]
pub struct ServiceAddressFlags {
    /// Addresses for LoadBalancer Services, as CIDR or FIRST-LAST [default: the nodes' addresses].
    ///
    /// Sets the addresses of the IPPool `default`.
    #[arg(long, value_name = "RANGE", value_delimiter = ',', value_parser = usable)]
    pub(crate) load_balancer_ip_range: Vec<AddressRange>,
    /// CIDR ranges allowed in a Service's `externalIPs`.
    ///
    /// By default any address is allowed, except those of nodes, API servers, IPPools, Pods and
    /// Services.
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub(crate) service_external_ip_range: Vec<Cidr>,
}

fn usable(text: &str) -> Result<AddressRange, String> {
    let range: AddressRange = text.parse()?;
    range.unusable().map_or(Ok(range), Err)
}
