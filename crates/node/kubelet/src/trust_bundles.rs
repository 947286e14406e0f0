//! The node's watch of ClusterTrustBundles, which runs while a Pod projects any.

use knarr_client::{EventType, StreamItem, WatchStream};
use knarr_json_core::Value;
use knarr_kubelet_core::trust_bundles::TrustBundles;
use tokio::sync::watch;

use crate::secret_configmap_manager::{CachedObject, publish};

/// Publishes the bundles until the watch ends, but never only a part of them.
pub(crate) async fn follow(mut stream: WatchStream, send: &watch::Sender<CachedObject>) {
    let mut bundles = TrustBundles::default();
    let mut is_synced = false;
    while let Ok(item) = stream.next().await {
        match item {
            StreamItem::Event { event, object, .. } => {
                let object: Value = serde_json::from_slice(&object).unwrap_or_default();
                match event {
                    EventType::Deleted => bundles.remove(&object),
                    _ => bundles.put(&object),
                }
            }
            StreamItem::Bookmark { initial_end, .. } => is_synced |= initial_end,
        }

        if is_synced {
            publish(send, CachedObject::TrustBundles(bundles.clone()));
        }
    }
}
