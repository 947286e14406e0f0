//! Where the data plane's caches get their objects. Each switch between sources begins with a list,
//! and a cache keeps its objects until that is complete.

use std::sync::Arc;
use std::time::Duration;

use knarr_client::Client;
use knarr_data_plane_core::{EndpointFilter, LocalPods};
use knarr_informer::{ENDPOINT_SLICES, Informers, Scope, Sender, Source, reflect};
use knarr_reconcile_core::Change;
use tokio::sync::{mpsc, watch};
use tracing::debug;

use crate::relay::{self, Link};
use crate::snapshot::StoredLists;

/// The time in which knarr may come back before the node's data plane turns to the servers.
const DIRECT_AFTER: Duration = Duration::from_secs(1);

/// For the node: the stored list if there is one, then knarr while it responds, or else any server.
pub(crate) fn relayed(
    client: Client,
    link: watch::Receiver<Option<Link>>,
    stored: StoredLists,
) -> Source {
    Arc::new(move |scope, sender| {
        let client = client.clone();
        let mut link = link.clone();
        // The stored list is used at most once, and only while knarr is not attached.
        let mut stored = stored.take(scope.resource);
        if link.borrow().is_some() {
            stored = None;
        }

        Box::pin(async move {
            if let Some(objects) = stored {
                let puts = objects.into_iter().map(|object| Change::Put(object, 0));
                let list = [Change::Restarted(0)].into_iter().chain(puts);
                for change in list.chain([Change::Synced(0)]) {
                    sender.send((scope.resource, change)).await.ok();
                }
            }

            while !sender.is_closed() {
                let current = link.borrow_and_update().clone();
                tokio::select! {
                    () = relay_or_reflect(current, &client, &scope, &sender) => {}
                    Ok(()) = link.changed() => {}
                }
            }
        })
    })
}

async fn relay_or_reflect(link: Option<Link>, client: &Client, scope: &Scope, sender: &Sender) {
    if let Some(link) = link
        && relay::scopes().any(|relayed| relayed == *scope)
        && let Err(error) = relay::watch(&link, scope, sender).await
    {
        debug!(resource = %scope.resource, %error, "the relayed watch has ended");
    }

    tokio::time::sleep(DIRECT_AFTER).await;
    Informers::reflectors(client.clone())(scope.clone(), sender.clone()).await;
}

/// For the gateway: any server. When knarr is back, so is its API server, and a watch that waits in
/// a back-off starts again at once.
pub(crate) fn direct(client: Client, link: watch::Receiver<Option<Link>>) -> Source {
    Arc::new(move |scope, sender| {
        let client = client.clone();
        let mut link = link.clone();

        Box::pin(async move {
            while !sender.is_closed() {
                link.mark_unchanged();
                let watch = reflect(client.clone(), scope.clone(), Arc::default(), sender.clone());
                tokio::select! {
                    () = watch => {}
                    Some(()) = reattached(&mut link) => {}
                }
            }
        })
    })
}

async fn reattached(link: &mut watch::Receiver<Option<Link>>) -> Option<()> {
    link.changed().await.ok()?;
    link.wait_for(Option::is_some).await.ok().map(drop)
}

/// A source without the endpoints whose addresses this node has given to other Pods.
pub fn without_reused_addresses(
    source: Source,
    node_name: String,
    pods: watch::Receiver<LocalPods>,
) -> Source {
    Arc::new(move |scope, sender| {
        if scope.resource != ENDPOINT_SLICES {
            return source(scope, sender);
        }

        let (unfiltered, mut changes) = mpsc::channel(sender.max_capacity());
        let watch = source(scope, unfiltered);
        let mut filter = EndpointFilter::new(&node_name);
        let mut pods = pods.clone();
        pods.mark_changed();

        let forward = async move {
            while !sender.is_closed() {
                let filtered = tokio::select! {
                    biased;
                    Ok(()) = pods.changed() => filter.set_pods(&pods.borrow()),
                    Some((_, change)) = changes.recv() => vec![filter.handle(change)],
                    else => return,
                };
                for change in filtered {
                    sender.send((ENDPOINT_SLICES, change)).await.ok();
                }
            }
        };
        Box::pin(async {
            tokio::join!(watch, forward);
        })
    })
}
