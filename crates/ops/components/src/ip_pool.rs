//! Writes the default IPPool, from which LoadBalancer Services get their addresses.

use knarr_api_core::{ObjectKey, Reason};
use knarr_client::{Client, ClientError, PatchType};
use knarr_json_core::json;
use knarr_network_api_core::ip_pool::{AddressRange, IP_POOLS};

/// The name of the IPPool that `--load-balancer-ip-range` sets.
const POOL: &str = "default";

/// Creates or updates the default IPPool, unless `ranges` is empty.
pub(crate) async fn write_default(
    ranges: &[AddressRange],
    client: &Client,
) -> Result<(), ClientError> {
    if ranges.is_empty() {
        return Ok(());
    }

    let ranges: Vec<_> = ranges.iter().map(ToString::to_string).collect();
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
