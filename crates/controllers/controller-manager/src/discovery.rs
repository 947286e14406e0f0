//! Discovers the resources of aggregated APIs, for the garbage collector.

use std::cmp::Reverse;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use knarr_api_core::json::items;
use knarr_client::{Client, ClientError, Method};
use knarr_informer::{Scope, reflect};
use knarr_json_core::Value;
use knarr_reconcile_core::{API_SERVICES, Change, aggregated_version};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tracing::debug;

use crate::MAX_ITEMS;

/// Upstream's resync period of discovery.
const PERIOD: Duration = Duration::from_secs(30);
/// The longest that controllers wait for the first discovery at startup.
const FIRST_DISCOVERY: Duration = Duration::from_secs(6);

/// Each `group/version` with its APIResourceList, preferred versions first.
pub(crate) type Apis = Vec<(String, Value)>;

/// Runs discovery once, and then keeps the result current in a task. The garbage collector must not
/// start earlier, or it would treat dependents of undiscovered kinds as absent.
pub(crate) async fn start(client: &Client, tasks: &mut JoinSet<()>) -> watch::Receiver<Apis> {
    let first = tokio::time::timeout(FIRST_DISCOVERY, discover(client, &Apis::new())).await;
    let (send, apis) = watch::channel(first.ok().and_then(Result::ok).unwrap_or_default());
    tasks.spawn(run(client.clone(), send));
    apis
}

async fn run(client: Client, apis: watch::Sender<Apis>) {
    let (send, mut changes) = mpsc::channel(MAX_ITEMS);
    let follow = async {
        loop {
            let is_remote = |object: &[u8]| {
                serde_json::from_slice(object).is_ok_and(|it| aggregated_version(&it).is_some())
            };
            // Waits for the period, or for a change that may concern an aggregated API.
            tokio::select! {
                Some((_, change)) = changes.recv() => match change {
                    Change::Put(object, _) | Change::Deleted(object, _) if is_remote(&object) => {}
                    _ if apis.borrow().is_empty() => continue,
                    _ => {}
                },
                () = tokio::time::sleep(PERIOD) => {}
            }

            // One discovery covers all changes that are queued.
            while changes.try_recv().is_ok() {}
            let known = apis.borrow().clone();
            match discover(&client, &known).await {
                Ok(found) if found == known => {}
                Ok(found) => drop(apis.send_replace(found)),
                Err(error) => debug!(%error, "failed to list APIServices"),
            }
        }
    };

    tokio::join!(reflect(client.clone(), Scope::all(API_SERVICES), <_>::default(), send), follow);
}

/// Discovers the aggregated APIs. One that does not answer keeps its resources from `known`.
async fn discover(client: &Client, known: &Apis) -> Result<Apis, ClientError> {
    let list = client.list(API_SERVICES, "", "").await?;
    let mut services: Vec<&Value> = items(&list, "/items").collect();
    services.sort_by_key(|service| Reverse(service["spec"]["versionPriority"].as_i64()));
    let discovered = services.into_iter().filter_map(aggregated_version).map(|version| async {
        let path = format!("/apis/{version}");
        let answer = client.send(Method::Get, &path, "application/json", Bytes::new()).await;
        let last = || known.iter().find(|api| api.0 == version).map(|api| api.1.clone());
        let list = answer.ok().and_then(|body| serde_json::from_slice(&body).ok()).or_else(last);
        Some((version, list?))
    });
    Ok(join_all(discovered).await.into_iter().flatten().collect())
}
