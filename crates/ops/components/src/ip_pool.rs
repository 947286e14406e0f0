//! Writes the default IPPool, from which LoadBalancer Services get their addresses.

use knarr_api_core::{ObjectKey, Reason};
use knarr_client::{Client, ClientError, PatchType, START_TIMEOUT, is_transient, retry};
use knarr_json_core::json;
use knarr_network_api_core::ip_pool::{AddressRange, IP_POOLS};

use crate::crd_watch::CrdWatch;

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

/// Writes the default IPPool whenever its CRD is installed.
pub(crate) async fn maintain_default(ranges: Vec<AddressRange>, client: Client) {
    if ranges.is_empty() {
        return;
    }

    let mut crd = CrdWatch::start(client.clone(), "ippools.network.knarr.io");
    // The server's start has written the pool for the current CRD.
    crd.installed().await;
    while crd.installed().await {
        let write = || write_default(&ranges, &client);
        if let Err(error) = retry(START_TIMEOUT, write, is_transient).await {
            tracing::warn!(%error, "failed to write the default IPPool; restart a server");
        }
    }
}
