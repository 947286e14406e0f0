//! Flags about the addresses that Services have besides their cluster IPs.

use clap::Args;
use knarr_api_core::ip::Cidr;
use knarr_api_core::ip_pool::{AddressRange, IP_POOLS};
use knarr_api_core::{ObjectKey, Reason};
use knarr_client::{Client, ClientError, PatchType};
use serde_json::json;

/// The IPPool of the flag.
const POOL: &str = "default";

/// Which addresses Services get.
#[derive(Clone, Debug, Args)]
pub(crate) struct ServiceAddressFlags {
    /// Addresses for Services of type LoadBalancer, as CIDR or FIRST-LAST: those of the IPPool
    /// `default` [default: the nodes' own].
    #[arg(long, value_name = "RANGE", value_delimiter = ',', value_parser = usable)]
    load_balancer_ip_range: Vec<AddressRange>,
    /// Where Services may have `externalIPs` [default: anywhere but at the addresses of nodes, API
    /// servers, IPPools, Pods and Services].
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub(crate) service_external_ip_range: Vec<Cidr>,
}

fn usable(text: &str) -> Result<AddressRange, String> {
    let range: AddressRange = text.parse()?;
    range.unusable().map_or(Ok(range), Err)
}

impl ServiceAddressFlags {
    /// Gives the pool the addresses of the flag, if there are any.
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
