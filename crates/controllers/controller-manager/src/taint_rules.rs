//! The scheduler's watch of DeviceTaintRules, which not every API server serves.

use std::sync::Arc;
use std::time::Duration;

use knarr_api_core::{OptionalResource, Resource};
use knarr_client::{Backoff, Client, ClientError, discovery};
use knarr_informer::{Restart, Scope, reflect};
use knarr_reconcile_core::Change;
use knarr_scheduler_core::Kind;
use tokio::sync::mpsc;
use tracing::warn;

const RULES: Resource = Kind::DeviceTaintRule.resource();
const FIRST_RETRY: Duration = Duration::from_millis(50);
const LAST_RETRY: Duration = Duration::from_secs(10);

/// Watches the rules in the best version that is served. Until one is, there are no rules.
///
/// A watch cannot find that out: without the resource, the scheduler's role lacks it too, and the
/// watch is forbidden.
pub(crate) async fn reflect_taint_rules(client: Client, send: mpsc::Sender<(Resource, Change)>) {
    let mut backoff = Backoff::new(FIRST_RETRY, LAST_RETRY);
    let resource = loop {
        match served_version(&client).await {
            Ok(Some(resource)) => break resource,
            Ok(None) => {
                send.send((RULES, Change::Synced(0))).await.ok();
            }
            Err(error) => warn!(%error, "failed to discover DeviceTaintRules; will retry"),
        }
        backoff.sleep().await;
    };

    reflect(client, Scope::custom(resource), Arc::<Restart>::default(), send).await;
}

async fn served_version(client: &Client) -> Result<Option<Resource>, ClientError> {
    for optional in OptionalResource::all() {
        let resource = optional.resource;
        if resource.plural == RULES.plural && is_served(client, resource).await? {
            return Ok(Some(resource));
        }
    }
    Ok(None)
}

async fn is_served(client: &Client, resource: Resource) -> Result<bool, ClientError> {
    let served = discovery::resources(client, resource.api_version).await?;
    Ok(served.iter().any(|served| served.plural == resource.plural))
}
