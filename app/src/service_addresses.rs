//! Flags about the addresses that Services have besides their cluster IPs.

use std::time::Duration;

use clap::Args;
use knarr_api::ip_pool::{AddressRange, IP_POOLS};
use knarr_api::{ObjectKey, Reason};
use knarr_client::{Client, ClientError, PatchType};
use serde_json::json;
use tracing::warn;

/// The IPPool of the flag.
const POOL: &str = "default";
const RETRY: Duration = Duration::from_millis(500);

/// Which addresses Services get.
#[derive(Clone, Debug, Args)]
pub(crate) struct ServiceAddressFlags {
    /// Addresses for Services of type LoadBalancer, as CIDR or FIRST-LAST: those of the IPPool
    /// `default` [default: the nodes' own].
    #[arg(long, value_name = "RANGE", value_delimiter = ',', value_parser = usable)]
    load_balancer_ip_range: Vec<AddressRange>,
}

fn usable(text: &str) -> Result<AddressRange, String> {
    let range: AddressRange = text.parse()?;
    range.unusable().map_or(Ok(range), Err)
}

impl ServiceAddressFlags {
    /// Gives the pool the addresses of the flag, if there are any, as soon as pools are served.
    pub(crate) async fn write_pool(self, client: Client) {
        if self.load_balancer_ip_range.is_empty() {
            return;
        }
        while let Err(error) = self.put_pool(&client).await {
            if !error.is(Reason::NotFound) {
                return warn!(%error, "--load-balancer-ip-range: the IPPool was not written");
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    async fn put_pool(&self, client: &Client) -> Result<(), ClientError> {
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
