//! Connects a node's identity to its join token and to the cluster's settings.

use std::time::Duration;

use knarr_apiserver_core::bootstrap::AddOn;
use knarr_client::Client;
use knarr_membership::token::{JoinToken, TokenSource};
use knarr_node_identity::{BootstrapToken, Error, Identity, NO_TOKEN, ReadToken};
use knarr_process::process;
use tracing::{info, warn};

use crate::cluster_info::ClusterInfo;

pub fn token_reader(source: TokenSource) -> ReadToken {
    Box::new(move || {
        let token = source.read().and_then(|text| text.map(|it| JoinToken::parse(&it)).transpose());
        let token = token.map_err(|error| Error::Token(error.to_string()))?;
        let token = token.ok_or_else(|| Error::Token(NO_TOKEN.to_owned()))?;
        Ok(BootstrapToken { rejection: token.rejected().to_string(), bearer: token.bootstrap })
    })
}

/// Restarts the process when the cluster's CA bundle or add-ons change. `disabled` are the add-ons
/// that were off at the start; `None` for a node in a server's process, which restarts with that.
pub(super) async fn follow_cluster(
    identity: &Identity,
    client: &Client,
    disabled: Option<Vec<AddOn>>,
    interval: Duration,
) {
    let mut reported = None;
    loop {
        if let Some(disabled) = &disabled
            && let Some(cluster) = ClusterInfo::try_fetch(client).await
        {
            let adopted = identity.adopt_ca_bundle(client, &cluster.ca_bundle).await;
            let has_new_bundle = adopted.unwrap_or_else(|error| {
                warn!(%error, "failed to adopt the cluster's CA bundle");
                false
            });
            if has_new_bundle || cluster.disabled != *disabled {
                info!("the cluster's CA bundle or add-ons have changed; restarting");
                return process::restart();
            }
        }

        let max_interval = identity.report_rotation(client, &mut reported).await;
        tokio::time::sleep(interval.min(max_interval)).await;
    }
}
