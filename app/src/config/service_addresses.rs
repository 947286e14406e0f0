//! Flags for load balancer addresses and external IPs.

use clap::Args;
use knarr_api_core::ip::Cidr;
use knarr_api_core::ip_pool::{AddressRange, IP_POOLS};
use knarr_api_core::{ObjectKey, Reason};
use knarr_client::{Client, ClientError, PatchType};
use serde_json::json;

/// The name of the IPPool that `--load-balancer-ip-range` sets.
const POOL: &str = "default";

/// Flags for load balancer addresses and external IPs.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Cluster network")]
pub(crate) struct ServiceAddressFlags {
    /// Addresses for LoadBalancer Services, as CIDR or FIRST-LAST [default: the nodes' addresses].
    ///
    /// Sets the addresses of the IPPool `default`.
    #[arg(long, value_name = "RANGE", value_delimiter = ',', value_parser = usable)]
    load_balancer_ip_range: Vec<AddressRange>,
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

impl ServiceAddressFlags {
    /// Creates or updates the default IPPool, if `--load-balancer-ip-range` is set.
    pub(crate) async fn write_pool(&self, client: &Client) -> Result<(), ClientError> {
        if self.load_balancer_ip_range.is_empty() {
            return Ok(());
        }
        let ranges: Vec<_> = self.load_balancer_ip_range.iter().map(ToString::to_string).collect();
        let pool = json!({"apiVersion": IP_POOLS.api_version, "kind": "IPPool",
            "metadata": {"name": POOL}, "spec": {"addresses": ranges}});
        match client.create(IP_POOLS, "", &pool).await {
            Err(error) if error.is(Reason::AlreadyExists) => {
                let key = ObjectKey::new("", POOL);
                client.patch(IP_POOLS, &key, "", PatchType::Merge, &pool).await.map(drop)
            }
            other => other.map(drop),
        }
    }
}
